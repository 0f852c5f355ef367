"""Creates links, each with the QUIC engine that suits its network path."""

from collections.abc import Callable

from plumtree_quic.config.addresses import Address
from plumtree_quic.ids import NodeId
from plumtree_quic.net.engine import EngineSettings, HandshakePolicy, PathSettings, SelectEngine
from plumtree_quic.net.engine import aioquic as engines
from plumtree_quic.net.engine.selection import EngineSelector
from plumtree_quic.net.interface import EndpointDelegate
from plumtree_quic.net.link import Link
from plumtree_quic.net.settings import NetSettings


class Connector:
    """Creates the links of one endpoint.

    `make_policy` takes the expected peer (None for any peer) and returns the handshake policy.
    """

    def __init__(
        self,
        settings: NetSettings,
        make_policy: Callable[[NodeId | None], HandshakePolicy],
        delegate: EndpointDelegate,
    ) -> None:
        self._settings = settings
        self._make_policy = make_policy
        self._delegate = delegate
        self._engine_settings = EngineSettings(
            idle_timeout_s=settings.idle_s,
            # The QUIC stream window is 1.5 times our own credit window (`lane_window`): QUIC raises
            # its limit only in half-window steps, and must not block a sender that has credit.
            stream_window_bytes=3 * max(settings.lane_window, 256 * 1024) // 2,
            connection_window_bytes=max(4 * settings.lane_window, 1024 * 1024),
            inspect_only=settings.inspect_only,
            probe_bytes=settings.packet_bytes if settings.loopback else 0,
        )
        self._selector: EngineSelector | None = None
        if settings.engine != "aioquic":
            self._selector = EngineSelector(
                settings.engine, loopback=settings.loopback, packet_bytes=settings.packet_bytes
            )

    def dial(
        self, address: Address, peer: NodeId | None, now: float, *, small_packets: bool = False
    ) -> Link:
        """Start a handshake with `address`, accepting only `peer` (any identity if None).

        Set `small_packets` if the path is known to drop large packets.
        """
        policy = self._make_policy(peer)
        select_engine = self._make_engine_callback(now, peer, small_packets=small_packets)
        engine = engines.dial(policy, settings=self._engine_settings, select_engine=select_engine)
        engine.connect(address, now)
        return Link(engine, self._settings, policy, address, now, dialed=True)

    def accept(
        self,
        address: Address,
        original_cid: bytes,
        retry_cid: bytes,
        rtt_s: float,
        packet_bytes: int,
        now: float,
    ) -> Link:
        """Create the server side of a link for a dialer whose address has been validated.

        Args:
            original_cid: the Destination Connection ID of the dialer's first Initial packet.
            retry_cid: the Source Connection ID of this node's Retry packet.
            rtt_s: the RTT measured by the Retry.
            packet_bytes: the size of the datagram that triggered the Retry.
        """
        policy = self._make_policy(None)
        engine = engines.accept(
            policy,
            settings=self._engine_settings,
            original_destination_cid=original_cid,
            retry_source_cid=retry_cid,
            select_engine=self._make_engine_callback(now, rtt_s=rtt_s, packet_bytes=packet_bytes),
        )
        return Link(engine, self._settings, policy, address, now, dialed=False)

    def _make_engine_callback(
        self,
        now: float,
        dialed_peer: NodeId | None = None,
        *,
        small_packets: bool = False,
        rtt_s: float = 0.0,
        packet_bytes: int = 0,
    ) -> SelectEngine | None:
        """Return a callback that selects the engine after the handshake; None if it is aioquic.

        `rtt_s` and `packet_bytes` are measurements from the Retry exchange, or 0 if unknown.
        """
        selector = self._selector
        if selector is None:
            return None

        def select_engine(
            peer: NodeId, handshake_rtt_s: float, confirmed_bytes: int
        ) -> PathSettings:
            # Prefer the full node ID that we dialed: the handshake proves only the certificate
            # identity, which several processes may share.
            peer = dialed_peer or peer
            record = self._delegate.peer_record(peer)
            confirmed_bytes = min(max(confirmed_bytes, packet_bytes), self._settings.packet_bytes)
            return selector.select_for_link(
                peer,
                rtt_s=max(handshake_rtt_s, rtt_s),
                confirmed_bytes=confirmed_bytes,
                same_zone=record is None or record.zone == self._delegate.local_record().zone,
                small_packets=small_packets,
                now=now,
            )

        return select_engine

    def avoid_large_packets(self, peer: NodeId, now: float) -> None:
        """Make later links to `peer` start with small packets, after an MTU black hole."""
        if self._selector is not None:
            self._selector.record_black_hole(peer, now)
