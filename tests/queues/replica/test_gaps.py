"""A gap in one publisher's messages delays neither other publishers nor a joining replica."""

import asyncio
from random import Random

import attrs
import pytest

from plumtree_quic import MemoryStore, PlumtreeConfig
from plumtree_quic.testing import cluster
from tests.pubsub.test_large import stop_before
from tests.queues.replica.test_durable_joins import drop_later_chunks, private  # noqa: F401
from tests.rigs.durable import KEYS, Shop
from tests.rigs.marks import matrix
from tests.rigs.private import drop_keys, virtual
from tests.rigs.workers import Worker

pytestmark = pytest.mark.slow

LARGE = PlumtreeConfig.lan(max_message_size=4 << 20)
TOPICS = ["orders", "pay.*"]


async def open_gap(shop, replica, cause):
    """Keep the next message from reaching `replica`. Return a function that undoes this."""
    if cause == "key":
        restore = drop_keys(replica.node)
        await shop.publish(1, topic="pay.new", interval_s=0.5)
    else:
        restore = drop_later_chunks(replica.node)
        await shop.publish(1, topic="orders", padding=200_000, interval_s=0.5)
    return restore


async def join_without_keys(net, shop):
    """Add a replica that gets no keys. Return its startup task, and a function that undoes this."""
    with net.delay(0.2):
        starting = asyncio.create_task(shop.add(1))
        await asyncio.sleep(0.2)
        return starting, drop_keys(shop.replicas[-1].node)


@pytest.mark.parametrize("order", ["fifo", "unordered"])
@pytest.mark.parametrize("cause", ["key", "chunks"])
@virtual
async def test_only_messages_behind_the_gap_wait_and_they_stay_in_order(cause, order, private):  # noqa: F811
    async with cluster(1, config=LARGE, policy=private) as net:
        shop = Shop(net, TOPICS, durable=False, order=order)
        await shop.open(store=None)
        (old,) = await shop.add(1)
        await shop.publish(1, topic="orders", interval_s=1)
        restore = await open_gap(shop, old, cause)
        await shop.publish(KEYS, topic="orders", interval_s=0.1)
        await asyncio.wait_for(shop.add(1), 10)
        await shop.publish(KEYS, topic="orders")
        delayed = list(range(1, shop.sent)) if order == "fifo" else [1]
        await shop.publish(KEYS, topic="orders", node=net[0])
        await asyncio.sleep(10)
        assert shop.missing == delayed
        restore()
        await asyncio.sleep(20)
        assert (shop.missing, shop.repeats, shop.losses["group_dropped_abandoned"]) == ([], 0, 0)
        for key in range(KEYS):
            calls = [each for each in shop.calls if each in delayed and each % KEYS == key]
            assert calls == sorted(calls)


@pytest.mark.parametrize("durable", [False, True])
@pytest.mark.parametrize("cause", ["key", "chunks"])
@virtual
async def test_leaving_replica_hands_over_the_messages_behind_a_gap(cause, durable, private):  # noqa: F811
    async with cluster(1, config=LARGE, policy=private) as net:
        shop = Shop(net, TOPICS, durable=durable)
        web = await shop.open(store=None)
        (old,) = await shop.add(1)
        await shop.publish(1, topic="orders", interval_s=1)
        drop_later_chunks(net[0])  # or the new replica could fetch them there
        await open_gap(shop, old, cause)
        await shop.publish(KEYS, topic="orders")
        net.crash(web)
        await asyncio.sleep(15)
        await asyncio.wait_for(shop.add(1), 10)
        await shop.stop(old)
        await asyncio.sleep(10)
        assert (shop.missing, shop.repeats, shop.is_ordered) == ([1], 0, True)
        reason = "sealed_unreadable" if cause == "key" else "group_dropped_abandoned"
        assert shop.losses[reason] == 1
        assert shop.losses["group_dropped_abandoned"] == (cause == "chunks")


@pytest.mark.parametrize("outcome", ["returns", "crashes"])
@virtual
async def test_handed_over_messages_wait_for_a_large_one_of_an_unreachable_publisher(outcome):
    async with cluster(1, config=attrs.evolve(LARGE, message_cache_ttl=60)) as net:
        shop = Shop(net, TOPICS, durable=False)
        web = await shop.open(store=None)
        leaving, _ = await shop.add(2)
        await shop.publish(1, topic="orders", interval_s=1)
        resume = stop_before(web, 3)
        shop.sent += 1
        payload = b"1 " + Random(1).randbytes(200_000)
        sending = asyncio.create_task(web.broadcast(payload, "orders"))
        await asyncio.sleep(0.5)
        await shop.publish(KEYS, topic="orders", interval_s=0.1)
        await shop.add(1)
        with net.partition(web):
            await shop.stop(leaving)
            await asyncio.sleep(20)
            assert shop.calls == [0]
            if outcome == "crashes":
                net.crash(web)
                sending.cancel()
        resume()
        await asyncio.sleep(60)
        missing = [1] if outcome == "crashes" else []
        assert (shop.missing, shop.repeats, shop.is_ordered) == (missing, 0, True)


@virtual
async def test_held_back_messages_that_another_replica_has_finished_are_no_loss():
    async with cluster(1, config=LARGE) as net:
        shop = Shop(net, TOPICS, durable=False)
        await shop.open(store=None)
        blocked, other = await shop.add(2)
        await shop.publish(1, topic="orders", interval_s=1)
        await open_gap(shop, blocked, "chunks")
        await shop.publish(KEYS, topic="orders", interval_s=0.1)
        await shop.stop(other)
        await asyncio.sleep(5)
        await shop.stop(blocked)
        assert (shop.missing, +shop.losses) == ([], {})


@pytest.mark.parametrize("has_start_expired", [False, True])
@virtual
async def test_rolling_update_during_a_slow_large_message_loses_nothing(has_start_expired):
    ttl_s = 10 if has_start_expired else 120
    config = PlumtreeConfig.lan(max_message_size=4 << 20, message_cache_ttl=ttl_s)
    async with cluster(1, config=config) as net:
        shop = Shop(net, durable=False)
        await shop.open(store=None)
        (old,) = await shop.add(1)
        await shop.publish(1, interval_s=1)
        world = asyncio.get_running_loop().world
        world.conditions = attrs.evolve(world.conditions, bandwidth=50_000)
        world.apply_faults()
        shop.sent += 1
        payload = b"1 " + Random(1).randbytes(2_500_000)
        sending = asyncio.create_task(shop.web.broadcast(payload, "orders"))
        await asyncio.sleep(15)
        starting = asyncio.create_task(shop.add(1))
        await asyncio.sleep(1)
        await shop.publish(KEYS, node=net[0])
        await asyncio.sleep(12)
        # The new replica works in either case, but the old one must stay if only it can get it all.
        assert (shop.missing, starting.done()) == ([1], not has_start_expired)
        await starting
        await shop.stop(old)
        await sending
        await asyncio.sleep(60)
        # If the start expires just as the new replica has fetched it, the old one overcounts.
        shop.losses["group_dropped_abandoned"] -= has_start_expired
        assert (shop.missing, shop.repeats, +shop.losses) == ([], 0, {})


@pytest.mark.parametrize("replica_count", [1, 3])
@virtual
async def test_offered_messages_do_not_overtake_a_large_one_that_is_being_sent(replica_count):
    async with cluster(1, config=LARGE) as net:
        shop = Shop(net)
        await shop.open()
        await shop.add(replica_count)
        await shop.publish(1, interval_s=1)
        world = asyncio.get_running_loop().world
        world.conditions = attrs.evolve(world.conditions, bandwidth=300_000)
        world.apply_faults()
        shop.sent += 1
        payload = b"1 " + Random(1).randbytes(2_000_000)
        sending = asyncio.create_task(shop.web.broadcast(payload, "orders"))
        await asyncio.sleep(0.5)
        await shop.publish(2 * KEYS, interval_s=0.1)
        await sending
        await asyncio.sleep(20)
        assert (shop.missing, shop.repeats, shop.is_ordered) == ([], 0, True)


@virtual
async def test_lost_key_does_not_delay_the_recovery_of_other_publishers(private):  # noqa: F811
    async with cluster(1, policy=private) as net:
        shop = Shop(net, TOPICS, keepers="/node/archive")
        await net.node("archive", store=MemoryStore()).start()
        first = await shop.open("web-1", store=None)
        second = await shop.open("web-2", store=None)
        await shop.add(1)
        await shop.stop()
        await shop.publish(1, topic="pay.new", node=first, interval_s=1)
        await shop.publish(KEYS, topic="orders", node=second, interval_s=0.1)
        net.crash(first)
        net.crash(second)
        await asyncio.sleep(20)
        await asyncio.wait_for(shop.add(1), 10)
        await asyncio.sleep(5)
        assert shop.missing == [0]


@virtual
async def test_replica_that_cannot_get_the_key_of_a_forwarded_message_works_on_others(private):  # noqa: F811
    async with cluster(1, policy=private) as net:
        shop = Shop(net, TOPICS, durable=False, key=None, order="unordered")
        await shop.open(store=None)
        await shop.add(1)
        shop.before_call = lambda _, message: asyncio.sleep(30 * (message.topic == "pay.new"))
        await shop.publish(1, topic="pay.new", interval_s=0.5)
        starting, _ = await join_without_keys(net, shop)
        await shop.publish(KEYS, topic="orders", node=net[0])
        await asyncio.sleep(12)
        assert (shop.missing, starting.done()) == ([0], False)
        await asyncio.sleep(20)
        assert starting.done()
        assert (shop.missing, shop.repeats, +shop.losses) == ([], 0, {})


@matrix(
    padding=[0, 200_000],
    order=["fifo", "unordered"],
    ending=["rolling update", "early stop", "crash"],
    ci=[
        (0, "fifo", "rolling update"),
        (0, "fifo", "early stop"),
        (0, "unordered", "crash"),
        (200_000, "fifo", "rolling update"),
        (200_000, "fifo", "crash"),
    ],
)
@virtual
async def test_joining_replica_takes_the_backlog_when_its_key_is_late(
    padding,
    order,
    ending,
    private,  # noqa: F811
):
    async with cluster(1, config=LARGE, policy=private) as net:
        shop = Shop(net, TOPICS, durable=False, order=order)
        await shop.open(store=None)
        (old,) = await shop.add(1, is_open=False)
        await shop.publish(2, topic="pay.new", padding=padding)
        await shop.publish(KEYS, topic="pay.new", interval_s=0.1)
        starting, restore = await join_without_keys(net, shop)
        await asyncio.sleep(8)
        await shop.publish(KEYS, topic="orders")
        await asyncio.sleep(4)
        assert (shop.calls, starting.done()) == ([], False)
        if ending == "crash":
            shop.crash(old)
        restore()
        if ending != "early stop":
            await asyncio.wait_for(starting, 15)
        if ending != "crash":
            await shop.stop(old)
        await asyncio.sleep(60)
        assert (shop.missing, shop.repeats, shop.is_ordered, +shop.losses) == ([], 0, True, {})


@virtual
async def test_backlog_is_reported_as_lost_if_neither_its_key_nor_its_holder_returns(private):  # noqa: F811
    async with cluster(1, policy=private) as net:
        shop = Shop(net, TOPICS, durable=False)
        await shop.open(store=None)
        (old,) = await shop.add(1, is_open=False)
        await shop.publish(KEYS, topic="pay.new", interval_s=0.1)
        starting, _ = await join_without_keys(net, shop)
        await asyncio.sleep(10)
        shop.crash(old)
        await asyncio.wait_for(starting, 60)
        await asyncio.sleep(30)
        assert shop.losses["group_dropped_declined"] == KEYS


@virtual
async def test_ready_replica_stays_ready_while_a_key_is_late(private):  # noqa: F811
    async with cluster(1, policy=private) as net:
        shop = Shop(net, TOPICS, durable=False)
        await shop.open(store=None)
        _, keyless = await shop.add(2, is_open=False)
        await asyncio.sleep(2)
        drop_keys(keyless.node)
        await shop.publish(KEYS, topic="pay.new")
        await asyncio.sleep(12)
        await keyless.node.ready(1)


@virtual
async def test_gap_is_reported_although_an_older_node_joins_the_group_meanwhile():
    async with cluster(0, config=PlumtreeConfig.lan(message_cache_ttl=20)) as net:
        shop = Shop(net, durable=False)
        older = await shop.open("billing#older", store=None)
        await asyncio.sleep(2)
        web = await shop.open(store=None)
        await shop.add(1)
        await shop.publish(2, interval_s=1)
        with net.partition(web):
            await shop.publish(2, interval_s=1)
            await asyncio.sleep(45)
        while web.peer_count() < 2:
            await asyncio.sleep(0.1)
        await asyncio.sleep(3)
        await shop.publish(2, interval_s=0.5)
        assert (shop.calls, shop.losses["order_gaps"]) == ([0, 1], 0)
        Worker(older, work=shop._work, **shop.options)
        await asyncio.sleep(90)
        assert (shop.missing, shop.losses["order_gaps"]) == ([2, 3], 1)
