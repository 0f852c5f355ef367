"""Measures how long `broadcast()` calls have waited: in total, and since one last succeeded."""

from math import inf
from typing import Literal, get_args

import attrs

from plumtree_quic.observe.windows import WINDOW_S

Bottleneck = Literal["seeds", "store", "members", "links", "subscribers", "groups"]
BOTTLENECKS: tuple[Bottleneck, ...] = get_args(Bottleneck)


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
    # The time during which any call was waiting, up to `_counted_at`.
    _totals_s: dict[Bottleneck, float] = attrs.field(factory=lambda: dict.fromkeys(BOTTLENECKS, 0))
    _counted_at: float = 0.0

    @property
    def is_held_by_peers(self) -> bool:
        """Whether a call is waiting for other members, or for the links to them."""
        return self._waiting > 0 and self.cause in ("members", "links")

    def start_wait(self, cause: Bottleneck, now: float) -> None:
        """Record that a call has started waiting."""
        if not self.seconds(now):
            self.since = now
        self._count(now)
        self.cause = cause
        self._waiting += 1

    def end_wait(self, now: float) -> None:
        """Record that a call has stopped waiting, for any reason."""
        self._count(now)
        self._waiting -= 1
        self._ended_at = now

    def _count(self, now: float) -> None:
        if self._waiting:
            self._totals_s[self.cause] += now - self._counted_at
        self._counted_at = now

    def stats(self, now: float) -> dict[str, int]:
        """Return the milliseconds during which any call has waited, by cause."""
        totals_s = dict(self._totals_s)
        if self._waiting:
            totals_s[self.cause] += max(0.0, now - self._counted_at)
        return {f"broadcast_wait_{cause}_ms": int(1000 * s) for cause, s in totals_s.items()}

    def seconds(self, now: float) -> float:
        """Return the duration of the stall, or 0 if no call has waited in the last minute."""
        if self._waiting:
            return max(0.0, now - self.since)
        return max(0.0, self._ended_at - self.since) if now - self._ended_at < WINDOW_S else 0.0
