"""The K-ring expander topology from which neighbors are chosen.

As in Rapid (Suresh et al., ATC 2018, section 4.1), independent hashes place every node on K rings.
Linking each node to its successor and predecessor on every ring gives a well-connected graph of
constant degree. All nodes compute the same rings from the member list, so no negotiation is needed.

Half of the rings are "zoned": each zone has its own version, which gives every node nearby
neighbors. The other rings are "global": they hold all members and connect zones.

A node has a fixed number of neighbor slots on each ring, and fills them by walking outward from its
position. If a member is suspect or unreachable, the next member on the ring is its "substitute".
"""

import heapq
from bisect import bisect_left, insort
from collections.abc import Iterator, Sequence

import attrs

from plumtree_quic import structs
from plumtree_quic.ids import MemberKey, NodeId
from plumtree_quic.proto.membership.directory import (
    InitialMembers,
    RingMembers,
    is_zoned,
    key_positions,
    ring_positions,
)

MAX_UNREACHABLE_DIALS = 2
"""How many unreachable members to keep dialing in each direction, alongside their substitutes."""
# More consecutive unreachable members suggest a partition, which dialing cannot heal. Not measured.
MAX_WALK_STEPS = 32

_RING_SIZE = 1 << 64
_NO_KEY = MemberKey(b"")

_Slot = tuple[NodeId, ...]
"""A neighbor slot's candidates, nearest first. All but the last are unreachable or suspect."""


@structs.define
class _Ring:
    """One ring, and the neighbor slots found by the last walk outward from this node.

    Attributes:
        is_zoned: whether each zone has its own version of this ring. `zone` is this node's zone.
        slots_per_side: the number of slots in each direction.
        position: this node's position.
        visited: the members that the last walk visited.
        arc_start, arc_end: the ends of the arc that the last walk covered.
        is_full_circle: the last walk covered the entire ring.
        is_dirty: the ring must be walked again.
        shared_zones: zones whose member list is borrowed from a `InitialMembers` (copy-on-write).
    """

    is_zoned: bool
    zone: str
    slots_per_side: int
    position: int
    by_zone: RingMembers
    successors: tuple[_Slot, ...] = ()
    predecessors: tuple[_Slot, ...] = ()
    visited: dict[NodeId, None] = attrs.field(factory=dict)
    arc_start: int = 0
    arc_end: int = 0
    is_full_circle: bool = True
    is_dirty: bool = True
    shared_zones: dict[str, None] = attrs.field(factory=dict)

    @property
    def members(self) -> list[tuple[int, NodeId]]:
        """The sorted (position, NodeId) pairs on this node's ring."""
        return self.by_zone[self.zone]

    def members_of(self, zone: str) -> list[tuple[int, NodeId]]:
        return self.by_zone.get(zone if self.is_zoned else "", [])

    def insert(self, zone: str, position: int, node_id: NodeId) -> None:
        insort(self._mutable_members(zone), (position, node_id))
        self.invalidate(zone, position)

    def remove(self, zone: str, position: int, node_id: NodeId) -> None:
        members = self._mutable_members(zone)
        del members[bisect_left(members, (position, node_id))]
        if not members:
            del self.by_zone[zone if self.is_zoned else ""]
        self.is_dirty = self.is_dirty or node_id in self.visited

    def _mutable_members(self, zone: str) -> list[tuple[int, NodeId]]:
        ring_zone = zone if self.is_zoned else ""
        if ring_zone in self.shared_zones:
            del self.shared_zones[ring_zone]
            self.by_zone[ring_zone] = self.by_zone[ring_zone].copy()
        return self.by_zone.setdefault(ring_zone, [])

    def invalidate(self, zone: str, position: int) -> None:
        """Mark the ring dirty if the last walk covered `position`."""
        if self.is_zoned and zone != self.zone:
            return
        arc_length = (self.arc_end - self.arc_start) % _RING_SIZE
        if self.is_full_circle or (position - self.arc_start) % _RING_SIZE <= arc_length:
            self.is_dirty = True

    def clear_slots(self) -> None:
        """Leave the slots empty until any change to this ring triggers another walk."""
        self.successors = ()
        self.predecessors = ()
        self.visited = {}
        self.is_full_circle = True


class Rings:
    """One node's view of the rings. In simulations, `directory` holds the initial members.

    Attributes:
        suspects, unreachable: members that cannot fill a slot.
        is_partial: whether most members' records are still missing. If so, zoned rings are skipped,
            because only a member's record gives its zone.
    """

    def __init__(
        self, local_id: NodeId, zone: str, ring_count: int, directory: InitialMembers | None = None
    ) -> None:
        self.local_id = local_id
        self.suspects: dict[NodeId, None] = {}
        self.unreachable: dict[NodeId, None] = {}
        self.is_partial = False
        self._rings: list[_Ring] = []
        for index, position in enumerate(ring_positions(local_id, ring_count)):
            zoned = is_zoned(index, ring_count)
            ring_zone = zone if zoned else ""
            by_zone = {ring_zone: [(position, local_id)]}
            self._rings.append(_Ring(zoned, ring_zone, _slots_per_side(index), position, by_zone))
        # The zone of each member that has one.
        self._zones: dict[NodeId, str] = {local_id: zone} if zone else {}
        self._shares_zones = directory is not None
        if directory is not None:
            self._zones = directory.zones
            for ring, shared in zip(self._rings, directory.ring_members(ring_count), strict=True):
                ring.by_zone = shared.copy()
                ring.shared_zones = dict.fromkeys(shared)

    def __len__(self) -> int:
        """Return the number of members, including this node."""
        return len(self._rings[0].members)

    def _positions(self, node_id: NodeId) -> Iterator[tuple[_Ring, int]]:
        return zip(self._rings, ring_positions(node_id, len(self._rings)), strict=True)

    # --- members ----------------------------------------------------------------------------------

    def add(self, node_id: NodeId, zone: str) -> None:
        """Add a member to every ring."""
        self._set_zone(node_id, zone)
        for ring, position in self._positions(node_id):
            ring.insert(zone, position, node_id)

    def remove(self, node_id: NodeId) -> None:
        """Remove a member from every ring."""
        zone = self.zone_of(node_id)
        self._set_zone(node_id, "")
        for ring, position in self._positions(node_id):
            ring.remove(zone, position, node_id)
        self.suspects.pop(node_id, None)
        self.unreachable.pop(node_id, None)

    def move(self, node_id: NodeId, zone: str) -> None:
        """Move a member to the rings of `zone`."""
        old_zone = self.zone_of(node_id)
        if zone == old_zone:
            return
        self._set_zone(node_id, zone)
        for ring, position in self._positions(node_id):
            if ring.is_zoned:
                ring.remove(old_zone, position, node_id)
                ring.insert(zone, position, node_id)

    def mark(self, marks: dict[NodeId, None], node_id: NodeId) -> None:
        """Add a member to `marks`, which is either `suspects` or `unreachable`."""
        if node_id not in marks:
            marks[node_id] = None
            self._invalidate(node_id)

    def unmark(self, marks: dict[NodeId, None], node_id: NodeId) -> None:
        """Remove a member from `marks`, which is either `suspects` or `unreachable`."""
        if node_id in marks:
            del marks[node_id]
            self._invalidate(node_id)

    def _invalidate(self, node_id: NodeId) -> None:
        zone = self.zone_of(node_id)
        for ring, position in self._positions(node_id):
            ring.invalidate(zone, position)

    def is_available(self, node_id: NodeId) -> bool:
        """Whether this member is neither suspect nor unreachable."""
        return node_id not in self.suspects and node_id not in self.unreachable

    # --- zones ----------------------------------------------------------------------------------

    def zone_of(self, node_id: NodeId) -> str:
        """Return a member's zone, or "" if it has none or is unknown."""
        return self._zones.get(node_id, "")

    def zone_size(self) -> int:
        """Return the number of members in this node's zone, including this node."""
        return next((len(ring.members) for ring in self._rings if ring.is_zoned), len(self))

    def _set_zone(self, node_id: NodeId, zone: str) -> None:
        if zone == self.zone_of(node_id):
            return
        if self._shares_zones:
            self._zones = self._zones.copy()
            self._shares_zones = False
        if zone:
            self._zones[node_id] = zone
        else:
            del self._zones[node_id]

    # --- neighbors --------------------------------------------------------------------------------

    def set_partial(self, is_partial: bool) -> None:
        """Set `is_partial` and mark all rings dirty."""
        self.is_partial = is_partial
        for ring in self._rings:
            ring.is_dirty = True

    def walk(self, current_peers: dict[NodeId, None]) -> bool:
        """Recompute the slots of the dirty rings, and return whether any ring was dirty.

        `current_peers` are the members that are linked or being dialed. A suspect member remains a
        candidate only if it is in `current_peers`.
        """
        if not self.is_partial:
            self._rebalance_slots()
        dirty_rings = [ring for ring in self._rings if ring.is_dirty]
        for ring in dirty_rings:
            ring.is_dirty = False
            if self.is_partial and ring.is_zoned and len(ring.members) < len(self):
                ring.clear_slots()
                continue
            ring.visited = {}
            ring.successors, ring.arc_end, forward_steps = self._walk_side(ring, 1, current_peers)
            ring.predecessors, ring.arc_start, back_steps = self._walk_side(ring, -1, current_peers)
            ring.is_full_circle = forward_steps + back_steps >= len(ring.members) - 1
        return bool(dirty_rings)

    def _rebalance_slots(self) -> None:
        """Add slots on the global rings if this node's zone is too small to fill the zoned ones."""
        zoned_count = sum(ring.is_zoned for ring in self._rings)
        zone_size = self.zone_size()
        is_small = zone_size <= 2 * zoned_count and zone_size < len(self)
        extra_slots = -(-zoned_count // (len(self._rings) - zoned_count)) if is_small else 0
        for ring_index, ring in enumerate(self._rings):
            slot_count = _slots_per_side(ring_index) + (0 if ring.is_zoned else extra_slots)
            if slot_count != ring.slots_per_side:
                ring.slots_per_side = slot_count
                ring.is_dirty = True

    def _walk_side(
        self, ring: _Ring, direction: int, current_peers: dict[NodeId, None]
    ) -> tuple[tuple[_Slot, ...], int, int]:
        """Walk in one direction from this node until enough available members are found.

        Return the slots, the last position visited and the number of steps.
        """
        slots: list[_Slot] = []
        skipped: list[NodeId] = []
        unreachable_count = 0
        members = ring.members
        local_index = bisect_left(members, (ring.position, self.local_id))
        position = ring.position
        steps = 0
        while steps < min(len(members) - 1, MAX_WALK_STEPS) and len(slots) < ring.slots_per_side:
            steps += 1
            position, member = members[(local_index + direction * steps) % len(members)]
            ring.visited[member] = None
            if member in self.suspects:
                if member in current_peers:
                    skipped.append(member)
            elif member in self.unreachable:
                if unreachable_count < MAX_UNREACHABLE_DIALS:
                    skipped.append(member)
                    unreachable_count += 1
            else:
                slots.append((*skipped, member))
                skipped = []
        if skipped:
            slots.append(tuple(skipped))
        return tuple(slots), position, steps

    def candidates(self) -> Iterator[NodeId]:
        """Yield the candidates for all slots, starting with those most needed for connectivity."""
        for distance in range(max(ring.slots_per_side for ring in self._rings)):
            for ring in self._rings:
                for side in (ring.successors, ring.predecessors):
                    if distance < len(side):
                        yield from side[distance]

    def first_ring_neighbors(self) -> list[NodeId]:
        """Return the two nearest neighbors in each direction on the first ring, nearest first."""
        ring = self._rings[0]
        neighbors = dict.fromkeys(
            side[distance][-1]
            for distance in range(_slots_per_side(0))
            for side in (ring.successors, ring.predecessors)
            if distance < len(side)
        )
        return list(neighbors)

    def is_near(self, first: NodeId, second: NodeId) -> bool:
        """Whether two members are within 2K steps of each other on any ring.

        Ring neighbors monitor each other. The limit (K is the number of rings) is generous, because
        member lists can differ and substitutes stand in for failed members. Members of different
        zones share only the global rings.
        """
        max_distance = 2 * len(self._rings)
        zone = self.zone_of(second)
        same_zone = zone == self.zone_of(first)
        first_positions = ring_positions(first, len(self._rings))
        for ring_index, (ring, position) in enumerate(self._positions(second)):
            if ring.is_zoned and not same_zone:
                continue
            members = ring.members_of(zone)
            first_index = bisect_left(members, (first_positions[ring_index], first))
            distance = abs(first_index - bisect_left(members, (position, second)))
            if min(distance, len(members) - distance) <= max_distance:
                return True
        return False

    def adjacent_to(self, node_id: NodeId) -> list[NodeId]:
        """Return the distinct successors and predecessors of `node_id` on all rings."""
        adjacent: dict[NodeId, None] = {}
        zone = self.zone_of(node_id)
        for ring, position in self._positions(node_id):
            members = ring.members_of(zone)
            i = bisect_left(members, (position, node_id))
            if members:
                adjacent[members[i - 1][1]] = None
                adjacent[members[(i + 1) % len(members)][1]] = None
        return list(adjacent)

    def would_be_neighbor(self, node_id: NodeId) -> bool:
        """Whether a non-member would be a neighbor of this node if it joined."""
        for ring, position in self._positions(node_id):
            if ring.is_zoned and len(ring.members) < len(self):
                # The cluster has several zones, and a non-member's zone is unknown.
                continue
            members = ring.members
            index = bisect_left(members, (position, node_id))
            local_index = bisect_left(members, (ring.position, self.local_id))
            # Count the members between this node and the insertion point, in each direction.
            predecessors_between = (local_index - index) % len(members)
            successors_between = (index - 1 - local_index) % len(members)
            if min(predecessors_between, successors_between) < ring.slots_per_side:
                return True
        return False

    def likely_neighbors(self, keys: Sequence[MemberKey]) -> list[MemberKey]:
        """Return the likely neighbors among members known only by their member keys.

        For each ring and direction, take the nearest members: one per slot, plus one spare. Return
        those that came from `keys`. A key does not reveal its member's zone, so all of `keys` are
        assumed to be in this node's zone.
        """
        ring_count = len(self._rings)
        chosen: dict[MemberKey, None] = {}
        for ring_index, ring in enumerate(self._rings):
            unknown_offsets = [
                ((key_positions(key, ring_count)[ring_index] - ring.position) % _RING_SIZE, key)
                for key in keys
            ]
            members = ring.members
            local_index = bisect_left(members, (ring.position, self.local_id))
            steps = range(1, min(ring.slots_per_side + 1, len(members) - 1) + 1)
            for direction, nearest in ((1, heapq.nsmallest), (-1, heapq.nlargest)):
                indexes = ((local_index + direction * step) % len(members) for step in steps)
                known_offsets = [
                    ((members[i][0] - ring.position) % _RING_SIZE, _NO_KEY) for i in indexes
                ]
                for _, key in nearest(ring.slots_per_side + 1, unknown_offsets + known_offsets):
                    if key != _NO_KEY:
                        chosen[key] = None
        return list(chosen)


def _slots_per_side(ring_index: int) -> int:
    """Return the number of slots in each direction: two on the first ring, one on the others."""
    return 2 if ring_index == 0 else 1
