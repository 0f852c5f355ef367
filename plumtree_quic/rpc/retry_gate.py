"""Paces the retries of requests that found a handler's queue full.

If each backed off on its own, an overload would multiply the traffic, and rejections would take the
CPU that the handler needs. They share one backoff instead, and otherwise retry only when another
request ends, which frees a place in the queue. This is a retry budget, as in gRPC and Finagle,
except that a request waits for its turn instead of failing, so a burst is still answered. Once
retries are no longer rejected, their number doubles at each step, as in TCP's slow start.
"""

import asyncio
from collections.abc import Callable
from contextvars import Context

import attrs

INITIAL_BACKOFF_S = 0.02
MAX_BACKOFF_S = 1.0


@attrs.define(eq=False, repr=False)
class RetryGate:
    """The requests that wait to retry at the same members. `on_empty` discards the gate."""

    _on_empty: Callable[[], object]
    _waiters: dict[asyncio.Future[None], None] = attrs.field(factory=dict)
    _backoff_s: float = INITIAL_BACKOFF_S
    _window: int = 1
    _was_rejected: bool = False
    _timer: asyncio.TimerHandle | None = None

    async def wait(self, deadline: float) -> bool:
        """Wait for a turn. Return False if there was none before `deadline`, in event loop time."""
        turn = asyncio.get_running_loop().create_future()
        self._waiters[turn] = None
        self._was_rejected = True
        if self._timer is None:
            self._schedule()
        try:
            async with asyncio.timeout_at(deadline):
                await turn
        except TimeoutError:
            return False
        finally:
            self._waiters.pop(turn, None)
        return True

    def on_progress(self) -> None:
        """Let one request retry, because another has left the queue."""
        self._backoff_s = INITIAL_BACKOFF_S
        self._admit_one()

    def close(self) -> None:
        """Release all requests."""
        while self._waiters:
            self._admit_one()
        if self._timer is not None:
            self._timer.cancel()

    def _admit_one(self) -> None:
        while self._waiters:
            turn, _ = self._waiters.popitem()  # the newest has the best chance to finish in time
            if not turn.done():
                turn.set_result(None)
                return

    def _schedule(self) -> None:
        loop = asyncio.get_running_loop()
        self._timer = loop.call_later(self._backoff_s, self._on_timer, context=Context())

    def _on_timer(self) -> None:
        if not self._waiters:
            self._on_empty()
            return
        if self._was_rejected:
            self._backoff_s = min(2 * self._backoff_s, MAX_BACKOFF_S)
            self._window = 1
        else:
            self._backoff_s = INITIAL_BACKOFF_S
            self._window *= 2
        self._was_rejected = False
        for _ in range(self._window):
            self._admit_one()
        self._schedule()
