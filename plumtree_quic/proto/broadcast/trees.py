"""Where each origin's bundles come from, and to which links they are pushed.

Each origin has a tree of its own, with the origin as its root. A node has one parent in it, which
pushes bundles to the node, and children, to which the node pushes them. A peer that pushes a second
copy is asked to stop (Prune).

Zones: within a zone a tree is as above. An origin pushes to one neighbour in each other zone, its
bridge there. No other node pushes into another zone unless a peer there asks for it.
"""

from math import inf
from random import Random

import attrs

from plumtree_quic.config import PlumtreeConfig
from plumtree_quic.ids import MemberKey, NodeId, member_key
from plumtree_quic.messages import Announcement, Prune
from plumtree_quic.proto.broadcast.counters import Counters
from plumtree_quic.proto.broadcast.graft_batch import Asks
from plumtree_quic.proto.broadcast.links import Link, Links
from plumtree_quic.proto.broadcast.streams import SETTLING_BUNDLES, Origin, Stream
from plumtree_quic.proto.effects import Effect, PeerDemoted, PeerPromoted, PruneSent, Send

# An origin that was silent for so long may have other links now, so its tree starts again.
ORIGIN_IDLE_S = 600.0
# An origin publishes, and a parent's lateness tells something, for so long. A guess.
FRESH_S = 10.0
# How often in a row a link must be first before it becomes the parent.
PARENT_STREAK = 3
# An announcement counts as earlier than the parent's copy from this part of a round trip on.
LEAD_ROUND_TRIPS = 1 / 8


@attrs.frozen
class Tree:
    """The place of this node in the tree of one origin.

    parent: the link that brings it; children: the links on which this node pushes it. hops,
    came_at: how many links the newest message crossed to this node, and when it came.
    """

    origin: MemberKey
    parent: NodeId | None
    children: tuple[NodeId, ...]
    hops: int
    came_at: float


@attrs.define(eq=False)
class Trees:
    """The trees of all origins, as far as this node is concerned.

    Args:
        me: the key of this node.
        config: see PlumtreeConfig.
        rng: chooses the first children in a new tree, and bridges.
        links: the links that are up.
        origins: all origins by their keys.
        counters: of the broadcast half.

    Attributes:
        relays: whether this node forwards the bundles of other origins.
    """

    _me: MemberKey
    _config: PlumtreeConfig
    _rng: Random
    _links: Links
    _origins: dict[MemberKey, Origin]
    _counters: Counters
    relays: bool = True

    # --- children -------------------------------------------------------------------------------

    def set_relaying(self, relays: bool, effects: list[Effect]) -> None:
        """Set `relays`. Without it, this node has children in its own tree only."""
        self.relays = relays
        for origin in self._origins.values():
            if not relays and origin.key != self._me:
                self.forget(origin, effects)
                origin.started = False

    def serves(self, origin: MemberKey) -> bool:
        """Whether this node pushes or repairs the bundles of `origin`."""
        return self.relays or origin == self._me

    def set_push(self, origin: Origin, link: Link, on: bool, effects: list[Effect]) -> None:
        """Begin or end to push `origin` to `link`. Only this method changes that."""
        if bool(origin.pushes & link.bit) is on:
            return
        origin.pushes ^= link.bit
        if on:
            link.origins_pushed += 1
            if link.origins_pushed == 1:
                effects.append(PeerPromoted(link.peer))
        else:
            link.origins_pushed -= 1
            if link.origins_pushed == 0:
                effects.append(PeerDemoted(link.peer))

    def may_push(self, origin: Origin, link: Link) -> bool:
        """Whether max_eager_peers leaves room for one more child.

        There is always room for ring neighbours, and for the only bridge into a zone.
        """
        limit = self._config.max_eager_peers
        return (
            limit is None
            or bool(origin.pushes & link.bit)
            or link.peer in self._links.protected
            or origin.pushes.bit_count() < limit
            or (link.far and not self._has_bridge(origin, link.zone))
        )

    def start(
        self,
        origin: Origin,
        source: Link | None,
        known: int,
        effects: list[Effect],
        *,
        repair: bool,
    ) -> None:
        """Choose the links on which an origin is pushed first; prunes make a tree of them.

        source: the link that brought the origin's first bundle; None for this node's own. known:
        links whose peers announced that bundle, a bit each. They would prune us with the next one.
        repair: this node had asked for the bundle.
        """
        if repair and source is not None and not source.far:
            # Peers announced it, so its tree is there: others ask us for pushes if they need them.
            # Out of another zone, its tree has yet to grow here.
            origin.started = True
            return
        candidates = [
            link
            for link in self._links.by_peer.values()
            if link is not source and link is not origin.parent
        ]
        if not candidates:
            return
        origin.started = True
        candidates = [link for link in candidates if not link.bit & known]
        if source is None:
            self.build_bridges(origin, candidates, effects)
        candidates = [link for link in candidates if not link.far]
        if not self._links.is_mesh:
            count = min(self._config.eager_fanout, len(candidates))
            candidates = self._rng.sample(candidates, count)
        for link in candidates:
            if self.may_push(origin, link):
                self.set_push(origin, link, True, effects)

    def build_bridges(self, origin: Origin, candidates: list[Link], effects: list[Effect]) -> None:
        """Push this node's own origin to one candidate in each other zone that has no bridge."""
        zones: dict[str, list[Link]] = {}
        for link in candidates:
            if link.far and not link.demoted and not self._has_bridge(origin, link.zone):
                zones.setdefault(link.zone, []).append(link)
        for links in zones.values():
            self.set_push(origin, self._rng.choice(links), True, effects)

    def _has_bridge(self, origin: Origin, zone: str) -> bool:
        bridges = self._links.in_set(origin.pushes & self._links.far)
        return any(link.zone == zone for link in bridges)

    def restart_if_idle(self, origin: Origin, now: float, effects: list[Effect]) -> None:
        """Forget the tree of an origin that was silent for ORIGIN_IDLE_S."""
        if now - origin.heard_at <= ORIGIN_IDLE_S:
            return
        for link in self._links.by_peer.values():
            self.set_push(origin, link, False, effects)
        origin.started = False
        origin.parent = origin.challenger = None
        origin.full = 0
        origin.settling = SETTLING_BUNDLES
        origin.pruned_at.clear()

    def rebalance(self) -> None:
        """Let every tree start again with the next bundle of its origin."""
        for origin in self._origins.values():
            origin.heard_at = -inf

    # --- the parent -----------------------------------------------------------------------------

    def note_first(self, origin: Origin, link: Link, now: float, effects: list[Effect]) -> None:
        """`link` pushed a new bundle. It is the parent, becomes the parent, or may become it."""
        if origin.parent is link:
            origin.pushed_at = link.pushed_at = now
            origin.challenger = None
            return
        if origin.key == self._me:
            return
        if link.demoted:
            self.prune(origin, link, now, effects)
            return
        if origin.parent is not None and origin.pushed_at == -inf:
            # It was asked to push before anything of this origin had come, and was not needed.
            self.prune(origin, origin.parent, now, effects)
        elif origin.parent is not None:
            if origin.challenger is not link:
                origin.challenger = link
                origin.streak = 0
            origin.streak += 1
            # A link of our own zone replaces a parent in another zone at once.
            inward = origin.parent.far and not link.far
            if origin.streak < PARENT_STREAK and (
                not inward or self._was_pruned(origin, link, now)
            ):
                return
        self.become_child(origin, link, effects)
        origin.pushed_at = now

    def note_second(
        self,
        stream: Stream,
        link: Link,
        hop: int,
        last: int,
        now: float,
        effects: list[Effect],
    ) -> None:
        """`link` pushed a copy of a bundle that ends with `last`, after `hop` links: stop that."""
        origin = stream.origin
        if origin.parent is link or self._was_pruned(origin, link, now):
            return
        if self._is_nearer(stream, link, hop, last):
            self._move_inside(origin, link, now, effects)
        else:
            self.prune(origin, link, now, effects)

    def note_earlier(
        self, stream: Stream, peer: NodeId, lead_s: float, now: float, effects: list[Effect]
    ) -> None:
        """While a tree settles: `peer` announced a bundle `lead_s` before the parent pushed it.

        Had `peer` pushed it instead, it would have been here by then, so `peer` becomes the parent.
        This makes no circle, because each new parent had the bundle before its child. An
        announcement proves nothing: peers that announced and did not serve are left out, and few
        bundles count.
        """
        origin = stream.origin
        parent, link = origin.parent, self._links.by_peer.get(peer)
        if parent is None or link is None or link is parent:
            return
        if (
            lead_s > LEAD_ROUND_TRIPS * link.rtt_s
            and not link.demoted
            and not link.failures
            and not origin.full & link.bit
            # One copy is enough to cross into the zone, however quick another way is.
            and (parent.far or not link.far)
        ):
            self._swap_parent(stream, parent, link, now, effects)

    def shorten(
        self, stream: Stream, link: Link, entry: Announcement, now: float, effects: list[Effect]
    ) -> None:
        """Make `link` the parent if its path is shorter (the paper's section 3.8).

        Hops are hearsay. They count only if the announcement came no later than the parent's copy
        plus the round trip of the link.
        """
        origin = stream.origin
        parent = origin.parent
        if parent is None or parent is link or link.demoted or origin.pushes & link.bit:
            return
        if link.far and not parent.far:
            return
        if parent.far and self._is_nearer(stream, link, entry.hop, entry.last):
            ready = now - origin.promoted_at >= self._config.graft_timeout
            if ready and not origin.full & link.bit:
                origin.promoted_at = now
                self._ask_to_push(stream, link, effects)
                self._move_inside(origin, link, now, effects)
            return
        held = stream.shelf.find(entry.last)
        if held is None or held.peer != parent.peer:
            return
        gain = held.hop - (entry.hop + 1)
        if (
            gain > self._config.optimization_threshold
            and now - held.at <= link.rtt_s
            and now - origin.promoted_at >= self._config.graft_timeout
            and not origin.full & link.bit
        ):
            self._swap_parent(stream, parent, link, now, effects)

    def _is_nearer(self, stream: Stream, link: Link, hop: int, seq: int) -> bool:
        """Whether `link`, of our own zone, can replace a parent in another zone.

        It got message `seq` after `hop` links, and not from this node: otherwise it would have it
        after more links than this node. Of two nodes with equally many, only one gives way, or each
        would wait for the other.
        """
        parent = stream.origin.parent
        if parent is None or not parent.far or link.far or link.demoted:
            return False
        held = stream.shelf.find(seq)
        return (
            held is not None
            and held.peer == parent.peer
            and (hop, member_key(link.peer)) < (held.hop, self._me)
        )

    def _move_inside(self, origin: Origin, link: Link, now: float, effects: list[Effect]) -> None:
        parent = origin.parent
        self.become_child(origin, link, effects)
        if parent is not None:
            self.prune(origin, parent, now, effects)

    def _swap_parent(
        self, stream: Stream, parent: Link, link: Link, now: float, effects: list[Effect]
    ) -> None:
        origin = stream.origin
        self._counters.paths_shortened += 1
        origin.promoted_at = now
        self.become_child(origin, link, effects)
        self._ask_to_push(stream, link, effects)
        self.prune(origin, parent, now, effects)

    def _ask_to_push(self, stream: Stream, link: Link, effects: list[Effect]) -> None:
        asks = Asks(self._counters)
        asks.add(link.peer, stream.key, None, push=True)
        asks.send(effects)

    def become_child(self, origin: Origin, link: Link, effects: list[Effect]) -> None:
        """`link` is the parent from now on, so this node does not push to it."""
        if origin.key == self._me:
            return
        if origin.parent is not link:
            self._counters.parents_changed += 1
        origin.parent = link
        origin.challenger = None
        origin.streak = 0
        origin.pruned_at.pop(link.peer, None)
        self.set_push(origin, link, False, effects)

    def forget(self, origin: Origin, effects: list[Effect]) -> None:
        """The node forgets this origin: end all pushes."""
        for link in self._links.in_set(origin.pushes):
            self.set_push(origin, link, False, effects)

    def drop_parent(self, link: Link) -> list[Origin]:
        """`link` brings nothing any more. Returns the origins that it brought."""
        orphans: list[Origin] = []
        for origin in self._origins.values():
            if origin.challenger is link:
                origin.challenger = None
            if origin.parent is link:
                origin.parent = None
                orphans.append(origin)
        return orphans

    def forget_link(self, link: Link) -> list[Origin]:
        """`link` is down. Returns the origins that it brought.

        No PeerDemoted follows, because that tells of a link that goes on.
        """
        keep = ~link.bit
        for origin in self._origins.values():
            origin.pushes &= keep
            origin.full &= keep
            origin.targets_mask = 0
            origin.targets = ()
            origin.pruned_at.pop(link.peer, None)
        return self.drop_parent(link)

    # --- prunes ---------------------------------------------------------------------------------

    def prune(self, origin: Origin, link: Link, now: float, effects: list[Effect]) -> None:
        """Ask the peer of `link` to stop pushing this origin."""
        origin.pruned_at[link.peer] = now
        self._counters.prunes_sent += 1
        effects.append(Send(link.peer, Prune((origin.key,))))
        effects.append(PruneSent(link.peer, origin.key))

    def _was_pruned(self, origin: Origin, link: Link, now: float) -> bool:
        """Whether a bundle of `link` may have left before our last prune arrived there."""
        pause_s = max(self._config.graft_timeout, 4 * link.rtt_s)
        return now - origin.pruned_at.get(link.peer, -inf) < pause_s

    def on_prune(self, link: Link, message: Prune, effects: list[Effect]) -> None:
        """The peer of `link` needs no pushes of these origins."""
        self._counters.prunes_received += 1
        for key in message.origins:
            origin = self._origins.get(key)
            if origin is not None:
                self.set_push(origin, link, False, effects)

    # --- queries --------------------------------------------------------------------------------

    def pushes(self, origin: MemberKey) -> tuple[NodeId, ...]:
        """The peers to which this node pushes `origin`."""
        tree = self._origins.get(origin)
        if tree is None:
            return ()
        return tuple(link.peer for link in self._links.in_set(tree.pushes))

    def parent(self, origin: MemberKey) -> NodeId | None:
        """The peer that brings `origin`."""
        tree = self._origins.get(origin)
        return tree.parent.peer if tree is not None and tree.parent is not None else None

    def all(self) -> list[Tree]:
        """Every origin that had a message since this node started, the newest first."""
        trees = [
            Tree(
                key,
                origin.parent.peer if origin.parent is not None else None,
                self.pushes(key),
                origin.hops,
                origin.came_at,
            )
            for key, origin in self._origins.items()
            if origin.came_at > -inf
        ]
        trees.sort(key=lambda tree: tree.came_at, reverse=True)
        return trees

    def publishers(self, now: float) -> int:
        """How many origins, this node included, had a message within the last FRESH_S seconds.

        This looks at every known origin: call it once a second, not for every message.
        """
        since = now - FRESH_S
        return sum(origin.came_at >= since for origin in self._origins.values())
