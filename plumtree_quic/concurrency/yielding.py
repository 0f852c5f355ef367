"""Keeps a loop of `await`s that never have to wait from starving the event loop."""

import asyncio
import time
from typing import Protocol
from weakref import WeakKeyDictionary

import attrs

from plumtree_quic.concurrency.loop_thread import running_loop

YIELD_INTERVAL_S = 0.01
"""For how long a task may keep the event loop from running the node."""
# Reading the clock adds 2% to the cost of a small message. So after a long run of quick steps, only
# every eighth call checks. A short run may be a burst between two slow steps.
QUICK_STEP_S = 0.002
MIN_QUICK_STEPS = 32
MAX_SKIPS = 7
# A buffer that a task has not read for this long no longer holds back its yields. Otherwise, a task
# that has turned to other work would starve its node. Well below the time to declare a node failed.
READER_IDLE_S = 2.0


class _Buffer(Protocol):
    def has_headroom(self) -> bool: ...

    def double_limits(self) -> None: ...


# When each task last read each buffer, in monotonic seconds.
_reads: WeakKeyDictionary[asyncio.Task[object], WeakKeyDictionary[_Buffer, float]]
_reads = WeakKeyDictionary()


def is_read_by(task: asyncio.Task[object] | None, buffer: _Buffer) -> bool:
    """Return whether `task` has read `buffer`."""
    return task is not None and buffer in _reads.get(task, ())


def _make_room(now: float) -> bool:
    """Make room for a burst in each buffer that the current task reads, or return False.

    A task that never yielded would receive the next burst into an empty buffer.
    """
    task = asyncio.current_task()
    if task is None or not (reads := _reads.get(task)):
        return True
    if any(now < at + READER_IDLE_S and not each.has_headroom() for each, at in reads.items()):
        return False
    for buffer in reads:
        buffer.double_limits()
    return True


@attrs.define(eq=False, repr=False)
class Yielder:
    """Yields to the event loop if the loop has not run for YIELD_INTERVAL_S.

    Elapsed time alone would not show that. After every idle period, a burst of broadcasts would be
    split into two bundles, and a read under `asyncio.timeout(0)` would fail. So a callback is
    scheduled, and the caller yields only if that is still pending one interval later.

    Messages arrive during a yield, so it is skipped while a buffer that the task reads is over its
    limit. That also applies to the task's other yielders, such as the one for broadcasts.

    Attributes:
        buffer: the buffer that the callers read, if any.
        skips: how many calls of `is_due` a hot path may leave out. It counts them down.
    """

    buffer: _Buffer | None = None
    skips: int = 0
    _quick_steps: int = 0
    _checked_at: float = 0.0
    _due_at: float = 0.0
    _interval_ends_at: float = 0.0
    # The loop that has yet to run the callback.
    _pending_on: asyncio.AbstractEventLoop | None = None

    def is_due(self) -> bool:
        """Return whether it is time to call `let_loop_run`."""
        now = time.monotonic()
        self._quick_steps = self._quick_steps + 1 if now - self._checked_at < QUICK_STEP_S else 0
        self._checked_at = now
        self.skips = MAX_SKIPS if self._quick_steps >= MIN_QUICK_STEPS else 0
        return now >= self._due_at

    def note_read(self) -> None:
        """Record that the current task reads `buffer`. Call this after waiting for a message."""
        if self.buffer is not None and (task := asyncio.current_task()) is not None:
            if (reads := _reads.get(task)) is None:
                reads = _reads[task] = WeakKeyDictionary()
            reads[self.buffer] = time.monotonic()

    async def let_loop_run(self, delay_s: float = 0.0) -> bool:
        """Yield unless the loop has run anyway, and return whether a new interval has begun.

        `delay_s` extends the current interval. Without a running loop, this does nothing.
        """
        if (loop := running_loop()) is None:
            return False
        self.note_read()
        if self._pending_on is loop:
            now = self._checked_at
            if now < self._interval_ends_at + delay_s or not _make_room(now):
                self._due_at = now + QUICK_STEP_S
                return False
            # The callback runs even if this is canceled, so a retry does not yield again.
            await asyncio.sleep(0)
        self._due_at = self._interval_ends_at = time.monotonic() + YIELD_INTERVAL_S
        if self._pending_on is not loop:
            self._pending_on = loop
            loop.call_soon(self._on_loop_ran)
        return True

    async def yield_if_due(self) -> None:
        """Combine `is_due` and `let_loop_run`, for calls that are not on a hot path."""
        if self.is_due():
            await self.let_loop_run()

    def _on_loop_ran(self) -> None:
        self._pending_on = None
