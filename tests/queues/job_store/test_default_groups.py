"""Groups with the default options: where they begin, how long they are kept, and their limits."""

import asyncio
import time

import pytest

from plumtree_quic import ConfigError, MemoryStore
from plumtree_quic.queues.job_store import job_store, saved_ledgers
from plumtree_quic.queues.protocol.job_store import directory, lifetime, notice_table
from plumtree_quic.queues.replica.offers import Offers
from tests.rigs.copies import Disk
from tests.rigs.default_groups import KINDS, LAN, kept_names, open_shop
from tests.rigs.durable import kept, key_of, logged, problems
from tests.rigs.marks import matrix
from tests.rigs.private import virtual

pytestmark = pytest.mark.slow

# How many seconds a minute of a lifetime takes here. test_lifetime.py checks the real values.
MINUTE = 4
each_kind = pytest.mark.parametrize("kind", KINDS.values(), ids=KINDS)
each_order = pytest.mark.parametrize(
    "options",
    [{}, {"key": key_of}, {"key": key_of, "order": "fifo"}],
    ids=["unordered", "keyed", "fifo"],
)


@pytest.fixture(autouse=True)
def _short_minutes(monkeypatch):
    for module, name in (
        (lifetime, "MIN_KEPT_S"),
        (directory, "MIN_KEPT_S"),
        (notice_table, "MIN_REFRESH_INTERVAL_MS"),
        (notice_table, "REFRESH_JITTER_MS"),
        (job_store, "RESTART_GRACE_S"),
        (saved_ledgers, "SEEN_INTERVAL_S"),
    ):
        monkeypatch.setattr(module, name, getattr(module, name) * MINUTE // 60)


def assert_exact(shop, first=0):
    """Check that the jobs from `first` on have each run once, and nothing was reported."""
    assert (sorted(shop.calls), shop.losses) == (list(range(first, shop.sent)), {})


# --- the first start ------------------------------------------------------------------------------


async def age_cluster():
    """Wait until the members would remember a group that has run before."""
    await asyncio.sleep(LAN.message_cache_ttl)


@each_kind
@each_order
@virtual
async def test_first_job_is_as_prompt_as_that_of_a_plain_group(kind, options):
    async def first_job_s(durable):
        async with open_shop(**kind, **options, durable=durable) as shop:
            gaps = []
            await age_cluster()
            await shop.open()
            await shop.publish(3)
            started_at = time.monotonic()
            await shop.add(1, on_gap=lambda: gaps.append(None))
            await shop.publish(1)
            while not shop.calls:
                await asyncio.sleep(0.01)
            elapsed_s = time.monotonic() - started_at
            await asyncio.sleep(10)
            assert shop.calls[-1] == 3
            assert (len(gaps), shop.losses) == (1, {})  # `on_gap` is also called at the start
            return elapsed_s

    assert await first_job_s(None) < await first_job_s(False) + 0.15


@each_kind
@pytest.mark.parametrize("store", [lambda: None, MemoryStore, Disk])
@virtual
async def test_new_group_runs_no_earlier_message(kind, store):
    async with open_shop(**kind) as shop:
        await age_cluster()
        await shop.open(store=store())
        await shop.publish(5)
        await asyncio.sleep(10)
        await shop.add(1)
        await shop.publish(3)
        await asyncio.sleep(5)
        await shop.stop()
        await shop.add(1)
        await asyncio.sleep(10)
        assert_exact(shop, first=5)


# --- restarts -------------------------------------------------------------------------------------


@matrix(
    kind=KINDS,
    options=[{}, {"key": key_of}, {"key": key_of, "order": "fifo"}],
    ci=[("small", {}), ("private", {"key": key_of}), ("large", {"key": key_of, "order": "fifo"})],
)
@virtual
async def test_jobs_wait_for_the_next_worker_and_keep_their_order(kind, options):
    gaps = []
    async with open_shop(**KINDS[kind], **options, concurrency=1) as shop:
        shop.options["on_gap"] = lambda: gaps.append(None)
        await shop.open()
        await shop.add(1)
        await shop.publish(5)
        await shop.stop()
        await shop.publish(20)
        await asyncio.sleep(45)
        await asyncio.gather(shop.add(1), shop.publish(40, interval_s=0.05))
        await asyncio.sleep(10)
        assert_exact(shop)
        assert (shop.is_ordered or not options, len(gaps)) == (True, 2)  # one for each start


@each_kind
@virtual
async def test_returning_worker_reports_no_job_that_another_has_run(kind):
    async with open_shop(**kind) as shop:
        await shop.open()
        _, second = await shop.add(2)
        await shop.publish(5)
        await shop.stop(second)
        await shop.publish(13, interval_s=10)
        shop.names = iter([2])
        await shop.add(1)
        await shop.publish(16, interval_s=10)
        assert_exact(shop)


@virtual
async def test_worker_that_ran_for_a_moment_is_known_to_later_publishers():
    async with open_shop() as shop:
        await shop.add(1)
        await shop.stop()
        await shop.open()
        await shop.publish(3)
        await asyncio.sleep(45)
        await shop.add(1)
        await asyncio.sleep(5)
        assert_exact(shop)


# --- the lifetime ---------------------------------------------------------------------------------


@each_kind
@virtual
async def test_one_off_group_ends_after_15_minutes(kind, caplog):
    async with open_shop(**kind) as shop:
        await shop.open()
        await shop.add(1)
        await shop.publish(2)
        await asyncio.sleep(1)
        await shop.stop()
        await shop.publish(3)
        await asyncio.sleep(15 * MINUTE - 2)
        assert (kept(shop.web).pending, shop.losses) == (3, {})
        await asyncio.sleep(3 * MINUTE)
        assert (kept_names(shop.web), shop.losses) == ([], {"kept_abandoned": 3})
        assert (problems(shop.web), shop.web.stats()["outbox_undeclared_bytes"]) == ("", 0)
        assert (len(logged(caplog, "group.forgotten")), logged(caplog, "group.deserted")) == (1, [])
        assert await shop.run_script(1) == ""
        assert await shop.stop_web() == ""
        assert shop.losses == {"kept_abandoned": 3}


@virtual
async def test_group_that_returns_after_its_end_runs_no_earlier_job():
    async with open_shop() as shop:
        await shop.open(store=Disk(retention_s=3_600))
        await shop.add(1)
        await shop.publish(3)
        await asyncio.sleep(1)
        await shop.stop()
        await shop.publish(1)
        await asyncio.sleep(18 * MINUTE)
        await shop.add(1)
        await shop.publish(1)
        await asyncio.sleep(10)
        assert (shop.calls, shop.losses) == ([0, 1, 2, 4], {"kept_abandoned": 1})


@virtual
async def test_renamed_group_releases_the_jobs_that_its_successor_has_run():
    async with open_shop() as shop:
        await shop.open()
        old = await shop.add(1, group="old")
        await shop.add(1)
        await shop.stop(*old)
        await shop.publish(20)
        await asyncio.sleep(5)
        assert shop.web.stats()["outbox_undeclared_bytes"] > 0
        await asyncio.sleep(18 * MINUTE)
        assert (kept_names(shop.web), shop.web.stats()["outbox_undeclared_bytes"]) == (["g"], 0)


@virtual
async def test_age_outlives_the_workers_and_reaches_a_later_publisher():
    async with open_shop() as shop:
        for _ in range(3):
            await shop.add(1)
            await asyncio.sleep(10 * MINUTE)
            await shop.stop()
        await asyncio.sleep(20 * MINUTE)
        await shop.open()
        await shop.publish(2)
        await asyncio.sleep(10 * MINUTE - 2)
        assert (kept(shop.web).pending, shop.losses) == (2, {})
        await asyncio.sleep(8 * MINUTE)
        assert (kept_names(shop.web), shop.losses) == ([], {"kept_abandoned": 2})


@virtual
async def test_age_survives_a_restart_of_the_cluster_that_begins_with_a_worker():
    async with open_shop() as shop:
        disk = Disk()
        await shop.open(store=disk)
        await shop.add(1)
        await asyncio.sleep(30 * MINUTE)
        await shop.stop()
        for node in (shop.web, shop.net[0]):
            shop.net.crash(node)
            await node.wait_closed()
        await shop.add(1)
        await shop.open(store=disk)
        await asyncio.sleep(MINUTE)
        await shop.stop()
        await asyncio.sleep(20 * MINUTE)
        assert "1 of group 'g'" in await shop.run_script(1)


@pytest.mark.parametrize("run_s", [0, 2 * MINUTE])
@virtual
async def test_restarts_of_a_publisher_do_not_prolong_a_group(run_s):
    async with open_shop() as shop:
        disk = Disk()
        await shop.add(1)
        await shop.stop()
        stopped_at = time.monotonic()
        while not shop.losses and time.monotonic() < stopped_at + 30 * MINUTE:
            await shop.open(store=disk)
            await shop.publish(1)
            await asyncio.sleep(run_s)
            assert await shop.stop_web() == ""
            await asyncio.sleep(5 * MINUTE - run_s)
        assert time.monotonic() - stopped_at < 26 * MINUTE
        await shop.open(store=disk)
        await asyncio.sleep(2 * MINUTE)
        assert (kept_names(shop.web), shop.losses) == ([], {"kept_abandoned": shop.sent})


@virtual
async def test_publisher_that_was_down_for_longer_than_the_lifetime_keeps_a_live_groups_jobs():
    async with open_shop() as shop:
        disk = Disk()
        await shop.add(1)
        await shop.stop()
        await shop.run_script(3, store=disk)
        await shop.add(1)
        await asyncio.sleep(20 * MINUTE)
        await shop.stop()
        await shop.run_script(0, store=disk)
        await shop.add(1)
        await shop.run_script(0, store=disk)
        await asyncio.sleep(5)
        assert_exact(shop)


# --- changes --------------------------------------------------------------------------------------


@pytest.mark.parametrize("overlaps", [False, True])
@virtual
async def test_added_topic_replays_nothing_and_loses_nothing(overlaps):
    async with open_shop() as shop:
        await shop.open(store=MemoryStore())
        old = await shop.add(1)
        await shop.publish(3, topic="refunds")
        await shop.publish(3)
        await asyncio.sleep(10)
        if not overlaps:
            await shop.stop()
        await shop.publish(3)
        await asyncio.sleep(10)
        await shop.add(1, topic=["orders", "refunds"])
        await shop.publish(3, topic="refunds")
        if overlaps:
            await shop.stop(*old)
        await asyncio.sleep(10)
        await shop.stop()
        await shop.publish(1)
        await shop.publish(1, topic="refunds")
        await shop.add(1, topic=["orders", "refunds"])
        await asyncio.sleep(10)
        assert_exact(shop, first=3)


@pytest.mark.parametrize("sequence", [(True, None, True), (None, True, None)], ids=str)
@virtual
async def test_durable_true_can_be_added_and_removed(sequence):
    async with open_shop() as shop:
        await shop.open()
        for durable in sequence:
            await shop.add(1, durable=durable)
            await shop.publish(3)
            await asyncio.sleep(5)
            await shop.stop()
            await shop.publish(3)
            await asyncio.sleep(5)
        await asyncio.sleep(20 * MINUTE)
        await shop.add(1)
        await asyncio.sleep(5)
        assert_exact(shop)


@pytest.mark.parametrize("overlaps", [False, True])
@virtual
async def test_group_that_has_become_plain_is_no_longer_kept(overlaps):
    async with open_shop() as shop:
        await shop.open()
        old = await shop.add(1)
        await shop.publish(3)
        await asyncio.sleep(30 * MINUTE)
        if not overlaps:
            await shop.stop()
        await shop.add(1, durable=False)
        if overlaps:
            await shop.stop(*old)
        await shop.publish(3)
        await asyncio.sleep(15)
        assert (problems(shop.web), shop.web.stats()["outbox_undeclared_bytes"]) == ("", 0)
        await asyncio.sleep(16 * MINUTE)
        assert_exact(shop)
        await shop.stop()
        await shop.publish(1)
        await asyncio.sleep(20)
        assert (problems(shop.web), await shop.stop_web(), shop.losses) == ("", "", {})


@pytest.mark.parametrize("plain_s", [2 * MINUTE, 20 * MINUTE])
@virtual
async def test_group_that_was_plain_for_a_while_repeats_nothing(plain_s):
    async with open_shop() as shop:
        await shop.open(store=MemoryStore())
        await shop.add(1)
        await asyncio.sleep(30 * MINUTE)
        await shop.stop()
        await shop.add(1, durable=False)
        await asyncio.sleep(plain_s)
        later = shop.node("cron", store=MemoryStore())
        await later.start()
        await later.ready()
        await shop.publish(2)
        await shop.publish(2, node=later)
        await asyncio.sleep(10)
        await shop.stop()
        await shop.add(1)
        await shop.publish(2)
        await asyncio.sleep(10)
        assert_exact(shop)


@virtual
async def test_declared_group_runs_earlier_jobs_and_outlasts_its_age():
    async with open_shop() as shop:
        await shop.open(store=Disk())
        shop.web.keep_for("g", topics="orders", replicas="/node/billing")
        await shop.publish(3)
        await asyncio.sleep(10)
        await shop.add(1)
        await asyncio.sleep(10)
        await shop.stop()
        await shop.publish(3)
        await asyncio.sleep(20 * MINUTE)
        await shop.add(1)
        await asyncio.sleep(10)
        assert_exact(shop)


# --- costs and limits -----------------------------------------------------------------------------


@virtual
async def test_job_that_runs_for_longer_than_the_retention_raises_no_alarm():
    async with open_shop(call_s=30) as shop:
        await shop.open(store=MemoryStore(retention_s=20))
        await shop.add(1)
        await shop.publish(1)
        for _ in range(7):
            await asyncio.sleep(5)
            assert problems(shop.web) == ""
        assert_exact(shop)


def add_groups(node, **options):
    """Register groups until the node refuses one, and return their number."""
    for count in range(1_000):
        try:
            node.subscriber(f"jobs.{count}", lambda _: None, group=f"{count:x}", **options)
        except ConfigError:
            return count
    raise AssertionError("there is no limit")


@virtual
async def test_worker_can_have_as_many_default_groups_as_plain_ones():
    async with open_shop() as shop:
        count = add_groups(shop.node("plain"), durable=False)
        assert add_groups(shop.node("billing")) == count <= directory.MAX_LEDGERS_PER_IDENTITY


@virtual
async def test_publisher_keeps_jobs_for_each_of_70_groups():
    async def start_worker(name):
        worker = shop.node(name)
        for topic in topics:
            worker.subscriber(topic, lambda message: handled.append(message.topic), group=topic)
        await worker.start()
        await worker.ready()
        return worker

    topics = [f"kind-{number:02}" for number in range(70)]
    handled = []
    async with open_shop() as shop:
        worker = await start_worker("billing#1")
        await worker.leave()
        await worker.shutdown()
        await shop.open()
        for topic in topics:
            await shop.web.broadcast(b"", topic)
        await start_worker("billing#2")
        await asyncio.sleep(2)
        assert (sorted(handled), shop.losses) == (topics, {})


@virtual
async def test_wildcard_does_not_cover_private_topics_that_the_group_may_not_read():
    async with open_shop(readers=["web"], topic="**") as shop:
        await shop.open()
        await shop.add(1)
        await shop.publish(3, topic="pay.orders")
        await shop.publish(3, topic="orders")
        await asyncio.sleep(30)
        assert (problems(shop.web), shop.web.stats()["outbox_undeclared_bytes"]) == ("", 0)
        await shop.stop()
        await shop.web.broadcast(b"", "pay.orders")
        assert await shop.stop_web() == ""
        assert_exact(shop, first=3)


@virtual
async def test_publisher_does_not_call_a_group_for_which_it_has_no_job(monkeypatch):
    callers = []
    on_offer = Offers.on_offer
    monkeypatch.setattr(
        Offers, "on_offer", lambda *args: callers.append(args[1].name) or on_offer(*args)
    )
    async with open_shop() as shop:
        await shop.add(2)
        await asyncio.sleep(10)
        await shop.open()
        await shop.publish(3, topic="news", interval_s=5)
        await shop.add(1)
        await asyncio.sleep(10)
        assert await shop.run_script(0) == ""
        assert callers == []
        await shop.publish(1)
        await asyncio.sleep(1)
        assert set(callers) == {"web"}


@pytest.mark.parametrize("others", [[], ["refunds"]], ids=["only topic", "one of two"])
@virtual
async def test_mistyped_topic_loses_and_repeats_no_job(others):
    async with open_shop() as shop:
        web = await shop.open()
        await shop.add(1, topic=["orders", *others])
        await asyncio.sleep(2)
        await shop.stop()
        for topic in ("orders", *others):
            await shop.publish(3, topic=topic)
        await shop.add(1, topic=["order", *others])
        for topic in ("orders", *others):
            await shop.publish(3, topic=topic)
        await asyncio.sleep(20)
        assert len(shop.missing) == 6
        assert "has no replica for 'orders'" in web.health().reasons[0]
        await shop.stop()
        await shop.add(1, topic=["orders", *others])
        await asyncio.sleep(20)
        assert (shop.missing, shop.repeats, +shop.losses) == ([], 0, {})
        assert web.health().reasons == ()
        assert kept(web).replicas == 1
