"""One copy of a last-writer-wins map: merges entries, and finds those that another copy lacks."""

from bisect import bisect_left, insort
from hashlib import blake2b
from itertools import takewhile
from typing import Literal

import attrs

from plumtree_quic.messages.maps import (
    BUCKETS,
    HASH_BYTES,
    MAX_MAP_BYTES,
    Comparison,
    MapEntry,
    MapItems,
    first_page,
    size_of,
)

# Writers on different sides of a partition can each fill the map, so receivers accept more.
MAX_MERGED_BYTES = 2 * MAX_MAP_BYTES
MAX_TOMBSTONES = 10_000
MAX_AHEAD_US = 60_000_000

Outcome = Literal["merged", "stale", "ahead", "full"]


def _hash(key: str, entry: MapEntry) -> int:
    data = b"%b\0%d\0%d\0%b" % (key.encode(), *entry)
    return int.from_bytes(blake2b(data, digest_size=HASH_BYTES).digest())


@attrs.define(eq=False, repr=False)
class MapState:
    """The entries of one copy. A bucket's hash is the XOR of the hashes of its entries.

    Attributes:
        values: the entries that are not tombstones. Other threads read this.
        revision: counts the changes to this copy.
        evicted_revision: the latest revision whose tombstone has been evicted.
    """

    entries: dict[str, MapEntry] = attrs.field(factory=dict)
    values: dict[str, bytes] = attrs.field(factory=dict)
    hashes: list[int] = attrs.field(factory=lambda: [0] * BUCKETS)
    root: int = 0
    size: int = 0
    revision: int = 0
    evicted_revision: int = 0
    _buckets: list[set[str]] = attrs.field(factory=lambda: [set() for _ in range(BUCKETS)])
    _tombstones: list[tuple[int, str]] = attrs.field(factory=list)  # (version, key), sorted
    _revisions: dict[str, int] = attrs.field(factory=dict)  # in ascending order

    def _held(self, key: str, now_us: int) -> MapEntry | None:
        """Return the key's entry, unless a wrong clock has left it far in the future."""
        entry = self.entries.get(key)
        return entry if entry is not None and entry.version <= now_us + 2 * MAX_AHEAD_US else None

    def write(self, changes: dict[str, bytes | None], now_us: int) -> MapItems | None:
        """Apply local changes, where None deletes. Return their entries, or None if too large."""
        items = []
        for key, value in changes.items():
            held = self._held(key, now_us)
            version = max(now_us, held.version + 1 if held else 0)
            items.append((key, MapEntry(version, value is None, value or b"")))
        if self._exceeds(items, MAX_MAP_BYTES):
            return None
        self.load(items)
        return items

    def merge(self, key: str, entry: MapEntry, now_us: int) -> Outcome:
        """Apply an entry from a writer, if it is newer."""
        held, old = self._held(key, now_us), self.entries.get(key)
        if entry == old or (held is not None and held > entry):
            return "stale"
        if entry.version > now_us + MAX_AHEAD_US:
            return "ahead"
        if self._exceeds([(key, entry)], MAX_MERGED_BYTES):
            return "full"
        if old is None and entry.is_deleted and self._is_displaced(key, entry):
            return "stale"
        self.load([(key, entry)])
        return "merged"

    def _is_displaced(self, key: str, tombstone: MapEntry) -> bool:
        is_full = len(self._tombstones) >= MAX_TOMBSTONES
        return is_full and (tombstone.version, key) < self._tombstones[0]

    def _exceeds(self, items: MapItems, limit: int) -> bool:
        growth = sum(size_of(key, new) - size_of(key, self.entries.get(key)) for key, new in items)
        return growth > 0 and self.size + growth > limit

    def load(self, items: MapItems) -> None:
        """Set entries unconditionally."""
        for key, entry in items:
            self._replace(key, entry)
        while len(self._tombstones) > MAX_TOMBSTONES:
            _, key = self._tombstones[0]
            self.evicted_revision = max(self.evicted_revision, self._revisions[key])
            self._replace(key, None)

    def _replace(self, key: str, entry: MapEntry | None) -> None:
        old, bucket = self.entries.pop(key, None), blake2b(key.encode(), digest_size=1).digest()[0]
        for each in filter(None, (old, entry)):
            digest = _hash(key, each)
            self.hashes[bucket] ^= digest
            self.root ^= digest
        self.size += size_of(key, entry) - size_of(key, old)
        if old is not None and old.is_deleted:
            del self._tombstones[bisect_left(self._tombstones, (old.version, key))]
        self._revisions.pop(key, None)
        if entry is None:
            self._buckets[bucket].discard(key)
            return
        self.revision += 1
        self.entries[key], self._revisions[key] = entry, self.revision
        self._buckets[bucket].add(key)
        if entry.is_deleted:
            insort(self._tombstones, (entry.version, key))
            self.values.pop(key, None)
        else:
            self.values[key] = entry.value

    def differences(self, request: Comparison) -> tuple[MapItems, bool]:
        """Return a page of the entries that another copy may lack, and whether there are more."""
        differing = (
            index for index, each in enumerate(request.hashes) if each != self.hashes[index]
        )
        keys = sorted(
            key for index in differing for key in self._buckets[index] if key > request.after
        )
        return first_page((key, self.entries[key]) for key in keys)

    def changes_since(self, revision: int) -> tuple[MapItems, int]:
        """Return a page of the entries changed after `revision`, and the revision it reaches."""
        newer = takewhile(lambda key: self._revisions[key] > revision, reversed(self._revisions))
        page, has_more = first_page((key, self.entries[key]) for key in reversed(list(newer)))
        return page, self._revisions[page[-1][0]] if has_more else self.revision
