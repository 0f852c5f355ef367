"""A keeper reports only the messages that it has not handed over, and each of them once."""

import asyncio

import pytest

from plumtree_quic import MemoryStore, PlumtreeConfig, StorageConfig
from plumtree_quic.testing import cluster
from tests.queues.job_store.test_keepers import stop
from tests.queues.job_store.test_other_job_stores import (
    COUNT,
    OUTAGE_S,
    RETENTION_S,
    begin_outage,
    keeper_of,
)
from tests.rigs import copies
from tests.rigs.copies import Vault
from tests.rigs.durable import Shop, expiring, kept, key_of, problems
from tests.rigs.instances import Disk
from tests.rigs.marks import matrix
from tests.rigs.private import virtual
from tests.rigs.workers import Worker

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("delay_s", [1.0, OUTAGE_S])
@pytest.mark.parametrize("is_finished", [True, False], ids=["finished", "abandoned"])
@virtual
async def test_replica_that_leaves_after_the_keeper_answers_for_its_messages(is_finished, delay_s):
    async with cluster(1) as net:
        shop = Shop(net, call_s=3 if is_finished else 1_000, concurrency=COUNT)
        web = await shop.open(store=None, config=expiring(RETENTION_S))
        await shop.add(1)
        await (await shop.publish(COUNT)).accepted_by("g")
        await web.leave()
        stopping = asyncio.create_task(shop.stop())
        await asyncio.sleep(delay_s)
        await web.shutdown()
        await stopping
        assert len(shop.missing) == (0 if is_finished else COUNT)
        assert +shop.losses == ({} if is_finished else {"group_dropped_abandoned": COUNT})


@virtual
async def test_claim_of_another_keeper_lasts_from_leave_to_shutdown():
    async with cluster(1) as net:
        shop, _ = await begin_outage(net)
        await shop.publish(COUNT)
        await shop.web.leave()
        await asyncio.sleep(60)
        await shop.web.shutdown()
        await shop.add()
        await asyncio.sleep(10)
        assert (shop.missing, +shop.losses) == ([], {})


@pytest.mark.parametrize("end", ["expiry", "shutdown", "forget_group"])
@virtual
async def test_message_in_two_ledgers_of_a_group_is_reported_once(end):
    async with cluster(1) as net:
        shop = Shop(net)
        web = await shop.open(store=None, config=expiring(RETENTION_S))
        await shop.add(1)
        await shop.add(1, topic=["orders", "refunds"])
        await shop.publish(1, interval_s=2)
        await shop.stop()
        await shop.publish(COUNT, interval_s=0.5)
        assert len(keeper_of(web).directory.groups) == 2
        if end == "expiry":
            await asyncio.sleep(OUTAGE_S)
        elif end == "forget_group":
            assert web.forget_group("g") == COUNT
        await stop(web)
        assert +shop.losses == {"kept_expired" if end == "expiry" else "kept_abandoned": COUNT}


@pytest.mark.parametrize("store", [None, MemoryStore], ids=["cache", "store"])
@virtual
async def test_publisher_that_is_also_the_last_replica_reports_each_message_once(store):
    async with cluster(1) as net:
        shop = Shop(net)
        web = shop.web = shop.node("web", store=store and store())
        Worker(web, is_open=False, durable=True, key=key_of)
        await web.start()
        await web.ready(120)
        await shop.publish(COUNT, interval_s=0.5)
        assert kept(web).pending == COUNT
        await stop(web)
        assert +shop.losses == {"kept_abandoned": COUNT}


@pytest.mark.parametrize("end", ["crash", "crash after the report", "shutdown"])
@virtual
async def test_expiry_that_the_rate_limit_holds_back_survives_a_restart(end):
    config = PlumtreeConfig.lan(message_cache_ttl=10, storage=StorageConfig(work_retention=20))
    options = {"store": Disk(retention_s=10), "config": config}
    async with cluster(1) as net:
        shop = Shop(net)
        web = await shop.open(**options)
        await shop.add(1)
        await shop.stop()
        await shop.publish(30, interval_s=0.5)
        while web.stats()["kept_expired"] <= shop.losses["kept_expired"]:
            assert kept(web).pending
            await asyncio.sleep(1)
        await asyncio.sleep(15 if end == "crash after the report" else 2)
        if end == "shutdown":
            await stop(web)
        else:
            net.crash(web)
            is_reported = end == "crash after the report"
            assert (shop.losses["kept_expired"] == 30) == is_reported
        await shop.open(**options)
        await asyncio.sleep(60)
        assert +shop.losses == {"kept_expired": 30}


async def beside_keepers(net, *, replicas="/node/billing", disk=None):
    """Return a publisher that declares the topic "orders" itself, and a keeper for others."""
    vault = Vault(net, topic=["orders", "refunds"])
    await vault.keeper("a")
    vault.web = vault.node("cron", store=disk or copies.Disk())
    vault.web.keep_for("g", topics="orders", replicas=replicas)
    await vault.web.start()
    await vault.add(1)
    await asyncio.sleep(5)
    vault.declined = range(1_000)
    return vault


@matrix(is_restarted=[False, True], padding=[0, 100_000], ci=[(False, 100_000), (True, 0)])
@virtual
async def test_keeper_does_not_report_a_failed_job_that_its_publisher_lists(padding, is_restarted):
    async with cluster(0, config=PlumtreeConfig.lan(max_message_size=1 << 20)) as net:
        vault = await beside_keepers(net)
        if is_restarted:
            await vault.stop()
        await vault.publish(3, topic="orders", padding=padding)
        if is_restarted:
            await asyncio.sleep(5)
            await vault.keeper("a")
            await vault.add(1)
        await asyncio.sleep(20)
        assert len(await vault.web.failed("g")) == 3
        assert (kept(vault.keepers["a"]).pending, +vault.losses) == (0, {})
        (group,) = keeper_of(vault.keepers["a"]).directory.groups
        assert not group.ledger.declared_by_publisher


@virtual
async def test_publisher_also_lists_the_undeclared_topic_of_a_bundle():
    async with cluster(0) as net:
        vault = await beside_keepers(net)
        topics = ["orders", "orders", "refunds", "orders"]
        await asyncio.gather(*(vault.publish(1, topic=each) for each in topics))
        await asyncio.sleep(20)
        assert len(await vault.web.failed("g")) == 4
        assert +vault.losses == {}


@pytest.mark.parametrize("is_publisher_gone", [False, True])
@virtual
async def test_keeper_reports_a_failed_job_only_if_its_publisher_cannot_list_it(is_publisher_gone):
    async with cluster(0) as net:
        vault = await beside_keepers(net, disk=MemoryStore())
        (worker,) = vault.replicas
        worker.gate.clear()
        await vault.publish(3, topic="orders")
        if is_publisher_gone:
            net.crash(vault.web)
            await asyncio.sleep(30)
        worker.gate.set()
        await asyncio.sleep(20)
        assert vault.keepers["a"].stats()["kept_dropped"] == (3 if is_publisher_gone else 0)
        assert is_publisher_gone or kept(vault.web).failed == 3


@virtual
async def test_publisher_warns_of_the_failed_jobs_of_workers_that_it_has_not_declared():
    async with cluster(0) as net:
        vault = await beside_keepers(net, replicas="/node/shipping")
        await vault.publish(3, topic="orders")
        await asyncio.sleep(20)
        assert "has failed jobs" in problems(vault.web)
        assert (kept(vault.web).pending, +vault.losses) == (3, {})
