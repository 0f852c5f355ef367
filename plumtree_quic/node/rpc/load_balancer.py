"""Chooses which member to ask: the better one of two at random.

A choice of two spreads requests almost as evenly as knowing the load of all, and askers that know
the same do not all run to one member (Mitzenmacher 2001, "The Power of Two Choices").
"""

from collections.abc import Callable, Sequence
from math import exp2
from random import Random

import attrs

from plumtree_quic.ids import NodeId

# An old measurement counts half after this time, so that a member that was slow is tried again.
HALF_LIFE_S = 10.0
# The share of the newest reply in the mean.
NEWEST = 0.3
# The round trip to a member is looked up again after this time.
RTT_KNOWN_FOR_S = 1.0
# A member that has failed counts as this slow: it fails faster than others work.
FAILED_S = 1.0


@attrs.define
class _Record:
    """How a member has answered one handler's requests.

    asked: requests without an answer. took_s: how long the last ones took. at: when that was.
    rtt_s: the round trip to the member, until `rtt_until`.
    """

    asked: int = 0
    took_s: float = 0.0
    at: float = 0.0
    rtt_s: float = 0.0
    rtt_until: float = 0.0


@attrs.define(eq=False)
class Balance:
    """What one node knows of the members that it asks. `now` is monotonic seconds.

    Args:
        rtt_s: returns the round trip to a member; a guess if there is no link.
        rng: chooses the two.
    """

    _rtt_s: Callable[[NodeId], float]
    _rng: Random
    _records: dict[tuple[NodeId, str], _Record] = attrs.field(factory=dict)

    def choose(self, members: Sequence[NodeId], handler: str, now: float) -> NodeId:
        """Return the member that will probably answer first."""
        if len(members) == 1:
            return members[0]
        two = self._rng.sample(members, 2)
        took_s = [self._took_s(each, handler, now) for each in two]
        # A member that has not replied yet probably works as long as the other one. If nothing else
        # speaks against it, it is asked, so that more is known.
        guess_s = max(took_s)
        expected = [
            (self._expected_s(each, handler, took or guess_s, now), took > 0.0)
            for each, took in zip(two, took_s, strict=True)
        ]
        return two[expected.index(min(expected))]

    def _took_s(self, member: NodeId, handler: str, now: float) -> float:
        """Return how long the last replies took; 0 if there were none."""
        record = self._records.get((member, handler))
        return 0.0 if record is None else record.took_s * exp2((record.at - now) / HALF_LIFE_S)

    def _expected_s(self, member: NodeId, handler: str, took_s: float, now: float) -> float:
        record = self._records.get((member, handler))
        if record is None:
            return max(took_s, self._rtt_s(member))
        if now >= record.rtt_until:
            record.rtt_s, record.rtt_until = self._rtt_s(member), now + RTT_KNOWN_FOR_S
        return max(took_s, record.rtt_s) * (1 + record.asked)

    def begin(self, member: NodeId, handler: str) -> None:
        """A request to `member` begins."""
        self._records.setdefault((member, handler), _Record()).asked += 1

    def end(
        self, member: NodeId, handler: str, took_s: float | None, now: float, *, failed: bool
    ) -> None:
        """It has ended. took_s: None if that says nothing about the member."""
        record = self._records.get((member, handler))
        if record is None:
            return  # The member was forgotten meanwhile.
        record.asked = max(0, record.asked - 1)
        if took_s is not None:
            took_s = max(took_s, FAILED_S) if failed else took_s
            share = NEWEST if record.at else 1.0
            record.took_s += share * (took_s - record.took_s)
            record.at = now

    def forget(self, member: NodeId) -> None:
        """The member has gone."""
        for key in [each for each in self._records if each[0] == member]:
            del self._records[key]
