"""Decides whether public and private messages may share a bundle.

A node older than wire version 1.3 cannot open a bundle that has any private message, so it would
lose the public ones as well.
"""

from math import inf

import attrs

from plumtree_quic.ids import NodeId
from plumtree_quic.messages import MIN_VERSION
from plumtree_quic.messages.keys import KeyRequest
from plumtree_quic.messages.signed import Record

# An older member that has gone may return, and fetch the messages that it missed.
RETURN_WINDOW_S = 3_600.0
_, _SEALING_MINOR = MIN_VERSION[KeyRequest]


@attrs.define
class OlderMembers:
    """Tracks the members that cannot open sealed bundles."""

    _live: set[NodeId] = attrs.field(factory=set)
    _gone_at: dict[NodeId, float] = attrs.field(factory=dict)  # oldest first

    def on_member_alive(self, record: Record) -> None:
        """Track a member that has joined or restarted."""
        self._gone_at.pop(record.node_id, None)
        self._live.discard(record.node_id)
        if record.minor < _SEALING_MINOR:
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
