"""One copy of a last-writer-wins map: merges entries, and finds those that another copy lacks."""

from collections import ChainMap
from collections.abc import Callable, Collection, Mapping
from functools import reduce
from hashlib import blake2b
from itertools import takewhile
from operator import xor
from typing import Literal

import attrs

from plumtree_quic.maps.protocol.tables import EntryTable, EvictedTombstones, bucket_of
from plumtree_quic.messages.keys import Audience
from plumtree_quic.messages.maps import (
    BUCKETS,
    HASH_BYTES,
    MAX_MAP_BYTES,
    UNKNOWN,
    Attribution,
    Attributions,
    Comparison,
    MapEntry,
    MapItems,
    MapPage,
    first_page,
    size_of,
)

# Writers on different sides of a partition can each fill the map, so receivers accept more.
MAX_MERGED_BYTES = 2 * MAX_MAP_BYTES
MAX_ATTRIBUTION_BYTES = 2 << 20
# How many tombstones the hashes cover. Older ones are evicted.
MAX_TOMBSTONES = 10_000
MAX_AHEAD_US = 60_000_000
# Older than every write and deletion.
DEFAULT_VERSION = 0
# The least that a write adds to a version. A concurrent rewrite adds 1, and must lose to it.
MIN_VERSION_STEP = 100

Outcome = Literal["merged", "attributed", "evicted", "stale", "ahead", "full"]


def hash_of(key: str, entry: MapEntry, attribution: Attribution = UNKNOWN) -> int:
    """Return the hash of an entry."""
    data = b"%b\0%d\0%d\0%b" % (key.encode(), *entry)
    salt = b"" if attribution == UNKNOWN else attribution.digest
    return int.from_bytes(blake2b(data, digest_size=HASH_BYTES, salt=salt).digest())


def is_far_ahead(time_us: int, now_us: int) -> bool:
    """Whether a version or a stamp must come from a wrong clock."""
    return time_us > now_us + 2 * MAX_AHEAD_US


def _stamp_after(attribution: Attribution, now_us: int) -> int:
    return now_us if is_far_ahead(attribution.stamp, now_us) else max(now_us, attribution.stamp + 1)


@attrs.define(eq=False, repr=False)
class MapState(EntryTable):
    """The entries of one copy. A bucket's hash is the XOR of the hashes of its entries.

    Attributes:
        values: the entries that are not tombstones. Other threads read this.
        evicted: tombstones that are not among `entries`. They still beat older values.
        evicted_revision: the latest revision whose tombstone has been evicted.
        on_value: called before a value appears in `values`, and with None after a key has left it.
    """

    values: dict[str, bytes] = attrs.field(factory=dict)
    evicted: EvictedTombstones = attrs.field(factory=EvictedTombstones)
    size: int = 0
    evicted_revision: int = 0
    on_value: Callable[[str, bytes | None], None] = lambda _key, _value: None
    _hashes: list[int] = attrs.field(factory=lambda: [0] * BUCKETS)
    _revisions: dict[str, int] = attrs.field(factory=dict)  # in ascending order

    def _count(self, key: str, bucket: int, sign: int) -> None:
        entry = self.entries[key]
        self.size += sign * size_of(key, entry)
        self._hashes[bucket] ^= hash_of(key, entry, self.attributions[key])

    def table_of(self, key: str) -> EntryTable:
        """Return the table that has the key's entry, if either has one."""
        return self.evicted if key in self.evicted.entries else self

    def entry_of(self, key: str) -> MapEntry | None:
        """Return the key's entry, which may be an evicted tombstone."""
        return self.entries.get(key) or self.evicted.entries.get(key)

    def _held(self, key: str, now_us: int) -> MapEntry | None:
        """Return the key's entry, unless a wrong clock has left it far in the future."""
        entry = self.entry_of(key)
        return None if entry is None or is_far_ahead(entry.version, now_us) else entry

    def write(
        self,
        changes: dict[str, bytes | None],
        now_us: int,
        attribution: Attribution = UNKNOWN,
        *,
        is_default: bool = False,
    ) -> MapItems | None:
        """Apply local changes, where None deletes. Return their entries, or None if too large."""
        items = []
        for key, value in changes.items():
            held = self._held(key, now_us)
            version = max(now_us, held.version + MIN_VERSION_STEP if held else 0)
            entry = MapEntry(
                DEFAULT_VERSION if is_default else version, value is None, value or b""
            )
            if not is_default or (old := self.entry_of(key)) is None or entry > old:
                items.append((key, entry))
        if self._exceeds(items, MAX_MAP_BYTES):
            return None
        self.load(items, dict.fromkeys(changes, attribution))
        return items

    def rewrite(self, keys: list[str], now_us: int, attribution: Attribution) -> MapItems:
        """Give entries a new attribution, and return those that should be broadcast.

        A version grows by just 1, so it still loses to a change that this copy has not seen yet.
        """
        items = []
        for key in keys:
            table = self.table_of(key)
            entry = table.entries[key]
            if entry.version == DEFAULT_VERSION:  # it stays a default, and comparisons spread it
                stamp = _stamp_after(table.attributions[key], now_us)
                table.put(key, entry, attrs.evolve(attribution, stamp=stamp))
                continue
            entry = entry._replace(version=entry.version + 1 if self._held(key, now_us) else now_us)
            if table is self:
                items.append((key, entry))
            else:  # it stays evicted, and is sent to the copies that need it
                table.put(key, entry, attribution)
        self.load(items, dict.fromkeys(keys, attribution))
        return items

    def set_audience(self, key: str, audience: Audience, now_us: int) -> None:
        """Give an entry another audience, with a stamp that wins against the previous one."""
        table = self.table_of(key)
        old = table.attributions[key]
        new = Attribution(old.author, audience, _stamp_after(old, now_us))
        table.put(key, table.entries[key], new)  # the key keeps its revision: watchers see nothing

    def is_newer(
        self,
        key: str,
        entry: MapEntry,
        now_us: int,
        attribution: Attribution,
        *,
        is_evicted: bool = False,
    ) -> bool:
        """Whether merging an entry would change this copy. See `merge` for the arguments."""
        old = self.entry_of(key)
        if old is None:
            is_outside = self._stays_outside(key, entry, is_evicted=is_evicted)
            return not (is_outside and self.evicted.is_too_old(key, entry))
        if entry != old:
            # A default loses even to an entry that is far in the future.
            is_wrong = entry.version != DEFAULT_VERSION and is_far_ahead(old.version, now_us)
            return is_wrong or entry > old
        if key in self.entries or self._stays_outside(key, entry, is_evicted=is_evicted):
            return self._outranks(key, attribution, now_us)
        return True  # the supplier's hashes cover this tombstone, and these have room for it

    def _outranks(self, key: str, attribution: Attribution, now_us: int) -> bool:
        old = self.table_of(key).attributions[key]
        # A stamp that a wrong clock has left far in the future loses to any other update.
        is_wrong = is_far_ahead(old.stamp, now_us) and attribution.stamp > 0
        return attribution != old and (is_wrong or attribution.rank > old.rank)

    def merge(
        self,
        key: str,
        entry: MapEntry,
        now_us: int,
        attribution: Attribution = UNKNOWN,
        *,
        is_evicted: bool = False,
    ) -> Outcome:
        """Apply an entry from a writer, if it is newer. `is_evicted` is its state at the supplier.

        "attributed" leaves the entry as it was, and "evicted" changes only the evicted tombstones.
        """
        if not self.is_newer(key, entry, now_us, attribution, is_evicted=is_evicted):
            return "stale"
        is_same = entry == self.entry_of(key)
        if is_same and not self._outranks(key, attribution, now_us):
            attribution = self.table_of(key).attributions[key]
        elif (attribution.stamp if is_same else entry.version) > now_us + MAX_AHEAD_US:
            return "ahead"
        is_hashed = key in self.entries
        if not (is_hashed and is_same) and self._stays_outside(key, entry, is_evicted=is_evicted):
            self.load_evicted([(key, entry)], {key: attribution})
            return "merged" if is_hashed else "evicted"
        if self._exceeds([(key, entry)], MAX_MERGED_BYTES) or not self._fits(attribution):
            return "full"
        if is_hashed and is_same:
            self.put(key, entry, attribution)
            return "attributed"
        self.load([(key, entry)], {key: attribution})
        return "merged"

    def _fits(self, attribution: Attribution) -> bool:
        is_shared = attribution in self.keys_by_attribution
        return is_shared or self.attribution_bytes + attribution.size <= MAX_ATTRIBUTION_BYTES

    def _stays_outside(self, key: str, entry: MapEntry, *, is_evicted: bool) -> bool:
        """Whether an entry belongs among the evicted tombstones."""
        if not entry.is_deleted:
            return False
        return is_evicted or (key not in self.entries and self._is_displaced(key, entry))

    def _is_displaced(self, key: str, tombstone: MapEntry) -> bool:
        is_full = len(self.tombstones) >= MAX_TOMBSTONES
        return is_full and (tombstone.version, key) < self.tombstones[0]

    def _exceeds(self, items: MapItems, limit: int) -> bool:
        growth = sum(size_of(key, new) - size_of(key, self.entries.get(key)) for key, new in items)
        return growth > 0 and self.size + growth > limit

    def load(self, items: MapItems, attributions: Attributions | None = None) -> None:
        """Set entries unconditionally."""
        for key, entry in items:
            self._set(key, entry, attributions.get(key, UNKNOWN) if attributions else UNKNOWN)
        while len(self.tombstones) > MAX_TOMBSTONES:
            self._evict(self.tombstones[0][1])
        self.evicted.trim()

    def load_evicted(self, tombstones: MapItems, attributions: Attributions) -> None:
        """Set tombstones unconditionally, as evicted ones."""
        for key, tombstone in tombstones:
            attribution = attributions.get(key, UNKNOWN)
            if key in self.entries:
                self._set(key, tombstone, attribution)
                self._evict(key)
            else:
                self.evicted.put(key, tombstone, attribution)
        self.evicted.trim()

    def refill(self) -> None:
        """Make the hashes cover the newest tombstones, including evicted ones that have room again.

        Call this before sending evicted tombstones. A copy that ignores their mark hashes each one
        that it has room for, so it would otherwise never match this one.
        """
        evicted = self.evicted
        while evicted.tombstones:
            _, key = evicted.tombstones[-1]
            tombstone = evicted.entries[key]
            if self._is_displaced(key, tombstone) or not self._fits(evicted.attributions[key]):
                return
            self.load([(key, tombstone)], {key: evicted.attributions[key]})

    def _set(self, key: str, entry: MapEntry, attribution: Attribution) -> None:
        self.evicted.discard(key)
        self.put(key, entry, attribution)
        self._revisions.pop(key, None)
        self._revisions[key] = self.revision
        if entry.is_deleted:
            self.values.pop(key, None)
            self.on_value(key, None)
        elif self.values.get(key) != entry.value:
            self.on_value(key, entry.value)
            self.values[key] = entry.value

    def _evict(self, key: str) -> None:
        self.evicted_revision = max(self.evicted_revision, self._revisions.pop(key))
        self.evicted.put(key, self.entries[key], self.attributions[key])
        self.discard(key)

    def summary(self, substitutes: Mapping[str, int]) -> Comparison:
        """Return the hashes, as if these keys had entries with these hashes. 0 means no entry."""
        hashes = list(self._hashes)
        for key, digest in substitutes.items():
            bucket = bucket_of(key)
            hashes[bucket] ^= digest
            if key in self.entries:
                hashes[bucket] ^= hash_of(key, self.entries[key], self.attributions[key])
        return Comparison(reduce(xor, hashes), tuple(hashes))

    def answer(self, request: Comparison, withheld: Collection[str], *, is_ready: bool) -> MapPage:
        """Return a page of the entries that another copy may lack.

        The `withheld` keys are left out of the hashes too, which could confirm a guessed value.
        Evicted tombstones do not count as withheld, because a copy is complete without them.
        """
        hidden = {key: 0 for key in withheld if key in self.entries}
        own = self.summary(hidden)
        keys = sorted(
            key
            for index, digest in enumerate(request.hashes)
            if digest != own.hashes[index]
            for table in (self, self.evicted)
            for key in table.buckets[index]
            if key > request.after
        )
        released = ((key, self.table_of(key).entries[key]) for key in keys if key not in withheld)
        attributions = ChainMap(self.attributions, self.evicted.attributions)
        items, has_more = first_page(released, attributions)
        return MapPage(
            root=own.root,
            is_ready=is_ready,
            has_more=has_more,
            items=items,
            attributions={key: attributions[key] for key, _ in items},
            evicted={key for key, _ in items if key not in self.entries},
            withheld=len(hidden),
        )

    def changes_since(self, revision: int) -> tuple[MapItems, int]:
        """Return a page of the entries changed after `revision`, and the revision it reaches."""
        newer = takewhile(lambda key: self._revisions[key] > revision, reversed(self._revisions))
        page, has_more = first_page((key, self.entries[key]) for key in reversed(list(newer)))
        return page, self._revisions[page[-1][0]] if has_more else self.revision
