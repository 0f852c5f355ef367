"""Declared jobs that do not fit in the backlog wait with their keepers, and then run in order."""

import asyncio

import pytest

from plumtree_quic import MemoryStore, PlumtreeConfig
from plumtree_quic.testing import cluster
from tests.rigs.copies import KEEPER, Disk, Vault
from tests.rigs.durable import Shop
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
async def test_outbox_that_exceeds_the_backlog_of_a_new_replica_runs_before_new_jobs():
    async with cluster(0) as net:
        shop = await open_declared(net, call_s=0.2)
        await shop.publish(80, interval_s=0.002)
        await shop.add(1, node_options=SMALL)
        await shop.publish(60, interval_s=0.05)
        await assert_all_run_in_order(shop, within_s=8)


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
async def test_jobs_are_not_left_to_a_named_keeper_that_declares_no_publishers():
    async with cluster(0) as net:
        shop = Shop(net, call_s=10, keepers=KEEPER)
        await shop.node("keeper", store=MemoryStore()).start()
        await shop.open(store=None)
        (worker,) = await shop.add(1, node_options=SMALL)
        await asyncio.sleep(3)
        await shop.publish(50)
        assert worker.group.stats().dropped["overflow"] == 10


@virtual
async def test_deferred_jobs_that_full_keepers_refused_expire_and_later_ones_run():
    async with cluster(0) as net:
        vault = await Vault(net).open_all("ab", messages_max=20)
        is_open = asyncio.Event()
        vault.before_call = lambda *_: is_open.wait()
        await vault.add(1, node_options=SMALL)
        await vault.publish(50)
        await asyncio.sleep(150)
        assert vault.web.stats()["kept_expired"] == 14
        is_open.set()
        await asyncio.sleep(1)
        await vault.publish(5)
        await asyncio.sleep(8)
        assert (vault.missing, vault.repeats) == (list(range(36, 50)), 0)


@virtual
async def test_jobs_that_clog_the_backlog_behind_a_barrier_run_out_of_order_instead_of_stalling():
    async with cluster(0) as net:
        vault = await Vault(net, call_s=0.2).open_all("ab")
        await vault.confirm(80)
        await vault.add(1, node_options=SMALL)
        await vault.publish(60, interval_s=0.05)
        await asyncio.sleep(10)
        assert (vault.missing, vault.repeats, +vault.losses) == ([], 0, {})
