"""A burst evicts its own identity's messages from the cache, and not a quiet publisher's."""

import asyncio

import pytest

from plumtree_quic import PlumtreeConfig
from plumtree_quic.intervals import BundleIndex
from plumtree_quic.proto.broadcast.cache import (
    ENTRY_OVERHEAD_BYTES,
    INDEX_OVERHEAD_BYTES,
    MAX_CACHE_BYTES,
    CachedBundle,
)
from plumtree_quic.testing import cluster
from tests.rigs import inside
from tests.rigs.durable import Shop, kept, problems
from tests.rigs.private import virtual

pytestmark = pytest.mark.slow

CONFIG = PlumtreeConfig(message_cache_max_size=100)


async def publish(node, count, topic="metrics"):
    """Publish in bundles of five messages."""
    for _ in range(count // 5):
        await node.broadcast_many([b"x"] * 5, topic)
        await asyncio.sleep(0.01)


@virtual
async def test_restarted_node_gets_a_quiet_publishers_messages_after_a_burst():
    async with cluster(2, config=CONFIG) as net:
        quiet, busy = net
        async with net.node("reader"):
            await asyncio.sleep(5)
        await asyncio.sleep(2)
        await publish(quiet, 5, "orders")
        await publish(busy, 120)
        await asyncio.sleep(20)
        await publish(busy, 5)
        assert [each.stats()["cache_messages"] for each in (quiet, busy)] == [100, 100]
        reader = net.node("reader")
        received = []

        @reader.subscriber("orders")
        async def on_order(message):
            received.append(message.seq)

        async with reader:
            await asyncio.sleep(5)
        assert received == [1, 2, 3, 4, 5]


@virtual
async def test_instances_and_epochs_of_an_identity_have_one_share():
    async with cluster(1, config=CONFIG) as net, net.node("busy#1") as busy:
        quiet = net[0]
        await net.converged()
        await publish(quiet, 45)
        for _ in range(2):
            async with net.node("busy#2") as sibling:
                await net.converged()
                await publish(sibling, 20)
        await publish(busy, 35)
        await asyncio.sleep(20)
        await publish(busy, 5)
        await asyncio.sleep(1)
        key = inside.core(quiet).broadcasts.streams.local.key
        for each in (quiet, busy):
            assert each.stats()["cache_messages"] == 100
            assert inside.core(each).broadcasts.streams.by_key[key].cached.held.size == 45


@virtual
async def test_jobs_of_a_publisher_without_a_store_outlast_its_cache():
    async with cluster(1, config=CONFIG) as net:
        shop = Shop(net)
        web = await shop.open(store=None)
        await shop.add()
        await shop.publish(1)
        await shop.stop()
        await shop.publish(5)
        await publish(net[0], 120)
        await publish(web, 120)
        await asyncio.sleep(6)
        assert kept(web).pending == 5
        assert "a third" not in problems(web)
        await shop.add()
        await asyncio.sleep(5)
        assert (shop.missing, shop.repeats) == ([], 0)


@virtual
async def test_send_window_fits_in_the_share_that_idle_identities_leave():
    async with cluster(2, config=PlumtreeConfig()) as net:
        publisher = net[0]
        loop = asyncio.get_running_loop()
        cache = inside.core(publisher).broadcasts._cache
        raw = bytes(MAX_CACHE_BYTES // 1_500 - ENTRY_OVERHEAD_BYTES - INDEX_OVERHEAD_BYTES)
        for number in range(1_500):
            entry = CachedBundle(BundleIndex(), raw, 1, 1, 1, loop.time(), None)
            cache.put(b"%d" % (number % 150), entry)
        await (await publisher.broadcast(b"x")).covered()
        assert inside.core(publisher).tracker.flow.window().limit <= MAX_CACHE_BYTES / 150 / 2
