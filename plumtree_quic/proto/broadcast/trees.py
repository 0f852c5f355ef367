"""Broadcast tree maintenance: eager peers, parent selection, pruning and path optimization.

Each origin is the root of its own tree. A node receives eager pushes of bundles from one parent,
and forwards them to its children. A peer that pushes a duplicate is pruned.

Members can be grouped into zones, such as data centers. An origin pushes to one neighbor in each
other zone, called the bridge. Other nodes push across zones only when grafted.
"""

from math import inf
from random import Random

import attrs

from plumtree_quic import structs
from plumtree_quic.config import PlumtreeConfig
from plumtree_quic.ids import MemberKey, NodeId, member_key
from plumtree_quic.messages.broadcast import Announcement, Prune
from plumtree_quic.proto.broadcast.counters import Counters
from plumtree_quic.proto.broadcast.graft_batch import GraftBatch
from plumtree_quic.proto.broadcast.links import TreeLink, TreeLinks
from plumtree_quic.proto.broadcast.streams import CONVERGENCE_BUNDLES, Origin, Stream
from plumtree_quic.proto.effects import Effect, PeerDemoted, PeerPromoted, PruneSent, Send

# A tree is rebuilt after its origin has been idle this long, because links may have changed.
ORIGIN_IDLE_S = 600.0
# How long an origin counts as an active publisher after its last bundle. grafting.py also keeps its
# samples of push delay for this long. Not tuned.
ACTIVITY_WINDOW_S = 10.0
# A link becomes the parent once it has been the first to deliver this many bundles in a row.
PARENT_STREAK = 3
# A peer replaces the parent if its IHAVE beats the parent's push by over this fraction of an RTT.
LEAD_RTT_FRACTION = 1 / 8
# A link can be fast for an IHAVE but too slow for the pushes. If they are late within PROBATION_S
# of a race that it won, the link sits out the races for AVOID_S. Not tuned.
PROBATION_S = 20.0
AVOID_S = 300.0


@structs.frozen
class TreeSnapshot:
    """A snapshot of this node's position in one origin's tree.

    `hops` and `received_at` describe the latest bundle.
    """

    origin: MemberKey
    parent: NodeId | None
    children: tuple[NodeId, ...]
    hops: int
    received_at: float


@attrs.define(eq=False)
class Offer:
    """An IHAVE from `peer` that arrived `lead_s` before the parent's push of the same bundle.

    Attributes:
        peer_hops: the hop count that the peer announced.
        push_hops: the hop count of the push.
    """

    peer: NodeId
    peer_hops: int
    push_hops: int
    lead_s: float


@attrs.define(eq=False, repr=False)
class Trees:
    """This node's parent and children in every origin's tree.

    Attributes:
        is_relaying: whether this node forwards other origins' bundles.
    """

    _local_key: MemberKey
    _config: PlumtreeConfig
    _rng: Random
    _links: TreeLinks
    _origins: dict[MemberKey, Origin]
    _counters: Counters
    is_relaying: bool = True

    # --- children -------------------------------------------------------------------------------

    def set_relaying(self, is_relaying: bool, effects: list[Effect]) -> None:
        """Enable or disable relaying. When disabled, this node pushes only its own bundles."""
        self.is_relaying = is_relaying
        for origin in self._origins.values():
            if not is_relaying and origin.key != self._local_key:
                self.clear_eager(origin, effects)
                origin.started = False

    def serves_origin(self, origin: MemberKey) -> bool:
        """Return whether this node pushes and repairs the bundles of `origin`."""
        return self.is_relaying or origin == self._local_key

    def set_eager(self, origin: Origin, link: TreeLink, eager: bool, effects: list[Effect]) -> None:
        """Make `link` eager or lazy for `origin`, and report promotions and demotions."""
        if bool(origin.eager_links & link.bit) is eager:
            return
        origin.eager_links ^= link.bit
        if eager:
            link.eager_origin_count += 1
            if link.eager_origin_count == 1:
                effects.append(PeerPromoted(link.peer))
        else:
            link.eager_origin_count -= 1
            if link.eager_origin_count == 0:
                effects.append(PeerDemoted(link.peer))

    def may_push(self, origin: Origin, link: TreeLink) -> bool:
        """Return whether `max_eager_peers` allows `link` as a child.

        Protected peers (this node's neighbors on the overlay's hash ring) are exempt, as is a link
        to a zone that has no bridge yet.
        """
        limit = self._config.max_eager_peers
        return (
            limit is None
            or bool(origin.eager_links & link.bit)
            or link.peer in self._links.protected
            or origin.eager_links.bit_count() < limit
            or (link.cross_zone and not self._has_bridge(origin, link.zone))
        )

    def has_spare_capacity(self) -> bool:
        """Return whether this node should try to attract more children.

        The average node has one child per origin. The margin of one per link allows it to be the
        hub of any single tree.
        """
        links = self._links.by_peer.values()
        return sum(link.eager_origin_count for link in links) < len(self._origins) + len(links)

    def choose_eager_links(
        self,
        origin: Origin,
        source: TreeLink | None,
        holder_links: int,
        effects: list[Effect],
        *,
        is_grafted: bool,
    ) -> None:
        """Choose an origin's initial eager links; prunes later reduce them to a tree.

        Args:
            source: the link that delivered the first bundle, or None if it is local.
            holder_links: bitmask of links that announced that bundle, and so would prune a push.
            is_grafted: whether this node asked for the bundle, as a repair or from its parent.
        """
        if is_grafted and source is not None and not source.cross_zone:
            # A peer in this zone announced the bundle, so the tree already spans the zone, and
            # peers will graft this node if needed. (If the bundle came from another zone, the tree
            # in this zone has yet to be built.)
            origin.started = True
            return
        links = self._links.by_peer.values()
        candidates = [link for link in links if link is not source and link is not origin.parent]
        if not candidates:
            return
        origin.started = True
        candidates = [link for link in candidates if not link.bit & holder_links]
        if source is None:
            self.build_bridges(origin, candidates, effects)
        candidates = [link for link in candidates if not link.cross_zone]
        if not self._links.is_mesh:
            count = min(self._config.eager_fanout, len(candidates))
            candidates = self._rng.sample(candidates, count)
        for link in candidates:
            if self.may_push(origin, link):
                self.set_eager(origin, link, True, effects)

    def build_bridges(
        self, origin: Origin, candidates: list[TreeLink], effects: list[Effect]
    ) -> None:
        """Pick a bridge for this node's own tree in each other zone that has none."""
        links_by_zone: dict[str, list[TreeLink]] = {}
        for link in candidates:
            if link.cross_zone and not link.demoted and not self._has_bridge(origin, link.zone):
                links_by_zone.setdefault(link.zone, []).append(link)
        for links in links_by_zone.values():
            self.set_eager(origin, self._rng.choice(links), True, effects)

    def _has_bridge(self, origin: Origin, zone: str) -> bool:
        bridges = self._links.select(origin.eager_links & self._links.cross_zone)
        return any(link.zone == zone for link in bridges)

    def reset_if_idle(self, origin: Origin, now: float, effects: list[Effect]) -> None:
        """Reset the tree of an origin that has been idle for ORIGIN_IDLE_S."""
        if now - origin.active_at <= ORIGIN_IDLE_S:
            return
        self.clear_eager(origin, effects)
        origin.started = False
        origin.parent = None
        origin.challenger = None
        origin.child_limit_links = 0
        origin.fast_ihaves_left = CONVERGENCE_BUNDLES
        origin.announced_hops = inf
        origin.pruned_at.clear()

    def rebalance(self) -> None:
        """Rebuild every tree on its origin's next bundle."""
        for origin in self._origins.values():
            origin.active_at = -inf

    # --- parent selection -----------------------------------------------------------------------

    def on_new_push(
        self, origin: Origin, link: TreeLink, now: float, effects: list[Effect]
    ) -> None:
        """Handle a push of a new bundle. A link that keeps beating the parent replaces it."""
        if origin.parent is link:
            origin.pushed_at = link.pushed_at = now
            origin.challenger = None
            return
        if origin.key == self._local_key:
            return
        if link.demoted:
            self.prune(origin, link, now, effects)
            return
        if origin.parent is not None and origin.pushed_at == -inf:
            # The parent was grafted before this origin's first bundle, and has never pushed.
            self.prune(origin, origin.parent, now, effects)
        elif origin.parent is not None:
            if self._was_recently_pruned(origin, link, now):
                # These pushes were in flight, and are about to stop.
                return
            if origin.challenger is not link:
                origin.challenger = link
                origin.streak = 0
            origin.streak += 1
            # A same-zone link replaces a cross-zone parent immediately.
            is_closer = origin.parent.cross_zone and not link.cross_zone
            if origin.streak < PARENT_STREAK and not is_closer:
                return
        self.set_parent(origin, link, effects)
        origin.pushed_at = now

    def on_duplicate_push(
        self,
        stream: Stream,
        link: TreeLink,
        peer_hops: int,
        last_seq: int,
        now: float,
        effects: list[Effect],
    ) -> None:
        """Prune `link` after a duplicate push, unless it should replace a cross-zone parent.

        `peer_hops` is the number of hops that the bundle took to reach the peer.
        """
        origin = stream.origin
        if origin.parent is link or self._was_recently_pruned(origin, link, now):
            return
        if self._is_better_same_zone_parent(stream, link, peer_hops, last_seq):
            self._switch_to_same_zone_parent(origin, link, now, effects)
        else:
            self.prune(origin, link, now, effects)

    def on_offer(self, stream: Stream, offer: Offer, now: float, effects: list[Effect]) -> None:
        """Make the peer the parent if its offer wins the race (see convergence.py).

        A path with fewer hops wins a tie. Any other needs a clear lead, and never wins in a mesh.

        This cannot form a cycle, because the new parent had the bundle before this node. However,
        an IHAVE does not prove that the peer has the bundle, so peers with unanswered grafts are
        excluded, and the rule applies only while the tree converges.
        """
        origin = stream.origin
        parent = origin.parent
        link = self._links.by_peer.get(offer.peer)
        if parent is None or link is None or link is parent:
            return
        offered_hops = _path_hops(origin, link, offer.peer_hops + 1)
        is_shorter = offered_hops < _path_hops(origin, parent, offer.push_hops)
        has_clear_lead = offer.lead_s > LEAD_RTT_FRACTION * link.rtt_s and not self._links.is_mesh
        if (
            (is_shorter or has_clear_lead)
            and not link.demoted
            and not link.failures
            and now >= link.avoid_until
            and not origin.child_limit_links & link.bit
            # Never replace a same-zone parent with a cross-zone one, however fast it is.
            and (parent.cross_zone or not link.cross_zone)
        ):
            link.won_race_at = now
            origin.announced_hops = inf
            self._swap_parent(stream, parent, link, now, effects)

    def on_late_parent(self, parent: TreeLink, now: float) -> None:
        """Note that `parent` is being replaced because its pushes are late."""
        if now - parent.won_race_at < PROBATION_S:
            parent.avoid_until = now + AVOID_S

    def optimize_path(
        self, stream: Stream, link: TreeLink, entry: Announcement, now: float, effects: list[Effect]
    ) -> None:
        """Make `link` the parent if its path has fewer hops (section 3.8 of the Plumtree paper).

        Hop counts cannot be verified, so the IHAVE must also arrive within one RTT of the parent's
        push. Otherwise the link can still become the standby.
        """
        origin = stream.origin
        parent = origin.parent
        if parent is None or parent is link or link.demoted or origin.eager_links & link.bit:
            return
        if link.cross_zone and not parent.cross_zone:
            return
        if entry.hop > origin.hops + 1:
            origin.has_shortcut = True
        if entry.hop < origin.standby_hops or link is origin.standby:
            origin.standby = link
            origin.standby_hops = entry.hop
        if parent.cross_zone and self._is_better_same_zone_parent(
            stream, link, entry.hop, entry.last
        ):
            may_promote = now - origin.promoted_at >= self._config.graft_timeout
            if may_promote and not origin.child_limit_links & link.bit:
                origin.promoted_at = now
                self._send_graft(stream, link, effects)
                self._switch_to_same_zone_parent(origin, link, now, effects)
            return
        cached = stream.cached.find(entry.last)
        if cached is None or cached.peer != parent.peer:
            return
        hops_saved = cached.hop - (entry.hop + 1)
        if origin.fast_ihaves_left and now == cached.received_at:
            # The IHAVE and the push arrived together, which is a tie.
            self.on_offer(stream, Offer(link.peer, entry.hop, cached.hop, lead_s=0.0), now, effects)
        if (
            hops_saved > self._config.optimization_threshold
            and now - cached.received_at <= link.rtt_s
            and now - origin.promoted_at >= self._config.graft_timeout
            and not origin.child_limit_links & link.bit
        ):
            self._swap_parent(stream, parent, link, now, effects)

    def _is_better_same_zone_parent(
        self, stream: Stream, link: TreeLink, peer_hops: int, seq: int
    ) -> bool:
        """Return whether same-zone `link` can replace a cross-zone parent.

        The peer received message `seq` after `peer_hops` hops. If that is no more than this node's
        hop count, the peer's copy did not pass through this node. Ties are broken by member key, so
        that two nodes never adopt each other.
        """
        parent = stream.origin.parent
        if parent is None or not parent.cross_zone or link.cross_zone or link.demoted:
            return False
        cached = stream.cached.find(seq)
        return (
            cached is not None
            and cached.peer == parent.peer
            and (peer_hops, member_key(link.peer)) < (cached.hop, self._local_key)
        )

    def _switch_to_same_zone_parent(
        self, origin: Origin, link: TreeLink, now: float, effects: list[Effect]
    ) -> None:
        old_parent = origin.parent
        self.set_parent(origin, link, effects)
        if old_parent is not None:
            self.prune(origin, old_parent, now, effects)

    def _swap_parent(
        self, stream: Stream, parent: TreeLink, link: TreeLink, now: float, effects: list[Effect]
    ) -> None:
        origin = stream.origin
        self._counters.paths_shortened += 1
        origin.promoted_at = now
        self.set_parent(origin, link, effects)
        origin.previous_parent = parent.peer
        self._send_graft(stream, link, effects)
        self.prune(origin, parent, now, effects)

    def restore_parent(self, stream: Stream, now: float, effects: list[Effect]) -> None:
        """Return to the previous parent, if any, because the faster one rejected the graft."""
        origin = stream.origin
        link = self._links.by_peer.get(origin.previous_parent) if origin.previous_parent else None
        if link is not None and not link.demoted:
            origin.promoted_at = now
            self.set_parent(origin, link, effects)
            self._send_graft(stream, link, effects)

    def _send_graft(self, stream: Stream, link: TreeLink, effects: list[Effect]) -> None:
        batch = GraftBatch(self._counters)
        batch.add(link.peer, stream.key, None, push=True)
        batch.send(effects)

    def set_parent(self, origin: Origin, link: TreeLink, effects: list[Effect]) -> None:
        """Make `link` the parent, and stop pushing to it."""
        if origin.key == self._local_key:
            return
        if origin.parent is not link:
            self._counters.parents_changed += 1
        if origin.standby is link:
            origin.standby = None
            origin.standby_hops = inf
        origin.parent = link
        origin.previous_parent = None
        origin.challenger = None
        origin.streak = 0
        origin.pruned_at.pop(link.peer, None)
        self.set_eager(origin, link, False, effects)

    def clear_eager(self, origin: Origin, effects: list[Effect]) -> None:
        """Stop pushing the bundles of `origin` on any link."""
        for link in self._links.select(origin.eager_links):
            self.set_eager(origin, link, False, effects)

    def drop_parent(self, link: TreeLink) -> list[Origin]:
        """Remove `link` as a parent from all trees, and return the orphaned origins."""
        orphans: list[Origin] = []
        for origin in self._origins.values():
            if origin.challenger is link:
                origin.challenger = None
            if origin.standby is link:
                origin.standby = None
                origin.standby_hops = inf
            if origin.parent is link:
                origin.parent = None
                orphans.append(origin)
        return orphans

    def remove_link(self, link: TreeLink) -> list[Origin]:
        """Remove a closed link from all trees, and return the orphaned origins.

        No PeerDemoted is emitted, because that event applies only to live links.
        """
        other_links = ~link.bit
        for origin in self._origins.values():
            origin.eager_links &= other_links
            origin.child_limit_links &= other_links
            origin.targets_mask = 0
            origin.targets = ()
            origin.pruned_at.pop(link.peer, None)
        return self.drop_parent(link)

    # --- pruning --------------------------------------------------------------------------------

    def prune(self, origin: Origin, link: TreeLink, now: float, effects: list[Effect]) -> None:
        """Send a Prune for `origin` on `link`."""
        origin.pruned_at[link.peer] = now
        if not origin.fast_ihaves_left:
            origin.changed_at = now
        self._counters.prunes_sent += 1
        effects.append(Send(link.peer, Prune((origin.key,))))
        effects.append(PruneSent(link.peer, origin.key))

    def _was_recently_pruned(self, origin: Origin, link: TreeLink, now: float) -> bool:
        """Return whether pushes sent before our last Prune may still be in flight."""
        grace_s = max(self._config.graft_timeout, 4 * link.rtt_s)
        return now - origin.pruned_at.get(link.peer, -inf) < grace_s

    def on_prune(self, link: TreeLink, frame: Prune, now: float, effects: list[Effect]) -> None:
        """Handle a Prune by making `link` lazy for the listed origins."""
        self._counters.prunes_received += 1
        for key in frame.origins:
            origin = self._origins.get(key)
            if origin is None:
                continue
            self.set_eager(origin, link, False, effects)
            if not origin.fast_ihaves_left:
                origin.changed_at = now

    # --- queries --------------------------------------------------------------------------------

    def eager_peers(self, origin: MemberKey) -> tuple[NodeId, ...]:
        """Return this node's eager peers for `origin`."""
        tree = self._origins.get(origin)
        if tree is None:
            return ()
        return tuple(link.peer for link in self._links.select(tree.eager_links))

    def parent(self, origin: MemberKey) -> NodeId | None:
        """Return this node's parent in the tree of `origin`."""
        tree = self._origins.get(origin)
        return tree.parent.peer if tree is not None and tree.parent is not None else None

    def snapshots(self) -> list[TreeSnapshot]:
        """Return the trees that have carried a message since startup, most recent first."""
        trees = [
            TreeSnapshot(
                key, self.parent(key), self.eager_peers(key), origin.hops, origin.received_at
            )
            for key, origin in self._origins.items()
            if origin.received_at > -inf
        ]
        return sorted(trees, key=lambda tree: tree.received_at, reverse=True)

    def count_publishers(self, now: float) -> int:
        """Count the origins, including this node, that published within ACTIVITY_WINDOW_S.

        This scans every origin, so call it about once a second rather than per message.
        """
        active_since = now - ACTIVITY_WINDOW_S
        return sum(origin.received_at >= active_since for origin in self._origins.values())


def _path_hops(origin: Origin, link: TreeLink, claimed: int) -> int:
    """Return the hop count of the path through `link`. A relay cannot pose as the origin."""
    return 1 if member_key(link.peer) == origin.key else max(claimed, 2)
