"""Builds and opens bundles: messages of one origin under one signed header."""

from collections.abc import Sequence
from functools import lru_cache
from typing import Any

import zstandard

from plumtree_quic.config.arguments import TOPIC_BYTES_MAX
from plumtree_quic.errors import WireError
from plumtree_quic.ids import MemberKey
from plumtree_quic.messages import (
    PLAIN,
    WHOLE,
    Bundle,
    Compression,
    Extras,
    SignatureAlgorithm,
    chunk_span,
)
from plumtree_quic.wire.headers import HeaderRun, pack_runs, read_runs
from plumtree_quic.wire.signed import Sign, no_signature, read_algorithm, read_instance
from plumtree_quic.wire.traces import read_traces
from plumtree_quic.wire.values import (
    BUNDLE_BYTES_MAX,
    BUNDLE_MESSAGES_MAX,
    CHUNKS_MAX,
    MESSAGE_BYTES_MAX,
    MILLISECONDS_MAX,
    PAYLOAD_BYTES_MAX,
    SEQ_MAX,
    SIGNATURE_BYTES_MAX,
    TWO_BYTES,
    pack,
    pull_varint,
    read_array,
    read_epoch,
    read_id,
    read_integer,
    read_key,
    read_text,
    unpack_array,
    varint,
)

TOPICS_MAX = 16
# The largest body fits into this zstd window. A frame that wants more only costs memory.
ZSTD_WINDOW_BYTES_MAX = 1 << 17

_compressors: dict[int, zstandard.ZstdCompressor] = {}
_decompressor = zstandard.ZstdDecompressor(max_window_size=ZSTD_WINDOW_BYTES_MAX)

# Bundles of one origin share these values: that saves a fifth of what a small one takes in a cache.
# Any member can fill the table, so it is small.
_alike: dict[
    tuple[MemberKey, int, tuple[str, ...], bytes], tuple[MemberKey, int, tuple[str, ...], bytes]
] = {}
_ALIKE_MAX = 512


@lru_cache(maxsize=4_096)
def _head(index: int, size: int) -> bytes:
    """Return the bytes before a payload in a bundle's body. Cached, for many have the same size."""
    return varint(index) + varint(size)


def build_bundle(
    *,
    origin: MemberKey,
    epoch: int,
    first: int,
    messages: Sequence[tuple[str, bytes]],
    zstd_level: int | None = None,
    zstd_bytes_min: int = 0,
    algorithm: SignatureAlgorithm = SignatureAlgorithm.NONE,
    key_id: bytes = b"",
    signed_at: int = 0,
    sign: Sign = no_signature,
    previous: tuple[int, int] | None = None,
    chunk: tuple[int, int, int] = WHOLE,
    traces: Sequence[tuple[int, bytes]] = (),
    instance: str = "",
    headers: Sequence[HeaderRun] = (),
) -> Bundle:
    """Encode 1 to BUNDLE_MESSAGES_MAX pairs (topic, payload) as messages first, first + 1, ...

    The caller checks sizes and topics. The body is compressed, and then signed, if `zstd_level` is
    given, the body has at least `zstd_bytes_min` bytes, and compression makes it smaller.

    previous: (epoch, last sequence number) of the origin's epoch before this one.
    chunk: (index, count, bytes of all) for one piece of a large message, the only payload then.
    traces: (index in `messages`, packed trace context) of the messages that belong to a trace.
    instance: the origin's instance name.
    headers: the packed headers of messages that have some.
    """
    topics: dict[str, int] = {}
    parts: list[bytes] = []
    for topic, payload in messages:
        parts += (_head(topics.setdefault(topic, len(topics)), len(payload)), payload)
    body = b"".join(parts)
    body_bytes = len(body)
    compression = Compression.NONE
    if zstd_level is not None and body_bytes >= zstd_bytes_min:
        body, compression = _compress(body, zstd_level)
    names = tuple(topics)
    rows = b"".join(place.to_bytes(2, "big") + context for place, context in traces)
    more: tuple[bytes | str, ...] = (rows, instance) if instance else (rows,) if rows else ()
    if headers:
        more = (rows, instance, pack_runs(headers))
    header = pack(
        (
            origin,
            epoch,
            first,
            len(messages),
            names,
            *chunk,
            int(compression),
            body_bytes,
            int(algorithm),
            key_id,
            signed_at,
            *(previous or ()),
            *((more,) if more else ()),
        )
    )
    signature = sign(header, body)
    sizes = len(header).to_bytes(2, "big"), len(signature).to_bytes(2, "big")
    raw = b"".join((sizes[0], header, sizes[1], signature, body))
    return Bundle(
        origin=origin,
        epoch=epoch,
        first=first,
        count=len(messages),
        topics=names,
        compression=compression,
        packed_from=body_bytes if compression is not Compression.NONE else 0,
        algorithm=algorithm,
        key_id=key_id,
        signed_at=signed_at,
        raw=raw,
        extras=_extras(chunk, previous, rows, instance, bool(headers)),
    )


def _compress(body: bytes, level: int) -> tuple[bytes, Compression]:
    """Return the body compressed, or as it is if compression does not make it smaller."""
    compressor = _compressors.get(level)
    if compressor is None:
        compressor = _compressors[level] = zstandard.ZstdCompressor(level=level)
    packed = compressor.compress(body)
    if len(packed) < len(body):
        return packed, Compression.ZSTD
    return body, Compression.NONE


def parse_bundle(raw: bytes) -> Bundle:
    """Decode a bundle's header, and leave the body packed. Raises WireError."""
    if len(raw) > BUNDLE_BYTES_MAX + 1_024:
        raise WireError("bundle is too large")
    header_end = 2 + int.from_bytes(raw[:2], "big")
    header = raw[2:header_end]
    signature_end = header_end + 2 + int.from_bytes(raw[header_end : header_end + 2], "big")
    if signature_end > len(raw):
        raise WireError("bundle ends inside its header")
    signature = raw[header_end + 2 : signature_end]
    if len(signature) > SIGNATURE_BYTES_MAX:
        raise WireError("bundle's signature is too long")
    fields = unpack_array(header, 13)
    first = read_integer(fields[2], 1, SEQ_MAX)
    count = read_integer(fields[3], 1, BUNDLE_MESSAGES_MAX)
    if first + count - 1 > SEQ_MAX:
        raise WireError("sequence numbers end beyond the last one")
    topics = tuple(read_text(item, TOPIC_BYTES_MAX) for item in read_array(fields[4], TOPICS_MAX))
    if not topics or len(set(topics)) != len(topics):
        raise WireError("bundle names no topic, or one twice")
    chunk_index = read_integer(fields[5], 0, CHUNKS_MAX - 1)
    chunk_count = read_integer(fields[6], 1, CHUNKS_MAX)
    if chunk_index >= chunk_count:
        raise WireError("chunk index is not below the chunk count")
    chunk_bytes = read_integer(fields[7], 0, MESSAGE_BYTES_MAX)
    body_bytes = read_integer(fields[9], 1, BUNDLE_BYTES_MAX)
    if chunk_count > 1:
        if count != 1 or len(topics) != 1:
            raise WireError("a piece of a message holds more than that")
        if first <= chunk_index or first - chunk_index + chunk_count - 1 > SEQ_MAX:
            raise WireError("the pieces of a message have numbers that cannot be")
        if body_bytes != _chunk_body_bytes(chunk_index, chunk_count, chunk_bytes):
            raise WireError("a piece of a message is not as long as it must be")
    elif chunk_bytes:
        raise WireError("a whole message says how long its pieces are together")
    compression = Compression(read_integer(fields[8], 0, max(Compression)))
    if len(_alike) >= _ALIKE_MAX:
        _alike.clear()
    whose = (read_key(fields[0]), read_epoch(fields[1]), topics, read_id(fields[11]))
    origin, epoch, topics, key_id = _alike.setdefault(whose, whose)
    if compression is Compression.NONE and len(raw) - signature_end != body_bytes:
        raise WireError("bundle's body is not as long as it says")
    return Bundle(
        origin=origin,
        epoch=epoch,
        first=first,
        count=count,
        topics=topics,
        compression=compression,
        packed_from=body_bytes if compression is not Compression.NONE else 0,
        algorithm=read_algorithm(fields[10]),
        key_id=key_id,
        signed_at=read_integer(fields[12], 0, MILLISECONDS_MAX),
        raw=raw,
        extras=_extras(
            (chunk_index, chunk_count, chunk_bytes),
            _previous(fields[1], fields[13:15]) if len(fields) >= 15 else None,
            *(_read_more(fields, count) if len(fields) > 13 else (b"", "", False)),
        ),
    )


def _extras(
    chunk: tuple[int, int, int],
    previous: tuple[int, int] | None,
    traces: bytes,
    instance: str,
    has_headers: bool,
) -> Extras:
    is_whole = chunk == WHOLE and previous is None
    if is_whole and not (traces or instance or has_headers):
        return PLAIN
    return Extras(chunk, previous, traces, instance, has_headers)


def _more(fields: tuple[Any, ...]) -> tuple[Any, ...]:
    """Return the array that ends a header: trace contexts, instance name, message headers.

    It may also be the first field behind the fixed ones, where no previous epoch is named.
    """
    more = fields[15] if len(fields) > 15 else fields[13]
    return more if type(more) is tuple else ()


def _read_more(fields: tuple[Any, ...], count: int) -> tuple[bytes, str, bool]:
    """Return trace contexts, instance name, and whether there are message headers."""
    more = _more(fields)
    if not more:
        return b"", "", False
    return (
        read_traces(more[0], count),
        read_instance(more[1]) if len(more) > 1 else "",
        len(more) > 2 and type(more[2]) is bytes and len(more[2]) > 0,
    )


def headers_of(bundle: Bundle) -> dict[int, bytes]:
    """Return the packed headers of a bundle's messages, by sequence number."""
    if not bundle.has_headers:
        return {}
    rows = _more(unpack_array(bundle.signed_parts[0], 13))[2]
    return {bundle.first + place: each for place, each in read_runs(rows, bundle.count).items()}


def _chunk_body_bytes(index: int, count: int, total: int) -> int:
    """Return the length of the body that holds this piece; 0 if no such piece can exist."""
    span = chunk_span(index, count, total)
    if span is None:
        return 0
    size = span[1] - span[0]
    return 1 + len(varint(size)) + size


def _previous(epoch: int, fields: Sequence[object]) -> tuple[int, int] | None:
    """Return the origin's previous epoch and its last sequence number.

    Two nils stand for none, so that a newer minor version can append fields.
    """
    if fields[0] is None and fields[1] is None:
        return None
    return (read_integer(fields[0], 1, epoch - 1), read_integer(fields[1], 1, SEQ_MAX))


def open_bundle(bundle: Bundle) -> list[tuple[str, bytes]]:
    """Return the pair (topic, payload) of each message, in order of their sequence numbers.

    Raises:
        WireError: the body does not match the header. Decompression stops at the size that the
            header states, at most BUNDLE_BYTES_MAX.
    """
    body = bundle.raw[bundle.body_at :]
    if bundle.compression is Compression.ZSTD:
        body = _decompress(body, bundle.body_bytes)
    topics = bundle.topics
    messages: list[tuple[str, bytes]] = []
    at = 0
    try:
        for _ in range(bundle.count):
            index, size = body[at], body[at + 1]
            if index < TWO_BYTES and size < 2 * TWO_BYTES:
                # Nearly all messages take this way, which calls no function.
                at += 2
                if size >= TWO_BYTES:
                    size = (size - TWO_BYTES) << 8 | body[at]
                    at += 1
            else:
                index, at = pull_varint(body, at)
                size, at = pull_varint(body, at)
                if size > PAYLOAD_BYTES_MAX:
                    raise WireError("a message in the bundle is too large")
            end = at + size
            messages.append((topics[index], body[at:end]))
            at = end
    except IndexError:
        raise WireError("a message in the bundle does not fit")
    # If a message is cut off, it and all that follow it end behind the end of the body.
    if at != len(body):
        raise WireError("the messages of a bundle are not as long as its body")
    return messages


def open_piece(bundle: Bundle) -> bytes | memoryview:
    """Return the piece of a large message that a bundle holds. Raises WireError."""
    if bundle.compression is not Compression.NONE:
        return open_bundle(bundle)[0][1]
    # `parse_bundle` has checked the length of the body. Only the bytes before the payload are left.
    span = chunk_span(bundle.chunk_index, bundle.chunk_count, bundle.chunk_bytes)
    assert span is not None
    size = span[1] - span[0]
    body = memoryview(bundle.raw)[bundle.body_at :]
    if body[:-size] != varint(0) + varint(size):
        raise WireError("a piece of a message does not fit")
    return body[-size:]


def _decompress(packed: bytes, size: int) -> bytes:
    # Read the frame header first: python-zstandard allocates the size that it states, and then
    # ignores max_output_size.
    try:
        stated = zstandard.get_frame_parameters(packed)
        if stated.content_size != size or stated.window_size > ZSTD_WINDOW_BYTES_MAX:
            raise WireError("a zstd frame states another size than the bundle's header")
        body = _decompressor.decompress(packed, max_output_size=size, allow_extra_data=False)
    except zstandard.ZstdError:
        raise WireError("a bundle's body does not decompress to the size that its header states")
    if len(body) != size:
        raise WireError("a zstd frame holds another size than it states")
    return body
