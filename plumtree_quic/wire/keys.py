"""Encodes and decodes the grants of topic keys, and the frames that carry them."""

from plumtree_quic.config.arguments import MAX_TOPIC_BYTES
from plumtree_quic.messages.keys import Audience, Grant, KeyReply, KeyRequest
from plumtree_quic.wire.values import (
    MAX_ITEMS,
    pack,
    read_array,
    read_bytes,
    read_key,
    read_text,
    unpack_array,
)

SECRET_BYTES = 32
TOPIC_KEY_ID_BYTES = 32
# Takes the place of the grant in a KeyReply. A grant is an array, so it never starts with this.
_OUTSIDE_AUDIENCE = b"\x01"
MAX_GRANT_BYTES = 17_408
# A key frame starts with its type byte, the origin's member key and the key ID.
_ORIGIN_END = 17
_KEY_ID_END = _ORIGIN_END + TOPIC_KEY_ID_BYTES


def pack_grant(grant: Grant) -> bytes:
    """Encode a grant."""
    fields = (grant.secret, grant.topic, grant.audience.allow, grant.audience.deny)
    return pack((*fields, True) if grant.is_for_dead_letters else fields)


def read_audience(*pattern_lists: object) -> Audience:
    """Read the arrays of allowed and of denied patterns. Raises WireError."""
    allow, deny = (
        tuple(read_text(pattern, MAX_GRANT_BYTES) for pattern in read_array(patterns, MAX_ITEMS))
        for patterns in pattern_lists
    )
    return Audience(allow, deny)


def read_grant(data: bytes) -> Grant:
    """Decode a grant. Raises WireError."""
    secret, topic, allow, deny, *appended = unpack_array(data, 4)
    return Grant(
        secret=read_bytes(secret, SECRET_BYTES, SECRET_BYTES),
        topic=read_text(topic, MAX_TOPIC_BYTES),
        audience=read_audience(allow, deny),
        is_for_dead_letters=bool(appended) and appended[0] is True,
    )


def decode_key_request(body: bytes) -> KeyRequest:
    """Decode a KeyRequest frame. Raises WireError."""
    key_id = read_bytes(body[_ORIGIN_END:], TOPIC_KEY_ID_BYTES, TOPIC_KEY_ID_BYTES)
    return KeyRequest(read_key(body[1:_ORIGIN_END]), key_id)


def pack_key_reply(reply: KeyReply) -> bytes:
    """Encode a KeyReply frame, without its type."""
    outcome = _OUTSIDE_AUDIENCE if reply.is_outside_audience else reply.grant
    return reply.origin + reply.key_id + outcome


def decode_key_reply(body: bytes) -> KeyReply:
    """Decode a KeyReply frame, but not its grant. Raises WireError."""
    request = decode_key_request(body[:_KEY_ID_END])
    grant = read_bytes(body[_KEY_ID_END:], 0, MAX_GRANT_BYTES)
    if grant == _OUTSIDE_AUDIENCE:
        return KeyReply(request.origin, request.key_id, b"", is_outside_audience=True)
    return KeyReply(request.origin, request.key_id, grant)
