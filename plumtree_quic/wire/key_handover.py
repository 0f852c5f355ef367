"""Encodes and decodes the frames with which a leaving reader hands over topic keys."""

from plumtree_quic.config.arguments import MAX_TOPIC_BYTES
from plumtree_quic.errors import ConfigError, WireError
from plumtree_quic.ids import MAX_NODE_ID_BYTES, NodeId
from plumtree_quic.messages.keys import HandedKey, KeyHandover, KeysTaken
from plumtree_quic.wire.keys import MAX_GRANT_BYTES, TOPIC_KEY_ID_BYTES
from plumtree_quic.wire.values import (
    MAX_MILLISECONDS,
    pack,
    read_array,
    read_bytes,
    read_integer,
    read_text,
    unpack_array,
)

MAX_HANDED_KEYS = 256
# With this many topics, the largest key still fits in one frame of the control lane.
MAX_HANDED_TOPICS = 48
_KEY_FIELDS = 4
_MAX_KEY_FIELDS = 16


def pack_key_handover(frame: KeyHandover) -> bytes:
    """Encode a KeyHandover frame, without its type."""
    rows = [(str(key.origin), key.grant, key.used_until_ms, key.topics) for key in frame.keys]
    return pack((rows,))


def decode_key_handover(body: bytes) -> KeyHandover:
    """Decode a KeyHandover frame, but not its grants. Raises WireError."""
    rows = read_array(unpack_array(body[1:], 1)[0], MAX_HANDED_KEYS)
    return KeyHandover(tuple(map(_read_handed_key, rows)))


def _read_handed_key(value: object) -> HandedKey:
    row = read_array(value, _MAX_KEY_FIELDS)
    if len(row) < _KEY_FIELDS:
        raise WireError("handed key has too few fields")
    try:
        origin = NodeId.parse(read_text(row[0], MAX_NODE_ID_BYTES))
    except ConfigError:
        raise WireError("invalid origin of a handed key")
    topics = read_array(row[3], MAX_HANDED_TOPICS)
    return HandedKey(
        origin=origin,
        grant=read_bytes(row[1], 1, MAX_GRANT_BYTES),
        used_until_ms=read_integer(row[2], 0, MAX_MILLISECONDS),
        topics=tuple(read_text(topic, MAX_TOPIC_BYTES) for topic in topics),
    )


def decode_keys_taken(body: bytes) -> KeysTaken:
    """Decode a KeysTaken frame. Raises WireError."""
    key_ids = read_array(unpack_array(body[1:], 1)[0], MAX_HANDED_KEYS)
    return KeysTaken(
        tuple(read_bytes(each, TOPIC_KEY_ID_BYTES, TOPIC_KEY_ID_BYTES) for each in key_ids)
    )
