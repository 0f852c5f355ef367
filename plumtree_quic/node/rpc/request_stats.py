"""Measures outgoing requests as their caller sees them: failover is part of one request."""

import time
from collections.abc import Awaitable
from typing import TypeVar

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

_T = TypeVar("_T")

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


@attrs.define(eq=False, repr=False)
class RequestStats:
    """The outgoing requests of a node and its clients, by handler name."""

    _by_name: dict[str, CallStats] = attrs.field(factory=dict)

    async def measure(self, handler: str, request: Awaitable[_T]) -> _T:
        """Await a request, and record its duration and outcome."""
        started_at = time.monotonic()
        try:
            reply = await request
        except BaseException as error:
            # Misspelled or invented names must leave room for those that work.
            stats = self._by_name.get(handler) or self._add(handler, MAX_HANDLER_NAMES // 2)
            reason = next(why for kind, why in REASONS.items() if isinstance(error, kind))
            stats.failed[reason] += 1
            stats.latency.observe(time.monotonic() - started_at)
            raise
        stats = self._by_name.get(handler) or self._add(handler, MAX_HANDLER_NAMES)
        stats.latency.observe(time.monotonic() - started_at)
        return reply

    def _add(self, handler: str, max_names: int) -> CallStats:
        name = handler if len(self._by_name) < max_names else OTHER
        return self._by_name.setdefault(name, CallStats.zero(REASONS.values()))

    def snapshot(self) -> dict[str, CallStats]:
        """Return a copy of each name's counters. Thread-safe."""
        return {name: stats.snapshot() for name, stats in self._by_name.copy().items()}
