"""Decides when a broadcast tree converges, which is when nodes look for faster parents.

While a tree converges, a node may announce a bundle immediately instead of batching the IHAVE. The
IHAVE then races the push from the neighbor's parent, and the neighbor grafts the winner (trees.py).
A race costs a packet on every link, and jitter decides it between equal paths. A tree therefore
converges for only a few bundles: when it is new, and at the two refresh points after a change.

A refresh point is every REFRESH_MESSAGES-th message of a stream, at most once per REFRESH_MS of
signing time. All nodes thus converge on the same bundles, without coordination. Two nodes may learn
of a change on different sides of one refresh point, but then share the other.

In a full mesh, only a path with fewer hops can win, so jitter cannot make a tree flap, and it
converges at every refresh point. Only the origin, the bridges and nodes that know of a shortcut
start races there, so races cost nothing once the origin pushes to everyone.
"""

from collections.abc import Iterable
from math import inf

import attrs

from plumtree_quic.config import PlumtreeConfig
from plumtree_quic.messages.signed import Bundle
from plumtree_quic.proto.broadcast.links import TreeLinks
from plumtree_quic.proto.broadcast.streams import CONVERGENCE_BUNDLES, Origin, Stream
from plumtree_quic.proto.broadcast.trees import Trees

# These bound the cost under constant churn, for slow and for fast publishers. Not tuned.
REFRESH_MESSAGES = 32
REFRESH_MS = 10_000
# The `optimization_threshold` that turns refresh points off.
NO_OPTIMIZATION = 255


@attrs.define(eq=False, repr=False)
class Convergence:
    """Starts and ends the convergence of each origin's tree."""

    _config: PlumtreeConfig
    _links: TreeLinks
    _trees: Trees

    def on_link_up(self, origins: Iterable[Origin]) -> None:
        """Offer a new member of a mesh the shortest paths before the next refresh point."""
        if not self._links.is_mesh:
            return
        for origin in filter(_is_zone_entry, origins):
            origin.fast_ihaves_left = max(origin.fast_ihaves_left, 1)
            origin.announced_hops = inf

    def on_refresh_point(self, stream: Stream, bundle: Bundle, now: float) -> None:
        """Handle a bundle that reaches `stream.refresh_seq`. Converge again if that is due."""
        is_first = stream.refresh_seq == 0
        stream.refresh_seq = (bundle.first // REFRESH_MESSAGES + 1) * REFRESH_MESSAGES
        # The offset keeps the refresh points of different origins apart.
        period = (bundle.signed_at + int.from_bytes(bundle.origin[:2])) // REFRESH_MS
        if is_first or period == stream.refresh_period:
            return
        stream.refresh_period = period
        origin = stream.origin
        second_last_at, last_at = origin.refreshed_at
        origin.refreshed_at = (last_at, now)
        has_changed = max(origin.changed_at, self._links.changed_at) >= second_last_at
        if self._config.optimization_threshold == NO_OPTIMIZATION:
            return
        if has_changed:
            origin.child_limit_links = 0
        if has_changed or self._links.is_mesh:
            origin.announced_hops = inf
            origin.fast_ihaves_left = CONVERGENCE_BUNDLES
            # Neighbors accept offers only once they have this bundle, so start with a later one.
            origin.fast_ihave_at = now

    def on_bundle(self, origin: Origin, now: float) -> bool:
        """Count a bundle of a converging tree, and return whether its IHAVE should skip batching.

        As in distance-vector routing, a node announces its path only if that has improved. A busy
        relay never does, which spreads the forwarding load.
        """
        if now - origin.fast_ihave_at < self._config.ihave_interval:
            return False
        origin.fast_ihaves_left -= 1
        origin.fast_ihave_at = now
        if origin.hops >= origin.announced_hops or not self._wants_children(origin):
            return False
        origin.announced_hops = origin.hops
        origin.has_shortcut = False
        return True

    def _wants_children(self, origin: Origin) -> bool:
        limit = self._config.max_eager_peers
        if limit is not None and origin.eager_links.bit_count() >= limit:
            return False
        if self._links.is_mesh:
            return origin.has_shortcut or _is_zone_entry(origin)
        return self._trees.has_spare_capacity()


def _is_zone_entry(origin: Origin) -> bool:
    """Return whether this node is the origin, or the bridge into its zone."""
    return origin.hops == 0 or (origin.parent is not None and origin.parent.cross_zone)
