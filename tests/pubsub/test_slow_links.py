"""Large messages on slow and saturated links, in virtual time."""

import asyncio
import contextlib
import random

import attrs
import pytest

from plumtree_quic import PlumtreeConfig
from plumtree_quic.pubsub import chunks
from plumtree_quic.testing import cluster, run_in_virtual_time
from tests.pubsub.test_large import stop_before

pytestmark = pytest.mark.slow

MIB = 1 << 20
CONFIG = PlumtreeConfig.lan(max_message_size=4 * MIB)
TTL_S = CONFIG.message_cache_ttl
PAYLOAD = random.Random(1).randbytes(MIB)


async def limit_bandwidth(node, bytes_per_s):
    """Limit all links of `node`, once publishers wait for it."""
    await asyncio.sleep(3.0)
    world = asyncio.get_running_loop().world
    world.conditions = attrs.evolve(world.conditions, bandwidth=bytes_per_s)  # for redialed links
    for path in world._paths:
        if node.id in [process.id for process in path._processes]:
            path.conditions = world.conditions


@contextlib.asynccontextmanager
async def flooding(send):
    async def flood():
        while True:
            await send(PAYLOAD[:16_000])
            await asyncio.sleep(0.1)

    task = asyncio.create_task(flood())
    await asyncio.sleep(5.0)
    try:
        yield
        assert not task.done()
    finally:
        task.cancel()


async def assert_delivered(sender, receiver, within_s):
    messages = receiver.subscribe("large")
    async with asyncio.timeout(within_s):
        await sender.broadcast(PAYLOAD, "large")
        assert (await anext(messages)).payload == PAYLOAD


def test_large_message_is_not_starved_by_direct_messages():
    async def main():
        async with cluster(2, config=CONFIG) as (a, b):
            await limit_bandwidth(b, 100_000)
            async with flooding(lambda payload: a.send(b.id, payload)):
                await assert_delivered(a, b, within_s=MIB / 10_000)

    run_in_virtual_time(main())


def test_large_message_arrives_although_its_chunks_are_further_apart_than_the_ttl():
    async def main():
        async with cluster(2, config=CONFIG) as (a, b):
            await limit_bandwidth(b, 10_000)
            await assert_delivered(a, b, within_s=600.0)

    run_in_virtual_time(main())


@pytest.mark.parametrize("options", [{}, {"order": "fifo"}], ids=["unordered", "fifo"])
def test_large_message_survives_a_long_pause_of_its_publisher(options):
    async def main():
        async with cluster(2, config=CONFIG) as (a, b):
            messages = b.subscribe(**options)
            resume = stop_before(a, 3)
            sending = asyncio.create_task(a.broadcast(PAYLOAD))
            await asyncio.sleep(3 * TTL_S)
            resume()
            await sending
            assert (await asyncio.wait_for(anext(messages), 5.0)).payload == PAYLOAD

    run_in_virtual_time(main())


@pytest.mark.parametrize("fate", ["crash", "restart", "silence"])
def test_unfinished_message_is_dropped_and_counted(monkeypatch, fate):
    monkeypatch.setattr(chunks, "MAX_STALL_S", 3 * TTL_S)

    async def main():
        async with cluster(3, config=CONFIG) as net, contextlib.AsyncExitStack() as stack:
            a, b, _ = net
            stop_before(a, 3)
            sending = asyncio.create_task(a.broadcast(PAYLOAD))
            await asyncio.sleep(1.0)
            assert b.stats()["chunks_held"] == 1
            sending.cancel()
            if fate != "silence":
                net.crash(a)
            if fate == "restart":
                await stack.enter_async_context(net.node("a"))
            await asyncio.sleep((3 if fate == "silence" else 1) * TTL_S + 2.0)
            assert b.stats()["chunks_held_bytes"] == 0
            assert b.stats()["chunks_dropped_time"] == 1

    run_in_virtual_time(main())


def test_leave_waits_for_the_chunks_that_are_queued_on_a_slow_link():
    async def main():
        async with cluster(2, config=CONFIG) as (a, b):
            await limit_bandwidth(b, 200_000)
            messages = b.subscribe()
            await a.broadcast(PAYLOAD)
            assert b.stats()["chunks_held"] == 1
            await a.leave()
            await a.shutdown()
            assert (await asyncio.wait_for(anext(messages), 1.0)).payload == PAYLOAD

    run_in_virtual_time(main())


@pytest.mark.parametrize("count", [2, 3])
def test_large_message_is_not_starved_by_small_broadcasts(count):
    async def main():
        async with cluster(count, config=CONFIG) as net:
            a, b = net[0], net[-1]
            await limit_bandwidth(b, 100_000)
            async with flooding(a.broadcast):
                await assert_delivered(a, b, within_s=MIB / 10_000)

    run_in_virtual_time(main())


@pytest.mark.parametrize("has_left", [False, True], ids=["publisher", "relay"])
def test_member_that_needs_longer_than_the_ttl_gets_a_large_message(has_left):
    async def main():
        async with cluster(3, config=CONFIG) as (a, b, c):
            await limit_bandwidth(c, 10_000)
            messages = c.subscribe()
            await a.broadcast(PAYLOAD)
            if has_left:
                await a.leave()
                await a.shutdown()
            await asyncio.sleep(TTL_S)
            assert c.stats()["chunks_held"] == 1
            assert (await asyncio.wait_for(anext(messages), 250.0)).payload == PAYLOAD
            await asyncio.sleep(2 * TTL_S)
            assert b.stats()["cache_bytes"] == 0

    run_in_virtual_time(main())


def test_chunks_lost_during_a_partition_are_reported_although_their_publisher_is_alive():
    async def main():
        # With this many members, the isolated node has no time to declare the publisher dead.
        async with cluster(8, config=CONFIG) as net:
            a, b = net[0], net[-1]
            await asyncio.sleep(3.0)
            resume = stop_before(a, 3)
            sending = asyncio.create_task(a.broadcast(PAYLOAD))
            await asyncio.sleep(1.0)
            with net.partition(b):
                resume()
                await asyncio.sleep(TTL_S + 10.0)
            await sending
            assert b.stats()["chunks_dropped_time"] == 1

    run_in_virtual_time(main())
