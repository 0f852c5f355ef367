"""Packet size: finds the largest packet that a link's path carries, by probes (RFC 8899)."""

from plumtree_quic.net.engine import HANDSHAKE_PACKET_BYTES, Engine

PACKET_PROBES = 2
LARGE_LOSSES_MAX = 3
# Waits between attempts to raise the packet size. The last one repeats. After a fall-back only the
# last two are used (RFC 8899, section 5.1.1, PMTU_RAISE_TIMER).
PROBE_AGAIN_S = (1.0, 5.0, 30.0, 600.0)
# Common paths that do not carry the largest packet: Ethernet, overlays in clouds (1,450 and 1,460),
# tunnels (1,400 and 1,420). In bytes, with the headers of IP and UDP.
PATH_BYTES = (1_500, 1_450, 1_400)
IPV4_HEADER_BYTES, IPV6_HEADER_BYTES, UDP_HEADER_BYTES = 20, 40, 8
# A probe's PING id tells its size. Ids below this belong to the link.
_FIRST_UID = 1_000


class PacketSize:
    """Raises the packet size of one connection, and lowers it when large packets get lost.

    `now` is monotonic seconds.

    Attributes:
        engine: sends the packets; another one takes over when the handshake is complete.
        in_use: bytes of the largest packet that the engine sends now.
        probe_at: when to call `probe` next.
    """

    def __init__(self, engine: Engine) -> None:
        self.engine = engine
        self.in_use = HANDSHAKE_PACKET_BYTES
        self.probe_at = float("inf")
        self._largest = 0
        self._attempts = 0
        # PING ids that the peer has not acknowledged.
        self._waiting: set[int] = set()
        self._losses_before = 0

    def begin(self, largest: int, host: str, now: float) -> None:
        """Look for packets of up to `largest` bytes, which both ends take."""
        self._largest = largest
        if largest > HANDSHAKE_PACKET_BYTES:
            self.probe(host, now)

    def probe(self, host: str, now: float) -> None:
        """Ask whether the largest packet arrives at `host`.

        Later attempts also ask for the sizes that common paths carry, above the one in use.
        """
        sizes = [self._largest]
        if self._attempts:
            ip_bytes = IPV6_HEADER_BYTES if ":" in host else IPV4_HEADER_BYTES
            headers = UDP_HEADER_BYTES + ip_bytes
            sizes += [each - headers for each in PATH_BYTES if each - headers < self._largest]
        self.probe_at = now + PROBE_AGAIN_S[min(self._attempts, len(PROBE_AGAIN_S) - 1)]
        self._attempts += 1
        self._waiting.clear()
        for size in sizes:
            if size > self.in_use:
                for uid in _uids_of(size):
                    self._waiting.add(uid)
                    self.engine.probe_packet_size(size, uid)

    def on_acknowledged(self, uid: int) -> None:
        """The peer has acknowledged the PING `uid`. A size is used once all its probes arrived."""
        if uid not in self._waiting:
            return
        self._waiting.discard(uid)
        size = (uid - _FIRST_UID) // PACKET_PROBES
        if size > self.in_use and self._waiting.isdisjoint(_uids_of(size)):
            self.in_use = size
            self._losses_before = self.engine.large_losses
            self.engine.set_packet_size(size)
            if size == self._largest:
                self.probe_at = float("inf")
                self._attempts = 0

    def watch_losses(self, now: float) -> None:
        """Go back to small packets after several large ones in a row were lost."""
        losses = self.engine.large_losses
        self._losses_before = min(self._losses_before, losses)
        if losses - self._losses_before >= LARGE_LOSSES_MAX:
            self.in_use = HANDSHAKE_PACKET_BYTES
            self.engine.set_packet_size(HANDSHAKE_PACKET_BYTES)
            self._attempts = len(PROBE_AGAIN_S) - 1
            self.probe_at = now + PROBE_AGAIN_S[-2]


def _uids_of(size: int) -> range:
    """The PING ids of the probes of one size."""
    first = _FIRST_UID + size * PACKET_PROBES
    return range(first, first + PACKET_PROBES)
