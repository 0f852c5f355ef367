"""While all keepers are down, a loss is reported exactly if a job is lost."""

import asyncio

import pytest

from plumtree_quic import MemoryStore, PlumtreeConfig
from plumtree_quic.testing import cluster
from tests.rigs.copies import Vault
from tests.rigs.durable import kept
from tests.rigs.instances import stop
from tests.rigs.private import virtual

pytestmark = pytest.mark.slow

RETENTION_S = 20
CONFIG = PlumtreeConfig(message_cache_ttl=RETENTION_S)


async def open_vault(net):
    vault = await Vault(net).open_all("ab", retention_s=RETENTION_S)
    vault.bystander = vault.node("bystander")
    await vault.bystander.start()
    await vault.add(1)
    await vault.confirm(1)
    await asyncio.sleep(2)
    return vault


async def stop_keepers(vault):
    for name in list(vault.keepers):
        await stop(vault.keepers.pop(name))


async def end_outage(vault):
    await asyncio.sleep(3 * RETENTION_S)
    for name in "ab":
        await vault.keeper(name)
    await asyncio.sleep(3 * RETENTION_S)


@pytest.mark.parametrize("event", ["nothing", "no worker", "deploy", "crash"])
@virtual
async def test_outage_that_loses_no_job_raises_no_alarm(event):
    async with cluster(0, config=CONFIG) as net:
        vault = await open_vault(net)
        await stop_keepers(vault)
        if event == "no worker":
            await vault.stop()
        for node in (vault.web, vault.bystander):
            await node.broadcast(b"click", "clicks")
        await vault.publish(3, interval_s=1)
        if event == "deploy":
            await stop(vault.web)
            await vault.open("web#2", store=None)
            old, _ = vault.replicas[0], await vault.add(1)
            await vault.stop(old)
        elif event == "crash":
            net.crash(vault.web)
        await end_outage(vault)
        await vault.add(1)
        await asyncio.sleep(20)
        assert (vault.missing, vault.repeats, +vault.losses) == ([], 0, {})
        assert all(each.stats()["tree_ids_missed"] for each in vault.keepers.values())
        assert [kept(each).pending for each in vault.keepers.values()] == [0, 0]


@pytest.mark.parametrize("reason", ["tree_ids_missed", "kept_dropped"])
@virtual
async def test_keepers_report_the_jobs_that_a_crashed_publisher_lost_in_the_outage(reason):
    async with cluster(0, config=CONFIG) as net:
        vault = await open_vault(net)
        await stop_keepers(vault)
        if reason == "tree_ids_missed":
            await vault.stop()
        vault.declined.update([1, 2, 3])
        await vault.publish(3, interval_s=1)
        net.crash(vault.web)
        await end_outage(vault)
        assert vault.missing == [1, 2, 3]
        assert +vault.losses == {reason: 2 * 3}  # each keeper reports them


@virtual
async def test_jobs_that_the_keepers_missed_are_reported_if_they_are_lost_later():
    async with cluster(0, config=CONFIG) as net:
        vault = await open_vault(net)
        await stop_keepers(vault)
        vault.call_s = 3_600.0
        await vault.web.broadcast(b"click", "clicks")
        await vault.publish(3, interval_s=1)
        await end_outage(vault)
        await stop(vault.web)
        assert not vault.losses
        await vault.stop()
        await asyncio.sleep(60)
        assert +vault.losses == {"kept_expired": 2 * 3}


@virtual
async def test_keeper_that_stops_while_it_asks_about_a_gap_reports_that_once():
    async with cluster(0, config=CONFIG) as net:
        vault = await open_vault(net)
        await stop_keepers(vault)
        await vault.stop()
        await vault.publish(3, interval_s=1)
        net.crash(vault.web)
        await asyncio.sleep(3 * RETENTION_S)
        keeper = await vault.keeper("a")
        while not keeper.stats()["tree_ids_missed"]:
            await asyncio.sleep(1)
        assert not vault.losses
        await vault.keeper("a")
        await asyncio.sleep(3 * RETENTION_S)
        assert +vault.losses == {"tree_ids_missed": 3}


@pytest.mark.parametrize(("worker_count", "keepers_crash"), [(1, False), (4, False), (4, True)])
@virtual
async def test_last_worker_reports_only_the_jobs_that_no_keeper_has(worker_count, keepers_crash):
    async with cluster(0, config=CONFIG) as net:
        vault = await Vault(net, call_s=30.0).open_all("ab")
        await vault.add(worker_count)
        await vault.confirm(60)
        await asyncio.sleep(1)
        if keepers_crash:
            vault.kill("a", "b")
        await stop_keepers(vault)
        await vault.publish(5)
        await stop(vault.web)
        while vault.replicas:
            await vault.stop(vault.replicas[0])
        assert +vault.losses == {"group_dropped_abandoned": 5}
        vault.call_s = 0.0
        for name in "ab":
            await vault.keeper(name)
        await vault.add(1)
        await asyncio.sleep(30)
        assert set(vault.missing) <= set(range(60, 65))


@virtual
async def test_last_worker_reports_the_jobs_that_have_ended_with_keepers_in_memory():
    async with cluster(0, config=CONFIG) as net:
        vault = Vault(net, call_s=30.0)
        await vault.keeper("a", MemoryStore())
        await vault.open(store=None)
        await vault.add(1)
        await vault.confirm(10, copies=1)
        await stop(vault.web)
        await stop_keepers(vault)
        await vault.stop()
        assert +vault.losses == {"group_dropped_abandoned": 10}
