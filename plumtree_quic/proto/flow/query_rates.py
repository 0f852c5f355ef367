"""Rate limits for coverage queries: when this node may start one, and which ones it relays.

A `covered()` query that follows the tree costs about as much as a bundle, so it has a similar
limit. A wide query costs a frame on every link, and shares a much lower limit with flow control.
"""

from collections import defaultdict

import attrs

from plumtree_quic import structs
from plumtree_quic.ids import NodeId
from plumtree_quic.messages.broadcast import CoverageQuery
from plumtree_quic.rates import SharedRate, TokenBucket

# The (rate, burst) of the queries that a node admits from one link.
QUERIES_PER_S = (50.0, 100.0)
FAST_QUERIES_PER_S = (2_000.0, 4_000.0)
# One link may carry the queries of all publishers, which therefore stay below these together.
SHARED_QUERIES_PER_S = (45.0, 40.0)
SHARED_FAST_QUERIES_PER_S = (1_600.0, 2_000.0)


@structs.define
class _LinkLimits:
    queries: TokenBucket = attrs.field(factory=lambda: TokenBucket(*QUERIES_PER_S))
    fast_queries: TokenBucket = attrs.field(factory=lambda: TokenBucket(*FAST_QUERIES_PER_S))


class QueryRates:
    """The query rates of one node. Times are monotonic seconds."""

    def __init__(self) -> None:
        self._links: dict[NodeId, _LinkLimits] = defaultdict(_LinkLimits)
        self._shared = SharedRate(*SHARED_QUERIES_PER_S)
        self._shared_fast = SharedRate(*SHARED_FAST_QUERIES_PER_S)

    def link_down(self, peer: NodeId) -> None:
        """Forget a link."""
        self._links.pop(peer, None)

    def ready_at(self, *, wide: bool) -> float:
        """Return when this node may start its next `covered()` query."""
        return self._shared_rate(is_fast=not wide).ready_at

    def on_local_query(self, frame: CoverageQuery, now: float) -> None:
        """Count a query that this node has started."""
        self._shared_rate(is_fast=_is_fast(frame)).record_own(now)

    def admit(self, peer: NodeId, frame: CoverageQuery, now: float) -> bool:
        """Return whether a new query from `peer` is within its limit, and if so count it."""
        is_fast = _is_fast(frame)
        limits = self._links[peer]
        if not (limits.fast_queries if is_fast else limits.queries).take(now):
            return False
        self._shared_rate(is_fast=is_fast).record(frame.origin, now)
        return True

    def _shared_rate(self, *, is_fast: bool) -> SharedRate:
        return self._shared_fast if is_fast else self._shared


def _is_fast(frame: CoverageQuery) -> bool:
    return not (frame.all_links or frame.start_seq)
