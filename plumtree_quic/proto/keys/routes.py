"""Routes key requests through relays, for readers that have no link to a holder of the key.

A request travels toward its target: over a link to it, or else up its broadcast tree. A request
without a target, or without a known way to it, is flooded. Each node remembers which link a request
came from, so grants return along the same path, and the receipt for a grant retraces it::

    reader --- RelayedKeyRequest ---> relay ---> holder
    reader <-- RelayedGrant --------- relay <--- holder
    reader --- GrantReceipt --------> relay ---> holder

Nothing is retransmitted here. The reader's fetcher sends a new request after a delay.
"""

from collections.abc import Sequence
from typing import Protocol

import attrs

from plumtree_quic import structs
from plumtree_quic.ids import MemberKey, NodeId, member_key
from plumtree_quic.messages.keys import GrantReceipt, RelayedGrant, RelayedKeyRequest
from plumtree_quic.proto.effects import Send
from plumtree_quic.rates import TokenBucket

# The longest path in a simulated cluster of 1,000 nodes has 6 hops.
MAX_HOPS = 12
ROUTE_TTL_S = 10.0
# A flood can reach several holders, and a relay cannot tell whether a grant is valid.
MAX_GRANTS_PER_REQUEST = 3
# Limits on requests, as (per second, burst). The total stays below each peer's quota for this node
# (driver/auth/quota.py), and bounds the number of routes. Not measured.
TOTAL_LIMIT = (400.0, 2_000.0)
IDENTITY_LIMIT = (100.0, 1_000.0)
# A flood counts as one request per link, up to this many.
MAX_FLOOD_COST = 10


class Paths(Protocol):
    """What the router needs to know about this node's links."""

    def relay_links(self) -> Sequence[NodeId]:
        """Return the linked peers that understand relayed requests."""

    def may_relay(self, peer: NodeId) -> bool:
        """Whether the policy allows a peer to forward other members' frames."""

    def parent(self, origin: MemberKey) -> NodeId | None:
        """Return the peer that pushes an origin's broadcasts to this node."""


@structs.define(eq=False)
class _Route:
    """One request's path through this node. `source` is None for this node's own requests."""

    source: NodeId | None
    identity: str
    expires_at: float
    asked: Sequence[NodeId] = ()
    suppliers: list[NodeId] = attrs.field(factory=list)
    receipt_count: int = 0


@attrs.define(eq=False, repr=False)
class KeyRoutes:
    """Forwards requests, grants and receipts. It needs no timer: routes expire as others begin."""

    _paths: Paths
    _routes: dict[bytes, _Route] = attrs.field(factory=dict)  # by request ID, oldest first
    _total: TokenBucket = attrs.field(factory=lambda: TokenBucket(*TOTAL_LIMIT))
    _by_identity: dict[str, TokenBucket] = attrs.field(factory=dict)

    def __contains__(self, request_id: bytes) -> bool:
        return request_id in self._routes

    def admit(self, request_id: bytes, source: NodeId | None, identity: str, now: float) -> bool:
        """Begin a route for `identity`'s request, unless it is a duplicate or exceeds a limit."""
        self._expire(now)
        if request_id in self._routes or not self._take(identity, 1, now):
            return False
        self._routes[request_id] = _Route(source, identity, now + ROUTE_TTL_S)
        return True

    def forward(self, frame: RelayedKeyRequest, now: float) -> list[Send]:
        """Send an admitted request on its next hop."""
        route = self._routes[frame.request.id]
        if frame.hops_left == 0:
            return []
        peers = [peer for peer in self._paths.relay_links() if peer != route.source]
        target = frame.target
        parent = None if target is None else self._paths.parent(target)
        if linked_target := [peer for peer in peers if member_key(peer) == target]:
            route.asked = linked_target
        elif parent in peers and self._paths.may_relay(parent):
            route.asked = [parent]
        elif peers and self._take(route.identity, min(len(peers), MAX_FLOOD_COST) - 1, now):
            route.asked = peers
        next_frame = attrs.evolve(frame, hops_left=min(frame.hops_left, MAX_HOPS) - 1)
        return [Send(peer, next_frame) for peer in route.asked]

    def on_grant(self, peer: NodeId, grant: RelayedGrant) -> list[Send] | None:
        """Pass a grant toward its requester. Return None if the grant is not wanted."""
        route = self._routes.get(grant.request_id)
        if route is None or peer not in route.asked:
            return None
        # The last grant is reserved for a second peer, in case the first one sends false grants.
        is_reserved = len(route.asked) > 1 and set(route.suppliers) == {peer}
        if len(route.suppliers) >= MAX_GRANTS_PER_REQUEST - is_reserved:
            return None
        route.suppliers.append(peer)
        return [] if route.source is None else [Send(route.source, grant)]

    def on_receipt(self, peer: NodeId | None, receipt: GrantReceipt) -> list[Send]:
        """Pass a receipt toward the holders that answered. `peer` is None for this node's own."""
        route = self._routes.get(receipt.request_id)
        if route is None or peer != route.source or route.receipt_count >= len(route.suppliers):
            return []
        route.receipt_count += 1
        return [Send(supplier, receipt) for supplier in dict.fromkeys(route.suppliers)]

    def _take(self, identity: str, count: int, now: float) -> bool:
        bucket = self._by_identity.pop(identity, None) or TokenBucket(*IDENTITY_LIMIT)
        self._by_identity[identity] = bucket  # which keeps the least recently used first
        return bucket.take(now, count) and self._total.take(now, count)

    def _expire(self, now: float) -> None:
        while self._routes and self._routes[oldest := next(iter(self._routes))].expires_at <= now:
            del self._routes[oldest]
        while self._by_identity:
            identity, bucket = next(iter(self._by_identity.items()))
            bucket.refill(now)
            if bucket.level < bucket.burst:
                break
            del self._by_identity[identity]
