"""Packs and reads the headers of a message: short texts that the application sends beside it.

Packed headers are ``name:value`` and a line end for each, in UTF-8. In a bundle, neighbours that
have the same headers share them.
"""

import re
import struct
from collections.abc import Mapping, Sequence

from plumtree_quic.errors import ConfigError
from plumtree_quic.ids import check_text

HEADERS_BYTES_MAX = 1_024
"""The most bytes of one message's packed headers."""

HeaderRun = tuple[int, int, bytes]
"""The first and the last place in a bundle of messages with the same headers, and these, packed."""

# The two places, and the length of the headers that follow.
_RUN = struct.Struct(">HHH")
RUN_BYTES = _RUN.size

_NAME = re.compile(r"[a-z0-9._-]+\Z")


def pack_headers(headers: object) -> bytes:
    """Check what an application passes as `headers`, and pack it. None and {} become no bytes.

    Raises:
        ConfigError: `headers` is no mapping of texts, a name or value has characters that are not
            allowed, or all together are above HEADERS_BYTES_MAX.
    """
    if headers is None:
        return b""
    if not isinstance(headers, Mapping):
        raise ConfigError(
            f"headers is of type {type(headers).__name__}: must be a dict of texts, like "
            "{'content-type': 'text/plain'}"
        )
    packed = b"".join(_pack_header(name, value) for name, value in headers.items())
    if len(packed) > HEADERS_BYTES_MAX:
        raise ConfigError(
            f"headers take {len(packed)} bytes, and {HEADERS_BYTES_MAX} are allowed: names, "
            "values, and two bytes for each header"
        )
    return packed


def _pack_header(name: object, value: object) -> bytes:
    if not isinstance(name, str) or not _NAME.match(name):
        rule = "may have only a-z, 0-9, '.', '_' and '-'"
        if isinstance(name, str) and _NAME.match(name.lower()):
            raise ConfigError(
                f"headers: {name!r:.80} is no name: it {rule}: write {name.lower()!r:.80}"
            )
        # It may be a whole header, like "Authorization: Bearer ...", so it is not quoted.
        raise ConfigError(f"headers: a key is no name: it must be a text, and {rule}")
    # Values may be secret and errors are logged, so name only the type.
    if not isinstance(value, str):
        raise ConfigError(
            f"headers[{name!r:.80}] is of type {type(value).__name__}: must be a text"
        )
    try:
        check_text(value, HEADERS_BYTES_MAX)
    except ConfigError as error:
        raise ConfigError(f"headers[{name!r:.80}]: {error}")
    return f"{name}:{value}\n".encode()


def read_headers(packed: bytes) -> dict[str, str]:
    """Return the headers that `pack_headers` packed.

    Returns {} if a peer sent something else: the payload is of use without them, and the relay that
    brought the message may be too old to know headers. Never raises.
    """
    headers: dict[str, str] = {}
    if len(packed) > HEADERS_BYTES_MAX or packed[-1:] != b"\n":
        return headers
    try:
        for line in packed[:-1].decode().split("\n"):
            name, colon, value = line.partition(":")
            if not colon or name in headers or not _NAME.match(name):
                return {}
            headers[name] = check_text(value, HEADERS_BYTES_MAX)
    except (UnicodeDecodeError, ConfigError):
        return {}
    return headers


def pack_runs(runs: Sequence[HeaderRun]) -> bytes:
    """Pack the headers of a bundle's messages, in order of their places."""
    return b"".join(_RUN.pack(first, last, len(packed)) + packed for first, last, packed in runs)


def read_runs(data: bytes, count: int) -> dict[int, bytes]:
    """Return the packed headers of a bundle's `count` messages, by place. Never raises.

    Runs that are not well-formed, and all behind them, are left out.
    """
    found: dict[int, bytes] = {}
    at, least = 0, 0
    while at + RUN_BYTES <= len(data):
        first, last, size = _RUN.unpack_from(data, at)
        at += RUN_BYTES
        if not least <= first <= last < count or at + size > len(data):
            break
        found.update(dict.fromkeys(range(first, last + 1), data[at : at + size]))
        at += size
        least = last + 1
    return found
