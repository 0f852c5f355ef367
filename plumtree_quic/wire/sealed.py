"""Encodes and decodes the body of a sealed bundle, which has messages on private topics.

The body has one section per topic, so public topics and any number of audiences can share a bundle
and its signature. The header has each topic's key ID, and the layout: each message's topic index.

    body      = 0x00 | for each topic: length (varint) | section
    section   = plaintext, or its encryption if the topic has a key ID
    plaintext = length (varint) | header ranges | an ordinary body with the topic's messages

A sealed bundle claims to be compressed but never is, because its size would then reveal what one
caller's data has in common with another's. It starts with a zero, unlike any zstd frame.
"""

from collections.abc import Iterator, Mapping, Sequence
from typing import Any, Protocol

from plumtree_quic.errors import WireError
from plumtree_quic.messages.signed import Bundle
from plumtree_quic.wire.bodies import Contents, pack_body, read_body
from plumtree_quic.wire.headers import HeaderRange, pack_header_ranges, read_header_ranges
from plumtree_quic.wire.keys import TOPIC_KEY_ID_BYTES
from plumtree_quic.wire.values import pull_varint, varint

MAX_SEALED_PAYLOAD_BYTES = 65_000
"""The largest private payload that is sent without being split."""
SECTION_OVERHEAD_BYTES = 72
"""An upper bound on what a private topic adds to a bundle: key ID, nonce, tag and lengths."""


class Cipher(Protocol):
    """A topic key. `context` is authenticated, but not encrypted."""

    @property
    def id(self) -> bytes:
        """The key ID."""

    def encrypt(self, plaintext: bytes, context: bytes) -> bytes:
        """Return the nonce, ciphertext and tag."""


class Decipher(Protocol):
    """The means to decrypt with a topic key, which only security/private/decryption.py provides."""

    def decrypt(self, data: bytes, context: bytes) -> bytes:
        """Reverse `Cipher.encrypt`. Raises WireError."""


class SealedBody:
    """Builds a sealed body from (topic, payload) pairs. `keys` has each private topic's key.

    A range in `headers` covers either public messages, or messages on one private topic.

    Attributes:
        public_headers: the ranges that belong in the bundle's header.
        size: the size that the body would have in an ordinary bundle.
    """

    def __init__(
        self,
        messages: Sequence[tuple[str, bytes]],
        headers: Sequence[HeaderRange],
        keys: Mapping[str, Cipher],
    ) -> None:
        sections: dict[str, list[tuple[str, bytes]]] = {}
        for message in messages:
            sections.setdefault(message[0], []).append(message)
        self.topics = tuple(sections)
        self.key_ids = tuple(keys[topic].id if topic in keys else b"" for topic in sections)
        self.layout = b""
        if len(sections) > 1:
            index_of = {topic: index for index, topic in enumerate(sections)}
            self.layout = bytes([index_of[topic] for topic, _ in messages])
        self.public_headers = [each for each in headers if messages[each[0]][0] not in keys]
        self.size = 0
        self._keys = keys
        self._plaintexts: list[bytes] = []
        for topic, section in sections.items():
            ranges = [each for each in headers if topic in keys and messages[each[0]][0] == topic]
            packed_ranges = pack_header_ranges(ranges)
            body, _ = pack_body(section)
            self._plaintexts.append(varint(len(packed_ranges)) + packed_ranges + body)
            self.size += len(body)

    @property
    def max_encoded_size(self) -> int:
        """An upper bound on what `encode` returns."""
        return sum(len(each) + SECTION_OVERHEAD_BYTES for each in self._plaintexts)

    def encode(self, header: bytes) -> bytes:
        """Encrypt the private sections, bound to the bundle's `header`, and return the body."""
        parts = [b"\x00"]
        for index, (topic, section) in enumerate(zip(self.topics, self._plaintexts, strict=True)):
            key = self._keys.get(topic)
            data = section if key is None else key.encrypt(section, header + varint(index))
            parts += (varint(len(data)), data)
        return b"".join(parts)


def read_seal(
    fields: Sequence[Any], topic_count: int, message_count: int
) -> tuple[tuple[bytes, ...], bytes]:
    """Return the key IDs and the layout in these header fields, or empty values if invalid.

    This never raises, because older relays forward invalid fields in good faith.
    """
    key_ids, layout = fields
    if type(key_ids) is not tuple or type(layout) is not bytes or len(key_ids) != topic_count:
        return (), b""
    has_valid_ids = any(key_ids) and all(
        type(key_id) is bytes and len(key_id) in (0, TOPIC_KEY_ID_BYTES) for key_id in key_ids
    )
    if topic_count == 1:
        has_valid_layout = not layout
    else:
        has_valid_layout = len(layout) == message_count and set(layout) == set(range(topic_count))
    return (key_ids, layout) if has_valid_ids and has_valid_layout else ((), b"")


def seqs_on_topic(bundle: Bundle, index: int) -> Sequence[int]:
    """Return the sequence numbers of a sealed bundle's messages on the topic with this index."""
    if layout := bundle.extras.layout:
        return [seq for seq, topic in enumerate(layout, bundle.first) if topic == index]
    return range(bundle.first, bundle.last + 1)


def open_sealed(
    bundle: Bundle, keys: Mapping[str, Decipher]
) -> tuple[Sequence[int], Contents, dict[int, bytes]]:
    """Decode the messages of a sealed bundle that are public, or whose topic is in `keys`.

    Returns their sequence numbers, their topics and payloads, and the packed headers of the
    private ones by sequence number. Raises WireError.
    """
    raw = bundle.raw
    offset = bundle.body_offset + 1
    layout = bundle.extras.layout
    opened: dict[int, Iterator[bytes]] = {}
    headers: dict[int, bytes] = {}
    size = 0
    for index, (topic, key_id) in enumerate(zip(bundle.topics, bundle.topic_key_ids, strict=True)):
        length, start = pull_varint(raw, offset)
        offset = start + length
        if key_id and topic not in keys:
            continue
        section = raw[start:offset]
        if key_id:
            section = keys[topic].decrypt(section, bundle.signed_parts[0] + varint(index))
        length, start = pull_varint(section, 0)
        if start + length > len(section):
            raise WireError("truncated headers in a sealed bundle")
        if length and key_id:
            ranges = read_header_ranges(section[start : start + length], bundle.count)
            own = (i for i in ranges if not layout or layout[i] == index)
            headers.update((bundle.first + i, ranges[i]) for i in own)
        count = layout.count(index) if layout else bundle.count
        opened[index] = iter(read_body(section, start + length, count, (topic,))[1])
        size += len(section) - start - length
    is_whole = len(opened) == len(bundle.topics)
    if offset != len(raw) or size > bundle.body_bytes or (is_whole and size < bundle.body_bytes):
        raise WireError("a sealed body does not match its declared size")
    if not layout:
        payloads = list(opened.get(0, ()))
        seqs = range(bundle.first, bundle.first + len(payloads))
        return seqs, ([bundle.topics[0]] * len(payloads), payloads), headers
    indexes = [index for index in layout if index in opened]
    contents = [bundle.topics[i] for i in indexes], [next(opened[i]) for i in indexes]
    return [seq for seq, i in enumerate(layout, bundle.first) if i in opened], contents, headers
