"""Every node stops gracefully, and starts again with no peer left to remember it."""

import asyncio

import pytest

from plumtree_quic import MemoryStore
from plumtree_quic.testing import cluster
from tests.rigs.clock_skew import skew_clocks
from tests.rigs.copies import Disk, Vault
from tests.rigs.default_groups import KINDS, LAN, DefaultShop, open_shop
from tests.rigs.durable import key_of
from tests.rigs.private import virtual
from tests.rigs.workers import Worker

pytestmark = pytest.mark.slow


async def stop(*nodes):
    await asyncio.gather(*(each.__aexit__(None, None, None) for each in nodes))


def assert_exact(shop, first=0):
    assert (sorted(shop.calls), +shop.losses) == (list(range(first, shop.sent)), {})


# --- stopping together ----------------------------------------------------------------------------


@pytest.mark.parametrize("worker_count", [1, 3])
@virtual
async def test_keepers_that_stop_with_the_workers_save_their_last_results(worker_count):
    async with cluster(0) as net:
        vault = await Vault(net, call_s=1.5, key=None, order=None).open_all("ab")
        await vault.add(worker_count)
        await vault.confirm(8 * worker_count)
        await asyncio.gather(vault.stop(), stop(vault.web, *vault.keepers.values()))
        assert vault.calls
        await vault.open_all("")
        for name in "ab":
            await vault.keeper(name)
        await vault.add(worker_count)
        await asyncio.sleep(8)
        assert_exact(vault)


@virtual
async def test_publisher_with_a_disk_saves_the_last_results_too():
    async with open_shop(call_s=1.5, durable=True) as shop:
        disk = Disk()
        await shop.open(store=disk)
        await shop.add(1)
        await asyncio.sleep(3)
        await shop.publish(8)
        await asyncio.gather(shop.stop(), stop(shop.web, shop.net[0]))
        await shop.open(store=disk)
        await shop.add(1)
        await asyncio.sleep(15)
        assert_exact(shop)


@pytest.mark.parametrize(
    "has_staying_worker", [False, True], ids=["nothing is due", "a worker stays"]
)
@virtual
async def test_job_store_does_not_wait_needlessly_for_a_leaving_worker(has_staying_worker):
    async with open_shop(durable=True, call_s=0) as shop:
        release = asyncio.Event()
        await shop.open(store=Disk())
        (leaving,) = await shop.add(1)
        await shop.publish(1)
        await asyncio.sleep(3)
        shop.before_call = lambda *_: release.wait()
        if has_staying_worker:
            await shop.publish(1)
            await asyncio.sleep(3)
            await shop.add(1)
        draining = asyncio.create_task(leaving.node.drain())
        stopping = asyncio.create_task(stop(shop.web))
        await asyncio.sleep(2)
        assert stopping.done()
        release.set()
        await draining


# --- a publisher that starts before its workers ---------------------------------------------------


@pytest.mark.parametrize("kind", KINDS.values(), ids=KINDS)
@virtual
async def test_default_group_in_a_young_cluster_runs_earlier_jobs_in_order(kind):
    async with open_shop(**kind, key=key_of, concurrency=1) as shop:
        await shop.open()
        await shop.publish(12)
        await asyncio.sleep(10)
        await asyncio.gather(shop.add(1), shop.publish(12, interval_s=0.1))
        await asyncio.sleep(5)
        assert_exact(shop)
        assert shop.is_ordered


@pytest.mark.parametrize("offset_s", [-10, 10])
@virtual
async def test_earlier_jobs_of_a_publisher_with_a_skewed_clock_run_too(offset_s):
    with skew_clocks({"web": offset_s}):
        async with open_shop() as shop:
            await shop.open()
            await shop.publish(3)
            await asyncio.sleep(5)
            await shop.add(1)
            await asyncio.sleep(5)
            assert_exact(shop)


@virtual
async def test_new_group_does_not_run_what_an_earlier_process_has_stored():
    async with cluster(0) as net:
        shop, disk = DefaultShop(net), Disk()
        await shop.open(store=disk)
        await shop.publish(3)
        await stop(shop.web)
        await asyncio.sleep(1)
        await shop.open(store=disk)
        await shop.publish(3)
        await shop.add(1)
        await asyncio.sleep(5)
        assert_exact(shop, first=3)


@virtual
async def test_rolling_update_does_not_make_a_cluster_young():
    async with open_shop() as shop:
        await asyncio.sleep(LAN.message_cache_ttl)
        await shop.open()
        await stop(shop.net[0])
        await shop.publish(3)
        await asyncio.sleep(1)
        await shop.add(1)
        await shop.publish(3)
        await asyncio.sleep(5)
        assert_exact(shop, first=3)


# --- a store that starts late ---------------------------------------------------------------------


@pytest.mark.parametrize("offset_s", [0, -20, 20])
@virtual
async def test_store_that_starts_late_repeats_no_finished_job(offset_s):
    with skew_clocks({"web": offset_s}):
        async with cluster(0) as net:
            shop, store = DefaultShop(net, durable=True), MemoryStore()
            await (keeper := shop.node("keeper", store=store)).start()
            await shop.open()
            await shop.add(1)
            await shop.publish(5)
            await asyncio.sleep(25)
            await stop(shop.web)
            await shop.stop()
            await stop(keeper)

            await asyncio.sleep(1)
            await shop.add(1)
            await shop.open()
            await asyncio.sleep(1)
            await shop.node("keeper", store=store).start()
            await shop.publish(2)
            await asyncio.sleep(15)
            assert_exact(shop)


@virtual
async def test_subscriber_beside_a_replica_does_not_repeat_declared_jobs():
    async def audit(message):
        audited.append(message.payload)

    async def start_worker(name):
        node = shop.node(name)
        node.subscriber("orders", audit)
        shop.replicas.append(Worker(node, "orders", work=shop._work, **shop.options))
        await node.start()
        await asyncio.sleep(5)

    async def start_web():
        shop.web = shop.node("web", store=disk)
        shop.web.keep_for("g", topics="orders", replicas="/node/billing")
        await shop.web.start()
        await asyncio.sleep(5)

    audited = []
    async with cluster(0) as net:
        shop, disk = DefaultShop(net, durable=True, key=key_of), Disk()
        await start_worker("billing#1")
        await start_web()
        await shop.publish(5)
        await asyncio.sleep(2)
        await shop.stop()
        await stop(shop.web)

        await shop.node("seed").start()
        await start_worker("billing#2")
        await start_web()
        await shop.publish(2)
        await asyncio.sleep(10)
        assert_exact(shop)
        assert audited == [b"%d" % number for number in range(7)]


@virtual
async def test_messages_of_a_new_publisher_whose_clock_is_behind_are_not_history():
    with skew_clocks({"web": -30}):
        async with cluster(1) as net:
            shop = DefaultShop(net, durable=False)
            await shop.add(1)
            await asyncio.sleep(3)
            assert await shop.run_script(3, "web") == ""
            await asyncio.sleep(5)
            assert_exact(shop)


@virtual
async def test_unfinished_jobs_that_a_late_store_has_still_come_from_their_publisher():
    async with cluster(0) as net:
        shop, store, disk = DefaultShop(net, durable=True), MemoryStore(), Disk()
        await (keeper := shop.node("keeper", store=store)).start()
        await shop.open(store=disk)
        await shop.add(1)
        await shop.publish(3)
        await asyncio.sleep(3)
        await shop.stop()
        await shop.publish(3)
        await stop(shop.web, keeper)

        await shop.node("seed").start()
        await shop.add(1)
        await shop.node("keeper", store=store).start()
        await asyncio.sleep(8)
        await shop.open(store=disk)
        await asyncio.sleep(5)
        assert_exact(shop)
