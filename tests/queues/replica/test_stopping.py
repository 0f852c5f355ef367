"""A replica that stops gracefully gives its work back, or reports it."""

import asyncio
import time

import pytest

from plumtree_quic import GiveUp, PlumtreeConfig, SyncConfig
from plumtree_quic.testing import cluster
from tests.rigs.durable import kept
from tests.rigs.marks import group_kinds, matrix
from tests.rigs.private import filter_frames, take_all, virtual
from tests.rigs.workers import Losses, one_key, publish, sleeps, start

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("group_kind")]


async def publishes_late(worker, message):
    await asyncio.sleep(7.5)
    await worker.node.broadcast(message.payload, "results")


async def fails(worker, message):
    raise ConnectionError("the database is down")


async def running_pair(net, **options):
    """Return the replica that runs the first of three messages with one key, and the other."""
    workers = [await start(net, f"w#{number}", key=one_key, **options) for number in range(2)]
    sent = await publish(net[0], 3)
    await asyncio.sleep(0.1)
    return *sorted(workers, key=lambda worker: not worker.started), sent


@pytest.fixture
def assert_left(group_kind):
    """Check that a plain replica has reported its unfinished jobs, or that a publisher has them."""

    def check(worker, publisher, count):
        if group_kind == "plain":
            assert worker.losses == ({"group_dropped_abandoned": count} if count else {})
        else:
            assert (worker.losses, kept(publisher).pending) == ({}, count)

    return check


@pytest.mark.parametrize("is_drained", [False, True])
@virtual
async def test_call_that_cannot_publish_runs_again_elsewhere(is_drained):
    async with cluster(1) as net:
        results, letters = net[0].subscribe("results"), net[0].subscribe("failed")
        owner, other, sent = await running_pair(net, work=publishes_late, dead_letter="failed")
        if is_drained:
            await owner.node.drain()
            await asyncio.sleep(10.0)
        await owner.stop()
        assert [each.payload for each in await take_all(results, 30.0)] == sent
        assert [each.redelivered for each in other.started] == [True, False, False]
        assert (letters.pending, owner.losses) == (0, {})


@virtual
async def test_message_that_waits_for_a_retry_moves_at_once_and_keeps_its_turn():
    async with cluster(1) as net:
        owner, other, sent = await running_pair(net, work=fails, retries=20)
        await asyncio.sleep(100.0)
        other.work, started_at = None, time.monotonic()
        await owner.stop()
        assert time.monotonic() - started_at < 1.0
        await net.converged()
        assert (other.handled, owner.losses) == (sent, {})


@matrix(
    call_s=[6.5, 8.0, 9.0],
    group_kind=["plain", "default"],
    ci=[(6.5, "default"), (8.0, "plain"), (9.0, "plain")],
    indirect=["group_kind"],
)
@virtual
async def test_call_that_finishes_in_time_runs_once(call_s):
    async with cluster(1) as net:
        owner, other, sent = await running_pair(net, work=sleeps(call_s))
        await owner.stop()
        await net.converged(60)
        assert (owner.handled, other.handled) == (sent[:1], sent[1:])


@matrix(
    leaves=[True, False],
    group_kind=["plain", "default"],
    ci=[(True, "plain"), (False, "plain"), (True, "default")],
    indirect=["group_kind"],
)
@virtual
async def test_call_that_outlasts_the_timeout_is_cancelled_before_it_runs_elsewhere(leaves):
    running, overlaps = set(), []

    async def work(worker, message):
        overlaps.extend(running)
        running.add(worker)
        try:
            await asyncio.sleep(12.0)
        finally:
            running.remove(worker)

    async with cluster(1) as net:
        owner, other, sent = await running_pair(net, work=work)
        started_at = time.monotonic()
        stopping = asyncio.create_task(owner.stop() if leaves else owner.node.shutdown())
        await asyncio.sleep(1.0)
        await net[0].broadcast(b"late", "news")  # makes `shutdown` announce a leave too
        await stopping
        assert time.monotonic() - started_at <= 10.0
        await net.converged(60)
        assert (other.handled, overlaps, owner.losses) == (sent, [], {})


@virtual
async def test_last_plain_replica_dead_letters_the_messages_that_wait_for_a_retry(group_kind):
    async with cluster(1) as net:
        letters = net[0].subscribe("failed")
        options = {"concurrency": 5, "retries": 8, "dead_letter": "failed"}
        worker = await start(net, "w", work=fails, **options)
        sent = await publish(net[0], 5)
        await asyncio.sleep(3.0)
        await worker.stop()
        received = sorted(each.payload for each in await take_all(letters))
        if group_kind == "plain":
            assert received == sent
        else:
            assert (received, kept(net[0]).pending) == ([], 5)
        assert not worker.losses


@pytest.mark.parametrize(
    "options",
    [
        {"work": fails, "retries": 8},
        {"work": publishes_late},
        {"work": publishes_late, "dead_letter": "failed"},
        {"work": sleeps(60.0)},
    ],
    ids=["retrying", "cannot publish", "cannot dead-letter", "cancelled"],
)
@pytest.mark.parametrize("leaves", [True, False])
@virtual
async def test_last_replica_reports_what_it_abandons_before_it_closes(options, leaves, assert_left):
    async with cluster(1) as net:
        worker = await start(net, "w", concurrency=5, **options)
        await publish(net[0], 20)
        await asyncio.sleep(0.1)
        await (worker.stop() if leaves else worker.node.shutdown())
        assert_left(worker, net[0], 20)


@virtual
async def test_drained_last_replica_keeps_failed_messages_for_its_successor():
    async with cluster(1) as net:
        old = await start(net, "w#1", work=publishes_late, key=one_key)
        sent = await publish(net[0], 3)
        await asyncio.sleep(0.1)
        await old.node.drain()
        await asyncio.sleep(60.0)
        new = await start(net, "w#2", key=one_key)
        await old.stop()
        assert (len(old.started), new.handled, old.losses) == (1, sent, {})


@virtual
async def test_replica_that_leaves_during_a_partition_reports_its_backlog(assert_left):
    async with cluster(1) as net:
        owner, other, _ = await running_pair(net, is_open=False)
        with net.partition(other.node):
            await owner.stop()
        other.gate.set()
        assert_left(owner, net[0], 3)


@pytest.mark.parametrize("job_count", [10, 40])
@virtual
async def test_last_replicas_that_stop_in_turn_report_exactly_what_is_lost(job_count, assert_left):
    async def work(worker, message):
        await asyncio.sleep(6.5 if worker is first else 0.5)

    async with cluster(1) as net:
        options = {"work": work, "is_open": False}
        first, last = [await start(net, f"w#{number}", **options) for number in range(2)]
        await publish(net[0], job_count)
        await asyncio.sleep(1.0)
        first.gate.set()
        stopping = asyncio.create_task(first.stop())
        await asyncio.sleep(5.0)
        last.gate.set()
        await last.stop()
        await stopping
        lost_count = job_count - len(first.handled) - len(last.handled)
        assert not first.losses
        assert_left(last, net[0], lost_count)
        assert bool(lost_count) == (job_count == 40)


@virtual
async def test_last_replica_reports_the_share_of_a_draining_one_that_has_just_crashed(assert_left):
    async with cluster(1, config=PlumtreeConfig(shutdown_timeout=1.0)) as net:
        owner, other, _ = await running_pair(net, is_open=False)
        await owner.node.drain()
        net.crash(owner.node)
        await other.stop()
        assert_left(other, net[0], 3)


@pytest.mark.parametrize("is_replaced", [False, True])
@virtual
async def test_replica_that_has_left_does_not_report_what_the_others_handle(is_replaced):
    async with cluster(1) as net:
        handled = []
        first, second = [await start(net, f"w#{n}", handled=handled) for n in (1, 2)]
        await first.node.leave()
        sent = await publish(net[0], 5)
        if is_replaced:
            await start(net, "w#3", handled=handled)
            await second.stop()
        await asyncio.sleep(5.0 if is_replaced else 60.0)
        await first.node.shutdown()
        assert (sorted(handled), first.losses) == (sent, {})


@matrix(
    old_count=[1, 2],
    is_successor_gone=[False, True],
    group_kind=["plain", "default"],
    ci=[(1, False, "plain"), (2, True, "plain"), (1, True, "default"), (2, False, "default")],
    indirect=["group_kind"],
)
@virtual
async def test_last_replicas_that_have_left_do_not_report_what_a_successor_handles(
    old_count, is_successor_gone
):
    async with cluster(1) as net:
        old = [await start(net, f"w#{number}") for number in range(old_count)]
        await asyncio.gather(*(each.node.leave() for each in old))
        successor = await start(net, "w#new")
        sent = await publish(net[0], 20)
        await asyncio.sleep(0.5)
        if is_successor_gone:
            await successor.stop()
        for each in old:
            await each.node.shutdown()
            assert each.losses == {}
        assert sorted(successor.handled) == sorted(sent)


@pytest.mark.parametrize("is_drained", [False, True])
@virtual
async def test_replica_that_has_left_reports_only_what_arrives_after_the_last_one_stops(
    is_drained, assert_left
):
    async with cluster(1) as net:
        first, last = [await start(net, f"w#{number}") for number in (1, 2)]
        if is_drained:
            await last.node.drain()
        await first.node.leave()
        sent = await publish(net[0], 10)
        await asyncio.sleep(1.0)
        await last.stop()
        await publish(net[0], 7, first=10)
        await asyncio.sleep(1.0)
        await first.node.shutdown()
        assert sorted(last.handled) == sorted(sent)
        assert not last.losses
        assert_left(first, net[0], 7)


@pytest.mark.parametrize("options", [{}, {"concurrency": 3}])
@group_kinds("default")
@virtual
async def test_backlog_of_a_subscriber_without_a_group_is_reported_if_nobody_claims_it(options):
    async with cluster(1) as net:
        delegate, handled = Losses(), []

        async def slow(message):
            await asyncio.sleep(5.0)
            handled.append(message)

        async with net.node("w#1", delegate=delegate) as node:
            node.subscriber("orders", slow, **options)
            await net.converged()
            await publish(net[0], 20)
            await asyncio.sleep(0.1)
        await asyncio.sleep(310)
        assert delegate.counts == {}
        assert net[0].stats()["messages_unclaimed"] == 20 - len(handled)


@virtual
async def test_leaving_replica_keeps_retrying_what_the_other_has_declined():
    async def work(worker, message):
        if message.attempt < 4:
            raise ConnectionError("the database is down")

    async with cluster(1) as net:
        able = await start(net, "w#1", work=work, retries=5)
        await start(net, "w#2", rejected=[b"000"])
        sent = await publish(net[0], 1)
        while not able.started:
            await asyncio.sleep(0.01)
        await able.stop()
        assert (able.handled, able.losses) == (sent, {})


@group_kinds("plain", soak=["default"])
@virtual
async def test_leave_does_not_resend_the_results_that_a_slow_replica_has_fragmented():
    async with cluster(1) as net:
        slow = await start(net, "w#1", is_open=False)
        fast, leaver = [await start(net, name, concurrency=50) for name in ("w#2", "w#3")]
        await publish(net[0], 15_000)
        await asyncio.sleep(5.0)
        net.delay(0.1)
        await asyncio.sleep(5.0)
        started_at = time.monotonic()
        await leaver.stop()
        assert (time.monotonic() - started_at < 2.0, leaver.losses) == (True, {})
        net.crash(slow.node)
        net.crash(fast.node)


@virtual
async def test_dead_letter_that_the_next_replica_publishes_is_not_a_loss():
    async def gives_up_late(worker, message):
        await asyncio.sleep(7.5)
        raise GiveUp("card declined")

    async with cluster(1) as net:
        letters = net[0].subscribe("failed")
        owner, _, sent = await running_pair(net, work=gives_up_late, dead_letter="failed")
        await owner.stop()
        assert [each.payload for each in await take_all(letters, 30.0)] == sent
        assert not owner.losses


@pytest.mark.parametrize("is_last", [False, True])
@virtual
async def test_leaving_replica_waits_for_the_messages_that_fifo_holds_back(is_last):
    # Only anti-entropy repairs a frame that a test drops.
    async with cluster(1, config=PlumtreeConfig(sync=SyncConfig(sync_interval=1.0))) as net:
        handled = []
        options = {"order": "fifo", "key": one_key, "handled": handled}
        leaver = await start(net, "w#1", **options)
        sent = await publish(net[0], 1)
        await net.converged()
        if not is_last:
            other = await start(net, "w#2", **options)
            filter_frames(other.node, lambda _, frame: not hasattr(frame, "bundle"))
        repair = filter_frames(
            leaver.node, lambda _, frame: not hasattr(frame, "bundle") or frame.bundle.first != 2
        )
        sent += await publish(net[0], 1, first=1)
        await asyncio.sleep(0.1)
        sent += await publish(net[0], 5, first=2)
        await asyncio.sleep(0.1)
        asyncio.get_running_loop().call_later(0.5, repair)
        await leaver.stop()
        await asyncio.sleep(1.0)
        assert (handled, leaver.losses) == (sent, {})
