"""Keeps a loop of `await`s that never have to wait from starving the event loop."""

import asyncio
import time

import attrs

from plumtree_quic.concurrency.loop_thread import running_loop

YIELD_INTERVAL_S = 0.01
"""For how long a task may keep the event loop from running the node."""


@attrs.define(eq=False, repr=False)
class Yielder:
    """Yields to the event loop if the loop has not run for YIELD_INTERVAL_S.

    Elapsed time alone would not show that. After every idle period, a burst of broadcasts would be
    split into two bundles, and a read under `asyncio.timeout(0)` would fail. So a callback is
    scheduled, and the caller yields only if that is still pending one interval later.

    Attributes:
        due_at: the monotonic time until which `yield_if_due` does nothing. Hot paths check this
            first, which saves creating a coroutine.
    """

    due_at: float = 0.0
    # The loop that has yet to run the callback.
    _pending_on: asyncio.AbstractEventLoop | None = None

    async def yield_if_due(self) -> None:
        """Let the event loop run if it is overdue. This also works without a loop."""
        if time.monotonic() < self.due_at or (loop := running_loop()) is None:
            return
        if self._pending_on is loop:
            # The callback runs even if this is canceled, so a retry does not yield again.
            await asyncio.sleep(0)
        self.due_at = time.monotonic() + YIELD_INTERVAL_S
        if self._pending_on is not loop:
            self._pending_on = loop
            loop.call_soon(self._on_loop_ran)

    def _on_loop_ran(self) -> None:
        self._pending_on = None
