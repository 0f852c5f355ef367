"""Deploys that change a durable group's topics, or add or remove its key."""

import asyncio
import contextlib
import logging

import attrs
import pytest

from plumtree_quic import MemoryStore, StorageConfig
from plumtree_quic.admin import reports
from plumtree_quic.cli.status_application import application_lines
from tests.rigs.copies import Disk
from tests.rigs.default_groups import KINDS, LAN, open_shop
from tests.rigs.durable import key_of, logged, problems
from tests.rigs.marks import scaled
from tests.rigs.private import virtual

pytestmark = pytest.mark.slow

BOTH = ["orders", "refunds"]
KEYED = {"key": key_of, "order": "fifo"}
# The options of the old and the new version.
CHANGES = {
    "add_topic": ({}, {"topic": BOTH}),
    "remove_topic": ({"topic": BOTH}, {}),
    "wildcard": ({"durable": True}, {"durable": True, "topic": "ord*"}),
    "add_key": ({}, KEYED),
    "remove_key": ({"durable": True} | KEYED, {"durable": True}),
}


@contextlib.asynccontextmanager
async def traffic(shop, **options):
    async def publish():
        while True:
            await shop.publish(1, interval_s=0.2, **options)

    task = asyncio.create_task(publish())
    try:
        yield
    finally:
        task.cancel()


async def assert_each_ran_once(shop, seconds=10.0):
    await asyncio.sleep(seconds)
    assert (shop.missing, shop.repeats, shop.losses) == ([], 0, {})


def warnings(caplog):
    texts = (each.getMessage() for each in caplog.records if each.levelno >= logging.WARNING)
    return [each for each in texts if "seeds" not in each]  # the test kit lists stopped nodes too


def status(node):
    return "\n".join(each.plain for each in application_lines(reports.status(node)))


def count(workers):
    return sum(len(each.started) for each in workers)


@pytest.mark.parametrize("change", CHANGES)
@virtual
async def test_rolling_deploy_runs_each_job_once(change, caplog):
    before, after = CHANGES[change]
    async with open_shop(call_s=0.3) as shop:
        await shop.open()
        old = await shop.add(2, **before)
        new = []
        async with traffic(shop):
            for worker in old:
                new += await shop.add(1, **after)
                await asyncio.sleep(4)
                assert count(new) == 0
                await shop.stop(worker)
            await asyncio.sleep(5)
        await assert_each_ran_once(shop)
        assert all(each.started for each in old + new)
        assert shop.is_ordered or change != "add_key"
        assert warnings(caplog) == []


@virtual
async def test_waiting_version_names_the_working_one_and_is_degraded_after_five_minutes():
    async with open_shop() as shop:
        await shop.open(store=Disk())
        (old,) = await shop.add(1)
        (new,) = await shop.add(1, topic=BOTH)
        await shop.publish(3, topic="refunds")
        await asyncio.sleep(290)
        assert f"waiting for another version to stop: {old.node.id}" in status(new.node)
        assert "waiting" not in status(old.node)
        assert (problems(new.node), shop.calls) == ("", [])
        await asyncio.sleep(15)
        assert f"waits for {old.node.id} to stop" in problems(new.node)
        assert problems(old.node) == problems(shop.web) == ""
        await shop.stop(old)
        await assert_each_ran_once(shop)
        assert problems(new.node) == ""
        assert "waiting" not in status(new.node)


@pytest.mark.parametrize("awaits_ready", [True, False])
@virtual
async def test_working_version_keeps_its_turn_while_its_workers_restart(awaits_ready):
    async with open_shop() as shop:
        await shop.open()
        old = await shop.add(2)
        new = await shop.add(1, topic=BOTH)
        async with traffic(shop):
            for worker in old:
                if awaits_ready:
                    await shop.add(1)
                await shop.stop(worker)
                if not awaits_ready:
                    await shop.add(1)
            await asyncio.sleep(5)
        await assert_each_ran_once(shop)
        assert count(new) == 0


@pytest.mark.parametrize("durable", [None, True])
@virtual
async def test_versions_that_start_together_agree_on_one(durable):
    async with open_shop(durable=durable) as shop:
        await shop.open()
        versions = await asyncio.gather(shop.add(2), shop.add(2, topic=BOTH))
        await shop.publish(30, interval_s=0.1)
        await assert_each_ran_once(shop)
        waiting, working = sorted(versions, key=count)
        assert count(waiting) == 0
        await shop.stop(*working)
        await shop.publish(10)
        await assert_each_ran_once(shop)


@pytest.mark.parametrize("old_count", [1, 2])
@virtual
async def test_larger_or_newer_version_goes_on_after_a_partition_in_which_both_worked(old_count):
    async with open_shop() as shop:
        await shop.open()
        old, (new,) = await shop.add(old_count), await shop.add(1, topic=BOTH)
        with shop.net.partition(new.node, shop.net[0]):
            await asyncio.sleep(60)
            assert new.group.replica.is_working
        await asyncio.sleep(40)
        await shop.publish(10)
        await assert_each_ran_once(shop)
        assert (count(old), count([new])) == ((10, 0) if old_count == 2 else (0, 10))


@pytest.mark.parametrize("has_restarted", [False, True])
@virtual
async def test_jobs_on_a_new_topic_survive_a_rollback(has_restarted):
    store = Disk()
    async with open_shop() as shop:
        await shop.open(store=store)
        old, new = await shop.add(1), await shop.add(1, topic=BOTH)
        await shop.publish(5)
        await shop.publish(5, topic="refunds")
        await asyncio.sleep(2)
        if has_restarted:
            await shop.stop_web()
        await shop.stop(*new)
        if has_restarted:
            await shop.open(store=store)
        await shop.publish(5)
        await asyncio.sleep(20)
        await shop.publish(5, topic="refunds")
        await asyncio.sleep(70)
        assert "has no replica for 'refunds'" in problems(shop.web)
        assert (len(shop.calls), count(new)) == (10, 0)
        await shop.add(1, topic=BOTH)
        await shop.stop(*old)
        await assert_each_ran_once(shop)
        assert problems(shop.web) == ""


@pytest.mark.parametrize("crashes", [False, True])
@virtual
async def test_waiting_version_runs_the_new_topics_jobs_that_no_disk_keeps(crashes):
    async with open_shop(call_s=2.0, concurrency=1) as shop:
        old, new = await shop.add(1), await shop.add(1, topic=BOTH)
        third = await shop.add(1, topic=BOTH, **KEYED)
        assert await shop.run_script(20) == ""
        shop.topic = "refunds"
        assert await shop.run_script(15, "cron2") == ""
        await asyncio.sleep(35)
        if crashes:
            shop.crash(*new)
        else:
            await shop.stop(*new)
        await assert_each_ran_once(shop, 30)
        assert (count(old), count(new), count(third)) == (20, 15, 0)


@virtual
async def test_rollback_of_a_version_and_its_publisher_loses_no_job_of_the_new_topic(caplog):
    async with open_shop(call_s=0.9, concurrency=1) as shop:
        await shop.open()
        old, new = await shop.add(1), await shop.add(1, topic=BOTH)
        await shop.publish(3)
        await shop.publish(30, topic="refunds", interval_s=1)
        await shop.stop(*new)
        assert await shop.stop_web() == ""
        await assert_each_ran_once(shop, 1)
        assert (count(old), count(new), warnings(caplog)) == (3, 30, [])


@virtual
async def test_job_on_the_new_topic_does_not_overtake_an_earlier_one_with_its_key():
    async with open_shop(call_s=2.0, concurrency=1, **KEYED) as shop:
        await shop.open()
        await shop.add(1)
        new = await shop.add(1, topic=BOTH, concurrency=10)
        await shop.publish(10)
        await shop.publish(10, topic="refunds")
        await assert_each_ran_once(shop, 30)
        assert (shop.is_ordered, count(new)) == (True, 10)


@virtual
async def test_keeper_forgets_only_the_undeclared_topic_that_a_rollback_has_left():
    async with open_shop(keepers="/node/keeper") as shop:
        keeper = shop.node("keeper#1", store=Disk())
        keeper.keep_for("g", topics="orders", replicas="/node/billing", publishers="/node/web")
        await keeper.start()
        web = await shop.open()
        _, new = await shop.add(1), await shop.add(1, topic=BOTH)
        await web.broadcast(b"99", "refunds")
        await asyncio.sleep(2)
        await shop.stop(*new)
        await asyncio.sleep(20)
        assert "forget-group g` on this node" in problems(keeper)
        assert (web.forget_group("g"), keeper.forget_group("g")) == (1, 1)
        await (await shop.publish(1)).kept_by("/node/keeper", group="g", copies=1)
        await asyncio.sleep(10)
        assert (shop.calls, problems(web), problems(keeper)) == ([0], "", "")


@virtual
async def test_rollback_after_the_takeover_runs_each_job_once():
    async with open_shop() as shop:
        await shop.open()
        current = await shop.add(2)
        async with traffic(shop):
            for topic in (BOTH, "orders"):
                previous, current = current, await shop.add(2, topic=topic)
                await asyncio.sleep(2)
                assert count(current) == 0
                await shop.stop(*previous)
                await asyncio.sleep(5)
        await assert_each_ran_once(shop)


@pytest.mark.parametrize("kind", KINDS)
@virtual
async def test_new_version_takes_over_a_backlog_whose_publisher_is_gone(kind, caplog):
    config = attrs.evolve(LAN, message_cache_ttl=5.0)
    async with open_shop(config=config, call_s=8.0, concurrency=1, **KINDS[kind]) as shop:
        old = await shop.add(2)
        assert await shop.run_script(24) == ""
        await asyncio.sleep(30)
        await shop.add(2, topic=[shop.topic, "refunds"])
        await shop.stop(*old)
        assert len(shop.missing) > 5
        await assert_each_ran_once(shop, 100)
        assert warnings(caplog) == []


@virtual
async def test_failed_job_does_not_run_again_in_the_new_version():
    async def fail(worker, message):
        raise ValueError("declined")

    async with open_shop() as shop:
        web = await shop.open()
        old, new = await shop.add(1), await shop.add(1, topic=BOTH)
        shop.before_call = fail
        await shop.publish(3)
        await asyncio.sleep(1)
        shop.before_call = None
        await shop.stop(*old)
        await asyncio.sleep(10)
        assert (len(await web.failed("g")), count(new)) == (3, 0)
        await web.retry_failed("g")
        await assert_each_ran_once(shop)


@virtual
async def test_new_version_takes_over_after_a_crash():
    async with open_shop() as shop:
        await shop.open()
        old = await shop.add(2)
        await shop.add(2, topic=BOTH)
        await shop.publish(20)
        await asyncio.sleep(1)
        shop.crash(*old)
        await shop.publish(20)
        await assert_each_ran_once(shop, 40)


@virtual
async def test_both_versions_stop_together_without_a_false_loss():
    async with open_shop(call_s=1.0, concurrency=1) as shop:
        await shop.add(1)
        await shop.add(1, topic=BOTH)
        assert await shop.run_script(6) == ""
        await shop.stop()
        await assert_each_ran_once(shop, 0)


@virtual
async def test_jobs_that_neither_stopping_version_finishes_are_reported():
    async with open_shop(call_s=4.0, concurrency=1) as shop:
        await shop.add(1)
        await shop.add(1, topic=BOTH)
        assert await shop.run_script(20) == ""
        await shop.stop()
        assert shop.losses["group_dropped_abandoned"] >= len(shop.missing) > 0


@scaled("job_count", ci=130, soak=300)  # the outbox and backlog hold 100
@virtual
async def test_burst_waits_for_the_working_version(job_count):
    config = attrs.evolve(LAN, storage=StorageConfig(max_messages=60), group_max_messages=40)
    async with open_shop(config=config, call_s=1.0) as shop:
        await shop.open()
        old = await shop.add(1)
        await shop.add(1, topic=BOTH)
        await shop.publish(job_count, interval_s=0)
        await shop.stop(*old)
        await assert_each_ran_once(shop, 40)


@virtual
async def test_confirmed_jobs_run_once_although_each_publisher_is_replaced_too(caplog):
    async with open_shop(keepers="/node/keeper", call_s=0.5, concurrency=1) as shop:
        for number in (1, 2):
            keeper = shop.node(f"keeper#{number}", store=MemoryStore())
            keeper.keep_for("g", topics="orders", replicas="/node/billing", publishers="/node/web")
            await keeper.start()
        old = await shop.add(2)
        for number, worker in enumerate(old):
            await shop.add(1, **KEYED)
            await shop.open(f"web#{number}")
            receipt = await shop.publish(30)
            await receipt.kept_by("/node/keeper", group="g", copies=2)
            assert await shop.stop_web() == ""
            await shop.stop(worker)
        await assert_each_ran_once(shop, 30)
        assert (await keeper.pending("g"), warnings(caplog)) == ([], [])


@pytest.mark.parametrize("change", [{"topic": "refunds"}, {"topic": BOTH, "durable": False}])
@virtual
async def test_versions_that_share_no_topic_or_are_plain_do_not_take_turns(change, caplog):
    async with open_shop() as shop:
        await shop.open()
        (old,), (new,) = await shop.add(1), await shop.add(1, **change)
        await shop.publish(3, topic="refunds")
        await asyncio.sleep(5)
        assert len(new.handled) == 3
        assert "is split" in problems(old.node)
        assert len(logged(caplog, "group.split")) == 2


@virtual
async def test_last_old_worker_finishes_only_its_running_call_and_raises_no_alarm(caplog):
    config = attrs.evolve(LAN, shutdown_timeout=60.0)
    async with open_shop(config=config, call_s=15.0, concurrency=1) as shop:
        await shop.open()
        old = await shop.add(1)
        await shop.add(1, topic=BOTH, concurrency=200)
        await shop.publish(5)
        async with traffic(shop):
            await shop.stop(*old)
        await assert_each_ran_once(shop, 20)
        assert (count(old), warnings(caplog)) == (1, [])
