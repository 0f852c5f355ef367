"""Routine operations keep a key's messages in order across publishers."""

import asyncio
import itertools
import random
import time

import pytest

from plumtree_quic import PlumtreeConfig
from plumtree_quic.messages.broadcast import Repair
from plumtree_quic.proto.core import Core
from plumtree_quic.testing import cluster
from tests.queues.job_store.test_sleeping import delay
from tests.rigs.durable import KEYS, Shop, number_of
from tests.rigs.private import filter_frames, virtual
from tests.rigs.workers import Worker

pytestmark = pytest.mark.slow

CONFIG = PlumtreeConfig()
# With ten keys, this puts the messages of each key 0.6 s apart.
INTERVAL_S = 0.06


async def take_turns(shop, publishers, rounds):
    """Publish one message for each key, from each publisher in turn."""
    for node in itertools.islice(itertools.cycle(publishers), rounds):
        await shop.publish(KEYS, interval_s=INTERVAL_S, node=node)


async def start_replica(shop, name):
    worker = Worker(shop.node(name), shop.topic, work=shop._work, **shop.options)
    shop.replicas.append(worker)
    await worker.node.start()
    return worker


async def restart_publisher(shop):
    """Without a store, its next process is held back until the stream has been quiet."""
    await shop.publish(1, interval_s=0.0, topic="news")
    shop.sent -= 1
    await shop.web.leave()
    await shop.web.shutdown()
    return await shop.open(store=None)


async def assert_ordered(shop):
    await asyncio.sleep(15)
    assert (shop.missing, shop.repeats, +shop.losses) == ([], 0, {})
    assert shop.is_ordered


@virtual
async def test_restarted_publisher_is_not_overtaken():
    async with cluster(1, config=CONFIG) as net:
        shop = Shop(net, durable=False)
        await shop.open(store=None)
        await shop.add(2)
        await take_turns(shop, [await restart_publisher(shop), net[0]], 4)
        await assert_ordered(shop)


@virtual
async def test_messages_that_outwait_their_reservation_regain_their_place_in_a_backlog(monkeypatch):
    async with cluster(1, config=CONFIG) as net:
        shop = Shop(net, durable=False)
        await shop.open(store=None)
        (worker,) = await shop.add(1)
        worker.gate.clear()
        await take_turns(shop, [net[0]], 2)
        with monkeypatch.context() as patch:
            patch.setattr(Core, "expects_earlier", lambda *_: True)  # as while a repair is slow
            await take_turns(shop, [shop.web, net[0]], 4)
            await asyncio.sleep(15)
        await asyncio.sleep(1)
        worker.gate.set()
        await assert_ordered(shop)


@virtual
async def test_replica_and_publisher_that_restart_together_keep_the_order():
    async with cluster(1, config=CONFIG) as net:
        shop = Shop(net, durable=False, call_s=0.0)
        await shop.open(store=None)
        await shop.add(1)
        worker = await start_replica(shop, "billing#fixed")
        await worker.node.ready()
        await shop.stop(worker)
        await restart_publisher(shop)
        await shop.publish(KEYS, interval_s=0.001)
        await start_replica(shop, "billing#fixed")
        await asyncio.sleep(0.5)
        await shop.publish(KEYS, interval_s=0.0, node=net[0])
        await assert_ordered(shop)


@virtual
async def test_restarted_replica_keeps_the_order_of_a_publisher_that_is_new_to_it():
    async with cluster(1, config=CONFIG) as net:
        shop = Shop(net, durable=False)
        await shop.add(1)
        worker = await start_replica(shop, "billing#fixed")
        await take_turns(shop, [net[0]], 4)
        await shop.stop(worker)
        web = await shop.open()
        await take_turns(shop, [web], 4)
        await start_replica(shop, "billing#fixed")
        await take_turns(shop, [web, net[0]], 4)
        await assert_ordered(shop)


@virtual
async def test_restarted_replica_keeps_the_order_during_a_long_catch_up():
    async with cluster(1, config=CONFIG) as net:
        shop = Shop(net, durable=False)
        web = await shop.open()
        await shop.add(1)
        worker = await start_replica(shop, "billing#fixed")
        await take_turns(shop, [web, net[0]], 4)
        await asyncio.sleep(3)  # its next process will miss only web's messages
        await shop.stop(worker)
        await take_turns(shop, [web], 2)
        worker = await start_replica(shop, "billing#fixed")
        restore = filter_frames(worker.node, lambda _, frame: type(frame) is not Repair)
        await take_turns(shop, [web, net[0]], 20)
        restore()
        await assert_ordered(shop)


@pytest.mark.parametrize("count", [1, 3])
@virtual
async def test_replicas_with_part_of_the_backlog_stop_promptly_and_keep_the_order(count):
    async with cluster(1, config=PlumtreeConfig(shutdown_timeout=100.0)) as net:
        shop = Shop(net)
        far = await shop.open("far")
        near = await shop.open("near")
        await shop.add(1)
        await shop.stop()
        await shop.publish(KEYS, interval_s=INTERVAL_S, node=far, padding=30_000)
        await asyncio.sleep(1)
        await take_turns(shop, [near], 2)
        net.delay(0.1, far)
        workers = [await start_replica(shop, f"billing#new{each}") for each in range(count)]
        while not any(each.group.replica.backlog.entries for each in workers):
            await asyncio.sleep(0.01)
        await asyncio.sleep(0.1)
        began_at = time.monotonic()
        await shop.stop()
        assert time.monotonic() - began_at < 10
        await shop.add(1)
        await assert_ordered(shop)


@pytest.mark.parametrize(("count", "keepers"), [(1, None), (3, None), (3, "/node/archive")])
@virtual
async def test_last_replicas_give_up_the_order_only_to_save_their_own_jobs(count, keepers):
    async with cluster(1, config=CONFIG) as net:
        shop = Shop(net, keepers=keepers)
        far = await shop.open("far")
        await shop.add(1)
        await shop.stop()
        await shop.publish(4 * KEYS, interval_s=INTERVAL_S, padding=30_000)
        await asyncio.sleep(1)
        net.delay(0.2, far)
        if keepers:
            await shop.open("archive")
        workers = [await start_replica(shop, f"billing#new{each}") for each in range(count)]
        while not any(each.group.replica.backlog.entries for each in workers):
            await asyncio.sleep(0.01)
        await shop.publish(5, node=workers[0].node)
        await shop.stop()
        await shop.add(1)
        await asyncio.sleep(15)
        assert (shop.missing, shop.repeats, +shop.losses) == ([], 0, {})
        assert shop.is_ordered or not keepers


@pytest.mark.parametrize("count", [1, 3])
@virtual
async def test_replacements_merge_the_backlogs_of_a_fast_and_a_slow_keeper(count):
    async with cluster(1, config=CONFIG) as net:
        shop = Shop(net)
        far = await shop.open("far")
        near = await shop.open("near")
        await shop.add(1)
        await take_turns(shop, [far, near], 2)
        await shop.stop()
        for _ in range(4):
            await shop.publish(KEYS, interval_s=INTERVAL_S, node=far, padding=30_000)
            await take_turns(shop, [near], 1)
        net.delay(0.05, far)
        await shop.add(count)
        await assert_ordered(shop)


@pytest.mark.parametrize("ending", ["stop", "crash"])
@virtual
async def test_delayed_jobs_keep_their_place_when_all_replicas_are_replaced(ending):
    times = {}
    starts = {}

    async def before_call(_worker, message):
        starts.setdefault(number_of(message), time.monotonic())

    async def publish():
        rng = random.Random(1)
        for _ in range(200):
            delay_s = rng.choice([0, 0, rng.uniform(1, 15)])
            due_at = time.time() + delay_s
            await delay(shop, delay_s, padding=30_000)
            times[shop.sent - 1] = max(due_at, time.time())  # a crash makes a broadcast wait
            await asyncio.sleep(0.1)

    async with cluster(0, config=CONFIG) as net:
        shop = Shop(net, call_s=1.0)
        shop.before_call = before_call
        await shop.open(store=None)
        await shop.add(2)
        publishing = asyncio.create_task(publish())
        await asyncio.sleep(8)
        if ending == "stop":
            await shop.stop()
        else:
            shop.crash()
        await publishing
        await asyncio.sleep(40)
        net.delay(0.05)
        await shop.add(2)
        await asyncio.sleep(60)
        assert (shop.missing, +shop.losses) == ([], {})
    for first, second in itertools.permutations(times, 2):
        if first % KEYS == second % KEYS and times[first] + 0.5 < times[second]:
            assert starts[first] < starts[second], (first, second)
