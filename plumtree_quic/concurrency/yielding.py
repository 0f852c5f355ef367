"""Keeps a loop of `await`s that never have to wait from starving the event loop."""

import asyncio
import time

import attrs

from plumtree_quic.concurrency.loop_thread import running_loop

YIELD_INTERVAL_S = 0.01
"""For how long a task may keep the event loop from running the node."""
# Reading the clock adds 2% to the cost of a small message. So after a long run of quick steps, only
# every eighth call checks. A short run may be a burst between two slow steps.
QUICK_STEP_S = 0.002
MIN_QUICK_STEPS = 32
MAX_SKIPS = 7


@attrs.define(eq=False, repr=False)
class Yielder:
    """Yields to the event loop if the loop has not run for YIELD_INTERVAL_S.

    Elapsed time alone would not show that. After every idle period, a burst of broadcasts would be
    split into two bundles, and a read under `asyncio.timeout(0)` would fail. So a callback is
    scheduled, and the caller yields only if that is still pending one interval later.

    Attributes:
        skips: how many calls of `is_due` a hot path may leave out. It counts them down.
    """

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

    async def let_loop_run(self, delay_s: float = 0.0) -> bool:
        """Yield unless the loop has run anyway, and return whether a new interval has begun.

        `delay_s` extends the current interval. Without a running loop, this does nothing.
        """
        if (loop := running_loop()) is None:
            return False
        if self._pending_on is loop:
            if self._checked_at < self._interval_ends_at + delay_s:
                self._due_at = self._checked_at + QUICK_STEP_S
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
