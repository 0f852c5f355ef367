"""A message that is missing at a graceful stop repeats none of the later ones."""

import asyncio
from random import Random

import attrs
import pytest

from plumtree_quic import PlumtreeConfig
from plumtree_quic.driver.streams import Streams
from plumtree_quic.proto.broadcast.sync.anti_entropy import AntiEntropy
from plumtree_quic.resume.undelivered import HOLD_GRACE_S
from plumtree_quic.testing import cluster
from tests.pubsub.test_checkpoints import withhold_message
from tests.pubsub.test_graceful import (
    CONFIG,
    POLICY,
    SETTLE_S,
    Reader,
    publish_large_then_small,
    readers,
)
from tests.pubsub.test_handover import Shop
from tests.pubsub.test_missing_keys import withhold_key
from tests.rigs.private import virtual

pytestmark = pytest.mark.slow


@readers
@pytest.mark.parametrize("later", [[], [b"later"]], ids=["gone", "returns"])
@virtual
async def test_large_message_of_a_crashed_publisher_repeats_nothing(is_iterator, later):
    received = []

    async def handle(message):
        received.append(message.payload)

    async def iterate(messages):
        async for message in messages:
            await handle(message)

    async with cluster(2, config=CONFIG) as net, asyncio.TaskGroup() as tasks:

        async def run_reader():
            reader = net.node("r")
            if not is_iterator:
                reader.subscriber("news", handle)
            await reader.start()
            if is_iterator:
                tasks.create_task(iterate(reader.subscribe("news")))
            await asyncio.sleep(3)
            return reader

        net.delay(0.05, net[1])
        reader = await run_reader()
        sending = await publish_large_then_small(net[1])
        net.crash(net[1])
        await asyncio.gather(sending, return_exceptions=True)
        await asyncio.sleep(5)
        for payload in later:
            async with net.node(net[1].id.name) as publisher:
                await publisher.ready()
                await publisher.broadcast(payload, "news")
        await asyncio.sleep(5)
        for _ in range(2):
            await reader.leave()
            await reader.shutdown()
            reader = await run_reader()
        await reader.shutdown()
    assert received == [b"small", *later]


@virtual
async def test_iterator_gets_nothing_once_its_node_has_stated_its_position():
    async with cluster(2, config=CONFIG) as net:
        reader = await Reader(net, is_iterator=True).start(settle_s=3)
        await reader.node.leave()
        await net[0].broadcast(b"late", "news")
        await asyncio.sleep(0.5)
        await reader.node.shutdown()
        await reader.start(settle_s=SETTLE_S)
        assert (reader.received, reader.alarms) == ([b"late"], [])


@virtual
async def test_fifo_subscriber_hands_over_a_gap_that_a_peer_only_offers(monkeypatch):
    async with cluster(2, config=CONFIG) as net:
        reader = await Reader(net).start(settle_s=3)
        withhold_message(reader.node, net[0], 2)
        for payload in (b"1", b"2", b"3"):
            await net[0].broadcast(payload, "news")
            await asyncio.sleep(0.1)
        await asyncio.sleep(HOLD_GRACE_S + 1)
        with monkeypatch.context() as patch:  # as on a slow link, where the request has to wait
            patch.setattr(Streams, "expects_more", lambda *_: False)
            await reader.leave()
        await reader.start(settle_s=SETTLE_S)
        assert (reader.received, reader.alarms) == ([b"1", b"2", b"3"], [])


@virtual
async def test_fifo_iterator_does_not_repeat_a_message_whose_key_arrives_during_the_stop():
    async def prolong_the_stop(_):
        await asyncio.sleep(5)

    async with cluster(0, config=CONFIG, policy=POLICY) as net:
        publisher = net.node("p")
        await publisher.start()
        reader = await Reader(net, is_iterator=True).start(settle_s=3)
        reader.node.subscriber("news", prolong_the_stop)
        allow = withhold_key(reader.node)
        await publisher.broadcast(b"secret", "pay.eu")
        await publisher.broadcast(b"slow", "news")
        await asyncio.sleep(1.1)
        leaving = asyncio.create_task(reader.leave())
        await asyncio.sleep(0.1)
        allow()
        await leaving
        assert reader.received == [b"secret", b"slow"]
        await reader.start(settle_s=SETTLE_S)
        assert (reader.received, reader.alarms) == ([b"secret", b"slow"], [])


@pytest.mark.parametrize("order", [{}, {"order": "fifo"}], ids=list)
@virtual
async def test_publishers_next_process_does_not_overtake_an_outage_that_is_offered_late(
    order, monkeypatch
):
    async def read(message):
        received.append(message.payload)

    async def start_reader():
        node = net.node("r")
        node.subscriber("news", read, **order)
        await node.start()
        return node

    received = []
    async with cluster(1, config=PlumtreeConfig()) as net:
        reader = await start_reader()
        async with net.node("p") as publisher:
            await asyncio.sleep(3)
            await publisher.broadcast(b"1", "news")
            await asyncio.sleep(1)
            await reader.__aexit__(None, None, None)
            await publisher.broadcast(b"2", "news")
        await asyncio.sleep(150)
        schedule = AntiEntropy.schedule  # delayed, as while a link backs off
        monkeypatch.setattr(AntiEntropy, "schedule", lambda *each: schedule(*each[:3], 1.5))
        await start_reader()
        await asyncio.sleep(0.1)
        async with net.node("p") as publisher:
            await asyncio.sleep(0.5)
            await publisher.broadcast(b"3", "news")
            await asyncio.sleep(10)
    assert received == [b"1", b"2", b"3"]


@virtual
async def test_large_message_that_is_still_being_sent_at_the_return_is_not_lost():
    config = PlumtreeConfig(max_message_size=8 << 20)
    async with cluster(1, config=config) as net:
        shop = Shop(net)
        await shop.start(shop.mail)
        await asyncio.sleep(3)
        await shop.stop()
        async with net.node("p") as publisher:
            await asyncio.sleep(3)
            world = asyncio.get_running_loop().world
            world.conditions = attrs.evolve(world.conditions, bandwidth=500_000)
            world.apply_faults()
            large = Random(0).randbytes(6 << 20)
            sending = asyncio.create_task(publisher.broadcast(large, "orders"))
            await asyncio.sleep(0.5)
            await publisher.broadcast(b"small", "orders")
            await asyncio.sleep(0.5)
            await shop.start(shop.mail)
            await sending
            await asyncio.sleep(60)
            assert (sorted(shop.mailed, key=len), shop.alarms) == ([b"small", large], {})
