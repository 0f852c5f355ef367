"""Measures how long calls of `broadcast()` have waited without any of them succeeding."""

from math import inf
from typing import Literal

import attrs

from plumtree_quic.observe.windows import WINDOW_S

Bottleneck = Literal["seeds", "store", "members", "links"]


@attrs.define(eq=False)
class Stall:
    """The waits since the last successful broadcast. `now` is monotonic seconds.

    Attributes:
        since: when the first of them began; inf if there was none. A success resets it.
        cause: what the last of them waited for.
    """

    since: float = inf
    cause: Bottleneck = "links"
    _waiting: int = 0
    _ended_at: float = -inf

    def begin_wait(self, cause: Bottleneck, now: float) -> None:
        """A call starts to wait."""
        if not self.seconds(now):
            self.since = now
        self.cause = cause
        self._waiting += 1

    def end_wait(self, now: float) -> None:
        """A call has stopped waiting, for any reason."""
        self._waiting -= 1
        self._ended_at = now

    def seconds(self, now: float) -> float:
        """Return the length of the stall; 0 if no call has waited in the last minute."""
        if self._waiting:
            return max(0.0, now - self.since)
        return max(0.0, self._ended_at - self.since) if now - self._ended_at < WINDOW_S else 0.0
