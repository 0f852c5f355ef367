"""Replicas warn of the work that depends on a publisher that is down, and only of that."""

import asyncio
import time

import pytest

from plumtree_quic import GiveUp, MemoryStore
from plumtree_quic.ids import NodeId, member_key
from plumtree_quic.queues.protocol.replica.backlog import Backlog
from plumtree_quic.queues.replica import skipped
from tests.queues.job_store.test_history import (
    FINISHED,
    PENDING,
    assert_handled_once,
    new_shop,
    open_kiosk,
    start_relay,
    work_and_stop,
)
from tests.rigs.durable import logged, number_of, problems
from tests.rigs.instances import ADOPTED_S, Disk, stop
from tests.rigs.marks import matrix
from tests.rigs.private import virtual

pytestmark = pytest.mark.slow

LEFT = "group.left_to_publisher"
UNSAVED = "group.results_unsaved"
SETTLED_S = 3 * skipped.WARNING_DELAY_S


def counts(caplog, event):
    return [each.count for each in caplog.records if getattr(each, "event", "") == event]


# --- jobs that a new replica leaves to their publisher --------------------------------------------


@pytest.mark.parametrize(("topic", "padding"), [("orders", 0), ("pay.eu", 0), ("pay.eu", 70_000)])
@virtual
async def test_replica_warns_once_of_jobs_that_nobody_accounts_for(
    tmp_path, caplog, topic, padding
):
    async with new_shop(tmp_path, topic) as shop:
        web = await shop.start(1, topics=topic)
        await work_and_stop(shop, web, padding)
        (worker,) = await shop.add(1)
        await open_kiosk(shop)
        await asyncio.sleep(15)
        assert logged(caplog, LEFT) == []
        await asyncio.sleep(SETTLED_S)
        (warning,) = logged(caplog, LEFT)
        assert f"group 'g' skipped {FINISHED + PENDING} jobs from {web.id}, " in warning
        assert (problems(worker.node), +shop.losses, len(shop.calls)) == ("", {}, FINISHED)
        await shop.start(1, topics=topic)
        await asyncio.sleep(5)
        assert_handled_once(shop)


@pytest.mark.parametrize("topic", ["orders", "pay.eu"])
@virtual
async def test_count_omits_other_topics_and_known_results(tmp_path, caplog, topic):
    async with new_shop(tmp_path, topic) as shop:
        web = await shop.start(1, topics=topic)
        kiosk = await open_kiosk(shop)
        for _ in range(4):
            await asyncio.gather(*(web.broadcast(b"0", each) for each in (topic, "news", topic)))
        await asyncio.sleep(1)
        for node in (web, kiosk, shop.net[0]):
            await stop(node)
        await start_relay(shop)
        await shop.add(1)
        await open_kiosk(shop)
        await asyncio.sleep(SETTLED_S)
        assert counts(caplog, LEFT) == [8]


@matrix(name=["web#1", "web#renamed"], replica_count=[1, 3], ci=[("web#1", 3), ("web#renamed", 1)])
@virtual
async def test_publisher_that_returns_in_time_causes_no_warning(
    tmp_path, caplog, name, replica_count
):
    async def fail_one(_worker, message):
        if number_of(message) == 2:
            raise GiveUp

    async with new_shop(tmp_path) as shop:
        shop.before_call = fail_one
        await work_and_stop(shop, await shop.start(1))
        await shop.add(replica_count)
        await open_kiosk(shop)
        await asyncio.sleep(15)
        await shop.start(1, name=name)
        await asyncio.sleep(SETTLED_S)
        assert (logged(caplog, LEFT), shop.missing) == ([], [2])


@pytest.mark.parametrize("accountant", ["adopter", "named keeper"])
@virtual
async def test_another_keeper_accounts_for_the_jobs(tmp_path, caplog, accountant):
    options = {"keepers": "/node/kiosk"} if accountant == "named keeper" else {}
    async with new_shop(tmp_path, **options) as shop:
        await work_and_stop(shop, await shop.start(2))
        await shop.add(2)
        await open_kiosk(shop)
        if accountant == "adopter":
            await shop.start(1)
        await asyncio.sleep(SETTLED_S)
        assert logged(caplog, LEFT) == []
        assert_handled_once(shop)


@pytest.mark.parametrize("name", ["web#1", "web#2"])
@virtual
async def test_instance_with_another_disk_does_not_hide_the_jobs(tmp_path, caplog, name):
    async with new_shop(tmp_path) as shop:
        await work_and_stop(shop, await shop.start(1))
        await shop.add(1)
        await open_kiosk(shop)
        web = await shop.open(name, store=Disk())
        web.keep_for("g", topics="orders", replicas="/node/billing")
        await shop.publish(100, interval_s=1)
        assert counts(caplog, LEFT) == [FINISHED + PENDING]


@pytest.mark.parametrize(
    ("name", "level"), [("h1-7947", "INFO"), ("h2-7947", "WARNING"), ("h1", "WARNING")]
)
@virtual
async def test_unused_worker_port_after_a_reload_causes_no_warning(
    tmp_path, caplog, monkeypatch, name, level
):
    caplog.set_level("INFO", "plumtree_quic")
    # Simulated nodes do not derive their names from their addresses.
    monkeypatch.setattr(skipped, "instance_from_address", lambda _: "h1-7946")
    async with new_shop(tmp_path) as shop:
        await work_and_stop(shop, await shop.start(2, name=f"web#{name}"))
        await shop.add(1)
        await open_kiosk(shop)
        web = await shop.open("web#h1-7946", store=Disk())
        web.keep_for("g", topics="orders", replicas="/node/billing")
        await asyncio.sleep(SETTLED_S)
        records = [each for each in caplog.records if getattr(each, "event", "") == LEFT]
        assert [each.levelname for each in records] == [level]


@virtual
async def test_made_up_instances_evict_only_their_own_identity(tmp_path, caplog, monkeypatch):
    monkeypatch.setattr(skipped, "MAX_PUBLISHERS", 5)
    monkeypatch.setattr(skipped, "MAX_RANGES", 10)
    async with new_shop(tmp_path) as shop:
        (worker,) = await shop.add(1)
        jobs = skipped.SkippedJobs(worker.node._runtime.state.driver(), "g")
        now = time.monotonic()

        def skip(name, seq=1, epoch=1):
            origin = NodeId(f"spiffe://test/node/{name}")
            jobs.add(origin, (member_key(origin), epoch), seq, [(seq, seq)], now)

        for number in range(1, 100):
            skip("gaps", seq=2 * number)
            skip("epochs", epoch=number)
            skip(f"flood#{number}")
        # Otherwise, each job under that name would scan all publishers.
        assert not jobs.needs_barrier(member_key(NodeId("spiffe://test/node/flood#99")))
        jobs.check(Backlog(), now + skipped.WARNING_DELAY_S)
        assert counts(caplog, LEFT) == [10, 10, 1]
        assert "at least 10 jobs" in logged(caplog, LEFT)[0]
        for _ in range(100):
            jobs.check(Backlog(), now + skipped.WARNING_DELAY_S)
        assert counts(caplog, LEFT) == [10, 10] + [1] * 5


# --- results that stop with the last replica ------------------------------------------------------

BACKLOG = 100


async def begin_backlog(shop, web, replica_count):
    """Give the replicas work that outlasts their publisher's shutdown."""
    shop.call_s = 3 * replica_count
    await shop.add(replica_count)
    await shop.publish(BACKLOG, node=web)


async def finish_backlog(shop):
    while shop.missing:
        await asyncio.sleep(1)
    await asyncio.sleep(2)


@matrix(
    replica_count=[1, 3],
    end=["stop", "crash"],
    kind=["declared", "in memory"],
    ci=[
        (1, "stop", "declared"),
        (3, "crash", "declared"),
        (1, "crash", "in memory"),
        (3, "stop", "in memory"),
    ],
)
@virtual
async def test_last_replica_warns_of_jobs_that_will_run_again(
    tmp_path, caplog, kind, end, replica_count
):
    store = Disk() if kind == "declared" else MemoryStore()
    async with new_shop(tmp_path) as shop:
        web = await shop.open(store=store)
        web.keep_for("g", topics="orders", replicas="/node/billing")
        await begin_backlog(shop, web, replica_count)
        if end == "stop":
            await stop(web)
        else:
            shop.net.crash(web)
        await finish_backlog(shop)
        while shop.replicas:
            assert logged(caplog, UNSAVED) == []
            await shop.stop(shop.replicas[0])
        (warning,) = logged(caplog, UNSAVED)
        assert f"({web.id})" in warning
        await shop.open(store=store)
        shop.call_s = 0.01
        await shop.add(1)
        await asyncio.sleep(20)
        (count,) = counts(caplog, UNSAVED)
        assert shop.repeats / 2 < count <= shop.repeats


@pytest.mark.parametrize("has_store", [True, False])
@virtual
async def test_undeclared_jobs_run_again_only_from_a_store(tmp_path, caplog, has_store):
    async with new_shop(tmp_path) as shop:
        web = await shop.open(store=Disk() if has_store else None)
        await begin_backlog(shop, web, 1)
        await stop(web)
        await finish_backlog(shop)
        await shop.stop()
        assert len(logged(caplog, UNSAVED)) == has_store


@matrix(
    replica_count=[1, 3],
    keeper=["restart", "new name", "adopter", "named"],
    ci=[(3, "restart"), (1, "new name"), (1, "adopter"), (3, "named")],
)
@virtual
async def test_results_that_a_keeper_has_learned_cause_no_warning(
    tmp_path, caplog, keeper, replica_count
):
    options = {"keepers": "/node/kiosk"} if keeper == "named" else {}
    async with new_shop(tmp_path, **options) as shop:
        await open_kiosk(shop)
        web = await shop.start(2)
        await begin_backlog(shop, web, replica_count)
        await stop(web)
        await finish_backlog(shop)
        if keeper != "named":
            name = "web#renamed" if keeper == "new name" else None
            web = await shop.start(1 if keeper == "adopter" else 2, name=name)
            await asyncio.sleep(ADOPTED_S)
            await stop(web)
        await asyncio.sleep(5)
        await shop.stop()  # together, so that each is among the last
        assert logged(caplog, UNSAVED) == []


@pytest.mark.parametrize("replica_count", [1, 3])
@virtual
async def test_instance_with_another_disk_does_not_save_the_results(
    tmp_path, caplog, replica_count
):
    async with new_shop(tmp_path) as shop:
        other = await shop.open("web#other", store=Disk())
        other.keep_for("g", topics="orders", replicas="/node/billing")
        web = await shop.start(1)
        await begin_backlog(shop, web, replica_count)
        await stop(web)
        await finish_backlog(shop)
        while shop.replicas:
            await shop.stop(shop.replicas[0])
        assert len(logged(caplog, UNSAVED)) == 1


# --- routine operations ---------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("order", "replica_count"),
    [("publisher first", 1), ("publisher first", 2), ("replicas first", 1), ("together", 2)],
)
@virtual
async def test_rolling_update_and_graceful_restart_are_quiet(
    tmp_path, caplog, order, replica_count
):
    async with new_shop(tmp_path, "pay.eu") as shop:
        kiosk = await open_kiosk(shop)
        web = await shop.start(1, topics="pay.eu")
        await shop.add(replica_count)
        publishing = asyncio.create_task(shop.publish(60, node=web, interval_s=0.25))
        for worker in list(shop.replicas):
            await shop.stop(worker)
            await shop.add(1)
        await publishing
        await stop(web)
        web = await shop.start(1, topics="pay.eu")
        await shop.publish(20, node=web)
        await asyncio.sleep(0.1)  # the jobs have finished, but the publisher may not know yet
        if order == "together":
            await asyncio.gather(stop(web), shop.stop())
        else:
            steps = [stop(web), shop.stop()]
            for step in steps if order == "publisher first" else reversed(steps):
                await step
        await stop(kiosk)
        await stop(shop.net[0])
        await shop.node("relay").start()
        await shop.add(replica_count)
        await open_kiosk(shop)
        await asyncio.sleep(10)
        await stop(await shop.start(1, topics="pay.eu"))
        await asyncio.sleep(SETTLED_S)
        await shop.stop()
        assert logged(caplog, LEFT) + logged(caplog, UNSAVED) == []
        assert_handled_once(shop)
