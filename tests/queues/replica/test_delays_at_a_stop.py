"""A delayed job counts as published when it is due, also while the last replicas stop."""

import asyncio
import time

import pytest

from plumtree_quic.messages.delays import DUE_HEADER
from plumtree_quic.testing import cluster
from tests.queues.job_store.test_sleeping import delay
from tests.rigs.copies import Disk
from tests.rigs.durable import Shop, number_of
from tests.rigs.instances import stop
from tests.rigs.private import virtual

pytestmark = pytest.mark.slow


@virtual
async def test_job_that_comes_due_does_not_overtake_one_that_is_left_to_the_next_replica():
    started = []

    async def handle(message):
        started.append(message.payload)
        await asyncio.sleep(4 if message.payload == b"slow" else 0)

    async def start_worker(name):
        worker = net.node(name)
        worker.subscriber("orders", handle, group="g", key=lambda _: "key")
        await worker.start()
        await asyncio.sleep(5)
        return worker

    async with cluster(0) as net:
        web = net.node("web", store=Disk())
        await web.start()
        workers = [await start_worker(f"billing#{number}") for number in (1, 2)]
        await web.broadcast(b"slow", "orders")
        due = {DUE_HEADER: str(int(1000 * (time.time() + 3)))}
        await web.broadcast(b"delayed", "orders", headers=due)
        await asyncio.sleep(0.5)
        stopping = asyncio.gather(*map(stop, workers))
        await asyncio.sleep(1)
        await web.broadcast(b"earlier", "orders")
        await stopping
        await start_worker("billing#3")
    assert started == [b"slow", b"earlier", b"delayed"]


@pytest.mark.parametrize("publisher_stops", [False, True])
@virtual
async def test_leaving_replica_wakes_a_job_only_if_nobody_else_has_it(publisher_stops):
    async def before_call(_worker, message):
        await asyncio.sleep(6 if number_of(message) == 0 else 0)

    async with cluster(0) as net:
        shop = Shop(net)
        shop.before_call = before_call
        await shop.open(store=None)
        await shop.add(1)
        await shop.publish(1)
        await delay(shop, 2)
        await asyncio.sleep(0.5)
        stopping = asyncio.create_task(shop.stop())
        await asyncio.sleep(3)
        assert shop.calls == []
        if publisher_stops:
            await stop(shop.web)
        await stopping
        assert shop.calls == ([1, 0] if publisher_stops else [0])
        await shop.add(1)
        await asyncio.sleep(5)
        assert (shop.missing, shop.repeats, +shop.losses) == ([], 0, {})
