"""With `max_retrying`, jobs wait for their retries without holding a slot."""

import asyncio
import time
from collections import Counter

import pytest

from plumtree_quic import ConfigError
from plumtree_quic.messages.groups import Mark, Suspicion
from plumtree_quic.testing import cluster
from tests.rigs.durable import kept
from tests.rigs.marks import group_kinds
from tests.rigs.private import take_all, virtual
from tests.rigs.workers import one_key, publish, start

pytestmark = pytest.mark.usefixtures("group_kind")


def fails_on(*payloads, attempts=100):
    async def work(_worker, message):
        if message.payload in payloads and message.attempt <= attempts:
            raise ConnectionError

    return work


async def always_fails(_worker, _message):
    raise ConnectionError


@pytest.mark.parametrize(
    ("options", "error"),
    [
        ({"group": None}, "requires group and retries"),
        ({"retries": 0}, "requires group and retries"),
        ({"max_retrying": -1}, "max_retrying"),
        ({"max_retrying": "2"}, "max_retrying"),
        ({"max_retrying": None}, "max_retrying"),
        ({"max_retrying": 991, "concurrency": 10}, "at most 990"),
    ],
)
@virtual
async def test_invalid_options_are_rejected(options, error):
    options = {"group": "g", "retries": 1, "max_retrying": 1} | options
    async with cluster(1) as net:
        with pytest.raises(ConfigError, match=error):
            net[0].subscriber("orders", print, **options)


@pytest.mark.slow
@pytest.mark.parametrize(("max_retrying", "handled_count"), [(0, 0), (1, 0), (2, 8)])
@virtual
async def test_healthy_jobs_pass_up_to_max_retrying_failing_ones(max_retrying, handled_count):
    async with cluster(1) as net:
        work = fails_on(b"000", b"001", attempts=4)
        worker = await start(net, "w", work=work, retries=4, max_retrying=max_retrying)
        sent = await publish(net[0], 10)
        await asyncio.sleep(2.0)
        assert len(worker.handled) == handled_count
        assert worker.group.stats().retrying == min(2, 1 + max_retrying)
        await net.converged()
        assert sorted(worker.handled) == sent
        assert (len(worker.started), worker.group.stats().retrying) == (10 + 2 * 4, 0)


@virtual
async def test_later_jobs_with_the_same_key_wait():
    async with cluster(1) as net:
        work = fails_on(b"000", attempts=3)
        worker = await start(net, "w", work=work, key=one_key, retries=3, max_retrying=5)
        sent = await publish(net[0], 5)
        await net.converged()
        assert worker.handled == sent


@pytest.mark.slow
@virtual
async def test_concurrency_limits_the_calls_and_every_job_gets_all_of_its_attempts():
    async with cluster(1) as net:
        calls, peaks = set(), []
        letters = net[0].subscribe("failed")

        async def work(_worker, message):
            calls.add(message.payload)
            peaks.append(len(calls))
            await asyncio.sleep(0.3)
            calls.remove(message.payload)
            raise ConnectionError

        options = {"concurrency": 2, "retries": 3, "max_retrying": 10, "dead_letter": "failed"}
        worker = await start(net, "w", work=work, **options)
        sent = await publish(net[0], 30)
        assert sorted(each.payload for each in await take_all(letters, 60.0)) == sent
        assert Counter(each.payload for each in worker.started) == dict.fromkeys(sent, 4)
        assert max(peaks) == 2


@pytest.mark.slow
@group_kinds("plain", soak=["default"])
@virtual
async def test_replicas_accept_a_report_with_the_most_retrying_jobs():
    async with cluster(1) as net:
        options = {"retries": 20, "max_retrying": 999}
        full = await start(net, "w#1", work=always_fails, **options)
        sent = await publish(net[0], 1_100)
        await asyncio.sleep(3.0)
        assert full.group.stats().retrying == 1_000
        other = await start(net, "w#2")
        full.work = None
        await net.converged(timeout=60)
        assert sorted(full.handled + other.handled) == sorted(sent)


async def strand_a_retry(net):
    """Return a worker whose only slot has a hung call, while job 000 is due for a retry."""

    async def work(worker, message):
        if message.payload == b"001":
            await worker.release.wait()
        elif message.attempt == 1:
            raise ConnectionError

    worker = await start(net, "w#1", work=work, retries=1, max_retrying=1)
    worker.release = asyncio.Event()
    await publish(net[0], 2)
    await asyncio.sleep(2.0)
    return worker


@pytest.mark.slow
@virtual
async def test_call_that_holds_up_a_retry_is_reported():
    async with cluster(1) as net:
        worker = await strand_a_retry(net)
        await asyncio.sleep(30.0)
        assert "is stuck" in str(worker.node.health())
        worker.release.set()
        await net.converged()
        assert worker.handled == [b"001", b"000"]


@virtual
async def test_job_that_on_gap_keeps_from_starting_does_not_keep_its_slot_from_a_retry():
    async with cluster(1) as net:
        gaps = []

        async def on_gap():
            gaps.append(None)

        options = {"retries": 3, "max_retrying": 1, "on_gap": on_gap}
        worker = await start(net, "w#1", work=fails_on(b"000", attempts=3), **options)
        sent = await publish(net[0], 1)
        await asyncio.sleep(0.1)
        replica = worker.group.replica
        # A witness that does not confirm keeps the next job claimed, while the gap pauses the pool.
        replica.witnesses.on_offer(net[0].id, 0, time.monotonic(), has_marks=True)
        (stream,) = replica.backlog.streams
        replica.backlog.mark(Mark(stream, None, Suspicion.TAKEN_OVER), 2, 2)
        sent += await publish(net[0], 1, first=1)
        await asyncio.sleep(0.1)
        assert replica._schedule.claims
        gaps.clear()
        worker.group.gap_pending.set()
        await asyncio.sleep(20.0)
        assert (worker.handled, len(gaps)) == (sent, 1)


@virtual
async def test_leaving_replica_gives_back_a_job_that_waits_for_a_slot():
    async with cluster(1) as net:
        leaving = await strand_a_retry(net)
        other = await start(net, "w#2")
        stopping = asyncio.create_task(leaving.stop())
        await asyncio.sleep(1.0)
        assert other.handled == [b"000"]
        leaving.release.set()
        await stopping
        assert (leaving.handled, leaving.losses) == ([b"001"], {})


@virtual
async def test_last_replica_makes_its_retries_while_it_leaves():
    async with cluster(1) as net:
        worker = await strand_a_retry(net)
        stopping = asyncio.create_task(worker.stop())
        await asyncio.sleep(1.0)
        worker.release.set()
        await stopping
        assert (worker.handled, worker.losses) == ([b"001", b"000"], {})


@pytest.mark.parametrize("is_graceful", [True, False])
@virtual
async def test_last_replica_reports_the_retrying_jobs_that_it_loses(is_graceful, group_kind):
    async with cluster(1) as net:
        worker = await start(net, "w", work=always_fails, retries=50, max_retrying=10)
        await publish(net[0], 5)
        await asyncio.sleep(2.0)
        await (worker.stop() if is_graceful else worker.node.shutdown())
        if group_kind == "plain":
            assert worker.losses.total() == 5
        else:
            assert (worker.losses, kept(net[0]).pending) == ({}, 5)


@pytest.mark.slow
@pytest.mark.parametrize("ending", ["leave", "crash"])
@virtual
async def test_another_replica_takes_over_the_retrying_jobs(ending):
    async with cluster(1) as net:
        failing = await start(net, "w#1", work=always_fails, retries=50, max_retrying=10)
        sent = await publish(net[0], 8)
        await asyncio.sleep(20.0)
        other = await start(net, "w#2")
        await asyncio.sleep(2.0)
        assert not other.started  # it has no retries, so it is not lent any
        if ending == "crash":
            net.crash(failing.node)
        else:
            await failing.stop()
        await asyncio.sleep(40.0 if ending == "crash" else 0.5)
        assert sorted(other.handled) == sent
        assert not other.losses
