"""Connector: makes links, whichever end dials, each with the engine that suits its path."""

from collections.abc import Callable

import attrs

from plumtree_quic.config.addresses import Address
from plumtree_quic.ids import NodeId
from plumtree_quic.messages import Record
from plumtree_quic.net.engine import Carriage, Choose, EngineSettings, HandshakePolicy
from plumtree_quic.net.engine import aioquic as engines
from plumtree_quic.net.engine.selection import Carriers
from plumtree_quic.net.link import Link
from plumtree_quic.net.settings import NetSettings


@attrs.define(eq=False)
class Connector:
    """Makes the links of one endpoint.

    Args:
        settings: limits and timers.
        policy: returns what a handshake demands of the peer, whose identity is its argument, or
            None when any is accepted.
        record: returns this node's own record.
        yours: returns the newest record that this node has of a peer.
    """

    _settings: NetSettings
    _policy: Callable[[NodeId | None], HandshakePolicy]
    _record: Callable[[], Record]
    _yours: Callable[[NodeId], Record | None]
    _engine_settings: EngineSettings = attrs.field(init=False)
    _carriers: Carriers | None = None

    def __attrs_post_init__(self) -> None:
        settings = self._settings
        self._engine_settings = EngineSettings(
            idle_timeout_s=settings.idle_s,
            # Half as much again as a lane may use: QUIC raises its limit in steps of half a window,
            # and the limit must not stop a sender before its credit does.
            stream_window_bytes=3 * max(settings.lane_window, 256 * 1024) // 2,
            link_window_bytes=max(4 * settings.lane_window, 1024 * 1024),
            only_looks=settings.only_looks,
        )
        if settings.engine != "aioquic":
            self._carriers = Carriers(
                settings.engine, loopback=settings.loopback, packet_bytes=settings.packet_bytes
            )

    def dial(
        self, address: Address, expected: NodeId | None, now: float, *, is_small: bool = False
    ) -> Link:
        """Begin a handshake with `address`.

        Args:
            address: where to dial.
            expected: the only identity to accept there; None accepts any.
            now: monotonic seconds.
            is_small: whether large packets are known to get lost on the way there.
        """
        policy = self._policy(expected)
        choose = self._chooser(now, expected, is_small=is_small)
        engine = engines.dial(policy, settings=self._engine_settings, choose=choose)
        engine.connect(address, now)
        return Link(engine, self._settings, policy, address, now, dialled=True)

    def accept(
        self,
        address: Address,
        first_cid: bytes,
        retry_cid: bytes,
        now: float,
        *,
        trip_s: float,
        packet_bytes: int,
    ) -> Link:
        """Make the accepting end for a dialler whose address is proved.

        Args:
            address: the dialler's.
            first_cid: the connection ID to which the dialler sent its first packet.
            retry_cid: the one that this node's Retry gave it.
            now: monotonic seconds.
            trip_s: the round trip of the Retry.
            packet_bytes: the size of the packet that the Retry answered.
        """
        policy = self._policy(None)
        engine = engines.accept(
            policy,
            settings=self._engine_settings,
            original_destination_cid=first_cid,
            retry_source_cid=retry_cid,
            choose=self._chooser(now, trip_s=trip_s, packet_bytes=packet_bytes),
        )
        return Link(engine, self._settings, policy, address, now, dialled=False)

    def _chooser(
        self,
        now: float,
        expected: NodeId | None = None,
        *,
        is_small: bool = False,
        trip_s: float = 0.0,
        packet_bytes: int = 0,
    ) -> Choose | None:
        """Return what chooses the engine after the handshake; None leaves it to aioquic.

        Args:
            now: monotonic seconds.
            expected: the only peer to accept; None if any is accepted.
            is_small: whether large packets are known to get lost.
            trip_s: a round trip that was measured before the handshake.
            packet_bytes: the size of a packet that arrived before the handshake.
        """
        carriers = self._carriers
        if carriers is None:
            return None

        def choose(peer: NodeId, shaken_s: float, passes: int, is_new: bool) -> Carriage:
            # The handshake proves only an identity, which several processes may have.
            peer = expected or peer
            record = self._yours(peer)
            is_near = record is None or record.zone == self._record().zone
            return carriers.choose(
                peer,
                trip_s=max(shaken_s, trip_s),
                passes=min(max(passes, packet_bytes), self._settings.packet_bytes),
                is_near=is_near,
                is_small=is_small,
                is_new=is_new,
                now=now,
            )

        return choose

    def avoid_large_packets(self, peer: NodeId, now: float) -> None:
        """Note that large packets stopped arriving at `peer`; later links begin with small ones."""
        if self._carriers is not None:
            self._carriers.note_small_path(peer, now)
