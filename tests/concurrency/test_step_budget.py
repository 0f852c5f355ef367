"""The steps of concurrent calls let the node run between them, and change nothing else."""

import asyncio
import contextlib
import itertools
import time
from collections import Counter

import anyio
import pytest

from plumtree_quic import PlumtreeConfig
from plumtree_quic.concurrency.step_budget import BUDGET_S, MAX_WAKEUPS
from plumtree_quic.testing import cluster
from tests.rigs.private import virtual

COUNT = 40
STEP_S = 0.15


@contextlib.contextmanager
def stalls():
    """Yield a function that returns the longest time for which the loop did not run its timers."""
    times = []

    def tick():
        nonlocal timer
        times.append(time.monotonic())
        timer = asyncio.get_running_loop().call_later(0.001, tick)

    timer = asyncio.get_running_loop().call_soon(tick)
    try:
        yield lambda: max(b - a for a, b in itertools.pairwise([*times, time.monotonic()]))
    finally:
        timer.cancel()


async def deliver(node, function, count=COUNT, **options):
    node.subscriber("jobs", function, own=True, concurrency=count, **options)
    await node.broadcast_many([b"%d" % number for number in range(count)], "jobs")
    await asyncio.sleep(60)


@pytest.mark.parametrize("wait_s", [None, 0.3])
@virtual
async def test_burst_of_handler_calls_is_answered_in_order(wait_s):
    order = []

    async def report(request):
        if wait_s:
            await asyncio.sleep(wait_s + int(request.payload) / 10_000)
        time.sleep(STEP_S)
        order.append(request.payload)
        return b"done"

    payloads = [b"%d" % number for number in range(100)]
    async with cluster(1, config=PlumtreeConfig()) as (node,):
        node.handler("report", report)
        with stalls() as longest:
            calls = (node.request(node.id, each, 60, handler="report") for each in payloads)
            assert await asyncio.gather(*calls) == [b"done"] * 100
            assert longest() < 3 * STEP_S
    assert order == payloads


@pytest.mark.slow
@virtual
async def test_many_very_short_steps_add_up():
    done = []

    async def work(message):
        time.sleep(0.001)
        done.append(int(message.payload))

    async with cluster(1) as (node,):
        with stalls() as longest:
            await deliver(node, work, count=3 * MAX_WAKEUPS)
            assert longest() < 3 * BUDGET_S
    assert done == list(range(3 * MAX_WAKEUPS))


@pytest.mark.slow
@virtual
async def test_separate_subscribers_share_the_budget():
    done = []

    async def work(_):
        time.sleep(STEP_S)
        done.append(1)

    async with cluster(1) as (node,):
        for _ in range(COUNT):
            node.subscriber("jobs", work, own=True)
        with stalls() as longest:
            await node.broadcast(b"", "jobs")
            await asyncio.sleep(60)
            assert longest() < 3 * STEP_S
    assert len(done) == COUNT


@virtual
async def test_handlers_of_different_nodes_on_one_loop_share_the_budget():
    async def report(_):
        time.sleep(STEP_S)
        return b"done"

    async with cluster(6, config=PlumtreeConfig()) as net:
        for node in net:
            node.handler("report", report)
        with stalls() as longest:
            await asyncio.gather(*(node.request(node.id, b"", handler="report") for node in net))
            assert longest() < 3 * STEP_S


@virtual
async def test_query_that_finished_in_time_does_not_time_out():
    done = []

    async def work(message):
        async with asyncio.timeout(1):
            await asyncio.sleep(0.3)
        time.sleep(STEP_S)
        await asyncio.sleep(0.1)
        done.append(message.payload)

    async with cluster(1) as (node,):
        await deliver(node, work)
    assert len(done) == COUNT


@virtual
async def test_call_that_only_waited_for_its_turn_is_not_repeated_for_its_timeout():
    done = []

    async def work(message):
        await asyncio.sleep(0.3)
        time.sleep(STEP_S)
        done.append(message.payload)

    async with cluster(1) as (node,):
        await deliver(node, work, timeout=1, retries=1)
    assert len(done) == COUNT


@virtual
async def test_cancellation_during_the_wait_arrives_at_the_next_await():
    outcomes = []

    async def work(_):
        try:
            async with asyncio.timeout(1):
                await asyncio.sleep(0.3)
                time.sleep(STEP_S)
                await asyncio.Event().wait()
        except TimeoutError:
            outcomes.append(asyncio.current_task().cancelling())

    async with cluster(1) as (node,):
        await deliver(node, work)
    assert outcomes == [0] * COUNT


@pytest.mark.slow
@pytest.mark.parametrize("query_s", [0.3, 3_600])
@virtual
async def test_anyio_scope_that_cancels_in_every_iteration_ends_as_without_a_budget(query_s):
    outcomes = []

    async def work(_):
        with anyio.move_on_after(0.5) as scope:
            try:
                await asyncio.sleep(query_s)
            finally:
                time.sleep(STEP_S)
                with anyio.CancelScope(shield=True):
                    await asyncio.sleep(0.1)
                    outcomes.append("cleaned up")
            await asyncio.Event().wait()
        outcomes.append(scope.cancelled_caught)

    async with cluster(1) as (node,):
        with stalls() as longest:
            await deliver(node, work)
            assert longest() < 3 * STEP_S
    assert Counter(outcomes) == {"cleaned up": COUNT, True: COUNT}


@virtual
async def test_call_whose_caller_gives_up_before_its_turn_never_starts():
    started = []

    async def report(_):
        started.append(1)
        time.sleep(STEP_S)
        return b"done"

    async with cluster(1) as (node,):
        node.handler("report", report)
        calls = (node.request(node.id, b"", 1, handler="report") for _ in range(COUNT))
        await asyncio.gather(*calls, return_exceptions=True)
        await asyncio.sleep(60)
        assert len(started) < 10
        assert await node.request(node.id, b"", handler="report") == b"done"
