"""Packet engines: what a link asks of one, and the table of those that there are.

An engine turns the bytes of one link into QUIC packets, and packets into bytes. net/link.py and
net/endpoint.py know no more of it than `Engine` and the values in this file. aioquic makes every
handshake, since the check of certificates hangs on its TLS; then the engine that choice.py names
takes the connection over.

To add an engine, write a module or a package here that has what `EngineModule` lists. Add its line
to `ENGINES`, and its name to the choices of `engine` in config/protocol.py. Importing this file
imports none of them.
"""

import datetime
from collections.abc import Callable, Sequence
from importlib import import_module
from typing import TYPE_CHECKING, Protocol, cast

import attrs

from plumtree_quic.errors import LinkError
from plumtree_quic.ids import NodeId

if TYPE_CHECKING:
    from cryptography import x509

    from plumtree_quic.security.credentials import Credentials
    from plumtree_quic.security.identity import CheckFailed

ENGINES = {
    "qh3": f"{__name__}.qh3",
    "aioquic": f"{__name__}.aioquic",
}
"""The module of each engine, by the name that the setting `engine` has for it. With "auto" a node
takes the first one that works.
"""

CONNECTION_ID_BYTES = 8
HANDSHAKE_PACKET_BYTES = 1_200
"""Packets of this size pass every path that QUIC works on."""
DATAGRAM_PAYLOAD_BYTES_MAX = 1_100

Address = tuple[str, int]


class EngineFailed(LinkError):
    """An engine failed in a way that its library does not foresee. The caller drops the connection,
    and asks nothing more of it: the engine can neither close nor time out by itself.
    """


# --- settings and figures -------------------------------------------------------------------------


@attrs.frozen(kw_only=True)
class EngineSettings:
    """Limits of one connection. stream/link_window_bytes: what the peer may send beyond what was
    consumed, on one stream and on all. streams_max: streams that it may hold open. only_looks: the
    dialler wants to see the acceptor's hello without saying one. key_exchanges: the TLS groups to
    offer and accept. Releases before 0.3.0 have only the two classical ones.
    """

    idle_timeout_s: float = 15.0
    stream_window_bytes: int = 256 * 1024
    link_window_bytes: int = 1024 * 1024
    streams_max: int = 16
    initial_rtt_s: float = 0.1
    only_looks: bool = False
    key_exchanges: tuple[str, ...] = ("X25519MLKEM768", "X25519", "SECP256R1")


@attrs.frozen
class PathStats:
    """What the connection knows about its path.

    rtt_s: smoothed round trip, 0 before the first sample. pto_s: probe time-out (RFC 9002, 6.2).
    bytes_in_flight, window_bytes: of congestion control. sent, lost: packets so far, and those of
    them that were declared lost, without size probes.
    fresh_at: when an acknowledgement last advanced, monotonic seconds; 0 before the first.
    """

    rtt_s: float
    pto_s: float
    bytes_in_flight: int
    window_bytes: int
    sent: int
    lost: int
    fresh_at: float


@attrs.frozen
class StepResult:
    """The result of one step of the certificate check. reason: why it failed, or a remark."""

    step: int
    passed: bool
    reason: str = ""


@attrs.frozen
class Carriage:
    """How the packets of one link travel. engine: the name of the engine that makes them.
    packet_bytes: the largest packet to begin with, which must be known to pass. packet_bytes_max:
    the dialler looks for larger ones up to this size.
    """

    engine: str
    packet_bytes: int = HANDSHAKE_PACKET_BYTES
    packet_bytes_max: int = HANDSHAKE_PACKET_BYTES


Choose = Callable[[NodeId, float, int, bool], Carriage]
"""Decides how the packets of a peer travel. Its arguments are the peer, the round trip in seconds
(0: not measured), the size of packets that are known to arrive, and whether the peer speaks wire
version 1.2.
"""

IsRevoked = Callable[["Sequence[x509.Certificate]", NodeId], bool]
"""Whether a path of certificates, leaf first, or the identity in it, is revoked."""


def utc_now() -> datetime.datetime:
    """Return the time of the machine's clock."""
    return datetime.datetime.now(datetime.UTC)


@attrs.frozen
class HandshakePolicy:
    """What this end of a handshake demands of the other.

    Attributes:
        credentials: our certificate and the CAs that we trust.
        expected: the identity that we dial, or None for any.
        admit: the admission policy: given an identity and the `key_id` of its certificate, False
            refuses with access_denied. Without it every member of the trust domain is admitted.
        is_revoked: whether a path of certificates, leaf first, or the identity in it, is revoked.
        wall: the wall clock by which certificates are valid or not.
        meets_self: accepts another process with our own identity, so that both learn of each other.
    """

    credentials: "Credentials"
    expected: NodeId | None = None
    admit: Callable[[NodeId, bytes], bool] | None = None
    is_revoked: IsRevoked | None = None
    wall: Callable[[], datetime.datetime] = utc_now
    meets_self: bool = False


# --- events ---------------------------------------------------------------------------------------


@attrs.frozen(eq=False)
class HandshakeCompleted:
    """The peer has proved its identity. engine: carries the packets from now on."""

    engine: "Engine"


@attrs.define
class StreamDataReceived:
    """The next bytes of a stream. end_stream: none follow."""

    data: bytes
    end_stream: bool
    stream_id: int


@attrs.frozen
class StreamReset:
    """The peer has given up a stream that it wrote, or reads no more of one that we write."""

    error_code: int
    stream_id: int


@attrs.frozen
class DatagramFrameReceived:
    """A datagram came; the next one may overtake it."""

    data: bytes


@attrs.frozen
class PingAcknowledged:
    """The peer has acknowledged the PING, or the packet of a certain size, that has this `uid`."""

    uid: int


@attrs.frozen
class ConnectionTerminated:
    """How a connection ended. reason_phrase: short and printable, whoever wrote it."""

    error_code: int
    frame_type: int | None
    reason_phrase: str


EngineEvent = (
    HandshakeCompleted
    | StreamDataReceived
    | StreamReset
    | DatagramFrameReceived
    | PingAcknowledged
    | ConnectionTerminated
)


# --- the interface --------------------------------------------------------------------------------


class Engine(Protocol):
    """One QUIC connection, without sockets and clocks.

    Any method may raise EngineFailed.
    """

    # Packets and time.

    def receive_datagram(self, data: bytes, addr: Address, now: float) -> None:
        """Take one datagram that came from `addr`."""

    def receive_run(self, run: bytes, size: int, now: float) -> bool:
        """Take packets of `size` bytes each that came together from the peer's address, with short
        headers. False: not all of them were taken, and each must be looked at by itself.
        """

    def datagrams_to_send(self, now: float) -> list[tuple[bytes, Address]]:
        """Return the datagrams that may leave now, each with its address."""

    def get_timer(self) -> float | None:
        """When to call `handle_timer`."""

    def handle_timer(self, now: float) -> None:
        """Do what is due."""

    def next_event(self) -> EngineEvent | None:
        """Return the next event, or None."""

    # Streams and datagrams.

    def send_stream_data(self, stream_id: int, data: bytes) -> None:
        """Write on one of our streams. Lower stream ids leave first."""

    def send_datagram_frame(self, data: bytes) -> None:
        """Queue a datagram of at most 1,100 bytes. A link has one in the queue at a time."""

    def pending_datagrams(self) -> int:
        """Datagrams that wait for the congestion window."""

    def drop_pending_datagrams(self) -> None:
        """Forget datagrams that have become stale before they could leave."""

    def acknowledged_bytes(self, stream_id: int) -> int:
        """Stream bytes that were written and acknowledged."""

    def unacknowledged_bytes(self) -> int:
        """Stream bytes that were written and not yet acknowledged, on all streams."""

    def acknowledge_now(self) -> None:
        """Acknowledge what has come with the next packets that leave: the peer waits for it."""

    # The path.

    def ping(self, uid: int) -> None:
        """Send a PING; its acknowledgement is an event."""

    def path(self) -> PathStats:
        """What is known of the path."""

    @property
    def fresh_at(self) -> float:
        """As `PathStats.fresh_at`, which a link reads after each packet."""

    def set_packet_size(self, size: int) -> None:
        """Send packets of up to `size` bytes from now on (after the handshake only)."""

    def probe_packet_size(self, size: int, uid: int) -> None:
        """Send one packet of `size` bytes; PingAcknowledged with `uid` when it arrived."""

    @property
    def large_losses(self) -> int:
        """Packets above 1,200 bytes that were lost, and none sent later was acknowledged."""

    @property
    def is_stuck(self) -> bool:
        """Whether the path seems to take no more packets of the size that is sent, and the engine
        cannot go back to smaller ones.
        """

    def probe(self) -> None:
        """Send again what waits for an acknowledgement. A link calls this when `is_stuck`."""

    @property
    def connection_ids(self) -> list[bytes]:
        """The connection IDs by which the peer may address us now."""

    @property
    def address_changes(self) -> int:
        """How often the peer's address changed in the last minute."""

    def get_peer_address(self) -> Address | None:
        """Where our packets go; None before the first one came."""

    # The peer's identity.

    @property
    def peer_id(self) -> NodeId | None:
        """The identity that the peer has proved, once the handshake is complete."""

    @property
    def reads_names(self) -> bool:
        """Whether the peer can read the names of all members: it speaks wire version 1.2."""

    @property
    def dialler_is_first(self) -> bool:
        """Whether the dialler says hello before the acceptor does."""

    @property
    def peer_not_after(self) -> datetime.datetime | None:
        """When the peer's certificate expires."""

    @property
    def peer_certificates(self) -> "tuple[x509.Certificate, ...]":
        """The peer's certificates as they came, its own first, whether or not accepted."""

    @property
    def key_exchange(self) -> str:
        """The TLS group that the handshake negotiated, like "X25519MLKEM768"; empty before that."""

    @property
    def report(self) -> list[StepResult]:
        """The steps of the certificate check that were taken, by number."""

    @property
    def failure(self) -> "CheckFailed | None":
        """The step that failed here, if one did."""

    # Life.

    @property
    def name(self) -> str:
        """The engine that carries the packets; final once the handshake is complete."""

    def close(
        self, error_code: int = 0, frame_type: int | None = None, reason_phrase: str = ""
    ) -> None:
        """Close, and tell the peer why."""

    @property
    def close_event(self) -> ConnectionTerminated | None:
        """How the connection ends or ended, as soon as that is known. The event itself comes only
        when the closing period is over.
        """

    @property
    def ended(self) -> bool:
        """Whether the connection is closing, draining or gone."""

    @property
    def close_is_due(self) -> bool:
        """Whether our close has not left yet."""

    def release(self) -> None:
        """Free all that a connection used which has ended. What is known of the peer, of the end
        and of what was acknowledged can still be asked; nothing else may be.
        """


@attrs.frozen(kw_only=True)
class PeerLimits:
    """What the peer's transport parameters allow us on one-way streams (RFC 9000, section 18.2),
    None if it has set no such limit.
    """

    data: int
    stream_data_uni: int
    streams_uni: int
    ack_delay_s: float
    idle_timeout_s: float | None
    datagram_frame_bytes: int | None
    connection_ids: int


@attrs.frozen(kw_only=True, eq=False)
class Handover:
    """What a complete handshake leaves to the engine that carries the packets.

    Attributes:
        handshake: the connection that has made it. It answers for the peer's identity, and takes
            packets with long headers for as long as the link lives. Until the handshake is
            confirmed it also has packets to send, and a timer.
        is_confirmed: whether it is confirmed already, as with an acceptor.
        confirm: call it when the peer confirms the handshake.
        settings, is_client, peer_limits: of the connection.
        address: the peer's.
        connection_id, peer_connection_id, reset_token: ours, the peer's, and the token that resets
            the connection (empty: there is none).
        cipher_suite: number of the suite of both secrets (RFC 8446, section B.4).
        read_secret, write_secret: of the 1-RTT keys. Nobody else has them: two engines that write
            under one key would use its nonces twice.
    """

    handshake: "Engine"
    is_confirmed: bool
    confirm: Callable[[], None]
    settings: EngineSettings
    is_client: bool
    peer_limits: PeerLimits
    address: Address
    connection_id: bytes
    peer_connection_id: bytes
    reset_token: bytes
    cipher_suite: int
    read_secret: bytes = attrs.field(repr=False)
    write_secret: bytes = attrs.field(repr=False)


class EngineModule(Protocol):
    """What the module of an engine has."""

    def shortcoming(self) -> str:
        """Why this engine cannot be used in this process, or an empty string."""

    def take_over(self, handover: Handover, carriage: Carriage, now: float) -> Engine:
        """Return the engine that carries the packets of a connection from now on."""


def engine_module(name: str) -> EngineModule:
    """Import the module of an engine."""
    return cast(EngineModule, import_module(ENGINES[name]))
