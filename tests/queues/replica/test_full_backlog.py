"""Declared jobs that do not fit in the backlog wait with their keepers, and then run in order."""

import asyncio

import pytest

from plumtree_quic import MemoryStore, PlumtreeConfig
from plumtree_quic.testing import cluster
from tests.rigs.copies import KEEPER, Disk, Vault
from tests.rigs.durable import Shop, number_of
from tests.rigs.private import virtual

pytestmark = pytest.mark.slow

SMALL = {"config": PlumtreeConfig.lan(group_max_messages=40)}


async def open_declared(net, **options):
    shop = Shop(net, **options)
    web = await shop.open(store=Disk())
    web.keep_for("g", topics="orders", replicas="/node/billing")
    return shop


async def assert_all_run_in_order(shop, within_s):
    await asyncio.sleep(within_s)
    assert (shop.missing, shop.repeats, +shop.losses) == ([], 0, {})
    assert shop.is_ordered


@pytest.mark.parametrize(
    ("replicas", "limit"),
    [(1, {"group_max_messages": 40}), (2, {"group_max_bytes": 170_000})],
    ids=["messages", "bytes"],
)
@virtual
async def test_new_jobs_wait_for_deferred_ones_and_then_arrive_by_gossip_again(replicas, limit):
    async with cluster(0) as net:
        shop = await open_declared(net, call_s=0.1)
        await shop.add(replicas, node_options={"config": PlumtreeConfig.lan(**limit)})
        await shop.publish(80, interval_s=0.002, padding=4_000)
        await shop.publish(120, interval_s=0.06, padding=4_000)
        await assert_all_run_in_order(shop, within_s=0.2)


@virtual
async def test_slow_key_in_a_large_outbox_does_not_hold_up_new_jobs_with_other_keys():
    async with cluster(0) as net:
        shop = await open_declared(net, key=lambda each: str(max(29, number_of(each))))
        shop.before_call = lambda _, each: asyncio.sleep(10 * (number_of(each) < 30))
        await shop.publish(30)
        await shop.add(1, node_options=SMALL)
        await asyncio.sleep(10)
        await shop.publish(5)
        await asyncio.sleep(2)
        assert set(range(30, 35)) <= set(shop.calls)


@virtual
async def test_replica_ignores_the_confirmed_jobs_that_a_larger_one_forwards_until_they_fit():
    async with cluster(0) as net:
        vault = await Vault(net, call_s=0.3).open_all()
        await vault.add(1)
        await vault.add(1, node_options=SMALL)
        await asyncio.sleep(3)
        await vault.confirm(120)
        await asyncio.sleep(100)
        assert (vault.missing, vault.repeats, +vault.losses) == ([], 0, {})
        assert vault.counts("failed") == [0, 0, 0]


@virtual
async def test_replica_puts_off_a_keepers_page_that_does_not_fit():
    async with cluster(0) as net:
        shop = await open_declared(net, call_s=0.3)
        for _ in range(6):
            await shop.web.broadcast_many([b"%d" % (shop.sent + at) for at in range(25)], "orders")
            shop.sent += 25
            await asyncio.sleep(0.1)
        await shop.add(1, node_options=SMALL)
        await asyncio.sleep(40)
        assert (shop.missing, shop.repeats, await shop.web.failed("g")) == ([], 0, [])


@virtual
async def test_slow_replica_leaves_confirmed_jobs_on_named_keepers():
    async with cluster(0) as net:
        vault = await Vault(net, call_s=0.2).open_all()
        await vault.add(1, node_options=SMALL)
        await vault.confirm(80)
        await vault.publish(60, interval_s=0.08)
        await assert_all_run_in_order(vault, within_s=5)
        assert [await each.failed("g") for each in vault.keepers.values()] == [[], [], []]


@virtual
async def test_jobs_wait_with_their_publisher_if_the_named_keeper_declares_no_publishers():
    async with cluster(0) as net:
        shop = Shop(net, call_s=10, keepers=KEEPER)
        await shop.node("keeper", store=MemoryStore()).start()
        await shop.open(store=None)
        (worker,) = await shop.add(1, node_options=SMALL)
        await asyncio.sleep(3)
        await shop.publish(50)
        assert worker.group.stats().backlog <= 40
        shop.call_s = 0.02
        await assert_all_run_in_order(shop, within_s=20)


@virtual
async def test_deferred_jobs_that_full_keepers_refused_wait_with_their_publisher():
    async with cluster(0) as net:
        vault = await Vault(net).open_all("ab", messages_max=20)
        is_open = asyncio.Event()
        vault.before_call = lambda *_: is_open.wait()
        await vault.add(1, node_options=SMALL)
        await vault.publish(50)
        await asyncio.sleep(150)
        assert vault.web.stats()["kept_expired"] == 0
        is_open.set()
        await asyncio.sleep(1)
        await vault.publish(5)
        await asyncio.sleep(8)
        assert (vault.missing, vault.repeats) == ([], 0)


@virtual
async def test_jobs_that_clog_the_backlog_behind_a_barrier_run_out_of_order_instead_of_stalling():
    async with cluster(0) as net:
        vault = await Vault(net, call_s=0.2).open_all("ab")
        await vault.confirm(80)
        await vault.add(1, node_options=SMALL)
        await vault.publish(60, interval_s=0.05)
        await asyncio.sleep(10)
        assert (vault.missing, vault.repeats, +vault.losses) == ([], 0, {})
