"""New replicas get the jobs that are awake first, and the sleeping ones after them."""

import asyncio
import time

import pytest

from plumtree_quic.messages.delays import DUE_HEADER
from plumtree_quic.testing import cluster
from tests.queues.job_store.test_sleeping import DAY_S, delay
from tests.rigs.durable import KEYS, Shop, problems
from tests.rigs.instances import stop
from tests.rigs.private import virtual

pytestmark = pytest.mark.slow

# Over a round trip of 200 ms, these take about 20 s.
SLEEPING_COUNT = 20 * KEYS - 1
PADDING = 40_000


async def open_without_replicas(net):
    shop = Shop(net)
    await shop.open(store=None)
    await shop.add(1)
    await shop.publish(1)
    await asyncio.sleep(2)
    await shop.stop()
    return shop


async def add_distant_replica(shop):
    await asyncio.sleep(70)  # until gossip has expired
    shop.net.delay(0.1)
    (worker,) = await shop.add(1)
    return worker


@virtual
async def test_sleeping_jobs_delay_neither_older_nor_new_jobs():
    async with cluster(0) as net:
        shop = await open_without_replicas(net)
        await delay(shop, 20)
        await delay(shop, DAY_S, SLEEPING_COUNT, padding=PADDING)
        await shop.publish(1)
        worker = await add_distant_replica(shop)
        await asyncio.sleep(3)
        await shop.publish(1, interval_s=1)
        # The first two have the same key.
        assert shop.calls == [0, SLEEPING_COUNT + 2, 1, SLEEPING_COUNT + 3]
        assert worker.group.stats().scheduled < SLEEPING_COUNT / 2
        await asyncio.sleep(60)
        assert worker.group.stats().scheduled == SLEEPING_COUNT


@virtual
async def test_job_that_wakes_during_the_transfer_goes_next():
    async with cluster(0) as net:
        shop = await open_without_replicas(net)
        await delay(shop, DAY_S, SLEEPING_COUNT, padding=PADDING)
        due_at = time.time() + 78
        await shop.web.broadcast(b"999", "orders", headers={DUE_HEADER: str(int(1000 * due_at))})
        worker = await add_distant_replica(shop)
        await asyncio.sleep(due_at + 1.5 - time.time())
        assert shop.calls == [0, 999]
        assert 0 < worker.group.stats().scheduled < SLEEPING_COUNT


@pytest.mark.parametrize("stops", [False, True])
@virtual
async def test_sleeping_jobs_that_await_their_turn_raise_no_alarm(stops):
    async with cluster(0) as net:
        shop = await open_without_replicas(net)
        await delay(shop, DAY_S, 5)
        await shop.publish(SLEEPING_COUNT, padding=PADDING)
        worker = await add_distant_replica(shop)
        await asyncio.sleep(2)
        while len(shop.missing) > 20:
            assert "yet to accept" not in problems(shop.web)
            await asyncio.sleep(1)
        await (stop(shop.web) if stops else asyncio.sleep(5))
        assert worker.group.stats().scheduled == 5
        assert +shop.losses == {}
