"""A ready replica takes over or reports the jobs that had not reached a crashed one's backlog."""

import asyncio
from random import Random

import attrs
import pytest

from plumtree_quic import wire
from plumtree_quic.testing import cluster
from tests.pubsub.test_large import stop_before
from tests.queues.replica.test_durable_joins import drop_later_chunks, private  # noqa: F401
from tests.queues.replica.test_gaps import LARGE, TOPICS, join_without_keys, open_gap
from tests.rigs.durable import KEYS, Shop
from tests.rigs.marks import matrix
from tests.rigs.private import drop_keys, filter_frames, virtual
from tests.rigs.workers import Losses

pytestmark = pytest.mark.slow


def drop_second_message(node):
    """Keep the second message of each stream from `node`. Return a function that undoes this."""

    def accept(_, frame):
        bundle = getattr(frame, "bundle", None)
        return bundle is None or (bundle.first, wire.topics_of(bundle)[0]) != (2, "orders")

    return filter_frames(node, accept)


def has_spares(worker):
    return bool(worker.group.replica.spares)


async def hold_back_jobs(net, shop, replicas, cause):
    """Publish job 0, which runs, job 1, which `replicas` cannot get, and jobs that wait for it."""
    await shop.publish(1, topic="orders", interval_s=1)
    drop = {"key": drop_keys, "chunks": drop_later_chunks, "message": drop_second_message}[cause]
    restores = [drop(each.node) for each in replicas]
    if cause == "chunks":
        restores.append(drop(net[0]))  # or a new replica could fetch them there
    topic = "pay.new" if cause == "key" else "orders"
    await shop.publish(1, topic=topic, padding=200_000 * (cause == "chunks"), interval_s=0.5)
    await shop.publish(2 * KEYS, topic="orders")
    return restores


@pytest.mark.parametrize(
    ("cause", "durable"), [("key", False), ("chunks", False), ("message", False), ("chunks", True)]
)
@virtual
async def test_jobs_behind_a_gap_survive_a_crash(cause, durable, private):  # noqa: F811
    async with cluster(1, config=LARGE, policy=private) as net:
        shop = Shop(net, TOPICS, durable=durable)
        web = await shop.open(store=None)
        (old,) = await shop.add(1)
        await hold_back_jobs(net, shop, [old], cause)
        net.crash(web)
        await asyncio.sleep(15)
        await asyncio.wait_for(shop.add(1), 10)
        shop.crash(old)
        await asyncio.sleep(60)
        assert (shop.missing, shop.repeats, shop.is_ordered) == ([1], 0, True)


@matrix(
    cause=["key", "chunks", "message"],
    old_count=[1, 2],
    ci=[("key", 1), ("chunks", 2), ("message", 1), ("message", 2)],
)
@virtual
async def test_spares_change_nothing_while_their_sender_runs(cause, old_count, private):  # noqa: F811
    async with cluster(1, config=LARGE, policy=private) as net:
        shop = Shop(net, TOPICS, durable=False)
        await shop.open(store=None)
        restores = await hold_back_jobs(net, shop, await shop.add(old_count), cause)
        await asyncio.sleep(2)
        if cause == "message":  # it fetches job 1 if an old replica supplies its baseline
            shop.after_start = lambda node: restores.append(drop_second_message(node))
        (new,) = await asyncio.wait_for(shop.add(1), 10)
        await asyncio.sleep(3)
        if cause != "chunks":  # which the new replica fetches from the publisher
            assert (shop.calls, new.group.stats().backlog, has_spares(new)) == ([0], 0, True)
        for restore in restores:
            restore()
        await asyncio.sleep(20)
        assert (shop.missing, shop.repeats, shop.is_ordered, +shop.losses) == ([], 0, True, {})
        assert not has_spares(new)


@pytest.mark.parametrize("padding", [0, 200_000])
@pytest.mark.parametrize("is_crashed", [False, True])
@virtual
async def test_private_or_large_spare_runs_once(padding, is_crashed, private):  # noqa: F811
    async with cluster(1, config=LARGE, policy=private) as net:
        shop = Shop(net, TOPICS, durable=False)
        web = await shop.open(store=None)
        (old,) = await shop.add(1)
        (restore,) = await hold_back_jobs(net, shop, [old], "message")
        await shop.publish(2, topic="pay.new", padding=padding, interval_s=1)
        shop.after_start = drop_second_message if is_crashed else shop.after_start
        await shop.add(1)
        if is_crashed:
            net.crash(web)
            shop.crash(old)
        restore()
        await asyncio.sleep(25)
        assert (shop.missing, shop.repeats, shop.is_ordered) == ([1] * is_crashed, 0, True)


@virtual
async def test_spares_wait_while_another_replica_holds_the_jobs_back(private):  # noqa: F811
    async with cluster(1, config=LARGE, policy=private) as net:
        shop = Shop(net, TOPICS, durable=False)
        await shop.open(store=None)
        old = await shop.add(2)
        restores = await hold_back_jobs(net, shop, old, "key")
        await shop.add(1)
        shop.crash(old[0])
        await asyncio.sleep(12)
        restores[1]()
        await asyncio.sleep(15)
        assert (shop.missing, shop.repeats, shop.is_ordered) == ([], 0, True)


@pytest.mark.parametrize("stops", [[["new"], ["old"]], [["old"], ["new"]], [["old", "new"]]])
@virtual
async def test_last_replicas_finish_the_jobs_behind_a_missing_key(stops, private):  # noqa: F811
    async with cluster(1, config=LARGE, policy=private) as net:
        shop = Shop(net, TOPICS, durable=False)
        await shop.open(store=None)
        (old,) = await shop.add(1)
        await hold_back_jobs(net, shop, [old], "key")
        (new,) = await shop.add(1)
        for names in stops:
            await asyncio.sleep(1)
            await shop.stop(*({"old": old, "new": new}[name] for name in names))
        assert (shop.missing, shop.repeats, shop.losses["group_dropped_abandoned"]) == ([1], 0, 0)


@virtual
async def test_leaving_replica_waits_for_the_gap_before_its_spares(private):  # noqa: F811
    async with cluster(1, config=LARGE, policy=private) as net:
        shop = Shop(net, TOPICS, durable=False)
        await shop.open(store=None)
        (old,) = await shop.add(1)
        (restore,) = await hold_back_jobs(net, shop, [old], "message")
        await asyncio.sleep(2)
        await shop.add(1)
        stopping = asyncio.create_task(shop.stop(old))
        await asyncio.sleep(1)
        restore()
        await stopping
        await asyncio.sleep(20)
        assert (shop.missing, shop.repeats, shop.is_ordered, +shop.losses) == ([], 0, True, {})


@pytest.mark.parametrize("order", ["fifo", "unordered"])
@virtual
async def test_job_that_awaited_its_key_in_a_crash_is_reported(order, private):  # noqa: F811
    async with cluster(1, policy=private) as net:
        shop = Shop(net, TOPICS, durable=False, order=order)
        await shop.open(store=None)
        (old,) = await shop.add(1)
        await open_gap(shop, old, "key")
        await shop.publish(2, topic="pay.new", interval_s=0.5)
        await shop.add(1)
        shop.crash(old)
        await asyncio.sleep(60)
        assert (shop.missing, +shop.losses) == ([0, 1, 2], {"group_dropped_declined": 3})


@pytest.mark.parametrize("is_key_late_on_both", [False, True])
@virtual
async def test_job_that_another_replica_has_is_not_reported(is_key_late_on_both, private):  # noqa: F811
    async with cluster(1, policy=private) as net:
        shop = Shop(net, TOPICS, durable=False)
        await shop.open(store=None)
        doomed, other = await shop.add(2)
        restore = drop_keys(other.node)
        await open_gap(shop, doomed, "key")
        await shop.add(1)
        if not is_key_late_on_both:
            restore()
        shop.crash(doomed)
        await asyncio.sleep(15)
        restore()
        await asyncio.sleep(45)
        assert (shop.missing, shop.losses["group_dropped_declined"]) == ([], 0)


@virtual
async def test_spares_wait_for_a_large_message_that_the_survivor_is_receiving_too():
    async with cluster(1, config=LARGE) as net:
        shop = Shop(net, TOPICS, durable=False)
        web = await shop.open(store=None)
        (old,) = await shop.add(1)
        await shop.publish(1, topic="orders", interval_s=1)
        resume = stop_before(web, 3)
        sending = asyncio.create_task(shop.publish(1, topic="orders", padding=200_000))
        await asyncio.sleep(0.5)
        await shop.publish(KEYS, topic="orders")
        starting = asyncio.create_task(shop.add(1))
        await asyncio.sleep(2)
        resume()
        resume = stop_before(web, 5)
        await starting
        shop.crash(old)
        await asyncio.sleep(15)
        resume()
        await sending
        await asyncio.sleep(15)
        assert (shop.missing, shop.repeats, shop.is_ordered, +shop.losses) == ([], 0, True, {})


@pytest.mark.parametrize("is_graceful", [False, True])
@virtual
async def test_large_job_that_only_the_old_replica_was_receiving_is_reported(is_graceful):
    async with cluster(1, config=LARGE) as net:
        shop = Shop(net, TOPICS, durable=False)
        await shop.open(store=None)
        (old,) = await shop.add(1)
        await hold_back_jobs(net, shop, [old], "chunks")
        await asyncio.sleep(2)
        await shop.add(1)
        if is_graceful:
            await shop.stop(old)
        else:
            shop.crash(old)
        await asyncio.sleep(20)
        assert (shop.missing, +shop.losses) == ([1], {"group_dropped_declined": 1})


@virtual
async def test_large_job_whose_publisher_is_still_sending_is_not_reported():
    async with cluster(1, config=LARGE) as net:
        shop = Shop(net, TOPICS, durable=False)
        web = await shop.open(store=None)
        (old,) = await shop.add(1)
        await shop.publish(1, topic="orders", interval_s=1)
        resume = stop_before(web, 3)
        sending = asyncio.create_task(shop.publish(1, topic="orders", padding=200_000))
        await asyncio.sleep(0.5)
        await shop.publish(KEYS, topic="orders")
        await shop.add(1)
        shop.crash(old)
        await asyncio.sleep(12)
        resume()
        await sending
        await asyncio.sleep(15)
        assert (shop.missing, shop.repeats, +shop.losses) == ([], 0, {})


@virtual
async def test_spare_is_not_validated_while_its_sender_runs(monkeypatch, private):  # noqa: F811
    validated = []
    monkeypatch.setattr(
        Losses, "validate", lambda self, message: not validated.append((id(self), message.id))
    )
    async with cluster(1, config=LARGE, policy=private) as net:
        shop = Shop(net, TOPICS, durable=False)
        await shop.open(store=None)
        (old,) = await shop.add(1)
        (restore,) = await hold_back_jobs(net, shop, [old], "message")
        await asyncio.sleep(2)
        (new,) = await shop.add(1)
        assert has_spares(new)
        restore()
        await asyncio.sleep(20)
        spares = [each for each in validated if each[1].seq > 2]
        assert (shop.missing, len(spares)) == ([], len(set(spares)))


@virtual
async def test_late_key_of_a_spare_neither_delays_readiness_nor_loses_it(private):  # noqa: F811
    async with cluster(1, config=LARGE, policy=private) as net:
        shop = Shop(net, TOPICS, durable=False)
        await shop.open(store=None)
        (old,) = await shop.add(1)
        await hold_back_jobs(net, shop, [old], "message")
        await shop.publish(2, topic="pay.new", interval_s=1)
        starting, restore = await join_without_keys(net, shop)
        await asyncio.wait_for(starting, 9)
        restore()
        await asyncio.sleep(5)
        shop.crash(old)
        await asyncio.sleep(20)
        assert (shop.missing, shop.repeats) == ([1], 0)


@virtual
async def test_jobs_that_exceed_the_limit_of_spares_are_reported(private):  # noqa: F811
    async with cluster(1, config=LARGE, policy=private) as net:
        shop = Shop(net, TOPICS, durable=False)
        await shop.open(store=None)
        (old,) = await shop.add(1)
        await hold_back_jobs(net, shop, [old], "key")
        config = attrs.evolve(LARGE, group_max_messages=5)
        (new,) = await shop.add(1, node_options={"config": config})
        assert len(new.group.replica.spares) == 5
        shop.crash(old)
        await asyncio.sleep(20)
        assert shop.losses["group_dropped_declined"] == len(shop.missing) == 2 * KEYS + 1 - 5


@virtual
async def test_keeper_with_a_store_restores_the_jobs_in_order(private):  # noqa: F811
    async with cluster(1, config=LARGE, policy=private) as net:
        shop = Shop(net, TOPICS)
        web = await shop.open()
        (old,) = await shop.add(1)
        await asyncio.sleep(3)
        await hold_back_jobs(net, shop, [old], "key")
        with net.partition(web):
            await asyncio.sleep(10)
            await shop.add(1)
            shop.crash(old)
            await asyncio.sleep(15)
        await asyncio.sleep(45)
        assert (shop.missing, shop.repeats, shop.is_ordered) == ([], 0, True)


# With 65 jobs, the old replica runs out of time, and the spares make up for that.
@pytest.mark.parametrize("job_count", [50, 65])
@virtual
async def test_spares_on_a_slow_link_delay_neither_readiness_nor_a_hand_over(job_count, private):  # noqa: F811
    async with cluster(1, config=LARGE, policy=private) as net:
        shop = Shop(net, TOPICS, durable=False)
        await shop.open(store=None)
        (old,) = await shop.add(1)
        await shop.publish(1, topic="orders", interval_s=1)
        await open_gap(shop, old, "key")
        for _ in range(job_count):
            await shop.web.broadcast(b"%d " % shop.sent + Random(1).randbytes(10_000), "orders")
            shop.sent += 1
            await asyncio.sleep(0.01)
        world = asyncio.get_running_loop().world
        world.conditions = attrs.evolve(world.conditions, bandwidth=100_000)
        world.apply_faults()
        await asyncio.wait_for(shop.add(1), 8)
        await asyncio.sleep(1 if job_count == 50 else 4)
        await shop.stop(old)
        await asyncio.sleep(20)
        assert (shop.missing, shop.repeats, shop.is_ordered) == ([1], 0, True)
