"""Tracks which members can see each other in a cluster that still has 0.1.0 (legacy) nodes.

Legacy nodes can only parse records for which `Record.is_legacy_compatible` holds. They never link
to other members or learn that they exist.
"""

from collections.abc import Callable

import attrs

from plumtree_quic.ids import MemberKey, NodeId, member_key
from plumtree_quic.messages import Record

_READS_NAMES = 2
"""The first minor version of wire version 1 that supports all node IDs."""


@attrs.define(eq=False)
class Hearing:
    """The legacy members, and the members that are invisible to them.

    Args:
        local_record: this node's record.
        is_monitor: whether one member is close enough on the rings to suspect another.

    Attributes:
        unaware: live legacy members that cannot see this node.
        incompatible: live members that legacy nodes cannot see, possibly including this node.
    """

    _own: Record
    _is_monitor: Callable[[NodeId, NodeId], bool]
    deaf: dict[MemberKey, NodeId] = attrs.field(factory=dict)
    _old: set[NodeId] = attrs.field(factory=set)
    unread: set[NodeId] = attrs.field(factory=set)

    def __attrs_post_init__(self) -> None:
        if not self._own.is_plain:
            self.unread.add(self._own.node_id)

    def appeared(self, record: Record) -> bool:
        """Track a live member, and return whether this node can link to it."""
        node_id = record.node_id
        self.gone(node_id)
        if not record.is_plain:
            self.unread.add(node_id)
        if record.minor >= _READS_NAMES:
            return True
        self._old.add(node_id)
        if self._own.is_plain:
            return True
        self.deaf[member_key(node_id)] = node_id
        return False

    def gone(self, node_id: NodeId) -> None:
        """Stop tracking a member that left or failed."""
        self.deaf.pop(member_key(node_id), None)
        self._old.discard(node_id)
        self.unread.discard(node_id)

    def may_accuse(self, watcher: NodeId, watched: NodeId) -> bool:
        """Whether a SUSPECT vote by `watcher` against `watched` counts.

        Normally only monitors may vote. Most monitors of a legacy member may be unable to link to
        it, so in a mixed cluster every compatible member may vote.
        """
        if self._is_monitor(watcher, watched):
            return True
        return bool(self.unread) and watched in self._old and watcher not in self.unread
