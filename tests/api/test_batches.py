"""`batches()` on every kind of subscription."""

import asyncio
import contextlib

import pytest

from plumtree_quic import (
    AsyncClient,
    Client,
    ConfigError,
    Gap,
    LocalProtocolError,
    MemoryStore,
    Message,
    NodeId,
)
from plumtree_quic.client.protocol import subscription_queue
from plumtree_quic.pubsub.subscription import OrderedSubscription, Subscription
from tests.rigs import inside
from tests.rigs.clients import read, serving
from tests.rigs.waiting import WAIT_S, until

ORIGIN = NodeId.parse("spiffe://test/node/a")


def numbered(*numbers):
    return [Message(ORIGIN, 1, number, "", b"x", 1, 0.0) for number in numbers]


def numbers_of(batch):
    return [int(message.payload) for message in batch]


def subscription(buffer=9, **options):
    return Subscription(lambda _: None, None, False, buffer, **options)


# --- without a node -------------------------------------------------------------------------------


async def test_batch_frees_its_bytes_in_the_buffer():
    sub = subscription(buffer_bytes=3)
    for _ in range(2):
        sub.put_all(numbered(1, 2, 3))
        assert await anext(sub.batches()) == numbered(1, 2, 3)
    assert sub.is_open


async def test_ordered_subscription_yields_a_gap_within_the_batch():
    sub = OrderedSubscription(lambda _: None, None, False, 9, gap_timeout_s=30, quiet_s=1)
    items = [*numbered(1), Gap(ORIGIN, 1, 2, 3), *numbered(4)]
    sub.put_all(items)
    assert await anext(sub.batches()) == items


@pytest.mark.parametrize("steps", [0, 1, 2])
async def test_cancellation_loses_no_message(steps):
    """The read is canceled before it has woken up, or after it has completed."""
    sub = subscription()
    batches = sub.batches()
    reading = asyncio.create_task(anext(batches))
    await asyncio.sleep(0)
    sub.put_all(numbered(1, 2))
    for _ in range(steps):
        await asyncio.sleep(0)
    reading.cancel()
    await asyncio.wait([reading])
    assert (await anext(batches) if reading.cancelled() else reading.result()) == numbered(1, 2)


async def test_cancellation_during_on_gap_loses_neither_the_gap_nor_a_message():
    sub, calls = subscription(), []

    async def reload():
        calls.append("gap")
        if len(calls) == 1:
            await asyncio.Event().wait()

    sub.on_gap = reload
    sub.put_all(numbered(1))
    sub.signal_gap()
    sub.put_all(numbered(2))
    batches = sub.batches()
    assert (await anext(batches), calls) == (numbered(1), [])
    reading = asyncio.create_task(anext(batches))
    await asyncio.sleep(0)
    reading.cancel()
    await asyncio.wait([reading])
    assert (await anext(batches), calls) == (numbered(2), ["gap", "gap"])


# --- with a node ----------------------------------------------------------------------------------


@pytest.fixture
async def node(pki, tmp_path):
    async with serving(pki, tmp_path, store=MemoryStore()) as node:
        yield node


class AsyncReader:
    """Gives async and blocking subscriptions one interface. `next` returns None at the end."""

    def __init__(self, subscription):
        self.subscription = subscription

    async def next(self, iterator):
        return await asyncio.wait_for(anext(iterator, None), WAIT_S)

    async def ack(self, message):
        await message.ack()

    async def close(self):
        self.subscription.close()


class BlockingReader(AsyncReader):
    async def next(self, iterator):
        return await asyncio.to_thread(next, iterator, None)

    async def ack(self, message):
        await asyncio.to_thread(message.ack)

    async def close(self):
        await asyncio.to_thread(self.subscription.close)


@pytest.fixture(params=["node", "blocking", "async_client", "client"])
async def subscribe(request, node, tmp_path):
    async with contextlib.AsyncExitStack() as stack:

        async def subscribe(**options):
            if request.param == "node":
                return AsyncReader(node.subscribe(own=True, **options))
            if request.param == "async_client":
                client = await stack.enter_async_context(AsyncClient(tmp_path))
                opened = client.subscribe(own=True, **options)
                return AsyncReader(await stack.enter_async_context(opened))
            source = node.blocking
            if request.param == "client":
                source = stack.enter_context(Client(tmp_path))
            return BlockingReader(await asyncio.to_thread(source.subscribe, own=True, **options))

        yield subscribe


async def publish(node, numbers):
    await node.broadcast_many([b"%d" % number for number in numbers])


async def test_batches_are_limited_in_size_and_end_after_close(node, subscribe):
    reader = await subscribe()
    await publish(node, range(6))
    await until(lambda: reader.subscription.pending == 6)
    await reader.close()
    batches = reader.subscription.batches(max_size=3)
    assert numbers_of(await reader.next(batches)) == [0, 1, 2]
    assert (await reader.next(reader.subscription)).payload == b"3"
    assert numbers_of(await reader.next(batches)) == [4, 5]
    assert await reader.next(batches) is None


async def test_close_ends_a_waiting_read(subscribe):
    reader = await subscribe()
    reading = asyncio.create_task(reader.next(reader.subscription.batches()))
    await asyncio.sleep(0)
    await reader.close()
    assert await reading is None


async def test_invalid_max_size_is_rejected_at_once(subscribe):
    reader = await subscribe()
    for max_size in (0, -1, 1.5, True, None):
        with pytest.raises(ConfigError, match="max_size"):
            reader.subscription.batches(max_size)


async def test_overflow_is_raised_after_the_buffered_messages(node, subscribe):
    reader = await subscribe(buffer=3)
    await publish(node, range(5))
    await until(lambda: reader.subscription.pending == 3)
    await until(lambda: not list(inside.subscriptions(node)))
    batches = reader.subscription.batches()
    assert numbers_of(await reader.next(batches)) == [0, 1, 2]
    with pytest.raises(LocalProtocolError, match="behind"):
        await reader.next(batches)


async def test_store_backed_subscription_is_refilled(node, subscribe, monkeypatch):
    monkeypatch.setattr(subscription_queue, "WINDOW_BYTES", 1_024)
    for first in range(0, 40, 4):
        await publish(node, range(first, first + 4))
        await asyncio.sleep(0)
    reader = await subscribe(since=0, buffer=4)
    batches, received = reader.subscription.batches(), []
    while len(received) < 40:
        received += numbers_of(await reader.next(batches))
    assert received == list(range(40))


async def test_only_unacked_messages_of_a_batch_are_redelivered(node, subscribe):
    reader = await subscribe(ack="manual", name="worker")
    await publish(node, range(3))
    await until(lambda: reader.subscription.pending == 3)
    first, _, last = await reader.next(reader.subscription.batches())
    await reader.ack(first)
    await reader.ack(last)
    await reader.close()
    await until(lambda: not list(inside.subscriptions(node)))
    reader = await subscribe(ack="manual", name="worker")
    (again,) = await reader.next(reader.subscription.batches())
    assert (again.payload, again.redelivered) == (b"1", True)


async def test_canceled_client_read_loses_no_message(node, tmp_path):
    async with AsyncClient(tmp_path) as client, client.subscribe(own=True) as messages:
        batches = messages.batches()
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(anext(batches), 0.001)
        await publish(node, [1])
        assert numbers_of(await read(batches)) == [1]
