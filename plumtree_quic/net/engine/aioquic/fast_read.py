"""Reads the usual frames of a packet: the next bytes of a stream, and plain acknowledgements.

aioquic calls several functions for each frame. Nearly every frame of a busy connection is one of
these two, so they have a short way here. At any other frame, or one that is not allowed, the
functions here stop, and aioquic's handlers read on from there.
"""

import struct
from typing import Any

from aioquic.quic.rangeset import RangeSet

from plumtree_quic.net.engine import StreamDataReceived

_ACK = 0x02
# STREAM frames are 0x08 to 0x0F (RFC 9000, section 19.8).
_STREAM_BITS, _STREAM = 0xF8, 0x08
_USUAL, _HEADER = 0x0E, struct.Struct(">BBIH")
_HAS_OFFSET, _HAS_LENGTH, _IS_LAST = 0x04, 0x02, 0x01


class Gathered:
    """Joins the bytes of a stream that came packet by packet into one event, which is cheaper to
    read. events: the queue of the connection.
    """

    __slots__ = ("_event", "_pieces", "events")

    def __init__(self, events: Any) -> None:
        self.events = events
        self._event: StreamDataReceived | None = None
        self._pieces: list[bytes] = []

    def add(self, stream_id: int, data: bytes) -> None:
        """Add the next bytes of a stream to the queue."""
        last = self._event
        if last is not None:
            if last.stream_id == stream_id and self.events and self.events[-1] is last:
                self._pieces.append(data)
                return
            self.settle()
        self._event = StreamDataReceived(data=data, end_stream=False, stream_id=stream_id)
        self._pieces = [data]
        self.events.append(self._event)

    def settle(self) -> None:
        """Put the joined bytes into the last event. Call it before events are read."""
        if self._event is not None:
            if len(self._pieces) > 1:
                self._event.data = b"".join(self._pieces)
            self._event = None
            self._pieces = []


def read_usual(connection: Any, payload: bytes, now: float) -> tuple[int, bool]:
    """Read frames up to the first unusual one. Returns where that begins, and whether the frames
    before it must be acknowledged.
    """
    at, end = 0, len(payload)
    is_ack_eliciting = False
    while at < end:
        kind = payload[at]
        if kind & _STREAM_BITS == _STREAM:
            after = _read_stream(connection, payload, at, end, kind)
            is_ack_eliciting = is_ack_eliciting or after > at
        elif kind == _ACK:
            after = _read_ack(connection, payload, at, now)
        else:
            break
        if after == at:
            break
        at = after
    return at, is_ack_eliciting


def _read_stream(connection: Any, payload: bytes, begin: int, end: int, kind: int) -> int:
    """Read a STREAM frame. Returns where it ends, or `begin` if it is left to aioquic."""
    if kind == _USUAL and end - begin > _HEADER.size:
        _, stream_id, offset, size = _HEADER.unpack_from(payload, begin)
        if stream_id < 0x40 and offset >> 30 == 2 and size >> 14 == 1:
            # The usual lengths of the three numbers are one, four and two bytes.
            at = begin + _HEADER.size
            return _take(
                connection, payload, begin, at, stream_id, offset & 0x3FFF_FFFF, size & 0x3FFF
            )
    offset = 0
    try:
        stream_id, at = _varint(payload, begin + 1)
        if kind & _HAS_OFFSET:
            offset, at = _varint(payload, at)
        if kind & _HAS_LENGTH:
            size, at = _varint(payload, at)
        else:
            size = end - at
    except IndexError:
        return begin
    if kind & _IS_LAST:
        return begin
    return _take(connection, payload, begin, at, stream_id, offset, size)


def _take(
    connection: Any, payload: bytes, begin: int, at: int, stream_id: int, offset: int, size: int
) -> int:
    """Take the data of a frame, which begins at `at`, if it is the next of its stream."""
    stop = at + size
    stream = connection._streams.get(stream_id)
    if stream is None or stop > len(payload) or not size:
        return begin
    receiver, limit = stream.receiver, connection._local_max_data
    reached = offset + size
    if (
        receiver.is_finished
        or receiver._final_size is not None
        or not offset == receiver._buffer_start == receiver.highest_offset
        or reached > stream.max_stream_data_local
        or limit.used + size > limit.value
    ):
        return begin
    receiver._buffer_start = receiver.highest_offset = reached
    limit.used += size
    connection._local_max_data_consumed += size
    connection.gathered.add(stream_id, payload[at:stop])
    return stop


def _read_ack(connection: Any, payload: bytes, begin: int, now: float) -> int:
    """Read an ACK frame without holes. Returns as `_read_stream`."""
    try:
        newest, at = _varint(payload, begin + 1)
        delay, at = _varint(payload, at)
        holes, at = _varint(payload, at)
        more, at = _varint(payload, at)
    except IndexError:
        return begin
    loss = connection._loss
    if (
        holes
        or more > newest
        or newest > connection.space.largest_sent_packet
        or not loss.peer_completed_address_validation
    ):
        return begin
    connection.take_ack(
        RangeSet((range(newest - more, newest + 1),)),
        (delay << connection._remote_ack_delay_exponent) / 1_000_000,
        now,
    )
    return at


def _varint(data: bytes, at: int) -> tuple[int, int]:
    """Return the number at `at`, and where it ends. Raises IndexError when it is cut off."""
    first = data[at]
    if first < 0x40:
        return first, at + 1
    if first < 0x80:
        return (first & 0x3F) << 8 | data[at + 1], at + 2
    size = 4 if first < 0xC0 else 8
    end = at + size
    if end > len(data):
        raise IndexError
    return int.from_bytes(data[at:end], "big") & ((1 << (8 * size - 2)) - 1), end
