"""The entries of a shared map, and the requests that compare two copies.

The limits are constants, because copies with different limits would not converge.
"""

from collections.abc import Iterable
from typing import NamedTuple

import attrs

MAX_KEY_BYTES = 255
MAX_VALUE_BYTES = 32_768
MAX_MAP_BYTES = 4 << 20
KEY_OVERHEAD_BYTES = 256
PAGE_BYTES = 60_000
_MAX_ENCODING_BYTES = 16  # per entry, besides its key and value
BUCKETS = 256
HASH_BYTES = 8


class MapEntry(NamedTuple):
    """A value or a tombstone. The greater of two entries wins; `version` is Unix microseconds."""

    version: int
    is_deleted: bool
    value: bytes


MapItems = list[tuple[str, MapEntry]]


@attrs.frozen
class Comparison:
    """Asks for the entries after the key `after` in the buckets whose hashes differ.

    Without `hashes`, it asks only for the other copy's `root`, the XOR of all its bucket hashes.
    """

    root: int
    hashes: tuple[int, ...] = ()
    after: str = ""


@attrs.frozen
class MapPage:
    """The reply to a `Comparison`."""

    root: int
    is_ready: bool
    has_more: bool = False
    items: MapItems = attrs.field(factory=list, repr=False)


def size_of(key: str, entry: MapEntry | None) -> int:
    """Return what an entry counts toward the size of its map."""
    if entry is None or entry.is_deleted:
        return 0
    return len(key.encode()) + len(entry.value) + KEY_OVERHEAD_BYTES


def first_page(items: Iterable[tuple[str, MapEntry]]) -> tuple[MapItems, bool]:
    """Return the leading items that fit in one frame, and whether there are more."""
    page: MapItems = []
    size = 0
    for key, entry in items:
        size += len(key.encode()) + len(entry.value) + _MAX_ENCODING_BYTES
        if size > PAGE_BYTES:
            return page, True
        page.append((key, entry))
    return page, False
