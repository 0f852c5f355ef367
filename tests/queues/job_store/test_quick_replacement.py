"""A keeper's marks when it turns to another replica before a crashed one is declared failed."""

import asyncio
import itertools

import pytest

from plumtree_quic.testing import cluster
from tests.rigs.durable import Shop, number_of
from tests.rigs.private import payloads, take_all, virtual

pytestmark = pytest.mark.slow


@pytest.mark.parametrize(("is_same_name", "count"), [(True, 1), (False, 1), (False, 2)])
@virtual
async def test_poison_takes_three_crashes_if_replicas_restart_at_once(is_same_name, count):
    async with cluster(1) as net:
        shop = Shop(net, call_s=0.3, dead_letter="failed")
        if is_same_name:
            shop.names = itertools.repeat(1)
        letters = net[0].subscribe("failed")
        crashed = asyncio.Queue()
        flags = []
        starts = []

        async def work(worker, message):
            if number_of(message) == 5:
                flags.append(message.redelivered)
                shop.crash(worker)
                crashed.put_nowait(None)

        shop.before_call = work
        await shop.open()
        await shop.add(count)
        await shop.publish(12)
        for _ in range(3):
            await asyncio.wait_for(crashed.get(), 100)
            await asyncio.sleep(0.5)
            starts.append(asyncio.create_task(shop.add(1)))
        await asyncio.sleep(60)
        assert flags == [False, True, True]
        assert (payloads(await take_all(letters)), shop.missing) == ([b"5"], [5])
        await asyncio.gather(*starts, return_exceptions=True)


@pytest.mark.parametrize("victim", [0, 1])  # the keeper talks to one of them
@virtual
async def test_keeper_does_not_mark_the_share_of_a_survivor(victim):
    async with cluster(1) as net:
        shop = Shop(net, call_s=1_000, concurrency=1)
        await shop.open()
        workers = await shop.add(2)
        resume = asyncio.Event()
        shop.before_call = lambda worker, message: resume.wait()
        await shop.publish(30, interval_s=0.05)
        survivor = workers[1 - victim]
        share = survivor.group.replica.waiting_count + 1
        shop.crash(workers[victim])
        await asyncio.sleep(30)
        shop.call_s = 0.01
        resume.set()
        await asyncio.sleep(10)
        assert shop.missing == []
        assert 1 < share == sum(not each.redelivered for each in survivor.started)
