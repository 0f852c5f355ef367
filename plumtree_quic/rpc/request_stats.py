"""Measures outgoing requests as their caller sees them: failover is part of one request."""

import time
from collections.abc import Awaitable

import attrs

from plumtree_quic.errors import (
    HandlerBusy,
    LinkError,
    NoHandler,
    NotAllowed,
    PlumtreeError,
    RemoteError,
    TimedOut,
)
from plumtree_quic.observe.calls import MAX_HANDLER_NAMES, OTHER, CallStats

# The first match counts, so subclasses come first.
REASONS: dict[type[BaseException], str] = {
    RemoteError: "error",
    HandlerBusy: "busy",  # includes QueueTimeout
    TimedOut: "timeout",
    NoHandler: "no_handler",
    LinkError: "unreachable",
    NotAllowed: "not_allowed",
    PlumtreeError: "other",
    BaseException: "canceled",
}

# A canceled request counts as a timeout if it has waited this many times as long as the handler's
# slowest recent reply, plus the margin. Each reply discounts the earlier ones.
OVERDUE_FACTOR = 2
OVERDUE_MARGIN_S = 0.05
DISCOUNT = 0.95
# The slowest reply to assume for a handler that has yet to reply.
UNKNOWN_LATENCY_S = 0.5


@attrs.define(eq=False, repr=False)
class RequestStats:
    """The outgoing requests of a node and its clients, by handler name."""

    _by_name: dict[str, CallStats] = attrs.field(factory=dict)
    # The latency of the slowest recent reply, for the same names.
    _slowest_s: dict[str, float] = attrs.field(factory=dict)

    async def measure[T](self, handler: str, request: Awaitable[T]) -> T:
        """Await a request, and record its duration and outcome."""
        started_at = time.monotonic()
        try:
            reply = await request
        except BaseException as error:
            # Misspelled or invented names must leave room for those that work.
            stats = self._by_name.get(handler) or self._add(handler, MAX_HANDLER_NAMES // 2)
            reason = next(why for kind, why in REASONS.items() if isinstance(error, kind))
            waited_s = time.monotonic() - started_at
            if reason == "canceled" and self.is_late(handler, waited_s, OVERDUE_FACTOR):
                reason = "timeout"
            stats.failed[reason] += 1
            stats.latency.observe(waited_s)
            raise
        stats = self._by_name.get(handler) or self._add(handler, MAX_HANDLER_NAMES)
        latency_s = time.monotonic() - started_at
        stats.latency.observe(latency_s)
        if handler in self._by_name:
            earlier_s = DISCOUNT * self._slowest_s.get(handler, 0.0)
            self._slowest_s[handler] = latency_s if latency_s > earlier_s else earlier_s
        return reply

    def is_late(self, handler: str, waited_s: float, factor: float = 1.0) -> bool:
        """Return whether `waited_s` exceeds `factor` times the handler's slowest recent reply."""
        slowest_s = self._slowest_s.get(handler, UNKNOWN_LATENCY_S)
        return waited_s > factor * slowest_s + OVERDUE_MARGIN_S

    def _add(self, handler: str, max_names: int) -> CallStats:
        name = handler if len(self._by_name) < max_names else OTHER
        return self._by_name.setdefault(name, CallStats.zero(REASONS.values()))

    def snapshot(self) -> dict[str, CallStats]:
        """Return a copy of each name's counters. Thread-safe."""
        return {name: stats.snapshot() for name, stats in self._by_name.copy().items()}
