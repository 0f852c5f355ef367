"""The packet engine aioquic: a guarded connection with a short way for the usual packets.

aioquic takes a packet through some hundred calls. Nearly every packet of a busy connection holds
the next bytes of a stream, or an acknowledgement. This engine reads and writes those itself, many
at once (reading.py, writing.py), and leaves all other packets to aioquic.
"""

from collections import deque
from math import nextafter
from operator import attrgetter
from typing import Any

from aioquic import tls
from aioquic.buffer import Buffer
from aioquic.quic import connection as quic
from aioquic.quic import events
from aioquic.quic.crypto import CryptoError
from aioquic.quic.packet import QuicFrameType, QuicPacketType
from aioquic.quic.packet_builder import QuicDeliveryState, QuicPacketBuilder
from aioquic.quic.rangeset import RangeSet

from plumtree_quic.errors import LocalProtocolError
from plumtree_quic.net.engine import (
    CONNECTION_ID_BYTES,
    Address,
    ConnectionTerminated,
    DatagramFrameReceived,
    Engine,
    EngineEvent,
    EngineFailed,
    HandshakeCompleted,
    PathStats,
    PingAcknowledged,
    StreamDataReceived,
    StreamReset,
)
from plumtree_quic.net.engine.aioquic.ack_ranges import Arrivals
from plumtree_quic.net.engine.aioquic.connection import TABLES_CHECKED_EVERY, GuardedConnection
from plumtree_quic.net.engine.aioquic.fast_read import Gathered, read_usual
from plumtree_quic.net.engine.aioquic.fast_write import write_usual
from plumtree_quic.net.engine.aioquic.keys import PacketKeys
from plumtree_quic.net.engine.aioquic.recovery import Recovery
from plumtree_quic.net.engine.aioquic.tls import TlsRemains
from plumtree_quic.net.engine.limits import (
    ACK_DELAY_S,
    ACK_EARLY_S,
    ACK_EVERY_BYTES,
    ACK_EVERY_PACKETS,
)

# After so many packets with nothing but acknowledgements, a PING makes the peer acknowledge them.
ACK_ONLY_PACKETS_PER_PING = 64
# After a gap each of this many packets is acknowledged at once: with the third one the sender knows
# that a packet was lost.
ACK_AFTER_GAP_PACKETS = 3
_SHORT_HEADER_BYTES = 1 + CONNECTION_ID_BYTES
# The header is followed by a packet number and a tag, and at least as many bytes as header
# protection samples (RFC 9001, section 5.4.2).
_SHORT_PACKET_BYTES_MIN = _SHORT_HEADER_BYTES + 4 + 16
_FORM_BITS, _SHORT_FORM, _SPIN_BIT, _RESERVED_BITS = 0xC0, 0x40, 0x20, 0x18

# What streams are sorted by.
_STREAM_ID = attrgetter("stream_id")

_REMAINS = (
    "_close_event",
    "_close_pending",
    "_handshake_complete",
    "address_changes",
    "fresh_at",
)
"""Attributes that a released connection keeps."""

_TRANSLATIONS: dict[type, Any] = {
    events.StreamDataReceived: StreamDataReceived,
    events.StreamReset: StreamReset,
    events.StopSendingReceived: StreamReset,
    events.DatagramFrameReceived: DatagramFrameReceived,
    events.PingAcknowledged: PingAcknowledged,
    events.ConnectionTerminated: ConnectionTerminated,
}
"""The interface's event for each of aioquic's, which has the same fields."""


class AioquicEngine(GuardedConnection):
    """The packet engine aioquic.

    Attributes:
        space, keys: packet space and keys of 1-RTT packets. Each packet needs both a dozen times,
            and aioquic looks them up by epoch.
        gathered: events, with stream data that came packet by packet joined.
        ack_only: packets in a row that held nothing but acknowledgements.
        received_since_ack, received_bytes_since_ack: what has come since the last acknowledgement.
    """

    name = "aioquic"
    # The link makes packets smaller when large ones are lost.
    is_stuck = False

    def __init__(self, **parts: Any) -> None:
        self._queue: list[Any] = []
        self.received_since_ack = 0
        self.received_bytes_since_ack = 0
        self._is_awaited = False
        self.ack_only = 0
        self._heard_at = 0.0
        self._size_probes: list[tuple[int, int]] = []
        super().__init__(**parts)
        self.gathered = Gathered(self._events)
        self._loss._logger = None
        self._loss.__class__ = Recovery
        self._loss.adopt()
        self._ack_delay = ACK_DELAY_S

    def _initialize(self, peer_cid: bytes) -> None:
        super()._initialize(peer_cid)
        self.space: Any = self._spaces[tls.Epoch.ONE_RTT]
        self._arrivals = Arrivals(self.space)
        keys: Any = self._cryptos[tls.Epoch.ONE_RTT]
        keys.__class__ = PacketKeys
        keys.adopt()
        self.keys: PacketKeys = keys

    # --- receiving --------------------------------------------------------------------------------

    def _take_datagram(self, data: bytes, addr: Address, now: float) -> None:
        """Nearly every datagram is one 1-RTT packet on the one path. aioquic takes all others."""
        self.received_since_ack += 1
        self.received_bytes_since_ack += len(data)
        if not self._takes_short(data, addr):
            if self._handshake_confirmed:
                self._arrivals.hand_over()
            super()._take_datagram(data, addr, now)
            return
        try:
            opened = self.keys.decrypt_packet(
                data, _SHORT_HEADER_BYTES, self.space.expected_packet_number
            )
        except CryptoError:
            return
        self._take_packet(*opened, now)

    def receive_run(self, run: bytes, size: int, now: float) -> bool:
        """As `Engine`. Checks address and state once for all packets."""
        address = self._network_paths[0].addr
        packets = [run[at : at + size] for at in range(0, len(run), size)]
        if (
            not self._takes_short(packets[0], address)
            or not (self._is_client or self._known_addresses)
            # The last packet may be shorter than the others, and too short to be genuine.
            or min(size, len(packets[-1])) < _SHORT_PACKET_BYTES_MIN
            or any(each[1:_SHORT_HEADER_BYTES] != self.host_cid for each in packets)
        ):
            return False
        before = self._received // TABLES_CHECKED_EVERY
        self._received += len(packets)
        self.received_since_ack += len(packets)
        self.received_bytes_since_ack += len(run)
        keys, space = self.keys, self.space
        try:
            masks = keys.masks(packets, _SHORT_HEADER_BYTES)
            for data, mask in zip(packets, masks, strict=True):
                try:
                    opened = keys.open_packet(
                        data, _SHORT_HEADER_BYTES, space.expected_packet_number, mask
                    )
                except CryptoError:
                    continue
                self._take_packet(*opened, now)
                if self._close_event is not None:
                    # The rest came after the end of the connection.
                    break
        except Exception as error:
            raise EngineFailed(f"receiving failed: {error!r}"[:200])
        if self._received // TABLES_CHECKED_EVERY != before:
            self._check_tables()
        return True

    def _takes_short(self, data: bytes, addr: Address) -> bool:
        """Whether this is a 1-RTT packet on the one validated path of a connection that is up."""
        if (
            not self._handshake_confirmed
            or self._state is not quic.QuicConnectionState.CONNECTED
            or self._close_pending
            or len(self._network_paths) != 1
            or data[1:_SHORT_HEADER_BYTES] != self.host_cid
            or data[0] & _FORM_BITS != _SHORT_FORM
        ):
            return False
        path = self._network_paths[0]
        return bool(path.addr == addr and path.is_validated)

    def _take_packet(self, header: bytes, payload: bytes, number: int, now: float) -> None:
        """Process the content of a 1-RTT packet."""
        space, arrivals = self.space, self._arrivals
        if number == arrivals.following:
            arrivals.following = number + 1
        elif not arrivals.take(number):
            return
        if header[0] & _RESERVED_BITS:
            self.close(quic.QuicErrorCode.PROTOCOL_VIOLATION, 0, "reserved bits must be zero")
            return
        if number > space.largest_received_packet:
            space.expected_packet_number = number + 1
            space.largest_received_packet = self._spin_highest_pn = number
            space.largest_received_time = now
            self._spin_bit = (header[0] & _SPIN_BIT != 0) != self._is_client
        read, is_ack_eliciting = read_usual(self, payload, now)
        if read < len(payload) or not read:
            context = quic.QuicReceiveContext(
                tls.Epoch.ONE_RTT, self.host_cid, self._network_paths[0], None, now, None
            )
            try:
                must_answer, _ = self._payload_received(context, payload[read:])
            except quic.QuicConnectionError as error:
                self.close(error.error_code, error.frame_type, error.reason_phrase)
            if self.ended:
                return
            is_ack_eliciting = is_ack_eliciting or must_answer
        if self._heard_at != now or self._ack_eliciting_sent_since_receipt:
            # The idle timer restarts once for packets that come together.
            self._heard_at = now
            self._close_at = now + self._idle_timeout()
            self._ack_eliciting_sent_since_receipt = False
        if is_ack_eliciting and space.ack_at is None:
            space.ack_at = now + self._ack_delay

    def take_ack(self, ranges: RangeSet, delay_s: float, now: float) -> None:
        """Process the acknowledged ranges of a frame that was already checked."""
        space = self.space
        before = len(space.sent_packets)
        self._loss.on_ack_received(ack_rangeset=ranges, ack_delay=delay_s, now=now, space=space)
        if len(space.sent_packets) < before:
            self.fresh_at = now

    def _handle_ack_frame(self, context: Any, frame_type: int, buf: Buffer) -> None:
        sent = self._spaces[context.epoch].sent_packets
        before = len(sent)
        super()._handle_ack_frame(context, frame_type, buf)
        if len(sent) < before:
            self.fresh_at = context.time

    def next_event(self) -> EngineEvent | None:  # type: ignore[override]
        """As `Engine`."""
        queue = self._events
        if queue:
            self.gathered.settle()
        while queue:
            event = queue.popleft()
            kind = type(event)
            if kind is StreamDataReceived:
                return event  # type: ignore[no-any-return]
            if kind is events.HandshakeCompleted:
                return HandshakeCompleted(self._carrier())
            if kind in _TRANSLATIONS:
                return _TRANSLATIONS[kind](**vars(event))  # type: ignore[no-any-return]
        return None

    def _carrier(self) -> Engine:
        """The engine that carries packets once the handshake is complete."""
        return self

    # --- sending ----------------------------------------------------------------------------------

    def datagrams_to_send(self, now: float) -> list[tuple[bytes, Address]]:
        """As `Engine`."""
        try:
            if self._handshake_complete:
                self._before_send(now)
                if self._has_usual_alone():
                    return write_usual(self, now)
            datagrams: list[tuple[bytes, Address]] = super().datagrams_to_send(now)
            if (
                self._size_probes
                and self._handshake_confirmed
                and not self.ended
                # Large packets never go to an address that is not proved.
                and self._network_paths[0].is_validated
            ):
                datagrams += self._send_size_probes(now)
        except Exception as error:
            raise EngineFailed(f"sending failed: {error!r}"[:200])
        return datagrams

    def _before_send(self, now: float) -> None:
        self._arrivals.settle()
        space = self.space
        if space.ack_at is None:
            self.received_since_ack = self.received_bytes_since_ack = 0
        elif (
            self.received_since_ack >= ACK_EVERY_PACKETS
            or self.received_bytes_since_ack >= ACK_EVERY_BYTES
            or self._is_awaited
            or (len(space.ack_queue) > 1 and len(space.ack_queue[-1]) <= ACK_AFTER_GAP_PACKETS)
            or space.ack_at <= now + ACK_EARLY_S
        ):
            # A new gap is reported at once, because it tells the sender of a loss.
            space.ack_at = now
        self._is_awaited = False
        if not self._handshake_confirmed:
            return
        self.keys.keep_fresh(
            now,
            self._packet_number,
            self.space.largest_acked_packet,
            self._loss.get_probe_timeout,
        )

    def _has_usual_alone(self) -> bool:
        """Whether there is nothing to send but stream data and an acknowledgement."""
        if (
            not self._handshake_confirmed
            or self._close_pending
            or self._size_probes
            or self._state is not quic.QuicConnectionState.CONNECTED
            or len(self._network_paths) != 1
        ):
            return False
        self._raise_limits()
        path = self._network_paths[0]
        if (
            self._limits_due
            or self._datagrams_pending
            or self._ping_pending
            or self._probe_pending
            or self.ack_only >= ACK_ONLY_PACKETS_PER_PING
            or not path.is_validated
            or path.remote_challenges
            or self._handshake_done_pending
            or self._retire_connection_ids
            or self._streams_blocked_pending
        ):
            return False
        # Loops are faster than generators here, and every turn of a link runs them.
        for cid in self._host_cids:
            if not cid.was_sent:
                return False
        for stream in self.lanes:
            sender = stream.sender
            if sender.reset_pending or sender._buffer_fin is not None:
                return False
        self._pacing_at = None
        return True

    def _write_application(self, builder: Any, network_path: Any, now: float) -> None:
        """Write packets that hold more than stream data and an acknowledgement."""
        self._raise_limits()
        space = self.space
        if space.ack_at is not None and (
            space.ack_at <= now or self._loss._pacer.next_send_time(now=now) is None
        ):
            # An acknowledgement rides along even if it is not due (RFC 9000, section 13.2.1).
            # aioquic does not pace one that was due before now.
            space.ack_at = nextafter(now, 0.0)
        if self.ack_only >= ACK_ONLY_PACKETS_PER_PING:
            # Without it a peer never has to acknowledge, and our table of sent packets grows.
            self._probe_pending = True
            self.ack_only = 0
        super()._write_application(builder, network_path, now)
        # Pacing may have kept the new limits back.
        self._limits_due = self._limits_due and self._pacing_at is not None

    # aioquic serves streams round robin, but the streams of a link are lanes, and lanes are
    # priorities. A link opens them in that order, so the lowest stream id is the most urgent.

    @property
    def _streams_queue(self) -> list[Any]:
        queue = self._queue
        queue.sort(key=_STREAM_ID)
        return queue

    @_streams_queue.setter
    def _streams_queue(self, value: list[Any]) -> None:
        self._queue = value

    def note_eliciting_sent(self, now: float) -> None:
        """Restart the idle timer with the first packet after a receipt that the peer must
        acknowledge (RFC 9000, section 10.1).
        """
        if not self._ack_eliciting_sent_since_receipt:
            self._close_at = now + self._idle_timeout()
            self._ack_eliciting_sent_since_receipt = True

    def acknowledge_now(self) -> None:
        """As `Engine`."""
        self._is_awaited = True

    # --- keys, path and time ----------------------------------------------------------------------

    def handle_timer(self, now: float) -> None:
        """As `Engine`."""
        try:
            super().handle_timer(now)
        except Exception as error:
            raise EngineFailed(f"a timer failed: {error!r}"[:200])

    @property
    def key_phase(self) -> int:
        """Changes with each update of the keys that encrypt our packets."""
        return int(self.keys.key_phase)

    def path(self) -> PathStats:
        """As `Engine`."""
        loss = self._loss
        return PathStats(
            rtt_s=loss._rtt_smoothed,
            pto_s=loss.get_probe_timeout(),
            bytes_in_flight=loss.bytes_in_flight,
            window_bytes=loss.congestion_window,
            sent=self._packet_number,
            lost=loss.lost,
            fresh_at=self.fresh_at,
        )

    def ping(self, uid: int) -> None:
        """As `Engine`."""
        self.send_ping(uid)

    def set_packet_size(self, size: int) -> None:
        """As `Engine`. Larger packets during the handshake could block it for ever."""
        if not self._handshake_complete:
            raise LocalProtocolError("the packet size is 1,200 until the handshake is complete")
        self._max_datagram_size = size
        congestion: Any = self._loss._cc
        congestion._max_datagram_size = size
        # RFC 9002, section 7.2: the initial window for this packet size.
        initial = min(10 * size, max(14_720, 2 * size))
        congestion.congestion_window = max(congestion.congestion_window, initial)
        self._loss._pacer._max_datagram_size = size

    def probe_packet_size(self, size: int, uid: int) -> None:
        """As `Engine`. A lost probe is not sent again (RFC 8899, section 4.1)."""
        self._size_probes.append((size, uid))

    def _send_size_probes(self, now: float) -> list[tuple[bytes, Address]]:
        datagrams: list[tuple[bytes, Address]] = []
        for size, uid in self._size_probes:
            builder = QuicPacketBuilder(
                host_cid=self.host_cid,
                is_client=self._is_client,
                max_datagram_size=size,
                packet_number=self._packet_number,
                peer_cid=self._peer_cid.cid,
                spin_bit=self._spin_bit,
                version=quic.QuicProtocolVersion.VERSION_1,
            )
            number = self._packet_number
            self._loss.size_probes.add(number)
            builder.start_packet(QuicPacketType.ONE_RTT, self.keys)
            builder.start_frame(
                QuicFrameType.PING, handler=self._on_size_probe, handler_args=(uid, number)
            )
            padding = builder.start_frame(QuicFrameType.PADDING)
            padding.push_bytes(bytes(builder.remaining_buffer_space))
            datagrams += self._flush_builder(
                builder, self._network_paths[0], self._peer_cid.cid, now
            )
        self._size_probes.clear()
        return datagrams

    def _on_size_probe(self, delivery: QuicDeliveryState, uid: int, number: int) -> None:
        self._loss.size_probes.discard(number)
        if delivery is QuicDeliveryState.ACKED:
            self._events.append(events.PingAcknowledged(uid=uid))

    @property
    def large_losses(self) -> int:
        """As `Engine`."""
        return int(self._loss.large_losses)

    def probe(self) -> None:
        """Never called: see `is_stuck`."""

    def release(self) -> None:
        """As `Engine`. The parts of a connection refer to one another in circles."""
        path, waiting = self.path(), self.unacknowledged_bytes()
        acknowledged = {
            stream_id: self.acknowledged_bytes(stream_id) for stream_id in self._streams
        }
        kept = {name: value for name, value in vars(self).items() if name in _REMAINS}
        context = None if self.tls is None else TlsRemains.of(self.tls)
        for space in self._spaces.values():
            # Each packet has callbacks that refer to the space.
            space.sent_packets.clear()
        vars(self).clear()
        vars(self).update(
            kept,
            tls=context,
            path=lambda: path,
            unacknowledged_bytes=lambda: waiting,
            acknowledged_bytes=lambda stream_id: acknowledged.get(stream_id, 0),
            _state=quic.QuicConnectionState.TERMINATED,
            _host_cids=[],
            _network_paths=[],
            _events=deque(),
        )
