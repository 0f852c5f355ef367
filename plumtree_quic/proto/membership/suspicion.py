"""Suspicion timeouts, and the backoff after a refutation.

As in Lifeguard (Dadgar et al. 2018, section IV-B), the timeout starts high and falls
logarithmically with independent confirmations. The first SUSPECT update is one "vote", and each
confirmation is another. If this node is unhealthy, Lifeguard's local health multiplier extends the
timeout until three other members have voted. Votes are validated in state.py.
"""

import math
from collections import Counter
from collections.abc import Iterable
from math import inf

from plumtree_quic import structs
from plumtree_quic.ids import MemberKey, NodeId

VOTES_EXPECTED = 3
"""The number of votes at which the timeout reaches its minimum."""
MAX_TIMEOUT_MULT = 3.0
"""The timeout with a single vote, as a multiple of the minimum."""
MAX_VOTES_PER_IDENTITY = 2
"""The cap on votes from one identity. The suspect's own identity is exempt.

This limits Sybil attacks: anyone with an identity's private key can create any number of members.
"""
# Bounds on `ReportDelay`. Neither is measured. For scale, a refutation takes four hops in a full
# mesh and a few more in a larger cluster.
INITIAL_REPORT_DELAY_FRACTION = 0.5  # of the probe timeout
MAX_REPORT_DELAY_FRACTION = 0.5  # of the minimum suspicion timeout
REPORT_DELAY_TTL_S = 60.0
# Each refutation lengthens the wait before this node suspects the same member again.
BACKOFF_FACTOR = 2.0
MAX_BACKOFF_S = 60.0


def count_votes(suspect: NodeId, voters: Iterable[NodeId]) -> int:
    """Return the number of votes that count against `suspect`, after the per-identity cap."""
    suspect_identity = suspect.identity
    by_identity = Counter(voter.identity for voter in voters)
    return sum(
        count if identity == suspect_identity else min(count, MAX_VOTES_PER_IDENTITY)
        for identity, count in by_identity.items()
    )


def suspicion_timeout_s(min_s: float, votes: int, member_count: int, multiplier: int = 1) -> float:
    """Return the suspicion timeout for `votes` votes in a cluster of `member_count` live members.

    The timeout falls logarithmically from 3 * `min_s` at one vote to `min_s` at three votes. In a
    cluster of up to three members, one vote is enough to reach the minimum.

    `multiplier` is the local health multiplier. An unhealthy node does not count its own vote, so
    `votes` may be 0.
    """
    expected_votes = min(VOTES_EXPECTED, member_count - 1)
    if member_count <= 3:
        return min_s if votes else min_s * multiplier
    if votes >= expected_votes:
        return min_s
    max_s = MAX_TIMEOUT_MULT * min_s * multiplier
    fraction = math.log(max(votes, 1)) / math.log(expected_votes)
    return max_s - (max_s - min_s) * fraction


@structs.define(eq=False)
class Suspicion:
    """The timer for one suspected member.

    Attributes:
        started_at: when this node saw the first vote.
        report_at: when to report the suspicion to the application. Infinity once it is reported.
        timeout_start: `started_at`, moved later by the length of any local stalls.
    """

    key: MemberKey
    started_at: float
    deadline: float
    timeout_start: float
    report_at: float = inf

    @property
    def next_deadline(self) -> float:
        """When the suspicion is due to be reported or to expire, whichever comes first."""
        return min(self.deadline, self.report_at)

    def confirm(self, min_s: float, votes: int, member_count: int) -> None:
        """Apply a confirmation, which can only shorten the timeout."""
        deadline = self.timeout_start + suspicion_timeout_s(min_s, votes, member_count)
        self.deadline = min(self.deadline, deadline)

    def extend(self, seconds: float) -> None:
        """Extend the timeout by `seconds`."""
        self.timeout_start += seconds
        self.deadline += seconds


class ReportDelay:
    """Delays reporting a suspicion to the application, to give the member time to refute it.

    A quick refutation means that the member was alive and only some paths to it failed. Each
    refutation within a minute of the previous one doubles the delay, which dampens flapping. The
    suspicion timeout itself is unaffected.
    """

    def __init__(self, probe_timeout_s: float, suspicion_s: float) -> None:
        self._initial_s = INITIAL_REPORT_DELAY_FRACTION * probe_timeout_s
        self._max_s = MAX_REPORT_DELAY_FRACTION * suspicion_s
        # Each member's next delay, and when that entry expires.
        self._delays: dict[MemberKey, tuple[float, float]] = {}

    def has_recently_refuted(self, key: MemberKey) -> bool:
        """Whether this member has recently refuted a suspicion."""
        return key in self._delays

    def delay_s(self, key: MemberKey, now: float) -> float:
        """Return the report delay for a suspicion of this member that starts now."""
        next_delay_s, expires_at = self._delays.get(key, (self._initial_s, now))
        return next_delay_s if now < expires_at else self._initial_s

    def on_refutation(self, key: MemberKey, now: float) -> None:
        """Double the member's delay after a refutation."""
        next_delay_s = min(2 * self.delay_s(key, now), self._max_s)
        self._delays[key] = (next_delay_s, now + REPORT_DELAY_TTL_S)

    def expire(self, now: float) -> None:
        """Drop refutations that are more than a minute old."""
        for key in [key for key, (_, until) in self._delays.items() if until <= now]:
            del self._delays[key]


@structs.define
class _Backoff:
    """A backoff of `wait_s` seconds that ends at `until`."""

    wait_s: float
    until: float
    has_reconnected: bool = False


class SuspicionBackoff:
    """Exponential backoff before suspecting a member that refuted this node's last vote.

    During the backoff, failed probes are blamed on this node's link rather than on the member.
    """

    def __init__(self, probe_interval_s: float) -> None:
        self._initial_s = BACKOFF_FACTOR * probe_interval_s
        self._backoffs: dict[MemberKey, _Backoff] = {}

    def is_backing_off(self, key: MemberKey, now: float) -> bool:
        """Whether it is too early to suspect this member again."""
        backoff = self._backoffs.get(key)
        return backoff is not None and now < backoff.until

    def try_claim_reconnect(self, key: MemberKey, now: float) -> bool:
        """Whether to redial an unresponsive member instead of suspecting it.

        This returns True at most once per backoff, because repeated handshakes do not help a member
        that keeps stalling.
        """
        backoff = self._backoffs.get(key)
        if backoff is None or now >= backoff.until or backoff.has_reconnected:
            return False
        backoff.has_reconnected = True
        return True

    def on_refutation(self, key: MemberKey, now: float) -> None:
        """Start a backoff, twice as long as the previous one if that was recent."""
        previous = self._backoffs.get(key)
        if previous is None or now > previous.until + MAX_BACKOFF_S:
            wait_s = self._initial_s
        else:
            wait_s = min(MAX_BACKOFF_S, previous.wait_s * BACKOFF_FACTOR)
        self._backoffs[key] = _Backoff(wait_s, now + wait_s)

    def extend(self, seconds: float) -> None:
        """Extend every backoff by `seconds`."""
        for backoff in self._backoffs.values():
            backoff.until += seconds

    def expire(self, now: float) -> None:
        """Drop entries that are too old to affect the next backoff."""
        for key, backoff in list(self._backoffs.items()):
            if backoff.until + MAX_BACKOFF_S < now:
                del self._backoffs[key]
