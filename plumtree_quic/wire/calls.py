"""Packs and reads requests to named handlers: the payloads of the `DirectKind`s from CALL on.

::

    CALL           milliseconds left (varint) | name's length (1 byte) | name
                   | headers' length (varint) | headers | payload
    REFUSAL        reason (1 byte)
    LARGE_CALL     payload's length (varint) | CALL without its payload
    LARGE_REPLY    payload's length (varint)
    PIECES_WANTED  0 of the call, 1 of the reply (1 byte)
"""

import re

import attrs

from plumtree_quic.config.arguments import check_text_type
from plumtree_quic.errors import ConfigError, WireError, quote
from plumtree_quic.messages import DirectKind, Refusal
from plumtree_quic.wire.headers import HEADERS_BYTES_MAX
from plumtree_quic.wire.values import (
    MESSAGE_BYTES_MAX,
    PAYLOAD_BYTES_MAX,
    pull_varint,
    varint,
)

HANDLER_BYTES_MAX = 63
"""The most bytes of a handler's name."""
HANDLERS_BYTES_MAX = 512
"""The most bytes of the names of all handlers of one member, with a space between them."""
CALL_SECONDS_MAX = 3_600
"""How long the asker of a handler may wait."""
PIECE_BYTES = 32_768
"""The bytes of each piece of a large call or reply. The last one may have less."""

_NAME = re.compile(r"[A-Za-z0-9._-]{1,63}\Z")
_NAME_BYTES = re.compile(rb"[A-Za-z0-9._-]{1,63}\Z")


@attrs.frozen
class Call:
    """A request to the handler `name`. The asker waits for `left_s` more seconds.

    headers: packed.
    """

    name: str
    left_s: float
    headers: bytes = attrs.field(repr=False)
    payload: bytes


def check_handler_name(name: object) -> str:
    """Take the name of a handler. Raises ConfigError."""
    text = check_text_type("handler", name)
    if not _NAME.match(text):
        raise ConfigError(
            f"handler {quote(text)}: a name has 1 to {HANDLER_BYTES_MAX} of A-Z, a-z, 0-9, '.', "
            "'_' and '-'"
        )
    return text


def pack_call(call: Call) -> bytes:
    """Return the payload of a CALL."""
    left_ms = min(max(round(1000 * call.left_s), 1), 1000 * CALL_SECONDS_MAX)
    name = call.name.encode()
    start = varint(left_ms) + bytes((len(name),)) + name + varint(len(call.headers))
    return start + call.headers + call.payload


def read_call(data: bytes) -> Call:
    """Read the payload of a CALL. Raises WireError."""
    left_ms, at = pull_varint(data, 0)
    name_at = at + 1
    name_end = name_at + int.from_bytes(data[at:name_at], "big")
    name = data[name_at:name_end]
    headers_bytes, headers_at = pull_varint(data, name_end)
    payload_at = headers_at + headers_bytes
    if (
        not 1 <= left_ms <= 1000 * CALL_SECONDS_MAX
        or not _NAME_BYTES.match(name)
        or headers_bytes > HEADERS_BYTES_MAX
        or payload_at > len(data)
    ):
        raise WireError("not a request to a handler")
    headers = data[headers_at:payload_at]
    return Call(name.decode(), left_ms / 1000, headers, data[payload_at:])


def pack_large(size: int, call: bytes = b"") -> bytes:
    """Return the payload of a LARGE_REPLY, or of a LARGE_CALL with this packed `call`."""
    return varint(size) + call


def read_large(data: bytes) -> tuple[int, bytes]:
    """Return how long a large payload is, and the packed call. Raises WireError."""
    size, at = pull_varint(data, 0)
    if not PAYLOAD_BYTES_MAX < size <= MESSAGE_BYTES_MAX:
        raise WireError("not the length of a large call or reply")
    return size, data[at:]


def check_direct(kind: DirectKind, payload: bytes) -> None:
    """Check the payload of a direct message. Raises WireError."""
    if kind is DirectKind.CALL:
        payload = read_call(payload).payload
    elif kind is DirectKind.LARGE_CALL:
        if read_call(read_large(payload)[1]).payload:
            raise WireError("a large call with a payload")
    elif kind is DirectKind.LARGE_REPLY:
        if read_large(payload)[1]:
            raise WireError("a large reply with a payload")
    elif kind is DirectKind.PIECES_WANTED and payload not in (b"\x00", b"\x01"):
        raise WireError("pieces of neither a call nor a reply")
    if len(payload) > PAYLOAD_BYTES_MAX:
        raise WireError("a direct message is too large")


def pack_refusal(reason: Refusal) -> bytes:
    """Return the payload of a REFUSAL."""
    return bytes((reason,))


def read_refusal(payload: bytes) -> Refusal:
    """Read the payload of a REFUSAL. Returns LEAVING for a reason that a newer version has added:
    the handler has not started, whatever the reason. Never raises.
    """
    try:
        return Refusal(payload[0])
    except (IndexError, ValueError):
        return Refusal.LEAVING
