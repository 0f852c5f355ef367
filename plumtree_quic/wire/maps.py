"""Encodes and decodes the entries and comparisons of shared maps.

    entry      = key length (1 byte) | key | version (varint) | value length + 1 (varint) | value
    comparison = root (8 bytes), then optionally: 256 hashes (8 bytes each) | last key received
    page       = root (8 bytes) | flags (1 is_ready, 2 has_more) | entries

A tombstone has 0 in place of the value length. A live change is a broadcast of the value, with the
key and the version in its headers.
"""

import re
import struct
from collections.abc import Iterable, Mapping

from plumtree_quic.errors import WireError
from plumtree_quic.messages import maps
from plumtree_quic.messages.maps import Comparison, MapEntry, MapItems, MapPage
from plumtree_quic.wire.values import pull_varint, read_bytes, read_text, varint

_HASHES = struct.Struct(f">{maps.BUCKETS}Q")
_VERSION = re.compile(r"[0-9]{1,18}")


def _read_key(key: object) -> str:
    if isinstance(key, bytes):
        key = key.decode(errors="surrogateescape")  # which `read_text` then rejects
    if not key:
        raise WireError("empty map key")
    return read_text(key, maps.MAX_KEY_BYTES)


def pack_items(items: Iterable[tuple[str, MapEntry]]) -> bytes:
    """Encode entries."""
    parts: list[bytes] = []
    for key, (version, is_deleted, value) in items:
        length, encoded = 0 if is_deleted else len(value) + 1, key.encode()
        parts += (bytes([len(encoded)]), encoded, varint(version), varint(length), value)
    return b"".join(parts)


def read_items(data: bytes, offset: int = 0) -> MapItems:
    """Decode the entries from `offset` on. Raises WireError."""
    items = []
    while offset < len(data):
        key_end = offset + 1 + data[offset]
        key = _read_key(data[offset + 1 : key_end])
        version, offset = pull_varint(data, key_end)
        length, start = pull_varint(data, offset)
        offset = start + max(0, length - 1)
        if offset > len(data) or offset - start > maps.MAX_VALUE_BYTES:
            raise WireError("map value is truncated or too large")
        items.append((key, MapEntry(version, not length, data[start:offset])))
    return items


def change_headers(key: str, entry: MapEntry) -> dict[str, str]:
    """Return the headers for broadcasting an entry."""
    return {"map.key": key, "map.deleted" if entry.is_deleted else "map.put": str(entry.version)}


def read_change(headers: Mapping[str, str], payload: bytes) -> tuple[str, MapEntry]:
    """Return the key and entry in a broadcast. Raises WireError."""
    is_deleted = "map.deleted" in headers
    version = headers.get("map.deleted" if is_deleted else "map.put", "")
    if not _VERSION.fullmatch(version):
        raise WireError("invalid map version")
    value = read_bytes(payload, 0, 0 if is_deleted else maps.MAX_VALUE_BYTES)
    return _read_key(headers.get("map.key")), MapEntry(int(version), is_deleted, value)


def pack_comparison(request: Comparison) -> bytes:
    """Encode a comparison."""
    root = request.root.to_bytes(maps.HASH_BYTES)
    return root + _HASHES.pack(*request.hashes) + request.after.encode() if request.hashes else root


def read_comparison(data: bytes) -> Comparison:
    """Decode a comparison. Raises WireError."""
    root, end = int.from_bytes(data[: maps.HASH_BYTES]), maps.HASH_BYTES + _HASHES.size
    if len(data) == maps.HASH_BYTES:
        return Comparison(root)
    if len(data) < end:
        raise WireError("truncated map comparison")
    after = _read_key(data[end:]) if len(data) > end else ""
    return Comparison(root, _HASHES.unpack_from(data, maps.HASH_BYTES), after)


def pack_page(page: MapPage) -> bytes:
    """Encode a page."""
    flags = bytes([page.is_ready | page.has_more << 1])
    return page.root.to_bytes(maps.HASH_BYTES) + flags + pack_items(page.items)


def read_page(data: bytes) -> MapPage:
    """Decode a page. Raises WireError."""
    if len(data) <= maps.HASH_BYTES:
        raise WireError("truncated map page")
    root, flags = int.from_bytes(data[: maps.HASH_BYTES]), data[maps.HASH_BYTES]
    return MapPage(root, bool(flags & 1), bool(flags & 2), read_items(data, maps.HASH_BYTES + 1))
