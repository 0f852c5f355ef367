"""Encodes and decodes message headers: short application-defined string pairs.

Each header is packed as a UTF-8 ``name:value`` line. Messages are sent in batches (bundles). Within
a bundle, a range of consecutive messages with identical headers can share one copy of them.
"""

import re
import struct
from collections.abc import Mapping, Sequence

from plumtree_quic.errors import ConfigError
from plumtree_quic.ids import check_text

MAX_HEADERS_BYTES = 1_024
"""The maximum size of one message's packed headers."""

HeaderRange = tuple[int, int, bytes]
"""(first index, last index, packed headers) of consecutive messages with identical headers."""

# The prefix of a range: first index, last index, and the length of the headers that follow.
_RANGE_PREFIX = struct.Struct(">HHH")
RANGE_PREFIX_BYTES = _RANGE_PREFIX.size

_NAME = re.compile(r"[a-z0-9._-]+\Z")


def pack_headers(headers: object) -> bytes:
    """Validate and pack an application's `headers` argument. None and {} pack to b"".

    Raises:
        ConfigError: `headers` is not a mapping of strings, a name or value has invalid characters,
            or the total size exceeds MAX_HEADERS_BYTES.
    """
    if headers is None:
        return b""
    if not isinstance(headers, Mapping):
        raise ConfigError(
            "headers must be a dict of strings, like {'content-type': 'text/plain'}, "
            f"got {type(headers).__name__}"
        )
    packed = b"".join(_pack_header(name, value) for name, value in headers.items())
    if len(packed) > MAX_HEADERS_BYTES:
        raise ConfigError(
            f"headers are {len(packed)} bytes long, the limit is {MAX_HEADERS_BYTES} (names and "
            "values, plus two bytes per header)"
        )
    return packed


def _pack_header(name: object, value: object) -> bytes:
    if not isinstance(name, str) or not _NAME.match(name):
        rule = "may contain only a-z, 0-9, '.', '_' and '-'"
        if isinstance(name, str) and _NAME.match(name.lower()):
            raise ConfigError(
                f"headers: invalid name {name!r:.80}: it {rule}; use {name.lower()!r:.80}"
            )
        # Do not quote the name: it may be a whole header line, like "Authorization: Bearer ...".
        raise ConfigError(f"headers: invalid name: it must be a string and {rule}")
    # Values may be secret and errors get logged, so report only the type.
    if not isinstance(value, str):
        raise ConfigError(f"headers[{name!r:.80}] must be a string, got {type(value).__name__}")
    try:
        check_text(value, MAX_HEADERS_BYTES)
    except ConfigError as error:
        raise ConfigError(f"headers[{name!r:.80}]: {error}")
    return f"{name}:{value}\n".encode()


def read_headers(packed: bytes) -> dict[str, str]:
    """Unpack the output of `pack_headers`. Never raises.

    Malformed headers yield {} rather than an error: the payload is still useful, and the relay is
    not necessarily at fault, because relays do not validate headers.
    """
    headers: dict[str, str] = {}
    if len(packed) > MAX_HEADERS_BYTES or packed[-1:] != b"\n":
        return headers
    try:
        for line in packed[:-1].decode().split("\n"):
            name, colon, value = line.partition(":")
            if not colon or name in headers or not _NAME.match(name):
                return {}
            headers[name] = check_text(value, MAX_HEADERS_BYTES)
    except UnicodeDecodeError, ConfigError:
        return {}
    return headers


def pack_header_ranges(ranges: Sequence[HeaderRange]) -> bytes:
    """Pack the header ranges of a bundle, which must be in index order."""
    return b"".join(
        _RANGE_PREFIX.pack(first, last, len(packed)) + packed for first, last, packed in ranges
    )


def read_header_ranges(data: bytes, message_count: int) -> dict[int, bytes]:
    """Return a bundle's packed headers by message index, up to the first malformed range."""
    headers: dict[int, bytes] = {}
    offset = 0
    next_index = 0
    while offset + RANGE_PREFIX_BYTES <= len(data):
        first, last, size = _RANGE_PREFIX.unpack_from(data, offset)
        offset += RANGE_PREFIX_BYTES
        if not next_index <= first <= last < message_count or offset + size > len(data):
            break
        headers.update(dict.fromkeys(range(first, last + 1), data[offset : offset + size]))
        offset += size
        next_index = last + 1
    return headers
