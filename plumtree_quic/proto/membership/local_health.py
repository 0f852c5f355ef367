"""Lifeguard's local health: a node that may be slow itself waits longer before it doubts others.

Lifeguard (Dadgar et al. 2018), section IV-A: most false accusations come from nodes that are slow
themselves. A score of 0 (well) to 8 (worst) makes probe intervals, probe time-outs and suspicions
that rest on the node's own word last 1 to 9 times as long.

These raise the score: time in which the process did not run (a late event loop, garbage collection,
a machine that slept), clocks that jump, an accusation of this node that it had to refute, and a
failed probe while no other link brought anything. The last is the purpose of Lifeguard's nacks: if
others are heard, a failed probe says something about the other member, not about this node.
Something fresh on a link lowers the score.
"""

SCORE_MAX = 8
"""The worst score. Everything takes nine times as long then. It is the paper's S; memberlist's
AwarenessMaxMultiplier stretches up to 8 times."""


class LocalHealth:
    """The score of one node: it rises at once and falls slowly.

    Args:
        probe_interval_s: while something fresh comes, the score falls by one point in this time.
        probe_timeout_s: a stall of half of it is worth a point; a shorter one endangers no verdict.
    """

    def __init__(self, probe_interval_s: float, probe_timeout_s: float) -> None:
        self.score = 0
        self._interval_s = probe_interval_s
        self._stall_s = probe_timeout_s / 2
        self._better_at = float("-inf")
        self._refuted_at = float("-inf")

    @property
    def stretch(self) -> int:
        """How many times as long this node waits as one that is well: 1 to 9."""
        return 1 + self.score

    def stalled(self, seconds: float, now: float) -> bool:
        """The process did not run for `seconds`. Returns whether that was long enough to count."""
        points = int(min(seconds / self._stall_s, SCORE_MAX))
        self._worsen(points, now)
        return points > 0

    def deaf(self, now: float) -> None:
        """A probe failed, and no other link brought anything meanwhile."""
        self._worsen(1, now)

    def refuted(self, now: float) -> None:
        """This node had to refute an accusation.

        Worth one point in a probe interval at most: a member that accuses it again and again, on
        purpose, must not outweigh what the links show.
        """
        if now - self._refuted_at >= self._interval_s:
            self._refuted_at = now
            self._worsen(1, now)

    def heard(self, now: float) -> None:
        """Something fresh came on a link, by itself or in answer to a probe."""
        if self.score and now >= self._better_at:
            self.score -= 1
            self._better_at = now + self._interval_s

    def _worsen(self, points: int, now: float) -> None:
        if points:
            self.score = min(SCORE_MAX, self.score + points)
            self._better_at = now + self._interval_s
