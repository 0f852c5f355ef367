"""RPC load balancing: picks the better of two random members.

This spreads requests almost as evenly as knowing every member's load would, and keeps callers from
all choosing the same member (Mitzenmacher 2001, "The Power of Two Choices").
"""

from collections.abc import Callable, Sequence
from math import exp2
from random import Random

import attrs

from plumtree_quic.ids import NodeId

# Latency estimates decay with this half-life, so that a member that was slow is tried again.
HALF_LIFE_S = 10.0
# The weight of the newest sample in the moving average.
EWMA_WEIGHT = 0.3
# How long a member's round-trip time is cached.
RTT_CACHE_S = 1.0
# Record a failure as at least this slow, or a member that fails fast would attract traffic.
FAILURE_PENALTY_S = 1.0


@attrs.define
class _MemberStats:
    """Load statistics for one handler on one member.

    Attributes:
        in_flight: the number of pending requests.
        latency_s: the moving average of recent latencies, as of `updated_at`.
        rtt_s: the round-trip time, cached until `rtt_expires_at`.
    """

    in_flight: int = 0
    latency_s: float = 0.0
    updated_at: float = 0.0
    rtt_s: float = 0.0
    rtt_expires_at: float = 0.0


@attrs.define(eq=False)
class Balancer:
    """Tracks the latency and load of the members that a node calls. Times are monotonic seconds.

    Args:
        rtt_s: returns the round-trip time to a member, or an estimate if there is no link.
    """

    _rtt_s: Callable[[NodeId], float]
    _rng: Random
    _stats: dict[tuple[NodeId, str], _MemberStats] = attrs.field(factory=dict)

    def choose_member(self, members: Sequence[NodeId], handler: str, now: float) -> NodeId:
        """Return the candidate with the lower expected latency, out of two picked at random."""
        if len(members) == 1:
            return members[0]
        candidates = self._rng.sample(members, 2)
        latencies_s = [self._latency_s(member, handler, now) for member in candidates]
        # Assume that a member with no latency samples is as fast as the other candidate. The
        # unmeasured member wins ties, so that it gets measured.
        default_s = max(latencies_s)
        scores = [
            (self._expected_latency_s(member, handler, recent_s or default_s, now), recent_s > 0.0)
            for member, recent_s in zip(candidates, latencies_s, strict=True)
        ]
        return candidates[scores.index(min(scores))]

    def _latency_s(self, member: NodeId, handler: str, now: float) -> float:
        """Return the decayed latency estimate, or 0 if there are no samples."""
        stats = self._stats.get((member, handler))
        if stats is None:
            return 0.0
        return stats.latency_s * exp2((stats.updated_at - now) / HALF_LIFE_S)

    def _expected_latency_s(
        self, member: NodeId, handler: str, latency_s: float, now: float
    ) -> float:
        stats = self._stats.get((member, handler))
        if stats is None:
            return max(latency_s, self._rtt_s(member))
        if now >= stats.rtt_expires_at:
            stats.rtt_s, stats.rtt_expires_at = self._rtt_s(member), now + RTT_CACHE_S
        return max(latency_s, stats.rtt_s) * (1 + stats.in_flight)

    def on_request_start(self, member: NodeId, handler: str) -> None:
        """Count a request to `member` as in flight."""
        self._stats.setdefault((member, handler), _MemberStats()).in_flight += 1

    def on_request_end(
        self, member: NodeId, handler: str, latency_s: float | None, now: float, *, failed: bool
    ) -> None:
        """Record the end of a request. `latency_s` is None if there is no useful sample."""
        stats = self._stats.get((member, handler))
        if stats is None:
            return  # The member was removed while the request was in flight.
        stats.in_flight = max(0, stats.in_flight - 1)
        if latency_s is not None:
            latency_s = max(latency_s, FAILURE_PENALTY_S) if failed else latency_s
            weight = EWMA_WEIGHT if stats.updated_at else 1.0
            stats.latency_s += weight * (latency_s - stats.latency_s)
            stats.updated_at = now

    def remove(self, member: NodeId) -> None:
        """Discard the statistics for a disconnected member."""
        for key in [key for key in self._stats if key[0] == member]:
            del self._stats[key]
