"""Decides whether a bundle may use a newer wire feature.

A bundle is signed and relayed unchanged, so every member must support its features, not just the
origin's peers.
"""

from math import inf

import attrs

from plumtree_quic import structs
from plumtree_quic.ids import NodeId
from plumtree_quic.messages.signed import Record

# An older member that has gone may return, and fetch the messages that it missed.
RETURN_WINDOW_S = 3_600.0


@structs.define
class OlderMembers:
    """Tracks the members whose wire version is below 1.`minor`."""

    _minor: int
    _live: set[NodeId] = attrs.field(factory=set)
    _gone_at: dict[NodeId, float] = attrs.field(factory=dict)  # oldest first

    def on_member_alive(self, record: Record) -> None:
        """Track a member that has joined or restarted."""
        self._gone_at.pop(record.node_id, None)
        self._live.discard(record.node_id)
        if record.minor < self._minor:
            self._live.add(record.node_id)

    def on_member_gone(self, node_id: NodeId, now: float) -> None:
        """Track a member that has left or failed."""
        if node_id in self._live:
            self._live.remove(node_id)
            recent = (each for each in self._gone_at.items() if now < each[1] + RETURN_WINDOW_S)
            self._gone_at = dict(recent) | {node_id: now}

    def exist(self, now: float) -> bool:
        """Whether an older member is live, or has gone only recently."""
        last_gone_at = next(reversed(self._gone_at.values()), -inf)
        return bool(self._live) or now < last_gone_at + RETURN_WINDOW_S
