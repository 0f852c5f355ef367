"""Writes packets that hold stream data, an acknowledgement, or both: many at once.

aioquic's builder needs some forty calls for a packet. Nearly every packet of a busy connection
holds one piece of a stream. Here all packets that may leave together are cut from the stream,
encrypted and noted as sent in one go. engine.py leaves other packets to the builder.
"""

from typing import Any

from aioquic.quic.rangeset import RangeSet

from plumtree_quic.net.engine.aioquic.recovery import SentPacket
from plumtree_quic.wire import varint

# With less room than this left, a packet is full.
ROOM_BYTES_MIN = 32
_TAG_BYTES, _NUMBER_BYTES = 16, 2
# A stream frame with offset and length, the latter in two bytes.
_STREAM, _LENGTH_BYTES = b"\x0e", 2
_FRAME_DATA_BYTES_MAX = 0x3FFF
# Offsets take four bytes from here on, and eight from there.
_FOUR_BYTES_FROM, _EIGHT_BYTES_FROM = 0x4000, 0x4000_0000
_ACK, _PING = b"\x02", b"\x01"
# With every eighth acknowledgement that has holes goes a PING. When the peer answers it, older
# ranges need not be repeated.
_PING_EVERY_PACKETS = 8


def write_usual(connection: Any, now: float) -> list[tuple[bytes, Any]]:
    """Return the packets that may leave now, each with its address.

    connection: an AioquicEngine past its handshake that has nothing but stream data and an
    acknowledgement to send.
    """
    space = connection.space
    flight = _Flight(connection, now)
    if space.ack_at is not None:
        if space.ack_at <= now:
            flight.begin_unpaced()
        elif all(each.sender.buffer_is_empty for each in connection.lanes) or not flight.begin():
            return []
        # An acknowledgement rides along even if it is not due (RFC 9000, section 13.2.1).
        flight.acknowledge()
    for stream in connection.lanes:
        if not (stream.sender.buffer_is_empty or stream.is_blocked) and not flight.take(stream):
            break
    return flight.finish()


class _Flight:
    """Packets that leave together."""

    def __init__(self, connection: Any, now: float) -> None:
        loss = connection._loss
        self._connection, self._now = connection, now
        self._pacer = loss._pacer
        self._size = connection._max_datagram_size
        self._overhead = 1 + len(connection._peer_cid.cid) + _NUMBER_BYTES + _TAG_BYTES
        self._room = loss.congestion_window - loss.bytes_in_flight
        self._payloads: list[bytes] = []
        self._packets: list[SentPacket] = []
        # For the present packet: its frames, the pieces of streams in them (see `SentPacket`), the
        # newest packet that it acknowledges, whether it has a PING, and the bytes that are left.
        self._parts: list[Any] = []
        self._runs: list[Any] = []
        self._acked = -1
        self._must_be_acked = False
        self._left = 0

    def begin(self) -> bool:
        """Begin a packet, if pacing and the congestion window allow one."""
        room = min(self._size, self._room)
        if 2 * room < self._size:
            # Wait for room for half a packet at least: small ones cost as much as large ones.
            return False
        if self._pacer.packet_time is not None:
            self._connection._pacing_at = self._pacer.next_send_time(now=self._now)
            if self._connection._pacing_at is not None:
                return False
        self._left = room - self._overhead
        return True

    def begin_unpaced(self) -> None:
        """Begin a packet for an acknowledgement that is due, whatever pacing says."""
        self._left = min(self._size, max(self._room, 0)) - self._overhead

    def acknowledge(self) -> None:
        """Acknowledge in the present packet all packets that have come."""
        connection, space = self._connection, self._connection.space
        delay_us = int((self._now - space.largest_received_time) * 1_000_000)
        frame = ack_frame(space.ack_queue, delay_us >> connection._local_ack_delay_exponent)
        self._parts.append(frame)
        self._left -= len(frame)
        self._acked = space.largest_received_packet
        if (
            len(space.ack_queue) > 1
            and connection._packet_number % _PING_EVERY_PACKETS == 0
            and self._left > 0
        ):
            self._parts.append(_PING)
            self._left -= 1
            self._must_be_acked = True
        space.ack_at = None
        connection.received_since_ack = connection.received_bytes_since_ack = 0

    def take(self, stream: Any) -> bool:
        """Cut the waiting data of `stream` into packets. False: no packet may follow now."""
        sender, connection = stream.sender, self._connection
        pending, buffer_start = sender._pending, sender._buffer_start
        highest = sender.highest_offset
        limit = min(
            highest + connection._remote_max_data - connection._remote_max_data_used,
            stream.max_stream_data_remote,
        )
        begin = _STREAM + varint(stream.stream_id)
        view = memoryview(sender._buffer)
        may_go_on = True
        while len(pending) and may_go_on:
            waiting = pending[0]
            at, end = waiting.start, min(waiting.stop, limit)
            while at < end:
                if self._left < ROOM_BYTES_MIN:
                    self._end_packet()
                    at = self._fill_packets(begin, sender, view, at, end)
                    if at == end:
                        break
                    if not self.begin():
                        may_go_on = False
                        break
                head = begin + varint(at)
                room = self._left - len(head) - _LENGTH_BYTES
                stop = min(end, at + room, at + _FRAME_DATA_BYTES_MAX)
                head += (0x4000 | stop - at).to_bytes(_LENGTH_BYTES, "big")
                self._parts += (head, view[at - buffer_start : stop - buffer_start])
                self._runs += (sender, at, stop)
                self._left -= len(head) + stop - at
                at = stop
            if at > waiting.start:
                pending.subtract(waiting.start, at)
                sender.highest_offset = max(sender.highest_offset, at)
            if at < waiting.stop:
                break
        connection._remote_max_data_used += sender.highest_offset - highest
        if not len(pending):
            sender.buffer_is_empty = True
        return may_go_on

    def _fill_packets(self, begin: bytes, sender: Any, view: memoryview, at: int, end: int) -> int:
        """Write all full packets that hold nothing but bytes of one stream. `take` does the same
        packet by packet. Returns where the remaining bytes begin.
        """
        if self._pacer.packet_time is not None:
            return at
        if at >= _EIGHT_BYTES_FROM:
            width, mark = 8, 0xC000_0000_0000_0000
        elif at >= _FOUR_BYTES_FROM and end < _EIGHT_BYTES_FROM:
            width, mark = 4, 0x8000_0000
        else:
            return at
        size = self._size
        step = size - self._overhead - len(begin) - width - _LENGTH_BYTES
        count = min((end - at) // step, self._room // size)
        if count <= 0 or step > _FRAME_DATA_BYTES_MAX:
            return at
        now, base = self._now, sender._buffer_start
        length = (0x4000 | step).to_bytes(_LENGTH_BYTES, "big")
        starts = range(at, at + count * step, step)
        self._payloads += [
            b"".join(
                (
                    begin,
                    (mark | start).to_bytes(width, "big"),
                    length,
                    view[start - base : start - base + step],
                )
            )
            for start in starts
        ]
        number = self._connection._packet_number + len(self._packets)
        self._packets += [
            SentPacket(each, now, size, True, (sender, start, start + step), None)
            for each, start in enumerate(starts, number)
        ]
        self._room -= count * size
        self._connection.ack_only = 0
        return starts.stop

    def _end_packet(self) -> None:
        if not self._parts:
            return
        connection, parts, runs = self._connection, self._parts, self._runs
        number = connection._packet_number + len(self._packets)
        is_ack_eliciting = self._must_be_acked or bool(runs)
        payload = b"".join(parts)
        size = len(payload) + self._overhead
        on_ack = (connection._on_ack_delivery, connection.space, self._acked)
        self._payloads.append(payload)
        self._packets.append(
            SentPacket(
                number,
                self._now,
                size,
                is_ack_eliciting,
                runs,
                on_ack if self._acked >= 0 else None,
            )
        )
        if is_ack_eliciting:
            self._room -= size
            connection.ack_only = 0
        else:
            connection.ack_only += 1
        if self._pacer.packet_time is not None:
            self._pacer.update_after_send(now=self._now)
        self._parts, self._runs, self._left = [], [], 0
        self._acked, self._must_be_acked = -1, False

    def finish(self) -> list[tuple[bytes, Any]]:
        """Encrypt the packets and note them as sent."""
        self._end_packet()
        if not self._packets:
            return []
        connection, path = self._connection, self._connection._network_paths[0]
        datagrams = connection.keys.seal(
            connection._peer_cid.cid,
            connection._packet_number,
            self._payloads,
            spin_bit=connection._spin_bit,
        )
        connection._packet_number += len(datagrams)
        if connection._loss.on_usual_sent(self._packets, connection.space):
            connection.note_eliciting_sent(self._now)
        address = path.addr
        path.bytes_sent += sum(map(len, datagrams))
        return [(each, address) for each in datagrams]


def ack_frame(received: RangeSet, delay: int) -> bytes:
    """Return an ACK frame of all ranges (RFC 9000, section 19.3). aioquic keeps 64 ranges, which
    fit into the smallest packet.
    """
    newest = received[-1]
    parts = [
        _ACK,
        varint(newest.stop - 1),
        varint(delay),
        varint(len(received) - 1),
        varint(newest.stop - 1 - newest.start),
    ]
    above = newest.start
    for number in range(len(received) - 2, -1, -1):
        each = received[number]
        parts += (varint(above - each.stop - 1), varint(each.stop - each.start - 1))
        above = each.start
    return b"".join(parts)
