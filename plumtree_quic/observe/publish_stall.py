"""Measures how long `broadcast()` calls have been blocked without any of them succeeding."""

from math import inf
from typing import Literal

import attrs

from plumtree_quic.observe.windows import WINDOW_S

Bottleneck = Literal["seeds", "store", "members", "links"]


@attrs.define(eq=False, repr=False)
class PublishStall:
    """Tracks the waits since the last successful broadcast. Times are monotonic seconds.

    Attributes:
        since: when the first such wait started, or inf if no call has had to wait.
        cause: what the most recent blocked call waited for.
    """

    since: float = inf
    cause: Bottleneck = "links"
    _waiting: int = 0
    _ended_at: float = -inf

    def start_wait(self, cause: Bottleneck, now: float) -> None:
        """Record that a call has started waiting."""
        if not self.seconds(now):
            self.since = now
        self.cause = cause
        self._waiting += 1

    def end_wait(self, now: float) -> None:
        """Record that a call has stopped waiting, for any reason."""
        self._waiting -= 1
        self._ended_at = now

    def seconds(self, now: float) -> float:
        """Return the duration of the stall, or 0 if no call has waited in the last minute."""
        if self._waiting:
            return max(0.0, now - self.since)
        return max(0.0, self._ended_at - self.since) if now - self._ended_at < WINDOW_S else 0.0
