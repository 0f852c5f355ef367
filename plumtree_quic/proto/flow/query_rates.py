"""Rate limits for coverage queries: when this node may start one, and which ones it relays.

A `covered()` query that follows the tree costs about as much as a bundle, so it has a similar
limit. A wide query costs a frame on every link, and shares a much lower limit with flow control.

Nodes of 0.9.0 apply that lower limit to every query, and disconnect a peer that keeps exceeding
it. While there is such a member, all publishers therefore stay below it. Those of 0.9.0 may not, so
the limit is also enforced on each link to or from such a node.
"""

from collections import defaultdict

import attrs

from plumtree_quic import structs
from plumtree_quic.ids import NodeId
from plumtree_quic.messages.broadcast import CoverageQuery
from plumtree_quic.rates import SharedRate, TokenBucket

FAST_QUERIES_MINOR = 8
"""The first minor wire version that admits FAST_QUERIES_PER_S."""
# The (rate, burst) of the queries that a node admits from one link.
QUERIES_PER_S = (50.0, 100.0)
FAST_QUERIES_PER_S = (2_000.0, 4_000.0)
# One link may carry the queries of all publishers, which therefore stay below these together.
SHARED_QUERIES_PER_S = (45.0, 40.0)
SHARED_FAST_QUERIES_PER_S = (1_600.0, 2_000.0)
# What is sent to a node of 0.9.0. It allows a burst of 200, which leaves room for network jitter.
OLD_LINK_QUERIES_PER_S = (50.0, 120.0)
# How many refused queries of a link get an empty reply. A node of 0.9.0 that asks too often would
# otherwise disconnect this one for sending it over 200 replies per second.
REFUSALS_PER_S = (100.0, 500.0)


@structs.define
class _LinkLimits:
    queries: TokenBucket = attrs.field(factory=lambda: TokenBucket(*QUERIES_PER_S))
    fast_queries: TokenBucket = attrs.field(factory=lambda: TokenBucket(*FAST_QUERIES_PER_S))
    refusals: TokenBucket = attrs.field(factory=lambda: TokenBucket(*REFUSALS_PER_S))


class QueryRates:
    """The query rates of one node. Times are monotonic seconds."""

    def __init__(self) -> None:
        self._links: dict[NodeId, _LinkLimits] = defaultdict(_LinkLimits)
        self._shared = SharedRate(*SHARED_QUERIES_PER_S)
        self._shared_fast = SharedRate(*SHARED_FAST_QUERIES_PER_S)
        self._old_members: set[NodeId] = set()
        # A member that has left or been declared dead can still have a link.
        self._old_links: dict[NodeId, TokenBucket] = {}

    def on_member_alive(self, member: NodeId, minor: int) -> None:
        """Record the minor wire version of a live member."""
        if minor < FAST_QUERIES_MINOR:
            self._old_members.add(member)
        else:
            self._old_members.discard(member)

    def on_member_gone(self, member: NodeId) -> None:
        """Forget a dead or departed member."""
        self._old_members.discard(member)

    def link_up(self, peer: NodeId, minor: int) -> None:
        """Record the minor wire version of a new link."""
        if minor < FAST_QUERIES_MINOR:
            self._old_links[peer] = TokenBucket(*OLD_LINK_QUERIES_PER_S)

    def link_down(self, peer: NodeId) -> None:
        """Forget a link."""
        self._links.pop(peer, None)
        self._old_links.pop(peer, None)

    def ready_at(self, *, wide: bool) -> float:
        """Return when this node may start its next `covered()` query."""
        return self._shared_rate(is_fast=not wide).ready_at

    def on_local_query(self, frame: CoverageQuery, now: float) -> None:
        """Count a query that this node has started."""
        self._shared_rate(is_fast=_is_fast(frame)).record_own(now)

    def admit(self, peer: NodeId, frame: CoverageQuery, now: float) -> bool:
        """Return whether a new query from `peer` is within its limit, and if so count it."""
        is_fast = _is_fast(frame) and peer not in self._old_links
        limits = self._links[peer]
        if not (limits.fast_queries if is_fast else limits.queries).take(now):
            return False
        self._shared_rate(is_fast=is_fast).record(frame.origin, now)
        return True

    def may_refuse(self, peer: NodeId, now: float) -> bool:
        """Return whether to tell `peer` that its query was not admitted."""
        return self._links[peer].refusals.take(now)

    def may_send(self, peer: NodeId, now: float) -> bool:
        """Return whether `peer` can take another query, and if so count it."""
        return peer not in self._old_links or self._old_links[peer].take(now)

    def _shared_rate(self, *, is_fast: bool) -> SharedRate:
        has_old_nodes = self._old_members or self._old_links
        return self._shared_fast if is_fast and not has_old_nodes else self._shared


def _is_fast(frame: CoverageQuery) -> bool:
    return not (frame.all_links or frame.start_seq)
