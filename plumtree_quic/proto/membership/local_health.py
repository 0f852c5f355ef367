"""Lifeguard's local health multiplier: a node that may be slow itself extends its timeouts.

Most false suspicions come from nodes that are themselves slow (Dadgar et al. 2018, section IV-A).
The score ranges from 0 (healthy) to 8. Probe intervals, probe timeouts and the timeouts of
unconfirmed suspicions are multiplied by the score plus one.

The score rises on a local stall (event loop lag, garbage collection, system suspend), on a clock
jump, when this node has to refute a suspicion, and when a probe fails while all other links are
silent too. The last rule takes the place of Lifeguard's penalty for missed nacks: if other peers
respond, the fault is not local. Traffic on any link lowers the score.
"""

MAX_SCORE = 8
"""Lifeguard's saturation limit S, for a multiplier of up to 9 (memberlist's default is 8)."""


class LocalHealth:
    """The local health score, which rises immediately and decays slowly.

    Args:
        probe_interval_s: the score drops by one point per interval while traffic arrives.
        probe_timeout_s: a stall adds one point per half timeout, so shorter stalls add none.
    """

    def __init__(self, probe_interval_s: float, probe_timeout_s: float) -> None:
        self.score = 0
        self._interval_s = probe_interval_s
        self._stall_per_point_s = probe_timeout_s / 2
        self._next_decay_at = float("-inf")
        self._refuted_at = float("-inf")

    @property
    def multiplier(self) -> int:
        """The factor to apply to timeouts, from 1 to 9."""
        return 1 + self.score

    def on_stall(self, seconds: float, now: float) -> bool:
        """Record a local stall, and return whether it was long enough to count."""
        points = int(min(seconds / self._stall_per_point_s, MAX_SCORE))
        self._increase(points, now)
        return points > 0

    def on_isolated(self, now: float) -> None:
        """Record a failed probe during which no other link received anything."""
        self._increase(1, now)

    def on_refutation(self, now: float) -> None:
        """Record that this node had to refute a suspicion.

        This adds at most one point per probe interval, so that a malicious member cannot drive the
        score up faster than healthy traffic brings it down.
        """
        if now - self._refuted_at >= self._interval_s:
            self._refuted_at = now
            self._increase(1, now)

    def on_activity(self, now: float) -> None:
        """Record a liveness signal on any link."""
        if self.score and now >= self._next_decay_at:
            self.score -= 1
            self._next_decay_at = now + self._interval_s

    def _increase(self, points: int, now: float) -> None:
        if points:
            self.score = min(MAX_SCORE, self.score + points)
            self._next_decay_at = now + self._interval_s
