"""Selects the packet engine for a node and each of its connections."""

from plumtree_quic import structs
from plumtree_quic.errors import ConfigError
from plumtree_quic.ids import NodeId
from plumtree_quic.net.engine import ENGINES, HANDSHAKE_PACKET_BYTES, PathSettings, engine_module

# Above this RTT, engine="auto" uses aioquic: qh3 treats every packet loss as congestion, which
# makes it slow on high-latency paths.
MAX_QH3_RTT_S = 0.02
# How long connections to a peer use small packets after an MTU black hole.
BLACK_HOLE_TTL_S = 3_600.0
MAX_BLACK_HOLED_PEERS = 1_024


@structs.frozen
class EngineChoice:
    """The engine that a node uses, with a short reason for the choice."""

    name: str
    reason: str


def choose_engine(requested: str) -> EngineChoice:
    """Select a node's engine from the value of the `engine` setting.

    Raises:
        ConfigError: the requested engine is not installed or does not work.
    """
    if requested != "auto":
        problem = engine_module(requested).unavailable_reason()
        if problem:
            # `problem` comes last because it can end with a command to paste.
            raise ConfigError(
                f"engine is {requested!r} ('auto' would fall back to aioquic), but {problem}"
            )
        return EngineChoice(requested, "selected by the engine setting")
    problem = ""
    for name in ENGINES:
        reason = problem or "installed and working"
        problem = engine_module(name).unavailable_reason()
        if not problem:
            return EngineChoice(name, reason)
    raise ConfigError(problem)


class EngineSelector:
    """Selects the engine and packet size of each connection when its handshake completes.

    `requested` is the value of the `engine` setting, and `packet_bytes` is the largest UDP payload
    to send or accept. `loopback` says whether the socket is bound to a loopback address, where
    neither the zone nor the RTT matters.
    """

    def __init__(self, requested: str, *, loopback: bool, packet_bytes: int) -> None:
        self._engine = choose_engine(requested).name
        self._is_explicit = requested != "auto"
        self._loopback = loopback
        self._packet_bytes = packet_bytes
        self._small_packets_until: dict[NodeId, float] = {}

    def select_for_link(
        self,
        peer: NodeId,
        *,
        rtt_s: float,
        confirmed_bytes: int = HANDSHAKE_PACKET_BYTES,
        same_zone: bool,
        small_packets: bool,
        now: float,
    ) -> PathSettings:
        """Select the engine and packet sizes for a link to `peer`.

        `rtt_s` is 0 if unknown. `confirmed_bytes` is the largest packet size known to get through,
        and `small_packets` means that the path seems to drop large ones.
        """
        small_packets = small_packets or now < self._small_packets_until.get(peer, now)
        if self._loopback and not small_packets:
            return PathSettings(self._engine, confirmed_bytes, self._packet_bytes)
        if self._is_explicit:
            # An explicitly configured engine is used for every link.
            if small_packets:
                return PathSettings(self._engine)
        elif small_packets or not same_zone or rtt_s > MAX_QH3_RTT_S:
            return PathSettings("aioquic")
        return PathSettings(self._engine, confirmed_bytes, self._packet_bytes)

    def record_black_hole(self, peer: NodeId, now: float) -> None:
        """Record an MTU black hole on the path to `peer`."""
        self._small_packets_until.pop(peer, None)
        self._small_packets_until[peer] = now + BLACK_HOLE_TTL_S
        if len(self._small_packets_until) > MAX_BLACK_HOLED_PEERS:
            del self._small_packets_until[next(iter(self._small_packets_until))]
