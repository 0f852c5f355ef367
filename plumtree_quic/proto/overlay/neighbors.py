"""Decides which members this node keeps links with: all of a small cluster, else its neighbours.

The neighbours are the members next to this node on K rings (rings.py). Those on the first ring are
the "ring neighbours" that settings can protect. If one identity has most of these places, a node
links with others, too (outsiders.py).
"""

from collections.abc import Sequence
from random import Random

from plumtree_quic.config import PlumtreeConfig
from plumtree_quic.ids import MemberKey, NodeId
from plumtree_quic.proto.effects import Effect, Link, Unlink
from plumtree_quic.proto.membership.directory import Directory
from plumtree_quic.proto.overlay.anti_eclipse import OUTSIDERS, Outsiders, find_crowd
from plumtree_quic.proto.overlay.rings import Rings

MESH_MEMBERS_MAX = 16
"""Up to this many members link with one another, unless max_peers says otherwise."""
GREETING_S = 1.0
"""If a neighbour has not greeted after this long, the next one on the ring is dialled as well."""
DROP_INTERVAL_S = 1.0
"""Links that are no longer wanted are dropped one at a time, so that trees can follow."""
LINKS_PER_PLACE_MAX = 3
"""Links at most for each one that is wanted. The others are dials to stand-ins, and members that
take this node for a neighbour of theirs while a cluster grows."""


class Overlay:
    """The links that one node wants.

    Args:
        me: the node's own id.
        config: eager_fanout + lazy_fanout give the number of rings, max_peers the size of the
            mesh and, when set, the most links; max_lazy_peers the most links beside eager_fanout;
            zone: the node's own.
        rng: draws outsiders.
        directory: members that are known from the start.

    Attributes:
        rings: where all members stand.
        links_max: above so many links, those that only the other end wants are turned away.
    """

    def __init__(
        self,
        me: NodeId,
        config: PlumtreeConfig,
        rng: Random,
        directory: Directory | None = None,
    ) -> None:
        self.me = me
        self._config = config
        count = -(-(config.eager_fanout + config.lazy_fanout) // 2)
        self.rings = Rings(me, config.zone, count, directory)
        self._outsiders = Outsiders(me, rng, self.rings)
        # All members, this node included, and where they can be dialled.
        self._addresses: dict[NodeId, tuple[str, ...]] = {me: ()}
        self._shares_addresses = directory is not None
        if directory is not None:
            self._addresses = directory.addresses
        self._mesh = True
        self._mesh_max = config.max_peers or MESH_MEMBERS_MAX
        self.links_max = max(LINKS_PER_PLACE_MAX * (2 * count + 2), 2 * self._mesh_max)
        self._links_max = min(2 * count + 2, config.max_peers or 2 * count + 2)
        self._mesh_links_max: int | None = None
        if config.max_lazy_peers is not None:
            self._mesh_links_max = config.eager_fanout + config.max_lazy_peers
            self._links_max = min(self._links_max, self._mesh_links_max)
        # The same, with outsiders.
        more = 2 * count + 2 + OUTSIDERS
        self._all_links_max = min(config.max_peers or more, self._mesh_links_max or more)
        self._linked: dict[NodeId, None] = {}
        # Members whose links this node should have now. `_wanted` has also those that it keeps
        # until others take their place, which are in `_surplus`.
        self._desired: dict[NodeId, None] = {}
        self._wanted: dict[NodeId, None] = {}
        self._surplus: dict[NodeId, None] = {}
        self._drop_at: float | None = None
        # Wanted members without a link, and until when they have time to greet.
        self._greeting: dict[NodeId, float] = {}
        self._is_held = False
        # How many members there are, as far as this node has heard, while it knows only a few.
        self._expected = 0

    # --- members ----------------------------------------------------------------------------------

    def start(self, now: float) -> list[Effect]:
        """Link with members that are known from the start."""
        return self._follow(now)

    def hold(self) -> None:
        """Want no links: this node is about to learn who its neighbours are."""
        self._is_held = True

    def release(self, expected: int, now: float) -> list[Effect]:
        """Want links again. expected: see `expect`."""
        self._is_held = False
        return self.expect(expected, now)

    def expect(self, members: int, now: float) -> list[Effect]:
        """Count on so many `members`, most of them unknown as yet; 0: all are known.

        A cluster that will be large is no mesh meanwhile.
        """
        self._expected = members
        self.rings.set_partial(members > 0)
        return self._follow(now)

    def member_alive(
        self, node_id: NodeId, addresses: Sequence[str], now: float, *, zone: str = ""
    ) -> list[Effect]:
        """A member joined, changed its addresses or its zone, or refuted a suspicion."""
        if node_id == self.me:
            return []
        effects: list[Effect] = []
        before, after = self._addresses.get(node_id), tuple(addresses)
        if before != after:
            self._own_addresses()[node_id] = after
        if before is None:
            self.rings.add(node_id, zone)
        else:
            self.rings.move(node_id, zone)
            if before != after:
                if node_id in self._wanted:
                    effects.append(Link(node_id, after))
                self.rings.clear(self.rings.failed, node_id)
        self.rings.clear(self.rings.suspects, node_id)
        self._outsiders.meet(node_id)
        return effects + self._follow(now)

    def member_suspect(self, node_id: NodeId, now: float) -> list[Effect]:
        """A member is accused of silence: fill its places, but keep its link."""
        if node_id not in self._addresses:
            return []
        self.rings.mark(self.rings.suspects, node_id)
        return self._follow(now)

    def member_gone(self, node_id: NodeId, now: float) -> list[Effect]:
        """A member is dead or has left."""
        if node_id not in self._addresses or node_id == self.me:
            return []
        del self._own_addresses()[node_id]
        self.rings.remove(node_id)
        self._desired.pop(node_id, None)
        return self._drop(node_id) + self._follow(now)

    def _own_addresses(self) -> dict[NodeId, tuple[str, ...]]:
        if self._shares_addresses:
            self._addresses, self._shares_addresses = self._addresses.copy(), False
        return self._addresses

    # --- links ----------------------------------------------------------------------------------

    def link_up(self, peer: NodeId, now: float) -> list[Effect]:
        """A link to `peer` is greeted."""
        self._linked[peer] = None
        self._greeting.pop(peer, None)
        self.rings.clear(self.rings.failed, peer)
        self._outsiders.meet(peer)
        return self._follow(now)

    def link_down(self, peer: NodeId, now: float) -> list[Effect]:
        """The link to `peer` is gone. If it is wanted, it is being dialled again."""
        self._linked.pop(peer, None)
        if peer in self._wanted:
            self._greeting[peer] = now + GREETING_S
        return self._follow(now)

    def unreachable(self, peer: NodeId, now: float) -> list[Effect]:
        """A dial to a member failed. It stays a candidate while others fill its places."""
        if peer not in self._addresses or peer in self._linked:
            return []
        self._greeting.pop(peer, None)
        self.rings.mark(self.rings.failed, peer)
        return self._follow(now)

    def refused(self, peer: NodeId, now: float) -> list[Effect]:
        """A member has no room for the link: treat it like one that cannot be reached."""
        self._linked.pop(peer, None)
        return self.unreachable(peer, now)

    def shed(self) -> list[Effect]:
        """Drop a link that is kept only until others take its place: there are too many links."""
        oldest = next((each for each in self._surplus if each in self._linked), None)
        return [] if oldest is None else self._drop(oldest)

    # --- deadlines ------------------------------------------------------------------------------

    def late(self, seconds: float) -> None:
        """This process stood still: give members that have not greeted that time back."""
        for peer in self._greeting:
            self._greeting[peer] += seconds

    def next_deadline(self) -> float | None:
        """When `advance` has work, or None."""
        if not self._greeting:
            return self._drop_at
        greeting = next(iter(self._greeting.values()))
        return greeting if self._drop_at is None else min(greeting, self._drop_at)

    def advance(self, now: float) -> list[Effect]:
        """Fill the places of members that have not greeted in time; drop one surplus link."""
        while self._greeting:
            peer, deadline = next(iter(self._greeting.items()))
            if deadline > now:
                break
            del self._greeting[peer]
            self.rings.mark(self.rings.failed, peer)
        effects = self._follow(now)
        if self._drop_at is not None and self._drop_at <= now:
            effects += self._fire_drop(now)
        return effects

    # --- queries --------------------------------------------------------------------------------

    def wants(self, peer: NodeId) -> bool:
        """Whether this node wants the link to `peer`, or keeps it until others take its place."""
        return peer in self._wanted

    def is_up(self) -> bool:
        """Whether all links are there that this node wants and can have."""
        return not self._is_held and bool(self._desired) and self._has_all()

    def _has_all(self) -> bool:
        return all(each in self._linked for each in self._desired if self.rings.is_fit(each))

    def missing(self) -> list[NodeId]:
        """Members whose links this node wants and lacks, without suspects.

        On rings others stand in for a member that cannot be reached; in a mesh nobody does.
        """
        absent = [each for each in self._desired if each not in self._linked]
        if self._mesh:
            return [each for each in absent if each not in self.rings.suspects]
        return [each for each in absent if self.rings.is_fit(each)]

    def is_mesh(self) -> bool:
        """Whether all members link with one another now."""
        return self._mesh

    def choose(self, keys: Sequence[MemberKey]) -> list[MemberKey]:
        """Of these strangers, whose keys alone are known, those that may become neighbours."""
        if len(self._addresses) + len(keys) <= self._mesh_max:
            return list(keys)
        return self.rings.choose(keys)

    def is_monitor(self, watcher: NodeId, watched: NodeId) -> bool:
        """Whether the accusations of `watched` by `watcher` count: it must be near.

        If one foreign identity surrounds a member, those near may hide its death. Then everybody
        may accuse it.
        """
        if self._mesh or self.rings.is_near(watcher, watched):
            return True
        return find_crowd(watched, self.rings.next_to(watched)) is not None

    def would_neighbour(self, node_id: NodeId) -> bool:
        """Whether somebody that is no member now would be a neighbour if it were one."""
        return self._mesh or self.rings.would_neighbour(node_id)

    def protected(self) -> tuple[NodeId, ...]:
        """Ring neighbours that no cap may evict."""
        config = self._config
        if not (config.use_hash_ring and config.protect_ring_neighbors):
            return ()
        return tuple(self.rings.nearest()[: config.max_protected_neighbors])

    # --- from places to links ---------------------------------------------------------------------

    def _follow(self, now: float) -> list[Effect]:
        """Want the links that this node should have now; note which are not needed any more."""
        if self._is_held:
            return []
        changed = self._choose_mode()
        # In a mesh a newcomer is wanted wherever it stands, also where no walk passed.
        changed = changed or (self._mesh and len(self._desired) != len(self._addresses) - 1)
        changed = self.rings.walk(self._wanted) or changed
        changed = changed or (not self._mesh and self._outsiders.must_change(self._addresses))
        if not changed:
            self._schedule_drop(now)
            return []
        self._desired = self._find_desired()
        effects: list[Effect] = []
        for node_id in self._desired:
            self._surplus.pop(node_id, None)
            if node_id not in self._wanted:
                self._wanted[node_id] = None
                effects.append(Link(node_id, self._addresses[node_id]))
                if node_id not in self._linked:
                    self._greeting[node_id] = now + GREETING_S
        for node_id in [each for each in self._wanted if each not in self._desired]:
            if node_id in self._linked:
                self._surplus[node_id] = None
            else:
                effects += self._drop(node_id)
        self._schedule_drop(now)
        return effects

    def _choose_mode(self) -> bool:
        """Decide between mesh and rings; return whether that has changed."""
        members = max(len(self._addresses), self._expected)
        too_many = self._mesh_links_max is not None and members - 1 > self._mesh_links_max
        was = self._mesh
        if self._mesh:
            self._mesh = members <= self._mesh_max and not too_many
        else:
            # Well below the limit, so that one member that comes and goes changes nothing.
            self._mesh = members < self._mesh_max * 3 // 4 and not too_many
        return self._mesh != was

    def _find_desired(self) -> dict[NodeId, None]:
        if self._mesh:
            return {each: None for each in self._addresses if each != self.me}
        neighbours = self._find_neighbours(self._links_max)
        outsiders = self._outsiders.choose(neighbours, self._addresses)
        if not outsiders:
            return neighbours
        room = min(self._links_max, self._all_links_max - len(outsiders))
        return dict.fromkeys(outsiders) | self._find_neighbours(room)

    def _find_neighbours(self, most: int) -> dict[NodeId, None]:
        found: dict[NodeId, None] = {}
        for node_id in self.rings.candidates():
            if len(found) < most or not self.rings.is_fit(node_id):
                found[node_id] = None
        return found

    def _schedule_drop(self, now: float) -> None:
        if not self._surplus:
            self._drop_at = None
        elif self._drop_at is None:
            self._drop_at = now + DROP_INTERVAL_S

    def _fire_drop(self, now: float) -> list[Effect]:
        """Drop one link, but none before the links that take its place are up."""
        self._drop_at = None
        effects: list[Effect] = []
        for node_id in [each for each in self._surplus if each not in self._linked]:
            effects += self._drop(node_id)
        if self._has_all():
            # While a cluster grows, neighbours change faster than one a second.
            excess = len(self._linked) - LINKS_PER_PLACE_MAX * self._links_max // 2
            for oldest in list(self._surplus)[: max(1, excess)]:
                effects += self._drop(oldest)
        self._schedule_drop(now)
        return effects

    def _drop(self, node_id: NodeId) -> list[Effect]:
        self._surplus.pop(node_id, None)
        self._greeting.pop(node_id, None)
        if node_id not in self._wanted:
            return []
        del self._wanted[node_id]
        return [Unlink(node_id)]
