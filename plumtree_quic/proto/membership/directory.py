"""Hashes of member keys, and a read-only member list shared by simulated nodes.

Bucket hashes summarize the member table for push-pull (anti-entropy). Ring positions place each
member on the hash rings from which neighbors are chosen.

A `InitialMembers` lets a simulation run thousands of nodes: they all start with the same member
list, and each stores only its own later changes. Real nodes have no directory.
"""

import hashlib
from collections.abc import Iterable
from functools import lru_cache

from plumtree_quic.ids import MemberKey, NodeId, member_key
from plumtree_quic.messages.broadcast import BUCKETS, HASH_BYTES
from plumtree_quic.messages.signed import MemberState, Record

# The BLAKE2b key, for domain separation. It is part of the wire protocol.
_HASH_KEY = b"plumtree-quic/1 member rows"


def new_bucket_hasher() -> "hashlib.blake2b":
    """Return a new bucket hasher. Entries must be added in order of member key."""
    return hashlib.blake2b(digest_size=HASH_BYTES, key=_HASH_KEY)


def entry_bytes(key: MemberKey, epoch: int, incarnation: int, state: MemberState) -> bytes:
    """Return the bytes that one member table entry contributes to its bucket's hash."""
    return key + epoch.to_bytes(8, "big") + incarnation.to_bytes(8, "big") + bytes((state.value,))


@lru_cache(maxsize=65536)
def key_positions(key: MemberKey, rings: int) -> tuple[int, ...]:
    """Return a member's 64-bit position on each ring: BLAKE2b(member key, ring number).

    Positions depend only on the key, so a joining node can work out who its neighbors are before it
    has fetched their records.
    """
    salts = (ring.to_bytes(2, "big") for ring in range(rings))
    digests = (hashlib.blake2b(key, digest_size=8, salt=salt).digest() for salt in salts)
    return tuple(int.from_bytes(digest, "big") for digest in digests)


@lru_cache(maxsize=65536)
def ring_positions(node_id: NodeId, ring_count: int) -> tuple[int, ...]:
    """Return the position of `node_id` on each ring."""
    return key_positions(member_key(node_id), ring_count)


def is_zoned(ring: int, ring_count: int) -> bool:
    """Whether this ring is split into one ring per zone.

    Half of the rings are zoned, with a minimum of two. Ring 0 is always global, which keeps the
    cluster connected.
    """
    return 1 <= ring <= max(2, ring_count // 2) and ring < ring_count


RingMembers = dict[str, list[tuple[int, NodeId]]]
"""One ring's sorted (position, NodeId) pairs, by zone. A global ring uses only the zone ""."""


class InitialMembers:
    """The immutable initial member list, including the local node.

    Attributes:
        instance_records: the records of members that have an instance name.
        buckets, hashes: the push-pull buckets and their hashes, as in `MemberTable`.
    """

    def __init__(self, records: Iterable[Record]) -> None:
        self.records = {member_key(record.node_id): record for record in records}
        records = self.records.values()
        self.addresses = {record.node_id: record.addresses for record in records}
        self.zones = {record.node_id: record.zone for record in records if record.zone}
        self.instance_records = tuple(record for record in records if record.node_id.instance)
        self.address_counts: dict[str, int] = {}
        for addresses in self.addresses.values():
            for address in addresses:
                self.address_counts[address] = self.address_counts.get(address, 0) + 1
        buckets: list[list[MemberKey]] = [[] for _ in range(BUCKETS)]
        for key in sorted(self.records):
            buckets[key[0]].append(key)
        self.buckets = tuple(tuple(bucket) for bucket in buckets)
        self.hashes = tuple(self._hash(bucket) for bucket in self.buckets)
        self._ring_members: dict[int, tuple[RingMembers, ...]] = {}

    def _hash(self, keys: tuple[MemberKey, ...]) -> bytes:
        digest = new_bucket_hasher()
        for key in keys:
            record = self.records[key]
            digest.update(entry_bytes(key, record.epoch, record.incarnation, MemberState.ALIVE))
        return digest.digest()

    def ring_members(self, ring_count: int) -> tuple[RingMembers, ...]:
        """Return the members of each ring. The lists are shared: copy one before changing it."""
        rings = self._ring_members.get(ring_count)
        if rings is None:
            rings = self._ring_members[ring_count] = tuple({} for _ in range(ring_count))
            for node_id in self.addresses:
                zone = self.zones.get(node_id, "")
                for ring, position in enumerate(ring_positions(node_id, ring_count)):
                    members = rings[ring].setdefault(zone if is_zoned(ring, ring_count) else "", [])
                    members.append((position, node_id))
            for by_zone in rings:
                for members in by_zone.values():
                    members.sort()
        return rings
