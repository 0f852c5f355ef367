"""Selects the packet engine for a node and for each of its links."""

import attrs

from plumtree_quic.errors import ConfigError
from plumtree_quic.ids import NodeId
from plumtree_quic.net.engine import ENGINES, HANDSHAKE_PACKET_BYTES, Carriage, engine_module

# Above this RTT, "auto" uses aioquic: qh3 treats every packet loss as congestion, which makes it
# slow on long paths.
ROUND_TRIP_S_MAX = 0.02
# How long links to a peer use small packets after an MTU black hole, and how many such peers are
# remembered.
SMALL_PATH_S, SMALL_PATHS_MAX = 3_600.0, 1_024


@attrs.frozen
class Choice:
    """The engine that a node uses, with a short reason for the choice."""

    name: str
    reason: str


def choose_engine(requested: str) -> Choice:
    """Select a node's engine from the value of the `engine` setting.

    Raises:
        ConfigError: the requested engine is not installed or does not work.
    """
    if requested != "auto":
        problem = engine_module(requested).shortcoming()
        if problem:
            raise ConfigError(
                f"engine is {requested!r}, but {problem}; use engine='auto' to fall back to aioquic"
            )
        return Choice(requested, "selected by the engine setting")
    problem = ""
    for name in ENGINES:
        reason = problem or "installed and working"
        problem = engine_module(name).shortcoming()
        if not problem:
            return Choice(name, reason)
    raise ConfigError(problem)


class Carriers:
    """Selects the engine and packet size of each link when its handshake completes.

    Args:
        requested: the value of the `engine` setting.
        loopback: whether the socket is bound to a loopback address, which allows large packets.
        packet_bytes: the largest UDP payload to send or accept.
    """

    def __init__(self, requested: str, *, loopback: bool, packet_bytes: int) -> None:
        self._engine = choose_engine(requested).name
        self._by_name = requested != "auto"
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
        """Select the engine and packet sizes for a link to `peer`.

        `rtt_s` is 0 if unknown. `confirmed_bytes` is the largest packet size known to get through,
        and `small_packets` means that the path seems to drop large ones.
        """
        is_small = is_small or now < self._small_paths.get(peer, now)
        if self._loopback and not is_small:
            # A 0.1.0 node listening on all addresses accepts only Ethernet-sized packets.
            initial_bytes = self._packet_bytes if is_new else passes
            return Carriage(self._engine, initial_bytes, self._packet_bytes)
        if self._by_name:
            # An explicitly configured engine is used for every link.
            if is_small:
                return Carriage(self._engine)
        elif is_small or not is_near or trip_s > ROUND_TRIP_S_MAX:
            return Carriage("aioquic")
        return Carriage(self._engine, passes, self._packet_bytes)

    def note_small_path(self, peer: NodeId, now: float) -> None:
        """Record an MTU black hole on the path to `peer`."""
        self._small_paths.pop(peer, None)
        self._small_paths[peer] = now + SMALL_PATH_S
        if len(self._small_paths) > SMALL_PATHS_MAX:
            del self._small_paths[next(iter(self._small_paths))]
