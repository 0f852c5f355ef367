"""Encodes and decodes RPC payloads. Large calls and replies are announced, then sent in pieces.

The payload layouts, by `DirectKind`::

    CALL           timeout in milliseconds (varint) | name length (1 byte) | name
                   | headers length (varint) | headers | payload
    REFUSAL        reason (1 byte)
    LARGE_CALL     payload length (varint) | CALL without its payload
    LARGE_REPLY    payload length (varint)
    PIECES_WANTED  0 for the call, 1 for the reply (1 byte)
"""

import re

import attrs

from plumtree_quic.config.arguments import check_string
from plumtree_quic.errors import ConfigError, WireError, quote
from plumtree_quic.messages.direct import DirectKind, RejectReason
from plumtree_quic.wire.headers import MAX_HEADERS_BYTES
from plumtree_quic.wire.values import MAX_MESSAGE_BYTES, MAX_PAYLOAD_BYTES, pull_varint, varint

MAX_HANDLER_NAME_BYTES = 63
MAX_HANDLER_LIST_BYTES = 512
"""The maximum length of all of a member's handler names, joined by spaces."""
MAX_CALL_SECONDS = 3_600
PIECE_BYTES = 32_768
"""The size of each piece of a large call or reply. The last piece may be shorter."""

_NAME = re.compile(r"[A-Za-z0-9._-]{1,63}\Z")
_NAME_BYTES = re.compile(rb"[A-Za-z0-9._-]{1,63}\Z")


@attrs.frozen
class CallPayload:
    """A call to the handler `name`. `timeout_s` is the time left until the caller's deadline."""

    name: str
    timeout_s: float
    headers: bytes = attrs.field(repr=False)
    payload: bytes


def check_handler_name(name: object) -> str:
    """Validate and return a handler name. Raises ConfigError."""
    text = check_string("handler", name)
    if not _NAME.match(text):
        raise ConfigError(
            f"handler {quote(text)}: the name must have 1 to {MAX_HANDLER_NAME_BYTES} characters "
            "from A-Z, a-z, 0-9, '.', '_' and '-'"
        )
    return text


def pack_call(call: CallPayload) -> bytes:
    """Return the payload of a CALL."""
    timeout_ms = min(max(round(1000 * call.timeout_s), 1), 1000 * MAX_CALL_SECONDS)
    name = call.name.encode()
    prefix = varint(timeout_ms) + bytes((len(name),)) + name + varint(len(call.headers))
    return prefix + call.headers + call.payload


def read_call(data: bytes) -> CallPayload:
    """Read the payload of a CALL. Raises WireError."""
    timeout_ms, offset = pull_varint(data, 0)
    name_start = offset + 1
    name_end = name_start + int.from_bytes(data[offset:name_start], "big")
    name = data[name_start:name_end]
    headers_bytes, headers_start = pull_varint(data, name_end)
    payload_start = headers_start + headers_bytes
    if (
        not 1 <= timeout_ms <= 1000 * MAX_CALL_SECONDS
        or not _NAME_BYTES.match(name)
        or headers_bytes > MAX_HEADERS_BYTES
        or payload_start > len(data)
    ):
        raise WireError("malformed call")
    headers = data[headers_start:payload_start]
    return CallPayload(name.decode(), timeout_ms / 1000, headers, data[payload_start:])


def pack_large_announcement(size: int, call: bytes = b"") -> bytes:
    """Return the payload of a LARGE_REPLY, or of a LARGE_CALL if the packed `call` is given."""
    return varint(size) + call


def read_large_announcement(data: bytes) -> tuple[int, bytes]:
    """Return the announced payload size and the packed call, if any. Raises WireError."""
    size, offset = pull_varint(data, 0)
    if not MAX_PAYLOAD_BYTES < size <= MAX_MESSAGE_BYTES:
        raise WireError("large call or reply size is out of range")
    return size, data[offset:]


def check_direct(kind: DirectKind, payload: bytes) -> None:
    """Validate the payload of a direct frame. Raises WireError."""
    if kind is DirectKind.CALL:
        payload = read_call(payload).payload
    elif kind is DirectKind.LARGE_CALL:
        if read_call(read_large_announcement(payload)[1]).payload:
            raise WireError("large call has an inline payload")
    elif kind is DirectKind.LARGE_REPLY:
        if read_large_announcement(payload)[1]:
            raise WireError("large reply has an inline payload")
    elif kind is DirectKind.PIECES_WANTED and payload not in (b"\x00", b"\x01"):
        raise WireError("invalid call/reply flag in a request for pieces")
    if len(payload) > MAX_PAYLOAD_BYTES:
        raise WireError("direct message is too large")


def pack_refusal(reason: RejectReason) -> bytes:
    """Return the payload of a REFUSAL."""
    return bytes((reason,))


def read_refusal(payload: bytes) -> RejectReason:
    """Read the payload of a REFUSAL. Never raises.

    An unknown reason from a newer version maps to LEAVING, which also means the handler never ran.
    """
    try:
        return RejectReason(payload[0])
    except (IndexError, ValueError):
        return RejectReason.LEAVING
