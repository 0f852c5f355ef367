"""Tracks which members can see each other in a cluster that still has 0.1.0 (legacy) nodes.

Legacy nodes can parse a record only if it `is_legacy_compatible`. They never link to an
incompatible member or learn that it exists.
"""

from collections.abc import Callable

import attrs

from plumtree_quic.ids import MemberKey, NodeId, member_key
from plumtree_quic.messages.signed import Record

_UNRESTRICTED_ID_MINOR_VERSION = 2
"""The first minor version of wire protocol 1 that has no legacy restrictions on node IDs."""


@attrs.define(eq=False, repr=False)
class LegacyVisibility:
    """The legacy members, and the members that are invisible to them.

    Args:
        is_monitor: called as `is_monitor(voter, suspect)`; whether `voter` monitors `suspect`.

    Attributes:
        unaware_peers: live legacy members that cannot see this node.
        incompatible_ids: live members that legacy nodes cannot see, possibly including this node.
    """

    _local_record: Record
    _is_monitor: Callable[[NodeId, NodeId], bool]
    unaware_peers: dict[MemberKey, NodeId] = attrs.field(factory=dict)
    _legacy_ids: set[NodeId] = attrs.field(factory=set)
    incompatible_ids: set[NodeId] = attrs.field(factory=set)

    def __attrs_post_init__(self) -> None:
        if not self._local_record.is_legacy_compatible:
            self.incompatible_ids.add(self._local_record.node_id)

    def on_member_alive(self, record: Record) -> bool:
        """Track a live member, and return whether this node can link to it."""
        node_id = record.node_id
        self.on_member_gone(node_id)
        if not record.is_legacy_compatible:
            self.incompatible_ids.add(node_id)
        if record.minor >= _UNRESTRICTED_ID_MINOR_VERSION:
            return True
        self._legacy_ids.add(node_id)
        if self._local_record.is_legacy_compatible:
            return True
        self.unaware_peers[member_key(node_id)] = node_id
        return False

    def on_member_gone(self, node_id: NodeId) -> None:
        """Stop tracking a member that left or failed."""
        self.unaware_peers.pop(member_key(node_id), None)
        self._legacy_ids.discard(node_id)
        self.incompatible_ids.discard(node_id)

    def may_suspect(self, voter: NodeId, suspect: NodeId) -> bool:
        """Whether a SUSPECT vote by `voter` against `suspect` counts.

        Normally only the suspect's monitors may vote. In a mixed cluster, a legacy member may be
        unable to see most of its monitors, so they cannot probe it. Any member that legacy nodes
        can see may then vote against it.
        """
        if self._is_monitor(voter, suspect):
            return True
        is_mixed = bool(self.incompatible_ids)
        return is_mixed and suspect in self._legacy_ids and voter not in self.incompatible_ids
