"""Send fast path: builds packets that contain only stream data and ACKs, in batches.

aioquic's packet builder needs about forty function calls per packet, yet nearly every packet on a
busy connection carries a single STREAM frame. Here all packets that can be sent now are built,
encrypted and recorded in one pass. engine.py leaves other packets to aioquic's builder.
"""

from typing import Any

from aioquic.quic.rangeset import RangeSet

from plumtree_quic.net.engine.aioquic.recovery import SentPacket
from plumtree_quic.net.engine.shares import UNLIMITED
from plumtree_quic.wire import varint

# A packet with less free space than this counts as full.
MIN_FREE_BYTES = 32
_TAG_BYTES = 16
_PACKET_NUMBER_BYTES = 2
# A STREAM frame with an offset and a two-byte length.
_STREAM = b"\x0e"
_LENGTH_BYTES = 2
_MAX_FRAME_DATA_BYTES = 0x3FFF
_MIN_4_BYTE_VARINT = 0x4000
_MIN_8_BYTE_VARINT = 0x4000_0000
_ACK = b"\x02"
_PING = b"\x01"
# If a packet carries an ACK with gaps and its number is a multiple of this, add a PING. Once the
# peer acknowledges that packet, the older ACK ranges no longer need to be repeated.
_PING_INTERVAL_PACKETS = 8


def write_packets(connection: Any, now: float) -> list[tuple[bytes, Any]]:
    """Return the packets that can be sent now, each with its destination address.

    `connection` is an established AioquicEngine with only stream data and an ACK to send.
    """
    space = connection.space
    streams = [stream for stream in connection.lanes if not stream.sender.buffer_is_empty]
    is_ack_due = space.ack_at is not None and space.ack_at <= now
    if not streams and not is_ack_due:
        return []
    flight = _Flight(connection, now)
    if space.ack_at is not None:
        if is_ack_due:
            flight.start_unpaced_packet()
        elif not flight.start_packet():
            return []
        # Piggyback the ACK even if it is not yet due (RFC 9000, section 13.2.1).
        flight.add_ack()
    if len(streams) > 1:
        flight.add_streams(streams)
    elif streams and not streams[0].is_blocked:
        flight.add_stream(streams[0], UNLIMITED)
    return flight.finish()


class _Flight:
    """Builds a batch of packets that are sent together."""

    def __init__(self, connection: Any, now: float) -> None:
        recovery = connection._loss
        self._connection = connection
        self._now = now
        self._pacer = recovery._pacer
        self._packet_bytes = connection._max_datagram_size
        self._overhead_bytes = 1 + len(connection._peer_cid.cid) + _PACKET_NUMBER_BYTES + _TAG_BYTES
        self._window_left = recovery._cc.congestion_window - recovery._cc.bytes_in_flight
        self._payloads: list[bytes] = []
        self._packets: list[SentPacket] = []
        # The state of the packet being built. See `SentPacket` for the format of `_stream_ranges`.
        self._frame_parts: list[Any] = []
        self._stream_ranges: list[Any] = []
        self._largest_acked = -1
        self._has_ping = False
        self._free_bytes = 0
        # Whether pacing or the congestion window has ended the flight.
        self._is_full = False

    def start_packet(self) -> bool:
        """Start a packet, if pacing and the congestion window allow it."""
        size = self._packet_bytes if self._packet_bytes < self._window_left else self._window_left
        if 2 * size < self._packet_bytes:
            # Wait until at least half a packet fits: small packets cost as much CPU as large ones.
            return False
        if self._pacer.packet_time is not None:
            self._connection._pacing_at = self._pacer.next_send_time(now=self._now)
            if self._connection._pacing_at is not None:
                return False
        self._free_bytes = size - self._overhead_bytes
        return True

    def start_unpaced_packet(self) -> None:
        """Start a packet for an ACK that is due, bypassing pacing."""
        self._free_bytes = min(self._packet_bytes, max(self._window_left, 0)) - self._overhead_bytes

    def add_ack(self) -> None:
        """Add an ACK frame for all received packets to the current packet."""
        connection = self._connection
        space = self._connection.space
        delay_us = int((self._now - space.largest_received_time) * 1_000_000)
        frame = ack_frame(space.ack_queue, delay_us >> connection._local_ack_delay_exponent)
        self._frame_parts.append(frame)
        self._free_bytes -= len(frame)
        self._largest_acked = space.largest_received_packet
        if (
            connection._packet_number % _PING_INTERVAL_PACKETS == 0
            and len(space.ack_queue) > 1
            and self._free_bytes > 0
        ):
            self._frame_parts.append(_PING)
            self._free_bytes -= 1
            self._has_ping = True
        space.ack_at = None
        connection.received_since_ack = 0
        connection.received_bytes_since_ack = 0

    def add_streams(self, streams: list[Any]) -> None:
        """Packetize the pending data of several streams, which take turns."""
        connection = self._connection
        waiting = [stream.stream_id // 4 for stream in streams if not stream.is_blocked]
        while waiting and not self._is_full:
            lane, max_bytes = connection.shares.next_turn(waiting)
            size = self.add_stream(connection.lanes[lane], max_bytes)
            connection.shares.on_sent(lane, size, waiting)
            if size < max_bytes:
                waiting.remove(lane)

    def add_stream(self, stream: Any, max_bytes: int) -> int:
        """Packetize up to `max_bytes` of the pending data of `stream`, and return how many."""
        sender = stream.sender
        connection = self._connection
        pending = sender._pending
        buffer_start = sender._buffer_start
        old_highest_offset = sender.highest_offset
        max_offset = min(
            old_highest_offset + connection._remote_max_data - connection._remote_max_data_used,
            stream.max_stream_data_remote,
        )
        prefix = _STREAM + varint(stream.stream_id)
        view = memoryview(sender._buffer)
        size = 0
        # Iterate over a copy, because sending removes the ranges.
        for pending_range in pending[:]:
            offset = pending_range.start
            end = min(pending_range.stop, max_offset, offset + max_bytes - size)
            while offset < end:
                if self._free_bytes < MIN_FREE_BYTES:
                    self._end_packet()
                    offset = self._fill_packets(prefix, sender, view, offset, end)
                    if offset == end:
                        break
                    if not self.start_packet():
                        self._is_full = True
                        break
                header = prefix + varint(offset)
                available = self._free_bytes - len(header) - _LENGTH_BYTES
                stop = min(end, offset + available, offset + _MAX_FRAME_DATA_BYTES)
                header += (0x4000 | stop - offset).to_bytes(_LENGTH_BYTES, "big")
                self._frame_parts += (header, view[offset - buffer_start : stop - buffer_start])
                self._stream_ranges += (sender, offset, stop)
                self._free_bytes -= len(header) + stop - offset
                offset = stop
            if offset > pending_range.start:
                size += offset - pending_range.start
                pending.subtract(pending_range.start, offset)
                if offset > sender.highest_offset:
                    sender.highest_offset = offset
            if offset < pending_range.stop:
                break
        else:
            sender.buffer_is_empty = True
        connection._remote_max_data_used += sender.highest_offset - old_highest_offset
        return size

    def _fill_packets(
        self, prefix: bytes, sender: Any, view: memoryview, offset: int, end: int
    ) -> int:
        """Build as many full packets as possible that contain only this stream's data.

        A faster equivalent of the loop in `add_stream`. Returns the offset of the remaining data.
        """
        if self._pacer.packet_time is not None:
            return offset
        if offset >= _MIN_8_BYTE_VARINT:
            offset_bytes = 8
            varint_tag = 0xC000_0000_0000_0000
        elif offset >= _MIN_4_BYTE_VARINT and end < _MIN_8_BYTE_VARINT:
            offset_bytes = 4
            varint_tag = 0x8000_0000
        else:
            return offset
        size = self._packet_bytes
        data_per_packet = size - self._overhead_bytes - len(prefix) - offset_bytes - _LENGTH_BYTES
        count = min((end - offset) // data_per_packet, self._window_left // size)
        if count <= 0 or data_per_packet > _MAX_FRAME_DATA_BYTES:
            return offset
        now = self._now
        buffer_start = sender._buffer_start
        length_field = (0x4000 | data_per_packet).to_bytes(_LENGTH_BYTES, "big")
        starts = range(offset, offset + count * data_per_packet, data_per_packet)
        self._payloads += [
            b"".join(
                (
                    prefix,
                    (varint_tag | start).to_bytes(offset_bytes, "big"),
                    length_field,
                    view[start - buffer_start : start - buffer_start + data_per_packet],
                )
            )
            for start in starts
        ]
        first_number = self._connection._packet_number + len(self._packets)
        self._packets += [
            SentPacket(number, now, size, True, (sender, start, start + data_per_packet), None)
            for number, start in enumerate(starts, first_number)
        ]
        self._window_left -= count * size
        self._connection.ack_only_packets = 0
        return starts.stop

    def _end_packet(self) -> None:
        if not self._frame_parts:
            return
        connection = self._connection
        parts = self._frame_parts
        ranges = self._stream_ranges
        number = connection._packet_number + len(self._packets)
        is_ack_eliciting = self._has_ping or bool(ranges)
        payload = b"".join(parts)
        size = len(payload) + self._overhead_bytes
        on_ack = None
        if self._largest_acked >= 0:
            on_ack = (connection._on_ack_delivery, connection.space, self._largest_acked)
        self._payloads.append(payload)
        self._packets.append(SentPacket(number, self._now, size, is_ack_eliciting, ranges, on_ack))
        if is_ack_eliciting:
            self._window_left -= size
            connection.ack_only_packets = 0
        else:
            connection.ack_only_packets += 1
        if self._pacer.packet_time is not None:
            self._pacer.update_after_send(now=self._now)
        self._frame_parts = []
        self._stream_ranges = []
        self._free_bytes = 0
        self._largest_acked = -1
        self._has_ping = False

    def finish(self) -> list[tuple[bytes, Any]]:
        """Encrypt the packets and record them as sent."""
        self._end_packet()
        if not self._packets:
            return []
        connection = self._connection
        path = self._connection._network_paths[0]
        peer_cid = connection._peer_cid.cid
        first_number = connection._packet_number
        datagrams = connection.keys.seal(
            peer_cid, first_number, self._payloads, spin_bit=connection._spin_bit
        )
        connection._packet_number += len(datagrams)
        if connection._loss.on_fast_path_sent(self._packets, connection.space):
            connection.on_ack_eliciting_sent(self._now)
        addressed = []
        for datagram in datagrams:
            path.bytes_sent += len(datagram)
            addressed.append((datagram, path.addr))
        return addressed


def ack_frame(received: RangeSet, delay: int) -> bytes:
    """Return an ACK frame with all ranges (RFC 9000, section 19.3).

    aioquic keeps at most 64 ranges, which fit in the smallest packet.
    """
    *older, newest = received
    parts = [
        _ACK,
        varint(newest.stop - 1),
        varint(delay),
        varint(len(older)),
        varint(newest.stop - 1 - newest.start),
    ]
    previous_start = newest.start
    while older:
        ack_range = older.pop()
        gap = previous_start - ack_range.stop - 1
        parts += (varint(gap), varint(ack_range.stop - ack_range.start - 1))
        previous_start = ack_range.start
    return b"".join(parts)
