"""The guarantees of durable groups, row by row as in the manual."""

import asyncio

import pytest

from plumtree_quic import MemoryStore, PlumtreeConfig, StorageConfig
from plumtree_quic.proto.broadcast.streams import CLOCK_SKEW_S
from plumtree_quic.testing import cluster
from tests.rigs.durable import Shop, kept, logged, problems, refusal
from tests.rigs.marks import scaled, sweep
from tests.rigs.private import virtual

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("count", [1, 3])
@virtual
async def test_graceful_outage_loses_and_repeats_nothing(count):
    async with cluster(1) as net:
        shop = Shop(net, call_s=0.5)
        await shop.open()
        await shop.add(count)
        traffic = asyncio.create_task(shop.publish(150, interval_s=0.12))
        await asyncio.sleep(5)
        await shop.stop()
        await asyncio.sleep(5)
        await shop.add(count)
        await traffic
        await asyncio.sleep(20)
        assert (shop.missing, shop.repeats, +shop.losses) == ([], 0, {})
        assert shop.is_ordered
        assert (kept(shop.web).pending, problems(shop.web)) == (0, "")


@pytest.mark.parametrize("has_store", [True, False])
@scaled("count", ci=400, soak=1_000)
@virtual
async def test_crash_of_all_replicas_repeats_a_quarter_of_a_second(has_store, count):
    async with cluster(1) as net:
        shop = Shop(net)
        await shop.open(store=MemoryStore() if has_store else None)
        await shop.add()
        traffic = asyncio.create_task(shop.publish(count))
        await asyncio.sleep(1.1)
        shop.crash()
        await asyncio.sleep(1)
        await shop.add()
        await traffic
        await asyncio.sleep(20)
        assert (shop.missing, +shop.losses) == ([], {})
        assert 0 < shop.repeats <= 40  # 0.25 s, and the 0.1 s between reports, at 100 a second
        assert shop.is_ordered


@virtual
async def test_replacements_work_after_about_three_seconds():
    async with cluster(2) as net:
        shop = Shop(net)
        await shop.open()
        await shop.add()
        await shop.stop()
        await shop.publish(10)
        starting = asyncio.create_task(shop.add())
        await asyncio.sleep(3.5)
        assert shop.missing == []
        await starting


@virtual
async def test_rolling_update_neither_pauses_nor_repeats():
    async with cluster(1) as net:
        shop, loop = Shop(net), asyncio.get_running_loop()
        await shop.open()
        old = await shop.add(durable=False)
        traffic = asyncio.create_task(shop.publish(600))
        for _ in range(2):  # the first one enables `durable`
            for worker in old:
                started_at = loop.time()
                await shop.add(1)
                assert loop.time() - started_at < 1.5
                await shop.stop(worker)
            old = list(shop.replicas)
        await traffic
        await asyncio.sleep(10)
        assert (shop.missing, shop.repeats, +shop.losses) == ([], 0, {})
        assert shop.is_ordered


@pytest.mark.parametrize("is_interleaved", [False, True])
@virtual
async def test_keys_stay_in_order_while_new_messages_arrive_during_a_recovery(is_interleaved):
    async with cluster(1) as net:
        shop = Shop(net, call_s=0.001)
        await shop.open()
        await shop.add()
        await shop.stop()
        for _ in range(400):
            await shop.publish(1, interval_s=0, padding=4_000)
            if is_interleaved:
                await shop.web.broadcast(b"", "other")
        net.delay(0.05)  # so that the recovery takes longer than the replicas wait for keepers
        traffic = asyncio.create_task(shop.publish(100, interval_s=0.15))
        await shop.add(3)
        await traffic
        await asyncio.sleep(20)
        assert (shop.missing, shop.repeats, +shop.losses) == ([], 0, {})
        assert shop.is_ordered


@scaled("count", ci=150, soak=500)
@virtual
async def test_recovery_does_not_overflow_a_small_backlog(count):
    async with cluster(1) as net:
        shop = Shop(net)
        small = {"config": PlumtreeConfig.lan(group_max_messages=40)}
        await shop.open()
        await shop.publish(count)
        await shop.add(node_options=small)
        await asyncio.sleep(60)
        assert (shop.missing, shop.repeats, +shop.losses) == ([], 0, {})


@pytest.mark.parametrize("how", ["leaves", "crashes", "gets a new instance name"])
@virtual
async def test_publisher_that_restarts_with_its_store_resumes(how):
    async with cluster(1) as net:
        shop, store = Shop(net), MemoryStore()
        web = await shop.open("web#1", store=store)
        await shop.add()
        await shop.publish(50)
        await shop.stop()
        await shop.publish(50)
        if how == "crashes":
            net.crash(web)
        else:
            await web.leave()
        await web.shutdown()
        shop.losses.clear()  # it cannot know that this store survives
        await shop.open("web#2" if "name" in how else "web#1", store=store)
        await shop.publish(50)
        await asyncio.sleep(100)
        assert "has no replica" in problems(shop.web)
        assert kept(shop.web).pending == 100
        await shop.add()
        await asyncio.sleep(10)
        assert (shop.missing, shop.repeats, +shop.losses) == ([], 0, {})
        assert shop.is_ordered or "name" in how


@virtual
async def test_keeper_is_degraded_while_messages_wait(caplog):
    async with cluster(1) as net:
        shop = Shop(net)
        web = await shop.open()
        await shop.add()
        await shop.stop()
        await asyncio.sleep(10)
        assert problems(web) == ""
        assert "has no replica" in await refusal(await shop.publish(3))
        assert "group 'g' has no replica" in problems(web)
        assert web.readiness() == ()
        assert len(logged(caplog, "group.unserved")) == 1
        await shop.add(1, node_options={"rejected": [b"1"]})
        await asyncio.sleep(15)
        assert "have yet to accept some messages" in problems(web)
        await shop.add(1)
        await asyncio.sleep(15)
        assert (shop.missing, problems(web)) == ([], "")


@pytest.mark.parametrize("store", ["short retention", "few messages", "none"])
@virtual
async def test_keeper_warns_at_a_third_of_the_retention_and_counts_what_expires(store):
    """Other traffic evicts the jobs from the store and the cache, but not from the outbox."""
    stores = {
        "short retention": MemoryStore(retention_s=90),
        "few messages": MemoryStore(retention_s=1e5, messages_max=30),
        "none": None,
    }
    storage = StorageConfig(work_retention=None if store == "short retention" else 90)
    async with cluster(1) as net:
        shop, config = Shop(net), PlumtreeConfig.lan(message_cache_ttl=20, storage=storage)
        web = await shop.open(store=stores[store], config=config)
        await shop.add()
        await shop.publish(5)
        await shop.stop()
        await shop.publish(7)

        async def advance(count):
            for _ in range(count):
                await net[0].broadcast(b"", "other")
                await asyncio.sleep(1)

        await advance(20)
        assert "a third" not in problems(web)
        await advance(15)
        assert "a third of their time or space" in problems(web)
        assert 0.33 < kept(web).used < 0.5
        await advance(90)
        assert +shop.losses == {"kept_expired": 7}
        await shop.add()
        await asyncio.sleep(10)
        assert shop.missing == list(range(5, 12))
        assert +shop.losses == {"kept_expired": 7}


@pytest.mark.parametrize("count", sweep([7, 450, 900], ci=[7, 450]))
@virtual
async def test_messages_that_expire_while_their_keeper_is_down_are_counted(count):
    async with cluster(1) as net:
        shop, store = Shop(net), MemoryStore(retention_s=60)
        web = await shop.open(store=store)
        await shop.add()
        await shop.stop()
        for _ in range(count):  # more ranges than are saved
            await web.broadcast(b"", "other")
            await shop.publish(1, interval_s=0)
        await web.leave()
        await web.shutdown()
        await asyncio.sleep(100)
        shop.losses.clear()
        await shop.open(store=store)
        await asyncio.sleep(30)
        assert +shop.losses == {"kept_expired": count}


@pytest.mark.parametrize("first", ["keeper", "replicas"])
@virtual
async def test_graceful_stop_of_the_last_holder_reports_the_loss(first):
    async with cluster(1) as net:
        shop = Shop(net, call_s=1_000)
        web = await shop.open(store=None)
        await shop.add(1)
        await (await shop.publish(9)).accepted_by("g")
        if first == "replicas":
            await shop.stop()
        assert +shop.losses == {}
        await web.leave()
        await web.shutdown()
        await asyncio.sleep(3)
        await shop.stop()
        reason = "group_dropped_abandoned" if first == "keeper" else "kept_abandoned"
        assert +shop.losses == {reason: 9}


@virtual
async def test_overdue_messages_arrive_after_a_partition_heals():
    async with cluster(1) as net:
        shop = Shop(net)
        web = await shop.open(store=MemoryStore(retention_s=3_600))
        await shop.add()
        await shop.publish(20)
        with net.partition(web):
            await shop.publish(20)
            await asyncio.sleep(10)
            assert "has no replica" in problems(web)
            # Longer than the other nodes accept gossip.
            await asyncio.sleep(PlumtreeConfig.lan().storage.retention + CLOCK_SKEW_S)
        await asyncio.sleep(120)
        assert (shop.missing, shop.repeats, problems(web)) == ([], 0, "")
        assert not any(reason.startswith("kept") for reason in +shop.losses)


@virtual
async def test_keeper_finds_the_new_replica_among_crashed_ones():
    async with cluster(6) as net:
        shop, store = Shop(net), MemoryStore()
        web = await shop.open(store=store)
        await shop.add(5)
        await shop.publish(5)
        shop.crash()
        await web.shutdown()
        await shop.open(store=store)
        starting = asyncio.create_task(shop.add(1))
        await asyncio.sleep(0.5)
        assert await refusal(await shop.publish(1), timeout=2.0) == ""
        await starting
