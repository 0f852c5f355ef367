"""Detects clock skew from the timestamps on signed messages.

Nodes reject data dated more than a minute in the future. A member whose clock is ahead therefore
has all its messages rejected while its links look healthy, and neither side would otherwise notice.
That member sees the reverse: everything it receives is more than a minute old.
"""

import attrs

from plumtree_quic.ids import NodeId
from plumtree_quic.observe.windows import Noted

OFF_S = 60.0
"""The tolerated clock skew. security/cert_cache.py rejects timestamps that are further ahead."""
# Report a member once its messages have been late by a constant amount (within AGE_TOLERANCE_S) for
# REPORT_AFTER_S. Messages fetched after a restart are late by varying amounts. Both are estimates.
OLD_FOR_S = 5.0
STEADY_S = 2.0
# Report a local clock step for this long, unless a message confirms the new time. An estimate.
DOUBT_S = 600.0


@attrs.define
class _Old:
    """A series of messages from one member that all arrived about `age_s` seconds late.

    `first_at` and `last_at` are the arrival times of the first and the latest.
    """

    first_at: float
    last_at: float
    age_s: float


class Timestamps:
    """Tracks the members whose timestamps were skewed in the last `window_s` seconds."""

    def __init__(self, window_s: float) -> None:
        self._window_s = window_s
        self._future = Noted(window_s)
        self._old: dict[NodeId, _Old] = {}
        # The size and time of the last local clock step.
        self._jump = (0.0, float("-inf"))

    def jump(self, step_s: float, now: float) -> None:
        """Record that the local clock was stepped by `step_s`, negative if backward."""
        self._jump = (step_s, now)

    def jumped_s(self, now: float) -> float:
        """Return the size of a recent clock step, or 0 once a message has confirmed it."""
        step_s, stepped_at = self._jump
        return step_s if now - stepped_at < DOUBT_S else 0.0

    def refuse(self, signer: NodeId, now: float) -> None:
        """Record that data from `signer` was rejected for being dated in the future."""
        self._future.note(signer, now)

    def arrive(self, origin: NodeId, age_s: float, now: float) -> None:
        """Record a message whose timestamp was `age_s` seconds old on arrival."""
        if age_s <= OFF_S:
            self._jump = (0.0, 0.0)
            if self._old:
                self._old.pop(origin, None)
            return
        streak = self._old.get(origin)
        if (
            streak is None
            or abs(age_s - streak.age_s) > STEADY_S
            or now - streak.last_at >= self._window_s
        ):
            self._old[origin] = _Old(now, now, age_s)
        else:
            streak.last_at = now

    def ahead(self, now: float) -> tuple[NodeId, ...]:
        """Return the members whose clocks are more than SKEW_S_MAX ahead of the local one."""
        return self._future.nodes(now)

    def behind(self, now: float) -> tuple[NodeId, ...]:
        """Return the members whose clocks are more than SKEW_S_MAX behind the local one."""
        for origin, streak in tuple(self._old.items()):
            if now - streak.last_at >= self._window_s:
                del self._old[origin]
        return tuple(
            origin
            for origin, streak in self._old.items()
            if streak.last_at - streak.first_at >= OLD_FOR_S
        )
