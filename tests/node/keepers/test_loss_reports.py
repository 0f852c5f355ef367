"""A keeper reports only the messages that it has not handed over, and each of them once."""

import asyncio

import pytest

from plumtree_quic import MemoryStore, PlumtreeConfig, StorageConfig
from plumtree_quic.testing import cluster
from tests.node.keepers.test_keepers import stop
from tests.node.keepers.test_other_keepers import COUNT, OUTAGE_S, begin_outage, keeper_of
from tests.rigs.durable import Shop, kept, key_of
from tests.rigs.instances import Disk
from tests.rigs.private import virtual
from tests.rigs.workers import Worker

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("delay_s", [1.0, OUTAGE_S])
@pytest.mark.parametrize("is_finished", [True, False], ids=["finished", "abandoned"])
@virtual
async def test_replica_that_leaves_after_the_keeper_answers_for_its_messages(is_finished, delay_s):
    async with cluster(1) as net:
        shop = Shop(net, call_s=3 if is_finished else 1_000, concurrency=COUNT)
        web = await shop.open(store=None)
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
        web = await shop.open(store=None)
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
