"""Detects when this node was offline or partitioned long enough to have missed messages.

Peers cache recent messages, so a short absence loses nothing. After a longer one, a publisher's
next message reveals the gap. An idle publisher sends no next message, so an application that caches
state must be notified of the absence itself.
"""

import attrs

from plumtree_quic.ids import NodeId
from plumtree_quic.proto.effects import (
    BaselineSet,
    Effect,
    FellBehind,
    MemberFailed,
    MemberJoined,
    MemberLeft,
    MemberSuspected,
    MemberUpdated,
)

# The default threshold. Peers cache every message for 15 s (REPAIR_WINDOW_S in
# proto/broadcast/plumtree.py). Subtract 5 s, which is how long this node may already have been cut
# off by the time it suspects its peers.
ABSENCE_THRESHOLD_S = 10.0
# The limit on tracked suspected members, and separately on failed ones. It does not hide a larger
# partition: when that heals, the tracked members return along with the untracked ones.
MAX_TRACKED_MEMBERS = 1_024


@attrs.define(eq=False, repr=False)
class AbsenceDetector:
    """Infers from membership events that this node was absent for at least `threshold_s`."""

    _threshold_s: float = ABSENCE_THRESHOLD_S
    _has_joined: bool = False
    _failed_members: set[NodeId] = attrs.field(factory=set)
    _first_suspected_at: dict[NodeId, float] = attrs.field(factory=dict)

    def on_event(self, effect: Effect, now: float, *, has_baseline: bool) -> bool:
        """Handle a protocol event, and return whether messages may have been missed.

        `has_baseline` is true once this node has joined and knows each publisher's starting
        sequence number (the baseline). From then on, it receives every new broadcast.
        """
        match effect:
            case BaselineSet() | FellBehind():
                self._has_joined = True
                return True
            case MemberSuspected(node_id):
                if len(self._first_suspected_at) < MAX_TRACKED_MEMBERS:
                    self._first_suspected_at.setdefault(node_id, now)
            case MemberUpdated(record):
                # The partition healed before the member was declared dead.
                suspected_at = self._first_suspected_at.pop(record.node_id, now)
                return now - suspected_at >= self._threshold_s
            case MemberFailed(node_id):
                self._first_suspected_at.pop(node_id, None)
                if len(self._failed_members) < MAX_TRACKED_MEMBERS:
                    self._failed_members.add(node_id)
            case MemberLeft(node_id):
                self._first_suspected_at.pop(node_id, None)
                self._failed_members.discard(node_id)
            case MemberJoined(record):
                # A node that restarts from its store already has a baseline, so it gets no
                # BaselineSet. Treat the first member that it sees as the end of its absence.
                is_first_join = has_baseline and not self._has_joined
                if record.node_id in self._failed_members or is_first_join:
                    self._failed_members.discard(record.node_id)
                    self._has_joined = True
                    return True
        return False

    def exceeds_threshold(self, seconds: float) -> bool:
        """Return whether a process pause of this length may have caused missed messages."""
        return seconds >= self._threshold_s
