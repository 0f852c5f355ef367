"""Chooses the packet engine of a node, by setting and by what is installed, and of each link."""

import attrs

from plumtree_quic.errors import ConfigError
from plumtree_quic.ids import NodeId
from plumtree_quic.net.engine import ENGINES, HANDSHAKE_PACKET_BYTES, Carriage, engine_module

# For longer round trips "auto" takes aioquic. The congestion control of qh3 takes every lost packet
# for congestion, which makes it slow there.
ROUND_TRIP_S_MAX = 0.02
# After a path has stopped taking large packets, the links to that peer use small ones for so long.
# The node remembers so many such peers.
SMALL_PATH_S, SMALL_PATHS_MAX = 3_600.0, 1_024


@attrs.frozen
class Choice:
    """The engine that a node uses. reason: why, in a few words."""

    name: str
    reason: str


def choose_engine(asked: str) -> Choice:
    """Choose the engine of a node. `asked` is the setting `engine`.

    Raises:
        ConfigError: the setting names an engine that is not installed or does not work.
    """
    if asked != "auto":
        missing = engine_module(asked).shortcoming()
        if missing:
            raise ConfigError(
                f"engine is {asked!r}, and {missing}; engine='auto' takes aioquic then"
            )
        return Choice(asked, "the setting engine says so")
    missing = ""
    for name in ENGINES:
        reason = missing or "it is installed and works"
        missing = engine_module(name).shortcoming()
        if not missing:
            return Choice(name, reason)
    raise ConfigError(missing)


class Carriers:
    """Chooses the engine and the packet size of each link, when its handshake is complete.

    Args:
        asked: the setting `engine`.
        loopback: our socket is on a loopback address, which takes packets of any size.
        packet_bytes: the largest UDP payload that we send and take.
    """

    def __init__(self, asked: str, *, loopback: bool, packet_bytes: int) -> None:
        self._engine = choose_engine(asked).name
        self._by_name = asked != "auto"
        self._loopback = loopback
        self._packet_bytes = packet_bytes
        self._small_paths: dict[NodeId, float] = {}

    def choose(
        self,
        peer: NodeId,
        *,
        trip_s: float,
        passes: int = HANDSHAKE_PACKET_BYTES,
        is_near: bool,
        is_small: bool,
        is_new: bool = True,
        now: float,
    ) -> Carriage:
        """Choose for a link to `peer`.

        trip_s: the round trip, 0 when unknown. passes: the largest packet that is known to arrive.
        is_near: the peer is in our zone. is_small: the path seems to have stopped taking large
        packets. is_new: the peer speaks wire version 1.2.
        """
        is_small = is_small or now < self._small_paths.get(peer, now)
        if self._loopback and not is_small:
            # A node of 0.1.0 that listens on all addresses takes no larger ones than an Ethernet.
            begins_with = self._packet_bytes if is_new else passes
            return Carriage(self._engine, begins_with, self._packet_bytes)
        if self._by_name:
            # An engine that the setting names carries every link.
            if is_small:
                return Carriage(self._engine)
        elif is_small or not is_near or trip_s > ROUND_TRIP_S_MAX:
            return Carriage("aioquic")
        return Carriage(self._engine, passes, self._packet_bytes)

    def note_small_path(self, peer: NodeId, now: float) -> None:
        """Note that the path to `peer` has stopped taking large packets."""
        self._small_paths.pop(peer, None)
        self._small_paths[peer] = now + SMALL_PATH_S
        if len(self._small_paths) > SMALL_PATHS_MAX:
            del self._small_paths[next(iter(self._small_paths))]
