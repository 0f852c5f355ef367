"""Publishers wait for a subscriber that is far behind but still working.

The buffers and the limits that are derived from them are scaled down to a sixteenth.
"""

import asyncio
import time
from collections import Counter
from functools import partial
from random import Random

import pytest

from plumtree_quic import CompressionConfig, MemoryStore, PlumtreeConfig, TimedOut
from plumtree_quic.api.subscribe import (
    MAX_SUBSCRIPTION_BYTES,
    MAX_SUBSCRIPTION_MESSAGES,
    SubscribeOptions,
)
from plumtree_quic.proto.broadcast.sync import pull
from plumtree_quic.proto.flow import message_limit, window
from plumtree_quic.pubsub import backlog
from plumtree_quic.pubsub.backpressure import SubscriberBackpressure
from plumtree_quic.testing import cluster, run_in_virtual_time
from tests.rigs.copies import Disk
from tests.rigs.marks import matrix, scaled, sweep

pytestmark = pytest.mark.slow

SCALE = 16
BUFFER = MAX_SUBSCRIPTION_MESSAGES // SCALE
BURST = 3 * BUFFER // 2
ROW = bytes(40)


@pytest.fixture(autouse=True)
def _scale_down(monkeypatch):
    watch = SubscriberBackpressure.watch

    def watch_smaller(self, subscription):
        subscription._buffer.max_items = BUFFER
        subscription._buffer.max_bytes = MAX_SUBSCRIPTION_BYTES // SCALE
        watch(self, subscription)

    monkeypatch.setattr(SubscriberBackpressure, "watch", watch_smaller)
    for module, name in [
        (message_limit, "MAX_LOAD"),
        (message_limit, "INITIAL_LOAD"),
        (message_limit, "MIN_LOAD"),
        (backlog, "MAX_CREDIT"),
        (pull, "MAX_PAGE_IDS"),
    ]:
        monkeypatch.setattr(module, name, getattr(module, name) // SCALE)
    small_limit = partial(message_limit.MessageLimit, limit=message_limit.INITIAL_LOAD)
    monkeypatch.setattr(window, "MessageLimit", small_limit)


def run(scenario, **settings):
    async def main():
        async with cluster(0, config=PlumtreeConfig(**settings)) as net:
            await scenario(net)

    run_in_virtual_time(main(), seed=1)


class Worker:
    """Handles `rate` messages a second, in steps of 0.1 s."""

    def __init__(self, rate=1_000):
        self.step = rate // 10
        self.count = 0

    async def handle(self, message):
        self.count += 1
        if self.count % self.step == 0:
            await asyncio.sleep(0.1)

    async def read(self, subscription):
        async for message in subscription:
            await self.handle(message)

    async def finish(self):
        count = -1
        while count < self.count:
            count = self.count
            await asyncio.sleep(5)
        return count


async def start(net, name, *subscriber, store=None, **options):
    node = net.node(name, store=store)
    if subscriber:
        node.subscriber(*subscriber, **options)
    await node.start()
    await asyncio.sleep(5)
    return node


async def publish(node, count, topic="rows", payload=ROW, batch=100):
    """Return the longest wait."""
    longest_s = 0.0
    for first in range(0, count, batch):
        called_at = time.monotonic()
        await node.broadcast_many([payload] * min(batch, count - first), topic)
        longest_s = max(longest_s, time.monotonic() - called_at)
    return longest_s


def waiting_reasons(node):
    return [each for each in node.health().reasons if "waiting for" in each or "blocked" in each]


@pytest.mark.parametrize("options", [{}, {"order": "fifo"}, {"key": lambda message: b"one"}])
def test_burst_does_not_overflow_a_subscriber(options):
    async def scenario(net):
        worker = Worker()
        await start(net, "writer", "rows", worker.handle, **options)
        assert await publish(await start(net, "script"), BURST) < 6
        assert await worker.finish() == BURST

    run(scenario)


@pytest.mark.parametrize("order", ["unordered", "fifo"])
def test_burst_does_not_overflow_an_iterator(order):
    async def scenario(net):
        worker = Worker()
        writer = await start(net, "writer")
        reading = asyncio.create_task(worker.read(writer.subscribe("rows", order=order)))
        await publish(await start(net, "script"), BURST)
        assert await worker.finish() == BURST
        reading.cancel()

    run(scenario)


@matrix(size=[20_000, 500_000], compresses=[False, True], ci=[(20000, False), (500000, True)])
def test_burst_does_not_exceed_the_byte_limit(size, compresses):
    async def scenario(net):
        count = 30_000_000 // size
        handled = []

        async def handle(message):
            await asyncio.sleep(size / 500_000)
            handled.append(message.seq)

        await start(net, "writer", "rows", handle, concurrency=2)
        await publish(await start(net, "script"), count, payload=bytes(size), batch=1)
        await asyncio.sleep(30)
        assert len(handled) == count

    run(scenario, max_message_size=size, compression=CompressionConfig(enabled=compresses))


def test_publisher_that_limits_only_its_bytes_in_flight_waits_too(monkeypatch):
    async def scenario(net):
        worker = Worker(100)
        await start(net, "writer", "rows", worker.handle)
        await publish(await start(net, "script"), 1_500, payload=payload, batch=1)
        assert await worker.finish() == 1_500

    payload = Random(1).randbytes(20_000)
    monkeypatch.setattr(window, "buffer_load", lambda *_: 0)
    monkeypatch.setattr(window, "MAX_WINDOW_BYTES", window.MAX_WINDOW_BYTES // SCALE)
    run(scenario)


def test_threaded_subscriber_is_not_hung_while_it_works_through_a_batch():
    async def scenario(net):
        handled = []
        loop = asyncio.get_running_loop()

        def handle(message):
            asyncio.run_coroutine_threadsafe(asyncio.sleep(0.04), loop).result()
            handled.append(message.seq)

        await start(net, "writer", "rows", handle)
        await publish(await start(net, "script"), 1_300, payload=bytes(20_000), batch=1)
        await asyncio.sleep(40)
        assert len(handled) == 1_300

    run(scenario)


def test_several_publishers_share_a_subscriber_and_other_topics_do_not_wait():
    async def scenario(net):
        worker = Worker()
        writer = await start(net, "writer", "rows", worker.handle)
        writer.subscriber("other", lambda _: None, concurrency=1)
        scripts = [await start(net, f"script{number}") for number in range(4)]
        other = await start(net, "other")
        bursts = asyncio.gather(*(publish(each, BURST // 4) for each in scripts))
        await asyncio.sleep(3)
        assert await publish(other, 200, "other", bytes(50_000), batch=1) < 0.5
        assert not bursts.done()
        await bursts
        assert await worker.finish() == BURST

    run(scenario)


def test_subscriber_that_hangs_midway_releases_its_publisher():
    async def scenario(net):
        worker = Worker()

        async def handle(message):
            await worker.handle(message)
            if worker.count == 3_000:
                await asyncio.Event().wait()

        writer = await start(net, "writer", "rows", handle)
        script = await start(net, "script")
        started_at = time.monotonic()
        await publish(script, 2 * BURST)
        assert time.monotonic() - started_at < 3 + backlog.HUNG_S + 5
        net.crash(writer)

    run(scenario)


@pytest.mark.parametrize("own", [False, True])
def test_subscriber_that_crawls_is_left_behind(own):
    async def scenario(net):
        writer = await start(net, "writer", "rows", lambda _: asyncio.sleep(1), own=own)
        script = writer if own else await start(net, "script")
        async with asyncio.timeout(45):
            await publish(script, 2 * BURST)
        net.crash(writer)

    run(scenario)


@scaled("count", ci=2_500, soak=4_000)  # the buffer holds about 1,600
def test_backpressure_passes_through_a_pipeline(count):
    async def scenario(net):
        worker = Worker(100)
        payload = bytes(10_000)
        await start(net, "sink", "output", worker.handle)
        stage = await start(net, "stage", "rows", lambda _: stage.broadcast(payload, "output"))
        await publish(await start(net, "script"), count, payload=payload, batch=1)
        assert await worker.finish() == count

    run(scenario)


@pytest.mark.parametrize("size", sweep([1, 2, 3, 4], ci=[1, 2, 3]))
def test_subscribers_that_feed_each_other_in_a_ring_do_not_deadlock(size):
    async def scenario(net):
        payload = bytes(10_000)
        receipts = Counter()
        nodes = []

        async def handle(index, message):
            if message.topic.startswith("documents"):
                await asyncio.sleep(0.005)
                await nodes[index].broadcast(payload, f"receipts.{(index + 1) % size}")
            else:
                receipts[index] += 1

        for index in range(size):
            function = partial(handle, index)
            nodes.append(await start(net, f"n{index}", f"*.{index}", function, own=size == 1))
        bursts = [
            publish(node, 1_000, f"documents.{(index + 1) % size}", payload, batch=1)
            for index, node in enumerate(nodes)
        ]
        async with asyncio.timeout(25):  # before a reader would be left behind
            assert max(await asyncio.gather(*bursts)) < 10
            while receipts.total() < 1_000 * size:
                await asyncio.sleep(1)

    run(scenario)


def test_own_broadcasts_wait_and_can_time_out():
    async def scenario(net):
        worker = Worker()
        node = await start(net, "node", "rows", worker.handle, own=True)
        await publish(node, BURST)
        assert await worker.finish() == BURST
        with pytest.raises(TimedOut, match="a subscriber of this node stayed too far behind"):
            await node.broadcast_many([ROW] * BURST, "rows", timeout=1)
        await node.broadcast(ROW, "other", timeout=0)
        await worker.finish()

    run(scenario)


def test_iterator_never_waits_for_itself():
    async def scenario(net):
        node = await start(net, "node")
        async with node.subscribe("rows", own=True) as rows:
            await node.broadcast(ROW, "rows")
            await anext(rows)
            assert await publish(node, BUFFER // 2) < 0.5

    run(scenario)


def test_subscriber_that_resumed_from_the_store_slows_its_publisher():
    async def scenario(net):
        worker = Worker(100)
        script = await start(net, "script")
        store = Disk(bytes_max=4 << 20)
        writer = await start(net, "writer", "rows", worker.handle, store=store)
        await publish(script, worker.step)
        await asyncio.sleep(0.05)
        stopping = asyncio.create_task(writer.shutdown())
        await asyncio.sleep(0.01)
        await publish(script, 1)  # is stored for the next process
        await stopping
        writer = await start(net, "writer", "rows", worker.handle, store=store)
        assert writer._runtime.parts.delivery.subscriptions.catch_ups
        worker.count = 0
        await publish(script, 3_000, payload=bytes(10_000), batch=1)
        assert await worker.finish() == 3_000

    run(scenario)


def test_subscription_that_lags_in_the_store_slows_its_publisher():
    async def scenario(net):
        worker = Worker()
        writer = await start(net, "writer", store=MemoryStore(messages_max=2 * BUFFER))
        script = await start(net, "script")
        await publish(script, BURST)
        writer.subscriber("rows", worker.handle, since=0)
        await publish(script, 2 * BURST)
        assert await worker.finish() == 3 * BURST

    run(scenario)


def test_catch_up_pauses_for_a_working_subscriber():
    async def scenario(net):
        worker = Worker(2_000)
        script = await start(net, "script")
        writer = await start(net, "writer", "rows", worker.handle)
        await writer.leave()
        await writer.shutdown()
        await publish(script, 2 * BUFFER)
        writer = await start(net, "writer", "rows", worker.handle)
        assert await worker.finish() == 2 * BUFFER
        assert not waiting_reasons(script) + waiting_reasons(writer)

    run(scenario, message_cache_max_size=1_000_000)


@pytest.mark.parametrize("replicas", [1, 2])
def test_health_names_the_member_and_the_subscriber_but_not_in_a_brief_burst(replicas):
    async def scenario(net):
        writers = [
            await start(net, f"writer{number}", "rows", Worker().handle)
            for number in range(replicas)
        ]
        script = await start(net, "script")
        burst = asyncio.create_task(publish(script, BUFFER // 2))
        for _ in range(15):
            await asyncio.sleep(1)
            assert not waiting_reasons(script) + waiting_reasons(writers[0])
        await burst
        burst = asyncio.create_task(publish(script, 2 * BURST))
        await asyncio.sleep(20)
        assert all(each.id in waiting_reasons(script)[0] for each in writers)
        assert "Worker.handle (topic 'rows')" in waiting_reasons(writers[0])[0]
        burst.cancel()
        await asyncio.sleep(65)
        assert not waiting_reasons(script) + waiting_reasons(writers[0])

    run(scenario)


@pytest.mark.parametrize(
    ("options", "slows"),
    [
        ({}, True),
        ({"ack": "manual", "name": "billing"}, True),
        ({"when_full": "disconnect"}, False),
        ({"when_full": "wait"}, False),
        ({"buffer": 10}, False),
        ({"buffer_bytes": 10}, False),
        ({"uid": 1000}, False),
    ],
)
def test_only_a_default_buffer_of_the_owner_slows_publishers(options, slows):
    defaults = {"topic": "a", "own": False, "order": "unordered", "since": None, "ack": "auto"}
    parsed = SubscribeOptions.parse(**defaults | {"name": None} | options)
    assert parsed.slows_publishers is slows
