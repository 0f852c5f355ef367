"""aioquic's connection with guards against a hostile peer.

Our TLS context checks the peer's certificate. Windows and stream limits are constants above what
was consumed, and handshake buffers and tables are bounded. Close reasons are short and fixed.

Only this package uses private names of aioquic 1.9. tests/net/engine/test_private_names.py lists
the methods that it overrides or calls, and checks that they exist.
"""

import datetime
import logging
from collections.abc import Iterable
from operator import attrgetter
from typing import Any

from aioquic import tls
from aioquic.buffer import Buffer
from aioquic.quic import connection as quic
from aioquic.quic.configuration import QuicConfiguration
from aioquic.quic.connection import QuicConnectionError
from aioquic.quic.packet import QuicFrameType, QuicTransportParameters
from aioquic.quic.packet_builder import QuicDeliveryState
from cryptography import x509

from plumtree_quic.errors import LocalProtocolError
from plumtree_quic.ids import NodeId
from plumtree_quic.net.engine import (
    Address,
    ConnectionTerminated,
    EngineFailed,
    EngineSettings,
    HandshakePolicy,
    StepResult,
)
from plumtree_quic.net.engine.aioquic.reassembly import Reassembly
from plumtree_quic.net.engine.aioquic.tls import ALPN, ALPN_NAMES, MutualTlsContext
from plumtree_quic.net.engine.limits import (
    SENT_PACKETS_MAX,
    STREAM_BUFFER_BYTES_MAX,
    plain,
)
from plumtree_quic.security.identity import Alert, CheckFailed

DATAGRAM_FRAME_BYTES_MAX = 1_200
RETRY_TOKEN_BYTES_MAX = 256
CRYPTO_AHEAD_BYTES_MAX = 32 * 1024
CRYPTO_BYTES_MAX = 64 * 1024
# One flight of our handshake messages, with our certificate chain.
FLIGHT_BYTES_MAX = 32 * 1024
ADDRESS_CHANGES_PER_MINUTE_MAX = 4
PEER_ACK_DELAY_MS_MAX = 100
# Datagrams between two looks at the tables that a peer can grow.
TABLES_CHECKED_EVERY = 64
_RESET_TOKEN_PARAMETER = 0x02

# Looking into a tuple needs no hash, and the hash of an enum is a call.
_END_STATES = tuple(quic.END_STATES)
_SILENT = logging.Logger("silent", logging.CRITICAL + 1)


def silence(connection: quic.QuicConnection) -> None:
    """Keep out of the log what aioquic writes for each packet, with text from the peer."""
    connection._logger = _SILENT  # type: ignore[assignment]


class GuardedConnection(quic.QuicConnection):
    """aioquic's connection with our TLS context, windows and guards.

    Attributes:
        lanes: the streams that we write, in the order of their ids.
        address_changes, fresh_at: as `Engine`.
    """

    _events: Any
    _loss: Any

    def __init__(
        self,
        *,
        configuration: QuicConfiguration,
        settings: EngineSettings,
        policy: HandshakePolicy,
        **roles: Any,
    ) -> None:
        self._policy = policy
        self._settings = settings
        self.lanes: list[Any] = []
        self._crypto_bytes: dict[tls.Epoch, int] = {}
        self._address_changes: list[float] = []
        self.address_changes = 0
        self._known_addresses: list[Address] = []
        self._received = 0
        self._received_when_raised = 0
        self._limits_due = False
        self.fresh_at = 0.0
        self.tls: Any = None
        super().__init__(configuration=configuration, **roles)
        silence(self)
        self._local_max_streams_bidi.value = self._local_max_streams_bidi.sent = 0
        self._local_max_streams_uni.value = self._local_max_streams_uni.sent = settings.streams_max

    def _initialize(self, peer_cid: bytes) -> None:
        super()._initialize(peer_cid)
        # aioquic has room for 16 KiB. A chain of that size needs more, with its messages.
        self._crypto_buffers[tls.Epoch.HANDSHAKE] = Buffer(capacity=FLIGHT_BYTES_MAX)
        MutualTlsContext.install(self.tls, self._policy, self._settings.key_exchanges)

    # --- what a link asks about the peer and the end ---------------------------------------------

    @property
    def peer_id(self) -> NodeId | None:
        """As `Engine`."""
        return self.tls.peer_id if self._handshake_complete and self.tls is not None else None

    @property
    def reads_names(self) -> bool:
        """As `Engine`."""
        return self.tls is not None and self.tls.alpn_negotiated != ALPN

    @property
    def dialler_is_first(self) -> bool:
        """As `Engine`."""
        return self.tls is not None and self.tls.alpn_negotiated == ALPN_NAMES

    @property
    def peer_not_after(self) -> datetime.datetime | None:
        """As `Engine`."""
        leaf = self.tls.peer_leaf if self.tls is not None else None
        return leaf.not_valid_after_utc if leaf is not None else None

    @property
    def report(self) -> list[StepResult]:
        """As `Engine`."""
        return sorted(self.tls.report, key=attrgetter("step")) if self.tls is not None else []

    @property
    def failure(self) -> CheckFailed | None:
        """As `Engine`."""
        return self.tls.failure if self.tls is not None else None

    @property
    def peer_certificates(self) -> tuple[x509.Certificate, ...]:
        """As `Engine`."""
        return tuple(self.tls.peer_certificates) if self.tls is not None else ()

    @property
    def key_exchange(self) -> str:
        """As `Engine`."""
        return self.tls.key_exchange if self.tls is not None else ""

    @property
    def connection_ids(self) -> list[bytes]:
        """As `Engine`."""
        return [each.cid for each in self._host_cids]

    @property
    def close_event(self) -> ConnectionTerminated | None:
        """As `Engine`."""
        event = self._close_event
        return None if event is None else ConnectionTerminated(**vars(event))

    @property
    def ended(self) -> bool:
        """As `Engine`."""
        return self._close_pending or self._state in _END_STATES

    @property
    def close_is_due(self) -> bool:
        """As `Engine`."""
        return self._close_pending

    @property
    def terminated(self) -> bool:
        """Whether nothing of it is left to do."""
        return self._state is quic.QuicConnectionState.TERMINATED

    def close(
        self,
        error_code: int = 0,
        frame_type: int | None = None,
        reason_phrase: str = "",
    ) -> None:
        """As `Engine`. aioquic never sends a reason that is longer than a packet."""
        super().close(
            error_code=error_code, frame_type=frame_type, reason_phrase=plain(reason_phrase)
        )

    def _receive_retry_packet(self, header: Any, packet_without_tag: bytes, now: float) -> None:
        # With a token that leaves no room in a packet we could never send again.
        if header.token is not None and len(header.token) <= RETRY_TOKEN_BYTES_MAX:
            super()._receive_retry_packet(header, packet_without_tag, now)

    def _handle_connection_close_frame(self, context: Any, frame_type: int, buf: Buffer) -> None:
        first = self._close_event is None
        super()._handle_connection_close_frame(context, frame_type, buf)
        if first and self._close_event is not None:
            self._close_event.reason_phrase = plain(self._close_event.reason_phrase)

    def _handle_crypto_frame(self, context: Any, frame_type: int, buf: Buffer) -> None:
        # Read offset and length (RFC 9000, section 19.6) before aioquic allocates memory for them.
        at = buf.tell()
        end = buf.pull_uint_var() + buf.pull_uint_var()
        buf.seek(at)
        stream = self._crypto_streams[context.epoch]
        seen = self._crypto_bytes
        seen[context.epoch] = max(seen.get(context.epoch, 0), end)
        if (
            end > stream.receiver.starting_offset() + CRYPTO_AHEAD_BYTES_MAX
            or sum(seen.values()) > CRYPTO_BYTES_MAX
        ):
            self.tls.note_failure(CheckFailed(1, Alert.DECODE_ERROR, "handshake is too long"))
            raise QuicConnectionError(
                quic.QuicErrorCode.CRYPTO_BUFFER_EXCEEDED, frame_type, "handshake is too long"
            )
        self.tls.level = context.epoch
        super()._handle_crypto_frame(context, frame_type, buf)

    def _parse_transport_parameters(
        self, extensions: Iterable[tls.Extension], from_session_ticket: bool = False
    ) -> QuicTransportParameters:
        # aioquic takes repeated parameters, and reset tokens of any length (RFC 9000, sections 7.4
        # and 18.2).
        data = dict(extensions).get(tls.ExtensionType.QUIC_TRANSPORT_PARAMETERS, b"")
        reason = _unsound_parameters(data)
        if not reason:
            parameters = super()._parse_transport_parameters(extensions, from_session_ticket)
            if (parameters.max_ack_delay or 0) > PEER_ACK_DELAY_MS_MAX:
                reason = "max_ack_delay is too large"
            elif (parameters.max_datagram_frame_size or 0) < DATAGRAM_FRAME_BYTES_MAX:
                reason = "datagrams are too small"
            else:
                return parameters
        raise QuicConnectionError(
            quic.QuicErrorCode.TRANSPORT_PARAMETER_ERROR, QuicFrameType.CRYPTO, reason
        )

    def _get_or_create_stream(self, frame_type: int, stream_id: int) -> Any:
        stream = self._streams.get(stream_id)
        if stream is None:
            stream = super()._get_or_create_stream(frame_type, stream_id)
            # Opening a stream also opens those with lower ids (RFC 9000, section 2.1).
            for each in self._streams.values():
                Reassembly.install(each.receiver)
        return stream

    def receive_datagram(self, data: bytes, addr: Address, now: float) -> None:
        """As `Engine`. Also checks the tables that a peer can grow."""
        if not self._network_paths and self._retry_source_connection_id is not None:
            # The dialler has returned our Retry token, so its address is proved (RFC 9000, section
            # 8.1.2).
            self._network_paths = [quic.QuicNetworkPath(addr, is_validated=True)]
        if not self._is_client and not self._handshake_complete and self._is_new_address(addr):
            # aioquic would take a packet of the handshake for proof of any address. A dialler may
            # not move before the handshake is over (RFC 9000, section 9).
            return
        self._received += 1
        try:
            self._take_datagram(data, addr, now)
        except Exception as error:
            raise EngineFailed(f"receiving failed: {error!r}"[:200])
        if not self._is_client and (len(self._network_paths) > 1 or not self._known_addresses):
            self._check_addresses(now)
        if self._received % TABLES_CHECKED_EVERY == 0:
            self._check_tables()

    def _is_new_address(self, addr: Address) -> bool:
        return bool(self._network_paths) and addr != self._network_paths[0].addr

    def _take_datagram(self, data: bytes, addr: Address, now: float) -> None:
        super().receive_datagram(data, addr, now)

    def _check_tables(self) -> None:
        for space in self._spaces.values():
            if len(space.sent_packets) > SENT_PACKETS_MAX:
                self.close(quic.QuicErrorCode.INTERNAL_ERROR, 0, "table limit")

    def _check_addresses(self, now: float) -> None:
        # Only packets that were decrypted make new paths, so strangers cannot use up this limit.
        before = self._known_addresses
        self._known_addresses = [path.addr for path in self._network_paths]
        if before:
            new = [addr for addr in self._known_addresses if addr not in before]
            moved = bool(new) or self._known_addresses[0] != before[0]
            self._address_changes += [now] * max(len(new), moved)
        self._address_changes = [at for at in self._address_changes if at > now - 60.0]
        self.address_changes = len(self._address_changes)
        if self.address_changes > ADDRESS_CHANGES_PER_MINUTE_MAX:
            self.close(quic.QuicErrorCode.PROTOCOL_VIOLATION, 0, "too many addresses")

    # --- windows: consumed + constant -------------------------------------------------------------
    # aioquic doubles a window when less than half of it is left, up to 16 times its size.
    # `_raise_limits` runs first and always leaves more than half, so windows keep their size.

    def _raise_limits(self) -> None:
        """Move each window on by the bytes that were consumed, once they are half of it.

        The sender still has the other half, so it never waits. Smaller steps would cost a packet
        each (RFC 9000, section 4.2).
        """
        if self._received == self._received_when_raised:
            return
        self._received_when_raised = self._received
        window = self._settings.stream_window_bytes
        for stream in self._streams.values():
            taken = stream.receiver._buffer_start
            limit = stream.max_stream_data_local
            if limit and taken + window - limit >= window // 2:
                stream.max_stream_data_local = taken + window
                self._limits_due = True
        consumed, window = self._local_max_data_consumed, self._settings.link_window_bytes
        if consumed + window - self._local_max_data.value >= window // 2:
            self._local_max_data.value = consumed + window
            self._limits_due = True

    def _on_connection_limit_delivery(self, delivery: QuicDeliveryState, limit: Any) -> None:
        super()._on_connection_limit_delivery(delivery, limit)
        self._limits_due = self._limits_due or delivery is not QuicDeliveryState.ACKED

    def _on_max_stream_data_delivery(self, delivery: QuicDeliveryState, stream: Any) -> None:
        super()._on_max_stream_data_delivery(delivery, stream)
        self._limits_due = self._limits_due or delivery is not QuicDeliveryState.ACKED

    def send_stream_data(self, stream_id: int, data: bytes) -> None:  # type: ignore[override]
        """As `Engine`.

        Raises:
            LocalProtocolError: the handshake is not complete, so nobody knows who the peer is; or
                4 MiB on that stream are unacknowledged.
            EngineFailed: the peer refused the stream, or the stream is not ours.
        """
        if not self._handshake_complete:
            raise LocalProtocolError("nothing is sent before the handshake is complete")
        stream = self._streams.get(stream_id)
        try:
            if stream is None:
                if not quic.stream_is_unidirectional(stream_id):
                    raise ValueError("not a one-way stream")
                # aioquic takes a stream id below the last one for a finished stream.
                while self._local_next_stream_id_uni <= stream_id:
                    opened = self._get_or_create_stream_for_send(self._local_next_stream_id_uni)
                    self.lanes.append(opened)
                stream = self._get_or_create_stream_for_send(stream_id)
            elif len(stream.sender._buffer) + len(data) > STREAM_BUFFER_BYTES_MAX:
                raise LocalProtocolError(f"4 MiB wait on stream {stream_id}")
            stream.sender.write(data)
        except (ValueError, RuntimeError, AssertionError) as error:
            # After a STOP_SENDING of the peer the next write fails.
            raise EngineFailed(f"stream {stream_id}: {error}")

    def send_datagram_frame(self, data: bytes) -> None:
        """As `Engine`. Raises LocalProtocolError before the handshake is complete."""
        if not self._handshake_complete:
            raise LocalProtocolError("nothing is sent before the handshake is complete")
        super().send_datagram_frame(data)

    def pending_datagrams(self) -> int:
        """As `Engine`."""
        return len(self._datagrams_pending)

    def drop_pending_datagrams(self) -> None:
        """As `Engine`."""
        self._datagrams_pending.clear()

    def acknowledged_bytes(self, stream_id: int) -> int:
        """As `Engine`."""
        stream = self._streams.get(stream_id)
        return int(stream.sender._buffer_start) if stream is not None else 0

    def unacknowledged_bytes(self) -> int:
        """As `Engine`."""
        waiting: int = 0
        for stream in self.lanes:
            waiting += stream.sender._buffer_stop - stream.sender._buffer_start
        return waiting


def _unsound_parameters(data: bytes) -> str:
    """Why these transport parameters are refused before aioquic reads them, or an empty string."""
    seen: set[int] = set()
    buf = Buffer(data=data)
    try:
        while not buf.eof():
            name = buf.pull_uint_var()
            size = buf.pull_uint_var()
            buf.pull_bytes(size)
            if name in seen:
                return "a parameter is repeated"
            seen.add(name)
            if name == _RESET_TOKEN_PARAMETER and size != quic.STATELESS_RESET_TOKEN_SIZE:
                return "a reset token has a wrong size"
    except ValueError:
        # They are cut off, which aioquic reports.
        return ""
    return ""
