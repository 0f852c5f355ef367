"""One event loop timer for many deadlines, nearly all of which are met."""

import asyncio
from collections.abc import Callable
from contextvars import Context
from math import inf

import attrs


@attrs.define(eq=False, repr=False)
class ExpiryTimer:
    """Calls `expire(now)` at the earliest deadline, in event loop time.

    `expire` handles whatever is overdue, and returns the next deadline, or inf. Work that finishes
    in time does not cancel the timer, which is much cheaper than a timer per deadline.
    """

    _expire: Callable[[float], float]
    _fires_at: float = inf
    _handle: asyncio.TimerHandle | None = None

    def add(self, deadline: float) -> None:
        """Make sure that the timer fires no later than `deadline`."""
        if deadline < self._fires_at:
            self.cancel()
            self._fires_at = deadline
            # An empty context, or the timer would keep a finished caller's variables alive.
            loop = asyncio.get_running_loop()
            self._handle = loop.call_at(deadline, self._fire, context=Context())

    def cancel(self) -> None:
        """Stop the timer until the next `add`."""
        if self._handle is not None:
            self._handle.cancel()
        self._handle, self._fires_at = None, inf

    def _fire(self) -> None:
        # A timer can fire early by up to the clock's resolution.
        now = max(asyncio.get_running_loop().time(), self._fires_at)
        self._handle, self._fires_at = None, inf
        self.add(self._expire(now))
