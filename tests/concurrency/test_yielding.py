"""`Yielder` suspends its caller only if the event loop has not run for an interval."""

import asyncio
import time

import pytest

from plumtree_quic.concurrency.yielding import MAX_SKIPS, MIN_QUICK_STEPS, YIELD_INTERVAL_S, Yielder
from tests.rigs.private import virtual


async def yields(yielder):
    has_run = []
    asyncio.get_running_loop().call_soon(has_run.append, True)
    await yielder.yield_if_due()
    return bool(has_run)


@pytest.mark.parametrize(("step", "expected"), [(4, range(1, 7)), (0.4, [3, 6]), (0, [])])
@virtual
async def test_busy_caller_yields_once_per_interval(step, expected):
    yielder = Yielder()
    yielded = []
    for index in range(7):
        time.sleep(step * YIELD_INTERVAL_S)
        if await yields(yielder):
            yielded.append(index)
    assert yielded == list(expected)


@virtual
async def test_caller_that_awaits_by_itself_never_yields():
    yielder = Yielder()
    for _ in range(3):
        assert not await yields(yielder)
        await asyncio.sleep(10 * YIELD_INTERVAL_S)


@pytest.mark.parametrize(("burst", "expected"), [(MIN_QUICK_STEPS, 0), (1_000, MAX_SKIPS)])
@virtual
async def test_checks_are_skipped_only_during_a_long_run_of_quick_steps(burst, expected):
    yielder = Yielder()
    for _ in range(burst):
        await yielder.yield_if_due()
    assert yielder.skips == expected
    time.sleep(4 * YIELD_INTERVAL_S)
    assert await yields(yielder)
    assert yielder.skips == 0


def test_works_without_a_loop_and_on_a_later_one():
    yielder = Yielder()
    with pytest.raises(StopIteration):
        Yielder().yield_if_due().send(None)

    @virtual
    async def stall(start_s):
        time.sleep(start_s)
        assert not await yields(yielder)
        time.sleep(2 * YIELD_INTERVAL_S)
        assert await yields(yielder)

    stall(0)
    stall(1)
