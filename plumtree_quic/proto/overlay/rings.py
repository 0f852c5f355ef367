"""K rings on which all members have places, and the members next to this node on each.

Rapid (Suresh et al., ATC 2018), section 4.1: independent hashes place all nodes on K rings. If each
node links with its successor and predecessor on every ring, no cut through the cluster is thin, and
no node's links grow with the cluster. Every node computes the same rings from the same member list,
so nodes negotiate nothing.

On half of the rings each zone has a ring of its own, so every node has neighbours in its own zone.
The other rings hold all members and keep the zones together. With one zone the two are the same.
"""

import heapq
from bisect import bisect_left, insort
from collections.abc import Iterator, Sequence

import attrs

from plumtree_quic.ids import MemberKey, NodeId
from plumtree_quic.proto.membership.directory import (
    Directory,
    Holders,
    is_zoned,
    key_positions,
    ring_positions,
)

SPARE_DIALS_MAX = 2
"""Holders of a place that failed but stay candidates, beside the next one that fills the place."""
# A longer run of failed holders is a partition, and more dials do not heal it. A guess.
WALK_STEPS_MAX = 32

_CIRCLE = 1 << 64
_NOBODY = MemberKey(b"")

_Place = tuple[NodeId, ...]
"""Candidates for one place, nearest first; all but the last one failed or are suspected."""


@attrs.define
class _Ring:
    """One ring, and the places next to this node that the last walk found.

    is_zoned: each zone has a ring of its own, and this node stands on that of `zone`. needed:
    places on either side. own: this node's position. is_dirty: walk again. walked, lowest, highest,
    is_whole: where the last walk passed, and whether it went all the way round. shared: zones whose
    list of holders belongs to a `Directory`, and is copied before it changes.
    """

    is_zoned: bool
    zone: str
    needed: int
    own: int
    everybody: Holders
    after: tuple[_Place, ...] = ()
    before: tuple[_Place, ...] = ()
    walked: dict[NodeId, None] = attrs.field(factory=dict)
    lowest: int = 0
    highest: int = 0
    is_whole: bool = True
    is_dirty: bool = True
    shared: dict[str, None] = attrs.field(factory=dict)

    @property
    def holders(self) -> list[tuple[int, NodeId]]:
        """The members on this node's ring: (position, NodeId), in order."""
        return self.everybody[self.zone]

    def holders_of(self, zone: str) -> list[tuple[int, NodeId]]:
        """The members on the ring of `zone`."""
        return self.everybody.get(zone if self.is_zoned else "", [])

    def insert(self, zone: str, position: int, node_id: NodeId) -> None:
        """A member of `zone` takes its place."""
        insort(self._own_list(zone), (position, node_id))
        self.look_at(zone, position)

    def remove(self, zone: str, position: int, node_id: NodeId) -> None:
        """A member of `zone` gives up its place."""
        holders = self._own_list(zone)
        del holders[bisect_left(holders, (position, node_id))]
        if not holders:
            del self.everybody[zone if self.is_zoned else ""]
        self.is_dirty = self.is_dirty or node_id in self.walked

    def _own_list(self, zone: str) -> list[tuple[int, NodeId]]:
        name = zone if self.is_zoned else ""
        if name in self.shared:
            del self.shared[name]
            self.everybody[name] = self.everybody[name].copy()
        return self.everybody.setdefault(name, [])

    def look_at(self, zone: str, position: int) -> None:
        """Something changed at `position`: walk again if the last walk passed there."""
        if self.is_zoned and zone != self.zone:
            return
        span = (self.highest - self.lowest) % _CIRCLE
        if self.is_whole or (position - self.lowest) % _CIRCLE <= span:
            self.is_dirty = True

    def forget_places(self) -> None:
        """Have no neighbours on this ring until somebody steps on it."""
        self.after = self.before = ()
        self.walked = {}
        self.is_whole = True


class Rings:
    """The rings as one node sees them.

    Args:
        me: this node; it stands on the rings like any other.
        zone: its zone.
        count: how many rings there are.
        directory: members that are known from the start.

    Attributes:
        suspects, failed: members that cannot hold a place next to this node now, because others
            accuse them or because this node cannot reach them.
        is_partial: most members are not known yet. The rings of this node's zone wait, because it
            is not known which strangers stand on them; the rings of all members need only keys.
    """

    def __init__(
        self, me: NodeId, zone: str, count: int, directory: Directory | None = None
    ) -> None:
        self.me = me
        self.suspects: dict[NodeId, None] = {}
        self.failed: dict[NodeId, None] = {}
        self.is_partial = False
        self._rings: list[_Ring] = []
        for number, own in enumerate(ring_positions(me, count)):
            zoned = is_zoned(number, count)
            name = zone if zoned else ""
            self._rings.append(_Ring(zoned, name, _places(number), own, {name: [(own, me)]}))
        # The zones of members that name one.
        self._zones: dict[NodeId, str] = {me: zone} if zone else {}
        self._shares_zones = directory is not None
        if directory is not None:
            self._zones = directory.zones
            for ring, shared in zip(self._rings, directory.holders(count), strict=True):
                ring.everybody, ring.shared = shared.copy(), dict.fromkeys(shared)

    def __len__(self) -> int:
        """How many members there are, this node included."""
        return len(self._rings[0].holders)

    def _on_rings(self, node_id: NodeId) -> Iterator[tuple[_Ring, int]]:
        return zip(self._rings, ring_positions(node_id, len(self._rings)), strict=True)

    # --- members ----------------------------------------------------------------------------------

    def add(self, node_id: NodeId, zone: str) -> None:
        """A member takes its places."""
        self._note_zone(node_id, zone)
        for ring, position in self._on_rings(node_id):
            ring.insert(zone, position, node_id)

    def remove(self, node_id: NodeId) -> None:
        """A member is gone."""
        zone = self.zone_of(node_id)
        self._note_zone(node_id, "")
        for ring, position in self._on_rings(node_id):
            ring.remove(zone, position, node_id)
        self.suspects.pop(node_id, None)
        self.failed.pop(node_id, None)

    def move(self, node_id: NodeId, zone: str) -> None:
        """A member is in this zone now: it leaves the rings of its old one."""
        before = self.zone_of(node_id)
        if zone == before:
            return
        self._note_zone(node_id, zone)
        for ring, position in self._on_rings(node_id):
            if ring.is_zoned:
                ring.remove(before, position, node_id)
                ring.insert(zone, position, node_id)

    def mark(self, marks: dict[NodeId, None], node_id: NodeId) -> None:
        """Add a member to `suspects` or `failed`."""
        if node_id not in marks:
            marks[node_id] = None
            self._look_at(node_id)

    def clear(self, marks: dict[NodeId, None], node_id: NodeId) -> None:
        """Take a member out of `suspects` or `failed`."""
        if node_id in marks:
            del marks[node_id]
            self._look_at(node_id)

    def _look_at(self, node_id: NodeId) -> None:
        zone = self.zone_of(node_id)
        for ring, position in self._on_rings(node_id):
            ring.look_at(zone, position)

    def is_fit(self, node_id: NodeId) -> bool:
        """Whether nothing speaks against a link to this member."""
        return node_id not in self.suspects and node_id not in self.failed

    # --- zones ----------------------------------------------------------------------------------

    def zone_of(self, node_id: NodeId) -> str:
        """The zone of a member; "" for one that names none, and for a stranger."""
        return self._zones.get(node_id, "")

    def zone_members(self) -> int:
        """How many members this node's zone has, the node included."""
        return next((len(ring.holders) for ring in self._rings if ring.is_zoned), len(self))

    def _note_zone(self, node_id: NodeId, zone: str) -> None:
        if zone == self.zone_of(node_id):
            return
        if self._shares_zones:
            self._zones, self._shares_zones = self._zones.copy(), False
        if zone:
            self._zones[node_id] = zone
        else:
            del self._zones[node_id]

    # --- the members next to this node ------------------------------------------------------------

    def set_partial(self, is_partial: bool) -> None:
        """Note whether most members are unknown, and walk all rings again."""
        self.is_partial = is_partial
        for ring in self._rings:
            ring.is_dirty = True

    def walk(self, wanted: dict[NodeId, None]) -> bool:
        """Find the places next to this node where something has changed; return whether it has.

        wanted: members that the node has links with, or dials. A suspect among them stays a
        candidate.
        """
        if not self.is_partial:
            self._spread_places()
        dirty = [ring for ring in self._rings if ring.is_dirty]
        for ring in dirty:
            ring.is_dirty = False
            if self.is_partial and ring.is_zoned and len(ring.holders) < len(self):
                ring.forget_places()
                continue
            ring.walked = {}
            ring.after, ring.highest, after_steps = self._walk_side(ring, 1, wanted)
            ring.before, ring.lowest, before_steps = self._walk_side(ring, -1, wanted)
            ring.is_whole = after_steps + before_steps >= len(ring.holders) - 1
        return bool(dirty)

    def _spread_places(self) -> None:
        """Take more places on the rings of all members if this node's zone has few."""
        zoned = sum(ring.is_zoned for ring in self._rings)
        own = self.zone_members()
        is_small = own <= 2 * zoned and own < len(self)
        more = -(-zoned // (len(self._rings) - zoned)) if is_small else 0
        for number, ring in enumerate(self._rings):
            needed = _places(number) + (0 if ring.is_zoned else more)
            if needed != ring.needed:
                ring.needed, ring.is_dirty = needed, True

    def _walk_side(
        self, ring: _Ring, direction: int, wanted: dict[NodeId, None]
    ) -> tuple[tuple[_Place, ...], int, int]:
        """Walk from this node until enough fit members are found.

        Returns the places, the last position and the number of steps.
        """
        places: list[_Place] = []
        waiting: list[NodeId] = []
        spare = 0
        holders = ring.holders
        here = bisect_left(holders, (ring.own, self.me))
        position, steps = ring.own, 0
        while steps < min(len(holders) - 1, WALK_STEPS_MAX) and len(places) < ring.needed:
            steps += 1
            position, holder = holders[(here + direction * steps) % len(holders)]
            ring.walked[holder] = None
            if holder in self.suspects:
                if holder in wanted:
                    waiting.append(holder)
            elif holder in self.failed:
                if spare < SPARE_DIALS_MAX:
                    waiting.append(holder)
                    spare += 1
            else:
                places.append((*waiting, holder))
                waiting = []
        if waiting:
            places.append(tuple(waiting))
        return tuple(places), position, steps

    def candidates(self) -> Iterator[NodeId]:
        """All candidates for places, those first that keep the cluster connected."""
        for distance in range(max(ring.needed for ring in self._rings)):
            for ring in self._rings:
                for side in (ring.after, ring.before):
                    if distance < len(side):
                        yield from side[distance]

    def nearest(self) -> list[NodeId]:
        """The neighbours on the first ring: next, previous, next but one, previous but one."""
        ring = self._rings[0]
        found = dict.fromkeys(
            side[distance][-1]
            for distance in range(_places(0))
            for side in (ring.after, ring.before)
            if distance < len(side)
        )
        return list(found)

    def is_near(self, watcher: NodeId, watched: NodeId) -> bool:
        """Whether two members are within 2K places of each other on some ring.

        Neighbours on a ring watch each other. The distance is larger than one place because views
        differ, and because the next member fills the place of one that failed. Members of different
        zones meet only on the rings of all members.
        """
        reach = 2 * len(self._rings)
        zone = self.zone_of(watched)
        one_zone = zone == self.zone_of(watcher)
        places = ring_positions(watcher, len(self._rings))
        for (ring, to), from_ in zip(self._on_rings(watched), places, strict=True):
            if ring.is_zoned and not one_zone:
                continue
            holders = ring.holders_of(zone)
            apart = abs(
                bisect_left(holders, (from_, watcher)) - bisect_left(holders, (to, watched))
            )
            if min(apart, len(holders) - apart) <= reach:
                return True
        return False

    def next_to(self, node_id: NodeId) -> list[NodeId]:
        """The next member on either side of `node_id`, on each ring. Each member once."""
        found: dict[NodeId, None] = {}
        zone = self.zone_of(node_id)
        for ring, position in self._on_rings(node_id):
            holders = ring.holders_of(zone)
            at = bisect_left(holders, (position, node_id))
            if holders:
                found[holders[at - 1][1]] = found[holders[(at + 1) % len(holders)][1]] = None
        return list(found)

    def would_neighbour(self, node_id: NodeId) -> bool:
        """Whether somebody that is no member now would be next to this node if it were one."""
        for ring, position in self._on_rings(node_id):
            if ring.is_zoned and len(ring.holders) < len(self):
                # There are other zones, and the zone of a stranger is not known.
                continue
            holders = ring.holders
            there = bisect_left(holders, (position, node_id))
            here = bisect_left(holders, (ring.own, self.me))
            # The member at that place now would move one place up.
            after = (here - there) % len(holders)
            before = (there - 1 - here) % len(holders)
            if min(after, before) < ring.needed:
                return True
        return False

    def choose(self, keys: Sequence[MemberKey]) -> list[MemberKey]:
        """Of these strangers, whose keys alone are known, the ones that may be next to this node.

        These are the nearest on either side of each ring, one more than needed, unless known
        members are nearer. Keys say nothing of zones: all strangers count as members of this node's
        zone, which is right while there is only one.
        """
        count = len(self._rings)
        chosen: dict[MemberKey, None] = {}
        for number, ring in enumerate(self._rings):
            ways = [((key_positions(key, count)[number] - ring.own) % _CIRCLE, key) for key in keys]
            holders = ring.holders
            here = bisect_left(holders, (ring.own, self.me))
            known = range(1, min(ring.needed + 1, len(holders) - 1) + 1)
            for direction, nearest in ((1, heapq.nsmallest), (-1, heapq.nlargest)):
                there = (holders[(here + direction * step) % len(holders)][0] for step in known)
                met = [((position - ring.own) % _CIRCLE, _NOBODY) for position in there]
                for _, key in nearest(ring.needed + 1, ways + met):
                    if key != _NOBODY:
                        chosen[key] = None
        return list(chosen)


def _places(ring: int) -> int:
    """Neighbours on either side that a ring gives: two on the first one."""
    return 2 if ring == 0 else 1
