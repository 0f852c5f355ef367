"""MTU black hole recovery: replaces a link whose large packets no longer arrive.

qh3, one of the QUIC implementations, cannot reduce the packet size of an existing link, so a
replacement link is dialed with small packets. A stalled or unreachable peer looks like a black hole
too, so the original ("stuck") link is probed once more before it is closed.
"""

from collections.abc import Callable
from weakref import WeakKeyDictionary

import attrs

from plumtree_quic.ids import NodeId
from plumtree_quic.net.link import CloseCode, Link, LinkState

# Minimum interval between replacement dials for the same link.
REDIAL_INTERVAL_S = 5.0
# How long a stuck link has to respond once the peer is known to be reachable.
PROBE_TIMEOUT_S = 0.3


@attrs.define(eq=False, repr=False)
class BlackHoleDetector:
    """Dials a replacement for a stuck link and decides which of the two to keep."""

    _dirty: dict[Link, None]  # the endpoint's set of links with data to send
    _avoid_large_packets: Callable[[NodeId, float], None]
    _stuck_by_replacement: WeakKeyDictionary[Link, Link] = attrs.field(factory=WeakKeyDictionary)
    # When the next replacement may be dialed for each stuck link.
    _redial_at: WeakKeyDictionary[Link, float] = attrs.field(factory=WeakKeyDictionary)

    def is_replacement(self, link: Link) -> bool:
        """Whether `link` was dialed to replace a stuck link and has not yet taken over from it."""
        return link in self._stuck_by_replacement

    def dial_replacement(self, stuck: Link, dial: Callable[..., Link], now: float) -> None:
        """Dial a replacement for `stuck` that uses small packets. `dial` is `Endpoint.dial`."""
        if now >= self._redial_at.get(stuck, now):
            self._redial_at[stuck] = now + REDIAL_INTERVAL_S
            replacement = dial(stuck.address, stuck.peer, now, small_packets=True)
            self._stuck_by_replacement[replacement] = stuck

    def may_continue_setup(
        self, link: Link, close_link: Callable[[Link, int, str, float], None], now: float
    ) -> bool:
        """Return whether a new link may continue its setup. Only replacements are held back.

        A replacement's handshake proves that the peer is reachable, so the stuck link is probed
        once more. The caller must call this method again at time `link.resume_hello_at`. If the
        probe was acknowledged, the replacement is closed. Otherwise the stuck link is closed with
        `close_link`, and its queued data is lost.
        """
        stuck = self._stuck_by_replacement.get(link)
        if stuck is None:
            return True
        if stuck.state is LinkState.UP and not stuck.engine.is_black_holed:
            link.resume_hello_at = float("inf")
            link.close(CloseCode.GOING_AWAY, "not needed", now)
            return False
        if stuck.state is LinkState.UP and link.resume_hello_at == float("inf"):
            stuck.engine.probe()
            self._dirty[stuck] = None
            link.resume_hello_at = now + PROBE_TIMEOUT_S
            return False
        del self._stuck_by_replacement[link]
        link.resume_hello_at = float("inf")
        self._avoid_large_packets(link.peer, now)
        close_link(stuck, CloseCode.GOING_AWAY, "MTU black hole", now)
        return True
