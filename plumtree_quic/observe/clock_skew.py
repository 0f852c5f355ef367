"""Detects clock skew from the timestamps on signed messages.

Nodes reject data dated more than a minute in the future. A member whose clock is ahead therefore
has all its messages rejected while its links look healthy, and without this check neither side
would notice. To that member, everything it receives appears to be more than a minute old.
"""

from plumtree_quic import structs
from plumtree_quic.ids import NodeId
from plumtree_quic.observe.windows import RecentNodes

MAX_SKEW_S = 60.0
"""The tolerated clock skew. security/cert_cache.py rejects timestamps that are further ahead."""
# Report a member whose messages are late by a constant amount (within AGE_TOLERANCE_S) for
# REPORT_AFTER_S. This excludes messages fetched after a restart, whose ages vary. Not tuned.
REPORT_AFTER_S = 5.0
AGE_TOLERANCE_S = 2.0
# Report a local clock step for this long, unless a message confirms the new time. Not tuned.
STEP_REPORT_S = 600.0


@structs.define
class _LateStreak:
    """A series of messages from one member that all arrived about `age_s` seconds late.

    `first_at` and `last_at` are the arrival times of the first and the latest message.
    """

    first_at: float
    last_at: float
    age_s: float


class ClockSkewDetector:
    """Tracks the members whose timestamps were skewed in the last `window_s` seconds."""

    def __init__(self, window_s: float) -> None:
        self._window_s = window_s
        self._ahead = RecentNodes(window_s)
        self._late_streaks: dict[NodeId, _LateStreak] = {}
        # The size and time of the last local clock step.
        self._last_step = (0.0, float("-inf"))

    def on_clock_step(self, step_s: float, now: float) -> None:
        """Record that the local clock was stepped by `step_s`, negative if backward."""
        net_s = self.unconfirmed_step_s(now) + step_s
        is_undone = abs(net_s) <= AGE_TOLERANCE_S
        self._last_step = (0.0 if is_undone else step_s, now)

    def unconfirmed_step_s(self, now: float) -> float:
        """Return a recent clock step in seconds, or 0 once a message has arrived without skew."""
        step_s, stepped_at = self._last_step
        return step_s if now - stepped_at < STEP_REPORT_S else 0.0

    def on_future_timestamp(self, signer: NodeId, now: float) -> None:
        """Record that data from `signer` was rejected for being dated in the future."""
        self._ahead.add(signer, now)

    def on_message(self, origin: NodeId, age_s: float, now: float) -> None:
        """Record a message whose timestamp was `age_s` seconds old on arrival."""
        if age_s <= MAX_SKEW_S:
            self._last_step = (0.0, 0.0)
            if self._late_streaks:
                self._late_streaks.pop(origin, None)
            return
        streak = self._late_streaks.get(origin)
        if (
            streak is None
            or abs(age_s - streak.age_s) > AGE_TOLERANCE_S
            or now - streak.last_at >= self._window_s
        ):
            self._late_streaks[origin] = _LateStreak(now, now, age_s)
        else:
            streak.last_at = now

    def ahead(self, now: float) -> tuple[NodeId, ...]:
        """Return the members whose clocks are more than MAX_SKEW_S ahead of the local one."""
        return self._ahead.nodes(now)

    def behind(self, now: float) -> tuple[NodeId, ...]:
        """Return the members whose clocks are more than MAX_SKEW_S behind the local one."""
        for origin, streak in tuple(self._late_streaks.items()):
            if now - streak.last_at >= self._window_s:
                del self._late_streaks[origin]
        durations = {
            origin: late.last_at - late.first_at for origin, late in self._late_streaks.items()
        }
        return tuple(origin for origin, seconds in durations.items() if seconds >= REPORT_AFTER_S)
