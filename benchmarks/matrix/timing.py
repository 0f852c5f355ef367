"""Times a row's operation in its last process, and sends the result to the parent."""

import asyncio
import contextlib
import gc
import statistics
import time
from collections.abc import Awaitable, Callable, Iterator
from typing import Any

from benchmarks.matrix.report import Result
from benchmarks.matrix.run import Run, resolve

SETTLE_S = 0.3
MIN_OPERATIONS = 5
MIN_STEPS = 3
MAX_BATCH = 8_192
MAX_BATCH_BYTES = 32 << 20
POLL_S = 0.005

Operation = Callable[[], Any]
Timed = Callable[[], contextlib.AbstractContextManager[None]]


async def measure(run: Run, operation: Operation, *, arrives: bool = False) -> None:
    """Run both phases. `arrives` is whether each operation causes one call of `run.arrived`."""
    phases = _Phases(run, operation, arrives)
    await phases.warm_up()
    result = await phases.one_at_a_time()
    if run.row.window:
        result |= await phases.bulk()
    run.parent.send(result)


async def measure_step(
    run: Run, scenario: Callable[[Timed], Awaitable[None]], *, items: int = 1
) -> None:
    """Repeat `scenario(timed)`, and measure only what it does inside `with timed():`.

    The figures are divided by `items`.
    """
    times: list[float] = []
    cpu_times: list[float] = []

    @contextlib.contextmanager
    def timed() -> Iterator[None]:
        cpu_s = run.cpu_s()
        started_at = time.monotonic()
        yield
        times.append(time.monotonic() - started_at)
        cpu_times.append(run.cpu_s() - cpu_s)

    def needs_more_samples() -> bool:
        return len(times) < MIN_STEPS and sum(times) <= 10 * run.seconds

    deadline = time.monotonic() + 2 * run.seconds
    while time.monotonic() < deadline or needs_more_samples():
        await scenario(timed)
    result = _summary(times, statistics.median(cpu_times))
    run.parent.send({key: value / items for key, value in result.items()})


async def wait_for_arrivals(run: Run) -> None:
    """Wait, within a step, for the messages that were announced with `run.expect`."""
    while not run.is_complete():
        await asyncio.sleep(POLL_S)


def _summary(times: list[float], cpu_s: float) -> Result:
    ordered = sorted(times)
    return {"p50": statistics.median(ordered), "p99": ordered[len(times) * 99 // 100], "cpu": cpu_s}


class _Phases:
    def __init__(self, run: Run, operation: Operation, arrives: bool) -> None:
        self._run = run
        self._operation = operation
        self._arrives = arrives
        self._arrived_at = 0.0
        self._woken = asyncio.Event()
        asyncio.get_running_loop().add_reader(run.wakeup_fd, self._on_wakeup)

    async def warm_up(self) -> None:
        await self._batch(1)
        await asyncio.sleep(SETTLE_S)
        for _ in range(3):
            await self._batch(1)
        gc.freeze()

    async def one_at_a_time(self) -> Result:
        run = self._run
        cpu_s = run.cpu_s()
        deadline = time.monotonic() + run.seconds
        times = await self._paced() if run.row.rate else []
        while (started_at := time.monotonic()) < deadline or len(times) < MIN_OPERATIONS:
            times.append(await self._batch(1) - started_at)
        return _summary(times, (run.cpu_s() - cpu_s) / len(times))

    async def bulk(self) -> Result:
        """Run batches, which grow until each takes an eighth of the phase."""
        run = self._run
        max_count = min(MAX_BATCH, max(1, MAX_BATCH_BYTES // run.row.size))
        count = max(run.row.window, 16)
        total = 0
        cpu_s = run.cpu_s()
        began_at = time.monotonic()
        while (started_at := time.monotonic()) < began_at + run.seconds or not total:
            count = min(count, max_count)
            took_s = await self._batch(count, run.row.window) - started_at
            total += count
            if took_s < run.seconds / 8:
                count *= 4
        return {
            "bulk_cpu": (run.cpu_s() - cpu_s) / total,
            "bulk_rate": total / (time.monotonic() - began_at),
        }

    async def _batch(self, count: int, window: int = 1) -> float:
        """Run `count` operations, `window` at once, and return when the last one ended."""
        operation = self._operation
        turns = iter(range(count))

        async def work() -> None:
            for _ in turns:
                await resolve(operation())

        self._run.expect(count)
        await (work() if window == 1 else asyncio.gather(*(work() for _ in range(window))))
        ended_at = time.monotonic()
        while self._arrives:
            await self._woken.wait()
            self._woken.clear()
            if self._run.is_complete():
                return max(ended_at, self._arrived_at)
        return ended_at

    async def _paced(self) -> list[float]:
        """Each time counts from when its call was due, so a caller that falls behind shows."""

        async def timed(due_at: float) -> float:
            await self._operation()
            return time.monotonic() - due_at

        rate = self._run.row.rate
        tasks = []
        began_at = time.monotonic()
        # The last call is due after the end of the phase.
        for number in range(int(rate * self._run.seconds) + 2):
            due_at = began_at + number / rate
            if (delay_s := due_at - time.monotonic()) > 0:
                await asyncio.sleep(delay_s)
            tasks.append(asyncio.create_task(timed(due_at)))
        return await asyncio.gather(*tasks)

    def _on_wakeup(self) -> None:
        self._arrived_at = self._run.read_arrival_time()
        self._woken.set()
