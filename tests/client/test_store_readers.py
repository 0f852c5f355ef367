"""Client subscriptions that are backed by the node's store."""

import asyncio
import logging

import pytest

from plumtree_quic import AsyncClient, Client, ConfigError, LocalProtocolError, MemoryStore
from plumtree_quic.admin.control_server import ControlServer
from plumtree_quic.client.protocol import subscription_queue
from plumtree_quic.client.transport import workers
from tests.rigs import inside, nodes
from tests.rigs.clients import read, serving
from tests.rigs.waiting import until


@pytest.fixture
async def node(pki, tmp_path):
    async with serving(pki, tmp_path, store=MemoryStore()) as node:
        yield node


async def test_since_replays_earlier_messages(node, tmp_path):
    await node.broadcast(b"1", "a")
    async with AsyncClient(tmp_path) as client, client.subscribe("a", since=0) as messages:
        await node.broadcast(b"2", "a")
        assert [(await read(messages)).payload for _ in range(2)] == [b"1", b"2"]


async def test_resubscribing_after_falling_behind_does_not_replay_again(
    node, tmp_path, caplog, monkeypatch
):
    monkeypatch.setattr(workers, "RETRY_DELAY_S", 0.01)
    seen = []
    await node.broadcast(b"old")
    with Client(tmp_path) as client:
        client.subscriber(None, lambda message: seen.append(message.payload), since=0)
        await until(lambda: seen)
        # Simulate the store deleting messages that the subscriber had not read.
        (subscription,) = inside.subscriptions(node)
        subscription.fail("behind")
        await until(lambda: not subscription.is_open and list(inside.subscriptions(node)))
        while seen[-1] != b"new":
            await node.broadcast(b"new")
            await asyncio.sleep(0.01)
    assert seen.count(b"old") == 1


async def test_ack_that_fails_because_the_node_has_stopped_is_no_loss(pki, tmp_path, caplog):
    has_started, has_stopped = asyncio.Event(), asyncio.Event()

    async def work(message):
        has_started.set()
        await has_stopped.wait()
        await message.ack()

    def outcomes():
        return [each.outcome for each in caplog.records if hasattr(each, "outcome")]

    async with nodes.node(pki, store=MemoryStore()) as node, AsyncClient(tmp_path) as client:
        control = ControlServer(node, tmp_path)
        await control.start()
        client.subscriber("jobs", work, ack="manual", name="worker")
        await until(lambda: list(inside.subscriptions(node)))
        await node.broadcast(b"job", "jobs")
        await has_started.wait()
        await control.close()
        has_stopped.set()
        await until(outcomes)
    assert outcomes() == ["unacknowledged"]


async def test_message_can_be_acked_while_its_node_leaves(pki, tmp_path):
    """An ack cannot fail over, because only this node has the subscription's position."""
    store = MemoryStore()
    async with nodes.node(pki, store=store) as node, AsyncClient(tmp_path) as client:
        control = ControlServer(node, tmp_path)
        await control.start()
        async with client.subscribe(ack="manual", name="worker") as messages:
            receipt = await client.broadcast(b"other")
            await node.broadcast(b"done")
            done = await read(messages)
            control.leave_asked.set()
            await done.ack()
            await receipt.covered(0.5)  # there are no other members
        await control.close()
    assert store.reader("worker").acked


async def test_unacked_messages_are_redelivered(node, tmp_path):
    async with AsyncClient(tmp_path) as client:
        async with client.subscribe(ack="manual", name="worker") as messages:
            for number in range(3):
                await node.broadcast(b"%d" % number)
            received = [await read(messages) for _ in range(3)]
            await received[0].ack()
            received[2].ack()  # takes effect although it is not awaited
            await received[0].ack()  # a no-op, as on a node
            with pytest.raises(LocalProtocolError, match="worker"):
                await client.subscribe(ack="manual", name="worker").__aenter__()
        await until(lambda: not list(inside.subscriptions(node)))

    def work():
        with Client(tmp_path) as client:
            messages = client.subscribe(ack="manual", name="worker")
            message = messages.get()
            message.ack()
            return message, messages.pending

    message, pending = await asyncio.to_thread(work)
    assert (message.payload, message.redelivered, pending) == (b"1", True, 0)


async def test_durable_name_is_free_immediately_after_close(node, tmp_path):
    async with AsyncClient(tmp_path) as client:
        for number in range(20):
            async with client.subscribe(ack="manual", name="worker") as messages:
                await node.broadcast(b"%d" % number)
                message = await read(messages)
                assert (message.payload, message.redelivered) == (b"%d" % number, False)
                message.ack()


async def test_own_messages_are_not_redelivered_to_the_next_client(node, tmp_path):
    for payload in (b"first", b"second"):
        async with (
            AsyncClient(tmp_path) as client,
            client.subscribe(ack="manual", name="worker") as messages,
        ):
            await client.broadcast(b"own")
            await node.broadcast(payload)
            message = await read(messages)
            assert message.payload == payload
            await message.ack()


async def test_slow_store_backed_subscription_loses_nothing(node, tmp_path, monkeypatch):
    monkeypatch.setattr(subscription_queue, "WINDOW_BYTES", 1_000)
    async with (
        AsyncClient(tmp_path) as client,
        client.subscribe(since=0, buffer=1, buffer_bytes=1) as messages,
    ):
        await node.broadcast_many([b"%d" % number for number in range(500)])
        await until(lambda: messages.pending)
        await client.members()  # give the node time to send more
        assert messages.pending < 20
        received = [(await read(messages)).payload for _ in range(500)]
        assert received == [b"%d" % number for number in range(500)]
        assert messages.dropped == 0


async def test_client_supports_fifo_order(node, tmp_path):
    async with AsyncClient(tmp_path) as client, client.subscribe(order="fifo") as messages:
        await node.broadcast_many([b"1", b"2"])
        assert [(await read(messages)).payload for _ in range(2)] == [b"1", b"2"]


async def test_since_is_rejected_if_the_node_has_no_store(pki, tmp_path, caplog):
    caplog.set_level(logging.WARNING)
    async with serving(pki, tmp_path), AsyncClient(tmp_path) as client:
        with pytest.raises(ConfigError, match="this node has none"):
            await client.subscribe(since=0).__aenter__()
        client.subscriber(None, print, since=0)
        await until(lambda: "this node has none" in caplog.text)
