"""Determines which crashed members have been replaced by another instance of their identity.

An orchestrator may give a replacement a new instance name, so the old name never returns. Instead,
each member that fails or leaves opens a vacancy, and each member that joins fills at most one:

- A member that returns fills its own vacancy. Any other fills the newest one of its identity, so a
  rolling update does not hide an earlier failure.
- A member that finds no vacancy is a spare. It fills one that opens later if it started after the
  crash, since failure detection takes longer than a restart, or shortly before the leave.
- A spare counts even after it has gone, since its own vacancy remains. Its successor is a spare.
"""

from collections.abc import Callable, Mapping
from math import inf

import attrs

from plumtree_quic import structs
from plumtree_quic.ids import NodeId
from plumtree_quic.messages.signed import MemberState

# In a rolling update, a successor starts at most this long before or after a leave. Not tuned.
SUCCESSION_S = 60.0
# Without a link to a member, assume that it crashed this long before it was suspected. Not tuned.
DETECTION_S = 10.0
# Members that start within this time are siblings, and one does not replace another.
SIBLING_S = 1.0
# The last activity on a link dates a crash if a suspicion follows within this time. Not tuned.
HEARD_TTL_S = 15.0
# A peer's record of a newer process can make a dead member a suspect. It has not returned yet.
_ABSENT_STATES = (MemberState.DEAD, MemberState.SUSPECT)


@structs.define
class _Member:
    """`spare_since` is -inf unless the member is a spare, and `left_at` inf unless it has left."""

    started_at: float
    spare_since: float
    heard_at: float = -inf
    suspected_at: float = inf
    left_at: float = inf

    def crashed_at(self, now: float) -> float:
        """Estimate when the member crashed, given that it has just been declared dead."""
        suspected_at = min(self.suspected_at, now)
        if suspected_at - self.heard_at < HEARD_TTL_S:
            return self.heard_at
        return max(suspected_at - DETECTION_S, self.started_at + SIBLING_S)


@attrs.define(eq=False, repr=False)
class Replacements:
    """Matches the members that join with those that have gone. Times are monotonic seconds.

    Attributes:
        replaced: the dead members that have a replacement.
    """

    replaced: set[NodeId] = attrs.field(factory=set)
    _live: dict[NodeId, _Member] = attrs.field(factory=dict)
    # The members that have gone and have no successor yet, oldest first.
    _vacancies: dict[NodeId, _Member] = attrs.field(factory=dict)

    def on_joined(self, node_id: NodeId, started_at: float) -> NodeId | None:
        """Record that a member has joined or returned. Return whose vacancy it fills, if any."""
        self.replaced.discard(node_id)
        member = self._live[node_id] = _Member(started_at, spare_since=started_at)
        candidates = (
            each for each in reversed(self._vacancies) if each.identity == node_id.identity
        )
        filled = node_id if node_id in self._vacancies else next(candidates, None)
        if filled is not None:
            predecessor = self._vacancies.pop(filled)
            member.spare_since = predecessor.spare_since
            if predecessor.left_at == inf and filled != node_id:
                self.replaced.add(filled)
        return filled

    def on_restarted(self, node_id: NodeId, predecessor_started_at: float) -> None:
        """Record that a member has restarted under its old name, so it is not a new instance."""
        if member := self._live.get(node_id):
            member.spare_since = min(member.spare_since, predecessor_started_at)

    def on_heard(self, heard_at: Mapping[NodeId, float]) -> None:
        """Record the last activity on each link."""
        for node_id, at in heard_at.items():
            if member := self._live.get(node_id):
                member.heard_at = at

    def on_suspected(self, node_id: NodeId, now: float) -> None:
        """Record that a member is suspected."""
        if member := self._live.get(node_id):
            member.suspected_at = now

    def on_updated(self, node_id: NodeId) -> bool:
        """Record that a live member is not suspected, and return whether it was."""
        member = self._live.get(node_id)
        if member is None or member.suspected_at == inf:
            return False
        member.suspected_at = inf
        return True

    def on_failed(self, node_id: NodeId, now: float) -> None:
        """Record that a member is dead. It may have been replaced already."""
        member = self._remove(node_id)
        if self._vacate(node_id, member, successor_after=member.crashed_at(now)):
            self.replaced.add(node_id)

    def on_left(self, node_id: NodeId, now: float) -> None:
        """Record that a member has left."""
        member = self._remove(node_id)
        member.left_at = now
        earliest = max(now - SUCCESSION_S, member.started_at + SIBLING_S)
        self._vacate(node_id, member, successor_after=earliest)

    def prune(self, state_of: Callable[[NodeId], MemberState | None], now: float) -> None:
        """Drop expired vacancies, and dead members that turn out to have left or are forgotten."""
        self.replaced = {each for each in self.replaced if state_of(each) in _ABSENT_STATES}
        for node_id, member in list(self._vacancies.items()):
            is_forgotten = member.left_at == inf and state_of(node_id) not in _ABSENT_STATES
            if is_forgotten or now - member.left_at >= SUCCESSION_S:
                del self._vacancies[node_id]

    def _remove(self, node_id: NodeId) -> _Member:
        # A member may have joined during this node's startup, when no events are reported.
        return self._live.pop(node_id, None) or _Member(started_at=-inf, spare_since=-inf)

    def _vacate(self, node_id: NodeId, member: _Member, *, successor_after: float) -> bool:
        """Open a vacancy, and return whether a spare has filled it."""
        spares = [
            other
            for other_id, other in (self._live | self._vacancies).items()
            if other.spare_since > successor_after and other_id.identity == node_id.identity
        ]
        if spares:
            min(spares, key=lambda spare: spare.spare_since).spare_since = member.spare_since
        else:
            self._vacancies[node_id] = member
        return bool(spares)
