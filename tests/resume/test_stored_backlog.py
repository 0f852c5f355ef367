"""A subscriber that resumes from its node's store repeats no finished message."""

import asyncio
from random import Random

import pytest

from plumtree_quic import MemoryStore, PlumtreeConfig
from plumtree_quic.messages.broadcast import Chunk, Repair
from plumtree_quic.testing import cluster
from tests.pubsub.test_checkpoints import withhold_message
from tests.pubsub.test_graceful import POLICY
from tests.pubsub.test_missing_keys import withhold_key
from tests.rigs.private import filter_frames, virtual

pytestmark = pytest.mark.slow


async def start(net, store, handle, topic="news", **options):
    node = net.node("r", store=store)
    node.subscriber(topic, handle, **options)
    await node.start()
    await node.ready()
    return node


async def stop(node):
    await node.leave()
    await node.shutdown()


@virtual
async def test_held_back_message_rewinds_no_other_publisher():
    store, finished = MemoryStore(), []

    async def handle(message):
        finished.append(message.payload)

    async with cluster(2) as net:
        reader = await start(net, store, handle, order="fifo")
        await asyncio.sleep(3)
        withhold_message(reader, net[0], 1)
        for publisher, payload in ((net[0], b"1"), (net[0], b"2"), (net[1], b"other")):
            await publisher.broadcast(payload, "news")
            await asyncio.sleep(0.2)
        await stop(reader)
        await start(net, store, handle, order="fifo")
        await asyncio.sleep(10)
    assert finished == [b"other", b"1", b"2"]


@virtual
async def test_stop_in_the_middle_of_a_stored_backlog_repeats_nothing(monkeypatch):
    store, finished = MemoryStore(), []
    is_slow = True

    async def handle(message):
        await asyncio.sleep(2 if is_slow and message.payload != b"quick" else 0)
        finished.append(message.payload)

    def key(message):
        return str(message.payload == b"quick")

    sent = [*(b"%d" % number for number in range(20)), b"quick", b"last"]
    async with cluster(2) as net:
        reader = await start(net, store, handle, key=key, concurrency=2)
        await asyncio.sleep(3)
        for payload in sent:
            await net[0].broadcast(payload, "news")
            await asyncio.sleep(0.01)
        await stop(reader)
        with monkeypatch.context() as patch:  # the disk does not answer before the next stop
            patch.setattr(MemoryStore, "read_from", lambda *_: None)
            await stop(await start(net, store, handle))
        is_slow = False
        await start(net, store, handle)
        await asyncio.sleep(10)
    assert sorted(finished) == sorted(sent)


@pytest.mark.parametrize("order", [{}, {"order": "fifo"}], ids=list)
@pytest.mark.parametrize("stop_count", [1, 2])
@virtual
async def test_message_that_lacks_its_key_rewinds_no_other(order, stop_count):
    store, finished = MemoryStore(), []

    async def handle(message):
        finished.append(message.payload)

    async with cluster(0, policy=POLICY) as net, net.node("p") as first, net.node("q") as second:
        for index in range(stop_count):  # the second process reads from the store
            reader = net.node("r", store=store)
            reader.subscriber("**", handle, **order)
            await reader.start()
            withhold_key(reader)
            await asyncio.sleep(1)
            if not index:
                await first.broadcast(b"secret", "pay.eu")
            await second.broadcast(b"%d" % index, "news")
            await asyncio.sleep(1)
            await stop(reader)
        await start(net, store, handle, "**", **order)
        await asyncio.sleep(10)
    assert finished == [*(b"%d" % index for index in range(stop_count)), b"secret"]


@virtual
async def test_finished_large_message_that_surrounds_the_backlogs_start_is_not_repeated():
    store, finished = MemoryStore(), []
    is_slow = True

    async def handle(message):
        await asyncio.sleep(60 if is_slow and message.payload == b"slow" else 0)
        finished.append(len(message.payload))

    async with cluster(2, config=PlumtreeConfig(max_message_size=1 << 20)) as net:
        reader = await start(net, store, handle, concurrency=2)
        await asyncio.sleep(3)
        allow = filter_frames(
            reader, lambda _, at: not isinstance(at, Chunk | Repair) or at.bundle.first == 1
        )
        await net[0].broadcast(Random(0).randbytes(200_000), "news")
        await net[1].broadcast(b"slow", "news")
        await asyncio.sleep(0.1)
        allow()
        await asyncio.sleep(20)
        await stop(reader)
        is_slow = False
        await start(net, store, handle)
        await asyncio.sleep(10)
    assert finished == [200_000, 4]
