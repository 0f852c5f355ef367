"""Notices when this node was away for so long that messages may have passed it by.

Its peers keep messages for a while, so a short absence costs nothing. After a longer one, later
messages of a publisher show what is missing. A quiet publisher sends none, so an application that
keeps a copy of something has to hear of the absence itself.
"""

import attrs

from plumtree_quic.ids import NodeId
from plumtree_quic.proto.effects import (
    Effect,
    FellBehind,
    Greeted,
    MemberFailed,
    MemberJoined,
    MemberLeft,
    MemberSuspected,
    MemberUpdated,
)

# Peers keep every message for 15 s (REPAIR_S in proto/broadcast/plumtree.py). A silent member is
# suspected within 5 s.
AWAY_S = 10.0
# The node remembers so many silent members, to notice that one returns. When more are silent, one
# of these will return, too.
SILENT_MAX = 1_024


@attrs.define(eq=False)
class Away:
    """What one node knows of its absences.

    Args:
        away_s: a shorter absence costs no message.
    """

    _away_s: float = AWAY_S
    _has_joined: bool = False
    _failed: set[NodeId] = attrs.field(factory=set)
    # Since when members have been suspected.
    _suspected: dict[NodeId, float] = attrs.field(factory=dict)

    def note(self, effect: Effect, now: float, *, is_greeted: bool) -> bool:
        """Something happened in the cluster. Return whether messages may be missing.

        is_greeted: whether this node gets all that is broadcast from now on.
        """
        match effect:
            case Greeted() | FellBehind():
                self._has_joined = True
                return True
            case MemberSuspected(node_id):
                if len(self._suspected) < SILENT_MAX:
                    self._suspected.setdefault(node_id, now)
            case MemberUpdated(record):
                # The cut was between the two, and too short for a verdict.
                since = self._suspected.pop(record.node_id, now)
                return now - since >= self._away_s
            case MemberFailed(node_id):
                self._suspected.pop(node_id, None)
                if len(self._failed) < SILENT_MAX:
                    self._failed.add(node_id)
            case MemberLeft(node_id):
                self._suspected.pop(node_id, None)
                self._failed.discard(node_id)
            case MemberJoined(record):
                # After a restart with a store, the node is greeted from the start.
                is_first = is_greeted and not self._has_joined
                if record.node_id in self._failed or is_first:
                    self._failed.discard(record.node_id)
                    self._has_joined = True
                    return True
        return False

    def is_long(self, seconds: float) -> bool:
        """Whether messages may be missing after the node stood still for so long."""
        return seconds >= self._away_s
