"""The stateful per-link codec, which replaces repeated origin keys with small indexes.

An origin is identified by its member key and epoch. IHave and Digest frames use different lanes,
which are not ordered relative to each other, so each has its own index table. Both encode an origin
as a varint:

- 0: a member key and epoch follow, and are assigned the next index.
- 1: clear the table. Another varint follows.
- n + 2: the origin at index n.
"""

from plumtree_quic.errors import WireError
from plumtree_quic.ids import MemberKey
from plumtree_quic.messages import Frame
from plumtree_quic.messages.broadcast import (
    Announcement,
    Digest,
    DigestEntry,
    IHave,
)
from plumtree_quic.messages.link import Lane
from plumtree_quic.messages.signed import Range
from plumtree_quic.wire.frames import (
    DIGEST_TYPE,
    IHAVE_TYPE,
    MAX_HOP,
    PAYLOAD_ENCODERS,
    decode,
    encode,
)
from plumtree_quic.wire.values import (
    MAX_ITEMS,
    MAX_SEQ,
    MIN_VARINT_2_BYTE,
    pull_varint,
    read_epoch,
    varint,
)

MAX_ORIGINS_PER_LINK = 16_384
_DEFINE = 0
_RESET = 1
_FIRST_INDEX = 2


class LinkEncoder:
    """Encodes the frames that a node sends on one link."""

    def __init__(self) -> None:
        self._ihave_origins: dict[tuple[MemberKey, int], int] = {}
        self._digest_origins: dict[tuple[MemberKey, int], int] = {}

    def encode(self, frame: Frame) -> tuple[bytes, ...]:
        """Return the frame body in parts, to avoid copying a payload."""
        encoder = PAYLOAD_ENCODERS.get(type(frame))
        if encoder is not None:
            return encoder(frame)
        match frame:
            case IHave(announcements):
                out = bytearray((IHAVE_TYPE,))
                for entry in announcements:
                    _push_origin(out, self._ihave_origins, entry.origin, entry.epoch)
                    out += varint(entry.first)
                    out += varint(entry.last - entry.first)
                    out.append(min(entry.hop, MAX_HOP))
                return (bytes(out),)
            case Digest(entries):
                flags = frame.is_last | frame.seen_only << 2
                out = bytearray((DIGEST_TYPE, flags | frame.round << 3))
                for item in entries:
                    _push_origin(out, self._digest_origins, item.origin, item.epoch)
                    out += varint(len(item.held))
                    previous_last = 0
                    for first, last in item.held:
                        out += varint(first - previous_last) + varint(last - first)
                        previous_last = last
                return (bytes(out),)
            case _:
                return (encode(frame),)


def _push_origin(
    out: bytearray, table: dict[tuple[MemberKey, int], int], origin: MemberKey, epoch: int
) -> None:
    index = table.get((origin, epoch))
    if index is not None:
        out += varint(index + _FIRST_INDEX)
        return
    if len(table) >= MAX_ORIGINS_PER_LINK:
        table.clear()
        out.append(_RESET)
    table[(origin, epoch)] = len(table)
    out.append(_DEFINE)
    out += origin + epoch.to_bytes(6, "big")


class LinkDecoder:
    """Decodes the frames that a node receives on one link."""

    def __init__(self) -> None:
        self._ihave_origins: list[tuple[MemberKey, int]] = []
        self._digest_origins: list[tuple[MemberKey, int]] = []

    def decode(self, lane: Lane, body: bytes) -> Frame:
        """Decode the body of a frame that arrived on `lane`. Raises only WireError."""
        if body:
            if body[0] == IHAVE_TYPE and lane is Lane.IHAVE:
                return self._decode_ihave(body)
            if body[0] == DIGEST_TYPE and lane is Lane.SYNC:
                return self._decode_digest(body)
        return decode(lane, body)

    def _decode_ihave(self, body: bytes) -> IHave:
        announcements: list[Announcement] = []
        offset = 1
        size = len(body)
        table = self._ihave_origins
        while offset < size:
            origin, epoch, offset = _pull_origin(body, offset, table)
            first, offset = pull_varint(body, offset)
            if offset < size and body[offset] == 0:
                # Fast path: most announcements cover a single message.
                span = 0
                offset = offset + 1
            else:
                span, offset = pull_varint(body, offset)
            if first < 1 or first + span > MAX_SEQ or offset >= size:
                raise WireError("announcement is out of range or truncated")
            announcements.append(Announcement(origin, epoch, first, first + span, body[offset]))
            offset += 1
            if len(announcements) > MAX_ITEMS:
                raise WireError("too many announcements in one frame")
        return IHave(tuple(announcements))

    def _decode_digest(self, body: bytes) -> Digest:
        if len(body) < 2:
            raise WireError("truncated digest")
        flags = body[1]
        if flags & 2:
            raise WireError("unknown flag in digest")
        entries: list[DigestEntry] = []
        offset = 2
        while offset < len(body):
            origin, epoch, offset = _pull_origin(body, offset, self._digest_origins)
            range_count, offset = pull_varint(body, offset)
            if range_count > MAX_ITEMS or len(entries) >= MAX_ITEMS:
                raise WireError("too many entries or ranges in a digest")
            ranges: list[Range] = []
            last = 0
            for _ in range(range_count):
                gap, offset = pull_varint(body, offset)
                span, offset = pull_varint(body, offset)
                first = last + gap
                last = first + span
                if gap < 1 or last > MAX_SEQ:
                    raise WireError("digest ranges are not ascending")
                ranges.append((first, last))
            entries.append(DigestEntry(origin, epoch, tuple(ranges)))
        return Digest(tuple(entries), bool(flags & 1), bool(flags & 4), flags >> 3)


def _pull_origin(
    body: bytes, offset: int, table: list[tuple[MemberKey, int]]
) -> tuple[MemberKey, int, int]:
    code = body[offset] if offset < len(body) else MIN_VARINT_2_BYTE
    if code < MIN_VARINT_2_BYTE:
        # Fast path: decode a one-byte varint inline.
        offset += 1
    else:
        code, offset = pull_varint(body, offset)
    if code == _RESET:
        table.clear()
        code, offset = pull_varint(body, offset)
    if code >= _FIRST_INDEX:
        try:
            origin, epoch = table[code - _FIRST_INDEX]
        except IndexError:
            raise WireError("undefined origin index")
        return origin, epoch, offset
    if code != _DEFINE or offset + 22 > len(body) or len(table) >= MAX_ORIGINS_PER_LINK:
        raise WireError("invalid origin definition")
    origin = MemberKey(body[offset : offset + 16])
    epoch = read_epoch(int.from_bytes(body[offset + 16 : offset + 22], "big"))
    table.append((origin, epoch))
    return origin, epoch, offset + 22
