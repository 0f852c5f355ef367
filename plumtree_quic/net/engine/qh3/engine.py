"""The qh3 packet engine: an adapter for qh3's Rust core, which handles all 1-RTT packets.

aioquic still processes long header packets, and with them TLS, the transport parameters and their
validation. Every short header packet goes to the core.

The core is a private API of qh3 2.1.2, designed for qh3's own connection class. This module and
send_queue.py add lane priorities, delayed ACKs, and limits on table sizes and address changes.
docs/security.md lists the protections that cannot be added from outside the core.
"""

from collections import deque
from typing import Any

from aioquic import tls
from aioquic.quic.packet import QuicErrorCode

from plumtree_quic.net.engine import (
    HANDSHAKE_PACKET_BYTES,
    Address,
    Carriage,
    ConnectionTerminated,
    DatagramFrameReceived,
    EngineEvent,
    Handover,
    PathStats,
    PingAcknowledged,
    StreamDataReceived,
    StreamReset,
    limits,
)
from plumtree_quic.net.engine.limits import (
    ACK_DELAY_S,
    ACK_EARLY_S,
    ACK_EVERY_BYTES,
    ACK_EVERY_PACKETS,
    SENT_PACKETS_MAX,
    plain,
)
from plumtree_quic.net.engine.qh3.core import failed, make_core
from plumtree_quic.net.engine.qh3.send_queue import Outbox

_LONG_HEADER = 0x80
# The core delays the ACK of a single packet by 1 ms. We advance its clock by that much when
# sending, so that the ACK is piggybacked.
CORE_ACK_DELAY_S = 0.001_001
# A larger packet contains more than ACKs. If it produces no event, it arrived out of order.
ACK_ONLY_BYTES_MAX = 100
TABLES_CHECKED_EVERY = 1_024
CLOSING_PTOS = 3
# Limit on the peer's address changes.
MOVES_MAX = 2
# After a loss, wait this long before checking whether everything has been acknowledged.
AGAIN_S = 0.001
# Allowance for floating-point rounding in the core's timers.
ROUNDING_S = 1e-6
# With more outstanding packets than this, send a PING so that the peer acknowledges them.
SENT_PACKETS_ASKED = 512
# Suspect an MTU black hole after this many PTOs and this many seconds without an ACK.
STUCK_PROBES, STUCK_S = 3, 0.8
_TABLE_UID = 3


class CoreEngine:
    """The qh3 packet engine."""

    name = "qh3"
    # The core does not count these; see `is_black_holed`.
    large_losses = 0

    def __init__(self, handover: Handover, path_settings: Carriage, now: float) -> None:
        self._handshake = handover.handshake
        self.peer_id = handover.handshake.peer_id
        self.reads_names = handover.handshake.reads_names
        self.dialler_is_first = handover.handshake.dialler_is_first
        self.peer_not_after = handover.handshake.peer_not_after
        self.peer_certificates = handover.handshake.peer_certificates
        self.key_exchange = handover.handshake.key_exchange
        self.report = handover.handshake.report
        self.failure = handover.handshake.failure
        self._confirm_handshake = handover.confirm
        self._is_confirmed = handover.is_confirmed
        self._is_client = handover.is_client
        self._initial_rtt_s = handover.settings.initial_rtt_s
        self._peer_ack_delay_s = handover.peer_limits.ack_delay_s
        # `_new_address` is the most recent source address that differed from the peer's.
        self._peer = self._newcomer = handover.address
        self._cids = [handover.connection_id]
        self._core = make_core(handover, path_settings, now)
        self._outbox = Outbox(self._core, is_client=self._is_client)
        self._events: deque[EngineEvent] = deque()
        self._now = now
        self._packet_max = path_settings.packet_bytes
        # True if the core must be polled, regardless of its counters.
        self._is_due = True
        # Packets and bytes received since the last transmit.
        self._unanswered = self._unanswered_bytes = 0
        self._ack_at: float | None = None
        self._again_at: float | None = None
        self._in_flight = 0
        self._is_heard = not self._is_client
        self.address_changes = 0
        # How the connection ended, and when the closing or draining period ends. Tracked here
        # because the core would restart that period with every packet.
        self._end: ConnectionTerminated | None = None
        self.close_is_due = False
        self._ends_at: float | None = None
        self.terminated = False
        self._sent = self._keyed_packets = 0
        self._keyed_since = now
        self._key_phase = 0
        self._is_rekey_due = False
        self._looked_at = TABLES_CHECKED_EVERY
        self._answered_at = now
        self.fresh_at = 0.0
        self._drain()

    # --- receiving --------------------------------------------------------------------------------

    def receive_datagram(self, data: bytes, addr: Address, now: float) -> None:
        """See `Engine`. Events stay in the core until `next_event`, which merges stream data."""
        if data and data[0] & _LONG_HEADER:
            self._is_due = True
            self._handshake.receive_datagram(data, addr, now)
            self._follow_handshake()
            return
        if addr != self._peer and self._is_client:
            # A client only accepts packets from the address it dialed.
            return
        core = self._core
        self._now = now
        try:
            size = len(data)
            report = core.receive_datagram(data, addr, now)
            self._note_received(1, size)
            if not report[5] and size > ACK_ONLY_BYTES_MAX and not core.has_events:
                # The packet follows a gap. Acknowledge it immediately to signal the loss to the
                # sender.
                self._is_due = True
            if addr != self._peer:
                self._newcomer = addr
                self._drain()
        except BaseException as error:
            raise failed("receiving", error)

    def receive_run(self, batch: bytes, size: int, now: float) -> bool:
        """See `Engine`."""
        self._now = now
        try:
            report = self._core.receive_gro_buffer(batch, size, self._peer, now)
            self._note_received(report[0], len(batch))
            if not report[5] and size > ACK_ONLY_BYTES_MAX and not self._core.has_events:
                self._is_due = True
            return not report[4]
        except BaseException as error:
            raise failed("receiving", error)

    def _note_received(self, packets: int, size: int) -> None:
        now = self._now
        self._unanswered += packets
        self._unanswered_bytes += size
        if self._ack_at is None:
            self._ack_at = now + ACK_DELAY_S
        if self._in_flight:
            in_flight = self._core.bytes_in_flight
            if in_flight < self._in_flight:
                # Between transmits, only ACKs reduce the bytes in flight.
                self._in_flight = in_flight
                self.fresh_at = self._answered_at = now
                if not in_flight:
                    self._outbox.note_none_in_flight()

    def next_event(self) -> EngineEvent | None:
        """See `Engine`."""
        queue = self._events
        if not queue:
            if not self._core.has_events:
                return None
            try:
                self._drain()
            except BaseException as error:
                raise failed("receiving", error)
            if not queue:
                return None
        return queue.popleft()

    def _drain(self) -> None:
        next_event, queue = self._core.next_event, self._events
        while (event := next_event()) is not None:
            kind = event[0]
            if kind == "stream_data":
                queue.append(StreamDataReceived(event[2], event[3], event[1]))
            elif kind == "datagram":
                queue.append(DatagramFrameReceived(event[1]))
            else:
                self._on_rare(kind, event)

    def _on_rare(self, kind: str, event: tuple[Any, ...]) -> None:
        match kind:
            case "ping_acknowledged":
                self.fresh_at = self._answered_at = self._now
                self._events.append(PingAcknowledged(event[1]))
            case "handshake_done":
                if not self._is_confirmed:
                    self._is_confirmed = True
                    self._confirm_handshake()
                self._core.handshake_confirmed()
            case "connection_id_issued":
                self._cids.append(event[1])
            case "connection_id_retired":
                self._cids.remove(event[1])
            case "peer_migration":
                self._on_moved()
            case "path_validated":
                self._peer = self._address(self._core.active_path[2])
            case "crypto_data":
                # No post-handshake TLS messages are allowed: neither tickets nor new certificates.
                unexpected = QuicErrorCode.CRYPTO_ERROR + tls.AlertDescription.unexpected_message
                self.close(unexpected, 0x06, "no message was expected")
            case "stream_reset" | "stop_sending":
                self._events.append(StreamReset(event[2], event[1]))
            case "peer_closed":
                self._note_end(event[2], event[3], event[4])
            case "protocol_error":
                self._is_due = self.close_is_due = True
                self._note_end(event[1], event[2], event[3].encode())
            case "connection_terminated":
                self.terminated = True
                self._events.append(self._note_end(event[1], event[2], event[3]))

    def _note_end(self, code: int, frame_type: int | None, reason: bytes) -> ConnectionTerminated:
        """Record and return how the connection ended. The first reason wins."""
        if self._end is None:
            phrase = plain(reason.decode("utf8", "replace"))
            self._end = ConnectionTerminated(code, frame_type, phrase)
        return self._end

    def _follow_handshake(self) -> None:
        """End the connection if the handshake connection has ended.

        The server can still reject the client's certificate after the client has completed its
        handshake.
        """
        if self._end is None and self._handshake.ended:
            self._end = self._handshake.close_event
            self.failure = self._handshake.failure
            self.close_is_due = self._handshake.close_is_due

    def _on_moved(self) -> None:
        """Close the connection before the peer reaches a fifth address.

        The core keeps the first four addresses forever and ignores packets from any other.
        """
        self.address_changes += 1
        if self.address_changes > MOVES_MAX:
            self.close(QuicErrorCode.PROTOCOL_VIOLATION, 0, "too many addresses")

    # --- sending ----------------------------------------------------------------------------------

    def datagrams_to_send(self, now: float) -> list[tuple[bytes, Address]]:
        """See `Engine`."""
        self._now = now
        out: list[tuple[bytes, Address]] = []
        try:
            if not self._is_confirmed:
                self._is_due = True
                out = self._handshake.datagrams_to_send(now)
                self._follow_handshake()
            send_queue = self._outbox
            if self._end is not None:
                self._send_close(now, out)
            elif (
                self._is_due
                or send_queue.queued
                or send_queue.datagrams
                or self._is_answer_due(now)
            ):
                self._transmit(now, out)
        except BaseException as error:
            raise failed("sending", error)
        return out

    def _send_close(self, now: float, out: list[tuple[bytes, Address]]) -> None:
        if self._ends_at is None:
            self._ends_at = now + CLOSING_PTOS * self.path().pto_s
        self._poll(now, out)
        self.close_is_due = False

    def _is_answer_due(self, now: float) -> bool:
        if not self._unanswered:
            return False
        return (
            self._unanswered >= ACK_EVERY_PACKETS
            or self._unanswered_bytes >= ACK_EVERY_BYTES
            or (self._ack_at is not None and self._ack_at <= now + ACK_EARLY_S)
            or self._outbox.is_losing
            or self._core.get_send_buffer_size() > 0
        )

    def _transmit(self, now: float, out: list[tuple[bytes, Address]]) -> None:
        core, before = self._core, len(out)
        window_open = core.bytes_in_flight + self._packet_max <= core.congestion_window
        if self._unanswered and window_open:
            # Piggyback the ACK. Otherwise the core would send it 1 ms later in a separate packet.
            core.handle_timer(now + CORE_ACK_DELAY_S)
        if (
            self._is_rekey_due
            or self._sent - self._keyed_packets >= limits.KEY_UPDATE_PACKETS
            or now - self._keyed_since >= limits.KEY_UPDATE_S
        ):
            self._update_keys(now)
        if self._is_due or self._outbox.is_losing:
            # Retransmissions go first.
            self._poll(now, out)
        if self._outbox.hand_over(self._packet_max):
            self._poll(now, out)
            while self._outbox.hand_over(self._packet_max):
                self._poll(now, out)
        elif not self._is_due:
            self._poll(now, out)
        self._after_transmit(core, now, len(out) - before)

    def _poll(self, now: float, out: list[tuple[bytes, Address]]) -> None:
        poll, peer = self._core.poll_transmit, self._peer
        while True:
            try:
                datagram = poll(now)
            except RuntimeError as error:
                # The core raises this when a packet exceeds the anti-amplification limit of an
                # unvalidated address. The packet stays queued.
                if "capacity" not in str(error):
                    raise
                return
            if datagram is None:
                return
            destination = datagram[1]
            out.append((datagram[0], peer if destination == peer else self._address(destination)))

    def _address(self, core_address: Any) -> Address:
        """Map an address from the core back to the socket's, which may be a ReturnAddress."""
        address = (core_address[0], core_address[1])
        return self._newcomer if address == self._newcomer else address

    def _after_transmit(self, core: Any, now: float, sent: int) -> None:
        self._is_due = False
        self._unanswered = self._unanswered_bytes = 0
        self._ack_at = None
        in_flight = core.bytes_in_flight
        if not self._in_flight:
            self._answered_at = now
        self._in_flight = in_flight
        window_open = in_flight + self._packet_max <= core.congestion_window
        was_recovering = self._outbox.note_sent(is_open=window_open)
        # A link may be waiting for the final ACK, which the core reports late after a loss.
        self._again_at = now + AGAIN_S if was_recovering and not self._outbox.is_behind else None
        if was_recovering and not in_flight:
            # This could not be recorded earlier, while lost data might still have been missing.
            self._outbox.note_none_in_flight()
        if not sent:
            return
        self._sent += sent
        if sent > 1:
            # The core may have discovered a larger path MTU.
            self._packet_max = core.active_path[5]
        if self._sent >= self._looked_at:
            self._check_tables()

    def _check_tables(self) -> None:
        self._looked_at = self._sent + TABLES_CHECKED_EVERY
        outstanding = len(self._core.outstanding_application_packets)
        if outstanding > SENT_PACKETS_MAX:
            self.close(QuicErrorCode.INTERNAL_ERROR, 0, "table limit")
        elif outstanding > SENT_PACKETS_ASKED:
            # ACK-only packets stay in the table until a later packet is acknowledged.
            self._core.send_ping(_TABLE_UID)
            self._is_due = True

    def acknowledge_now(self) -> None:
        """See `Engine`."""
        self._is_due = True

    def ping(self, uid: int) -> None:
        """See `Engine`."""
        try:
            self._core.send_ping(uid)
        except RuntimeError:
            # The connection has just ended, which the next event will report.
            return
        self._is_due = True

    def probe_packet_size(self, size: int, uid: int) -> None:
        """Send a plain PING with `uid`. The core runs its own path MTU discovery."""
        del size
        self.ping(uid)

    def set_packet_size(self, size: int) -> None:
        """Do nothing. The core sets its own packet size; see also `is_black_holed`."""

    def rekey(self) -> None:
        """Request a key update at the next permitted time."""
        self._is_rekey_due = self._is_due = True

    def _update_keys(self, now: float) -> None:
        if self.key_phase != self._key_phase:
            # A peer-initiated update also resets our limits, which are the same on both sides.
            self._note_keys(now)
        elif self._is_confirmed:
            self.rekey()
            try:
                self._core.request_key_update()
            except (ValueError, RuntimeError):
                # The previous update is not confirmed yet.
                return
            self._note_keys(now)

    def _note_keys(self, now: float) -> None:
        self._keyed_since, self._keyed_packets = now, self._sent
        self._key_phase = self.key_phase
        self._is_rekey_due = False

    def close(
        self, error_code: int = 0, frame_type: int | None = None, reason_phrase: str = ""
    ) -> None:
        """See `Engine`."""
        if self._end is not None:
            return
        if not self._is_confirmed:
            self._handshake.close(error_code, frame_type, reason_phrase)
        reason = plain(reason_phrase)
        kind = None if frame_type is None else int(frame_type)
        self._core.close(int(error_code), kind, reason.encode())
        self._end = ConnectionTerminated(error_code, frame_type, reason)
        self.close_is_due = self._is_due = True

    # --- timers and state -------------------------------------------------------------------------

    def get_timer(self) -> float | None:
        """See `Engine`."""
        if self._end is not None:
            # None until the CONNECTION_CLOSE has been sent.
            return self._ends_at
        due = None if self._is_confirmed else self._handshake.get_timer()
        timer = self._core.get_timer() if self._is_heard or self._may_look_at_clock() else None
        if timer is not None:
            kind, fires_at = timer
            if kind == "ack_application":
                fires_at = self._now + ACK_DELAY_S if self._ack_at is None else self._ack_at
            due = fires_at if due is None else min(due, fires_at)
        if self._again_at is not None:
            due = self._again_at if due is None else min(due, self._again_at)
        return due

    def _may_look_at_clock(self) -> bool:
        """Whether the core's timers may run, which on a client requires a first received packet.

        If a PTO fired before that, the core would stay at 1,200-byte packets forever and fail on
        larger frames.
        """
        if not self._is_heard:
            self._is_heard = self._core.received_authenticated_packet
        return self._is_heard

    def handle_timer(self, now: float) -> None:
        """See `Engine`."""
        self._now = now
        self._is_due = True
        if self._end is not None:
            if not self.terminated and self._ends_at is not None and self._ends_at <= now:
                self.terminated = True
                self._events.append(self._end)
            return
        if not self._is_confirmed:
            self._handshake.handle_timer(now)
            self._follow_handshake()
        if not self._may_look_at_clock():
            return
        try:
            self._core.handle_timer(now)
            self._in_flight = self._core.bytes_in_flight
            self._drain()
        except BaseException as error:
            raise failed("timer handling", error)

    def probe(self) -> None:
        """See `Engine`. Bypasses the core's exponential PTO backoff."""
        core = self._core
        timer = core.get_timer()
        if timer is not None and timer[0] == "ack_application":
            # The core reports only one timer, and this one masks the others.
            core.handle_timer(timer[1] + ROUNDING_S)
            timer = core.get_timer()
        if timer is not None and timer[0] == "loss_detection":
            core.handle_timer(timer[1] + ROUNDING_S)
        self._is_due = True

    @property
    def key_phase(self) -> int:
        """The Key Phase bit of outgoing packets, which flips with each key update."""
        return int(self._core.send_key_phase)

    @property
    def is_stuck(self) -> bool:
        """See `Engine`."""
        core = self._core
        return (
            core.pto_count >= STUCK_PROBES
            and self._now - self._answered_at >= STUCK_S
            and core.active_path[5] > HANDSHAKE_PACKET_BYTES
        )

    def path(self) -> PathStats:
        """See `Engine`."""
        core = self._core
        rtt_s = core.smoothed_rtt or 0.0
        return PathStats(
            rtt_s=rtt_s,
            pto_s=3 * (rtt_s or self._initial_rtt_s) + self._peer_ack_delay_s,
            bytes_in_flight=core.bytes_in_flight,
            window_bytes=core.congestion_window,
            sent=self._sent,
            lost=core.loss_total,
            fresh_at=self.fresh_at,
        )

    @property
    def connection_ids(self) -> list[bytes]:
        """See `Engine`."""
        return self._cids

    def get_peer_address(self) -> Address:
        """See `Engine`."""
        return self._peer

    # --- streams and datagrams --------------------------------------------------------------------

    def send_stream_data(self, stream_id: int, data: bytes) -> None:
        """See `Engine`."""
        self._outbox.write(stream_id, data)

    def send_datagram_frame(self, data: bytes) -> None:
        """See `Engine`."""
        self._outbox.datagrams.append(data)

    def pending_datagrams(self) -> int:
        """See `Engine`."""
        return len(self._outbox.datagrams)

    def drop_pending_datagrams(self) -> None:
        """See `Engine`."""
        self._outbox.datagrams.clear()

    def acknowledged_bytes(self, stream_id: int) -> int:
        """See `Engine`. The value is approximate; see `SendQueue.acknowledged`."""
        return self._outbox.acknowledged(stream_id)

    def unacknowledged_bytes(self) -> int:
        """See `Engine`."""
        return self._outbox.unacknowledged()

    # --- closing ----------------------------------------------------------------------------------

    @property
    def close_event(self) -> ConnectionTerminated | None:
        """See `Engine`."""
        if self._end is None and self._core is not None and self._core.has_events:
            self._drain()
        return self._end

    @property
    def ended(self) -> bool:
        """See `Engine`."""
        return self.close_event is not None

    def release(self) -> None:
        """See `Engine`."""
        try:
            path, unacked = self.path(), self.unacknowledged_bytes()
            acknowledged = {sid: self.acknowledged_bytes(sid) for sid in self._outbox.lanes}
        except BaseException as error:
            failed("releasing the connection", error)
            path, unacked, acknowledged = PathStats(0.0, 0.0, 0, 0, self._sent, 0, 0.0), 0, {}
        self._handshake.release()
        vars(self).update(
            path=lambda: path,
            unacknowledged_bytes=lambda: unacked,
            acknowledged_bytes=lambda stream_id: acknowledged.get(stream_id, 0),
            _core=None,
            _outbox=None,
            _events=deque(),
            terminated=True,
        )
