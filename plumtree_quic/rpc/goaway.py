"""GOAWAY: tells callers that this node is draining (shutting down), and tracks draining peers.

A call that is in flight when a link closes may or may not have run, so it cannot fail over. A
draining node therefore sends GOAWAY. The peer stops making calls and responds with GOAWAY_ACK,
which follows its last call on the same QUIC stream. Once the ACK has arrived, no more calls are in
transit, so the draining node can answer or reject every call.
"""

import attrs

from plumtree_quic.ids import NodeId, member_key
from plumtree_quic.messages.direct import Direct, DirectKind
from plumtree_quic.messages.link import Lane
from plumtree_quic.messages.signed import MemberState
from plumtree_quic.net.interface import LinkProtocol
from plumtree_quic.rpc.transport import RpcTransport
from plumtree_quic.runtime.state import NodeState


@attrs.define(eq=False, repr=False)
class GoAway:
    """Sends and receives GOAWAY. State is kept per link, so a peer's restart resets it."""

    _state: NodeState
    _transport: RpcTransport
    _sent: dict[NodeId, LinkProtocol] = attrs.field(factory=dict)
    _acknowledged: dict[NodeId, LinkProtocol] = attrs.field(factory=dict)
    _draining: dict[NodeId, LinkProtocol] = attrs.field(factory=dict)

    def announce(self) -> None:
        """Send GOAWAY on every link, unless it was already sent there."""
        for link in self._transport.links():
            if self._sent.get(link.peer) is not link:
                self._sent[link.peer] = link
                self._transport.try_send(link.peer, Direct(DirectKind.GOAWAY, 0, b""))

    def has_in_flight(self) -> bool:
        """Return whether a call or reply may be in flight between this node and a live peer."""
        members = self._state.driver().members
        return any(
            self._acknowledged.get(link.peer) is not self._sent.get(link.peer)
            or link.acknowledged(Lane.DIRECT) < link.written(Lane.DIRECT)
            for link in self._transport.links()
            if (member := members.get(member_key(link.peer))) is None
            or member.state is not MemberState.DEAD
        )

    def receive(self, peer: NodeId, message: Direct) -> None:
        """Handle a GOAWAY or a GOAWAY_ACK."""
        if message.kind is DirectKind.GOAWAY:
            self.mark_draining(peer)
            self._transport.try_send(peer, Direct(DirectKind.GOAWAY_ACK, 0, b""))
        elif peer in self._sent:
            self._acknowledged[peer] = self._sent[peer]

    def mark_draining(self, peer: NodeId) -> None:
        """Mark `peer` as draining, so that no more calls are sent to it."""
        if (link := self._transport.channel.link(peer)) is not None:
            self._draining[peer] = link

    def is_draining(self, peer: NodeId) -> bool:
        """Return whether `peer` is draining, and would therefore reject a call."""
        link = self._draining.get(peer)
        return link is not None and link is self._transport.channel.link(peer)

    def link_down(self, peer: NodeId) -> None:
        """Discard the state for a disconnected peer."""
        for links in (self._sent, self._acknowledged, self._draining):
            links.pop(peer, None)
