"""Encodes a whole map again after a change, reusing the blocks of entries that have not changed."""

import attrs

from plumtree_quic.messages.maps import UNKNOWN, Attribution, Attributions, MapEntry
from plumtree_quic.wire.maps import PackedEntries, References, pack_attributed

# Smaller blocks take longer to compare, and larger ones to encode again.
MIN_BLOCK_ENTRIES = 64
# Leaves room for a block that has become too small to merge with the next one.
MAX_BLOCK_ENTRIES = 3 * MIN_BLOCK_ENTRIES

# Keys, entries and attributions, as parallel lists, which compare without a Python loop.
_Columns = tuple[list[str], list[MapEntry], list[Attribution | None]]


@attrs.define(eq=False, repr=False)
class _Block:
    """Consecutive entries, and their encoding.

    Attributes:
        inherited: the references to those of its attributions that earlier blocks define.
        defined: the references to its other attributions.
        reference_count: how many references there were before it, which decides the new indexes.
    """

    columns: _Columns
    data: bytes
    inherited: References
    defined: References
    reference_count: int

    def is_valid_at(self, columns: _Columns, start: int, known: References) -> bool:
        """Whether `data` is the correct encoding of the entries from `start` on."""
        if self.columns != _slice(columns, start, start + len(self.columns[0])):
            return False
        if self.defined and len(known) != self.reference_count:
            return False
        return self.inherited.items() <= known.items() and known.keys().isdisjoint(self.defined)


def _slice(columns: _Columns, start: int, end: int) -> _Columns:
    keys, entries, attributions = columns
    return keys[start:end], entries[start:end], attributions[start:end]


class MapEncoder:
    """Produces the same bytes as `pack_attributed`, but faster if few entries have changed."""

    def __init__(self) -> None:
        self._blocks: dict[str, _Block] = {}  # by first key
        self._cache: PackedEntries = {}

    def pack(self, entries: dict[str, MapEntry], attributions: Attributions) -> list[bytes]:
        """Return the attributed entries in parts, because joining them would copy the map."""
        keys = list(entries)
        columns = (keys, list(entries.values()), list(map(attributions.get, keys)))
        known = {UNKNOWN: b""}
        blocks = {}
        parts = []
        start = 0
        while start < len(keys):
            block = self._blocks.get(keys[start])
            if block is not None and block.is_valid_at(columns, start, known):
                known |= block.defined
            else:
                changed = _slice(columns, start, self._block_end(keys, start))
                block = self._encode(changed, attributions, known)
            count = len(block.columns[0])
            # New entries are appended, so the last block is not kept until it is large enough.
            if count >= MIN_BLOCK_ENTRIES:
                blocks[keys[start]] = block
            parts.append(block.data)
            start += count
        self._blocks = blocks
        # Dropping the keys of removed tombstones takes a full pass, so let some accumulate.
        if len(self._cache) > 1.1 * len(keys):
            self._cache = {key: self._cache[key] for key in keys}
        return parts

    def _encode(self, columns: _Columns, attributions: Attributions, known: References) -> _Block:
        """Encode a block, and add the attributions that it defines to `known`."""
        keys, entries, block_attributions = columns
        # Equal attributions are usually one object, and hashing one is slow.
        distinct = dict(zip(map(id, block_attributions), block_attributions, strict=True))
        used = [each for each in distinct.values() if each is not None]
        inherited = {each: known[each] for each in used if each in known}
        reference_count = len(known)
        items = zip(keys, entries, strict=True)
        data = pack_attributed(items, attributions, references=known, cache=self._cache)
        defined = {each: known[each] for each in used if each not in inherited}
        return _Block(columns, data, inherited, defined, reference_count)

    def _block_end(self, keys: list[str], start: int) -> int:
        """End a new block where an old one starts, if possible, so that the old one is reused."""
        ends = range(start + MIN_BLOCK_ENTRIES, min(start + MAX_BLOCK_ENTRIES, len(keys)))
        return next((end for end in ends if keys[end] in self._blocks), ends.start)
