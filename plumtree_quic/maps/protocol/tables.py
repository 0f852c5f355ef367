"""The indexes over a map's entries, and the table of its evicted tombstones."""

from bisect import bisect_left, insort
from hashlib import blake2b

import attrs

from plumtree_quic.messages.maps import BUCKETS, Attribution, MapEntry

MAX_EVICTED_BYTES = 4 << 20
TOMBSTONE_OVERHEAD_BYTES = 128


def bucket_of(key: str) -> int:
    """Return the index of a key's bucket."""
    return blake2b(key.encode(), digest_size=1).digest()[0]


@attrs.define(eq=False, repr=False)
class EntryTable:
    """Entries with their attributions.

    Attributes:
        tombstones: (version, key), sorted.
        attribution_bytes: the size of the distinct attributions.
        revision: grows with each change.
    """

    entries: dict[str, MapEntry] = attrs.field(factory=dict)
    attributions: dict[str, Attribution] = attrs.field(factory=dict)
    keys_by_attribution: dict[Attribution, set[str]] = attrs.field(factory=dict)
    buckets: list[set[str]] = attrs.field(factory=lambda: [set() for _ in range(BUCKETS)])
    tombstones: list[tuple[int, str]] = attrs.field(factory=list)
    attribution_bytes: int = 0
    revision: int = 0

    def put(self, key: str, entry: MapEntry, attribution: Attribution) -> None:
        """Add or replace an entry."""
        bucket = bucket_of(key)
        if key in self.entries:
            self._remove(key, bucket)
        self.revision += 1
        self.entries[key] = entry
        self.buckets[bucket].add(key)
        if entry.is_deleted:
            insort(self.tombstones, (entry.version, key))
        if keys := self.keys_by_attribution.setdefault(attribution, set()):
            attribution = self.attributions[next(iter(keys))]  # keep one of equal objects
        else:
            self.attribution_bytes += attribution.size
        keys.add(key)
        self.attributions[key] = attribution
        self._count(key, bucket, 1)

    def discard(self, key: str) -> None:
        """Remove a key's entry, if there is one."""
        if key in self.entries:
            self._remove(key, bucket_of(key))

    def _remove(self, key: str, bucket: int) -> None:
        self._count(key, bucket, -1)
        self.revision += 1
        entry = self.entries.pop(key)
        self.buckets[bucket].remove(key)
        if entry.is_deleted:
            del self.tombstones[bisect_left(self.tombstones, (entry.version, key))]
        attribution = self.attributions.pop(key)
        keys = self.keys_by_attribution[attribution]
        keys.remove(key)
        if not keys:
            del self.keys_by_attribution[attribution]
            self.attribution_bytes -= attribution.size

    def _count(self, key: str, bucket: int, sign: int) -> None:
        """Add an entry to the subclass's totals, or with a `sign` of -1, subtract it."""


def _size_of(key: str) -> int:
    return len(key.encode()) + TOMBSTONE_OVERHEAD_BYTES


@attrs.define(eq=False, repr=False)
class EvictedTombstones(EntryTable):
    """The newest of the tombstones that a copy's hashes no longer cover."""

    _key_bytes: int = 0

    @property
    def size(self) -> int:
        """What counts toward MAX_EVICTED_BYTES."""
        return self._key_bytes + self.attribution_bytes

    def _count(self, key: str, bucket: int, sign: int) -> None:  # noqa: ARG002
        self._key_bytes += sign * _size_of(key)

    def is_too_old(self, key: str, tombstone: MapEntry) -> bool:
        """Whether a tombstone would be forgotten at once."""
        is_full = self.size + _size_of(key) > MAX_EVICTED_BYTES
        return is_full and [(tombstone.version, key)] < self.tombstones[:1]

    def trim(self) -> None:
        """Forget the oldest tombstones, until the rest fit."""
        while self.size > MAX_EVICTED_BYTES:
            self.discard(self.tombstones[0][1])
