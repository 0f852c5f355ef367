"""Which members hear one another while some nodes of the cluster still run release 0.1.0.

Those read only plain members (`Record.is_plain`), so they have no link with any other, and are told
nothing of it.
"""

from collections.abc import Callable

import attrs

from plumtree_quic.ids import MemberKey, NodeId, member_key
from plumtree_quic.messages import Record

_READS_NAMES = 2
"""The first minor version of wire version 1 whose nodes read all names."""


@attrs.define(eq=False)
class Hearing:
    """What the links of one node need to know of old members.

    Args:
        own: the node's own record.
        is_monitor: whether a member (first) is near enough to another to accuse it.

    Attributes:
        deaf: living members that cannot hear this node.
        unread: living members that old ones cannot read, this node included.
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
        """Note a living member. Return whether it can have a link with this node."""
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
        """A member has left or failed."""
        self.deaf.pop(member_key(node_id), None)
        self._old.discard(node_id)
        self.unread.discard(node_id)

    def may_accuse(self, watcher: NodeId, watched: NodeId) -> bool:
        """Whether an accusation counts: that of a member that is near enough.

        Most monitors of an old member may be among those that have no link with it. So all members
        that can have one may accuse it.
        """
        if self._is_monitor(watcher, watched):
            return True
        return bool(self.unread) and watched in self._old and watcher not in self.unread
