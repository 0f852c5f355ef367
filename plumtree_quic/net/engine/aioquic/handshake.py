"""Performs a connection's handshake, then hands it to an engine."""

from typing import Any

from aioquic import tls
from aioquic.buffer import Buffer
from aioquic.quic.packet import pull_quic_header

from plumtree_quic.net.engine import (
    CONNECTION_ID_BYTES,
    HANDSHAKE_PACKET_BYTES,
    Address,
    Engine,
    Handover,
    PathSettings,
    PeerLimits,
    SelectEngine,
    engine_module,
)
from plumtree_quic.net.engine.aioquic.engine import AioquicEngine

_LONG_HEADER = 0x80
_FIXED_BIT = 0x40
# The UDP payload of a 1,400-byte IPv6 packet, which fits through tunnels and cloud overlays.
PADDED_INITIAL_BYTES = 1_352
# How a probe for large packets ends; see `Handshake._make_probe`.
_PROBE = b"plumtree probe 0"
_PROBE_ACK = b"plumtree probe 1"


class Handshake(AioquicEngine):
    """A connection during its handshake. `select_engine` picks the engine that succeeds it."""

    def __init__(self, *, select_engine: SelectEngine, **kwargs: Any) -> None:
        self._select_engine = select_engine
        self._secrets: dict[tls.Direction, bytes] = {}
        self._cipher_suite: tls.CipherSuite | None = None
        self._flight_sent_at = 0.0
        self._flights_sent = 0
        # The Retry exchange measures the RTT and confirms the largest datagram that gets through.
        # Later handshake packets would overstate the RTT, because they are delayed by signing.
        self._retry_rtt_s = 0.0
        self._confirmed_bytes = HANDSHAKE_PACKET_BYTES
        self._peer_probe_bytes = 0
        super().__init__(**kwargs)

    def datagrams_to_send(self, now: float) -> list[tuple[bytes, Address]]:
        """See `Engine`. Pads the first flight with zeros to probe for a larger MTU.

        Servers ignore the padding. If the flight is lost, it is resent without the extra padding.
        """
        datagrams = super().datagrams_to_send(now)
        if (
            datagrams
            and self._is_client
            and not self._flights_sent
            and not self._handshake_complete
        ):
            datagrams = [
                (data.ljust(PADDED_INITIAL_BYTES, b"\0"), addr) for data, addr in datagrams
            ]
        if datagrams:
            self._flights_sent += 1
            self._flight_sent_at = now
            if probe := self._make_probe():
                # It must arrive before the peer acts on the flight, but after the first of the
                # ClientHello's two datagrams, which opens the connection.
                is_client_hello = self._is_client and not self._handshake_complete
                index = 1 if is_client_hello and len(datagrams) > 1 else 0
                datagrams.insert(index, (probe, datagrams[0][1]))
        return datagrams

    def _make_probe(self) -> bytes:
        """Return a datagram that tests whether loopback-sized packets arrive, or b"".

        A loopback address can lead to a port forwarder that drops them, and qh3 cannot shrink its
        packets later. A probe also says whether the peer's has arrived. It looks like a short
        header packet, so peers that know no probes discard it as undecryptable.
        """
        size = self._settings.probe_bytes or self._peer_probe_bytes
        if self._is_client:
            # Before the Retry, the server keeps no state.
            is_due = self._retry_count and (self._peer_probe_bytes or not self._handshake_complete)
        else:
            is_due = not self._handshake_complete
        if size <= PADDED_INITIAL_BYTES or not is_due:
            return b""
        header = bytes([_FIXED_BIT]) + self._peer_cid.cid
        trailer = _PROBE_ACK if self._peer_probe_bytes else _PROBE
        return header + trailer.rjust(size - len(header), b"\0")

    def receive_datagram(self, data: bytes, addr: Address, now: float) -> None:
        """See `Engine`. A coalesced short header packet is passed to the successor engine."""
        if data.endswith((_PROBE, _PROBE_ACK)):
            self._peer_probe_bytes = len(data)
            if data.endswith(_PROBE_ACK):
                self._confirmed_bytes = max(self._confirmed_bytes, self._settings.probe_bytes)
            return
        offset = _find_short_header_packet(data)
        if offset == len(data):
            super().receive_datagram(data, addr, now)
            return
        # Hide the short header packet from aioquic. Overwrite it with zeros instead of removing it,
        # because aioquic checks the size of the whole datagram.
        super().receive_datagram(data[:offset] + bytes(len(data) - offset), addr, now)
        if self._handshake_complete and not self.ended:
            self._successor().receive_datagram(data[offset:], addr, now)

    def _receive_retry_packet(self, header: Any, packet_without_tag: bytes, now: float) -> None:
        # Each datagram of the ClientHello triggers a Retry. Time only the first valid Retry.
        retries_before = self._retry_count
        super()._receive_retry_packet(header, packet_without_tag, now)
        if self._retry_count > retries_before:
            self._retry_rtt_s = now - self._flight_sent_at
            if self._flights_sent == 1:
                self._confirmed_bytes = PADDED_INITIAL_BYTES

    def _update_traffic_key(
        self, direction: Any, epoch: Any, cipher_suite: Any, secret: bytes
    ) -> None:
        if epoch is tls.Epoch.ONE_RTT:
            self._check_key_change(direction)
            self._cipher_suite = cipher_suite
            self._secrets[direction] = secret
        else:
            super()._update_traffic_key(direction, epoch, cipher_suite, secret)

    def _replenish_connection_ids(self) -> None:
        """Do nothing: the successor engine issues connection IDs."""

    def _write_application(self, builder: Any, network_path: Any, now: float) -> None:
        """Do nothing: only the successor engine has the 1-RTT keys."""

    def _handle_crypto_frame(self, context: Any, frame_type: int, buf: Buffer) -> None:
        # aioquic keeps this bound method after `become_engine`, when `super()` would fail.
        AioquicEngine._handle_crypto_frame(self, context, frame_type, buf)
        if self._handshake_complete and self._secrets:
            self._hand_over(context.time)

    def _hand_over(self, now: float) -> None:
        secrets = self._secrets
        self._secrets = {}
        peer_id = self.peer_id
        assert peer_id is not None
        assert self._cipher_suite is not None
        if self._pending_server_transport_parameters is not None:
            # aioquic normally applies these when it installs the 1-RTT keys, which we withheld.
            self._apply_transport_parameters(self._pending_server_transport_parameters)
            self._pending_server_transport_parameters = None
        path_settings = self._select_engine(peer_id, self._retry_rtt_s, self._confirmed_bytes)
        handover = Handover(
            handshake=self,
            is_confirmed=self._handshake_confirmed,
            confirm=self._confirm_handshake,
            settings=self._settings,
            is_client=self._is_client,
            peer_limits=PeerLimits(
                max_data=self._remote_max_data,
                max_stream_data_uni=self._remote_max_stream_data_uni,
                max_streams_uni=self._remote_max_streams_uni,
                ack_delay_s=self._loss.max_ack_delay,
                idle_timeout_s=self._remote_max_idle_timeout,
                datagram_frame_bytes=self._remote_max_datagram_frame_size,
                max_connection_ids=self._remote_active_connection_id_limit,
            ),
            address=self._network_paths[0].addr,
            connection_id=self.host_cid,
            peer_connection_id=self._peer_cid.cid,
            reset_token=self._peer_cid.stateless_reset_token,
            cipher_suite=self._cipher_suite,
            read_secret=secrets[tls.Direction.DECRYPT],
            write_secret=secrets[tls.Direction.ENCRYPT],
        )
        engine = engine_module(path_settings.engine).take_over(handover, path_settings, now)
        if engine is not self:
            self._engine = engine

    def _successor(self) -> Engine:
        return self._engine

    def become_engine(self, handover: Handover) -> None:
        """Convert this connection to an `AioquicEngine` in place and install the 1-RTT keys."""
        untyped_self: Any = self
        untyped_self.__class__ = AioquicEngine
        suite = tls.CipherSuite(handover.cipher_suite)
        epoch = tls.Epoch.ONE_RTT
        self._update_traffic_key(tls.Direction.DECRYPT, epoch, suite, handover.read_secret)
        self._update_traffic_key(tls.Direction.ENCRYPT, epoch, suite, handover.write_secret)
        self._replenish_connection_ids()


def take_over(handover: Handover, _path_settings: PathSettings, _now: float) -> Engine:
    """Continue with aioquic as the packet engine after the handshake."""
    handshake = handover.handshake
    assert isinstance(handshake, Handshake)
    handshake.become_engine(handover)
    return handshake


def _find_short_header_packet(data: bytes) -> int:
    """Return the offset of a coalesced short header packet, or `len(data)` if there is none."""
    buf = Buffer(data=data)
    offset = 0
    size = len(data)
    while offset < size and data[offset] & _LONG_HEADER:
        buf.seek(offset)
        try:
            offset += pull_quic_header(buf, host_cid_length=CONNECTION_ID_BYTES).packet_length
        except ValueError:
            return size
    return offset if offset < size and data[offset] & _FIXED_BIT else size
