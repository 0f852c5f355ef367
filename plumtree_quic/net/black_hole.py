"""Relief: replaces a link whose large packets do not arrive any more by one with small packets.

The packet core in Rust cannot go back to small packets. A peer that stood still or was out of reach
looks the same, so the stuck link is asked once more before it ends.
"""

from collections.abc import Callable
from weakref import WeakKeyDictionary

import attrs

from plumtree_quic.ids import NodeId
from plumtree_quic.net.link import CloseCode, Link, LinkState

# Wait this long between two attempts to relieve one link.
AGAIN_S = 5.0
# A stuck link must answer within this time once its peer is known to live.
PATIENCE_S = 0.3


@attrs.define(eq=False)
class Relief:
    """Dials links beside stuck ones, and decides which of the two stays.

    `now` is monotonic seconds.

    Args:
        touched: the links that have something to send.
        avoid_large_packets: notes that later links with a peer begin with small packets.
    """

    _touched: dict[Link, None]
    _avoid_large_packets: Callable[[NodeId, float], None]
    # The stuck link, by the link that was dialled beside it.
    _stuck: WeakKeyDictionary[Link, Link] = attrs.field(factory=WeakKeyDictionary)
    # When another link may be dialled beside a stuck one.
    _again_at: WeakKeyDictionary[Link, float] = attrs.field(factory=WeakKeyDictionary)

    def __contains__(self, link: Link) -> bool:
        return link in self._stuck

    def begin(self, stuck: Link, dial: Callable[..., Link], now: float) -> None:
        """Let `Endpoint.dial` make a link with small packets beside `stuck`."""
        if now >= self._again_at.get(stuck, now):
            self._again_at[stuck] = now + AGAIN_S
            link = dial(stuck.address, stuck.peer, now, is_small=True)
            self._stuck[link] = stuck

    def may_take_over(
        self, link: Link, end: Callable[[Link, int, str, float], None], now: float
    ) -> bool:
        """Return whether `link`, whose peer has greeted, takes the place of its stuck link.

        The hello shows that the peer is in reach. So the stuck link gets one more probe, and ends
        if that is not answered. What it held is lost. `judge_at` says when to ask again.

        end: closes a link with a code and a reason, and tells that it has ended.
        """
        stuck = self._stuck[link]
        if stuck.state is LinkState.UP and not stuck.engine.is_stuck:
            link.judge_at = float("inf")
            link.close(CloseCode.GOING_AWAY, "not needed", now)
            return False
        if stuck.state is LinkState.UP and link.judge_at == float("inf"):
            stuck.engine.probe()
            self._touched[stuck] = None
            link.judge_at = now + PATIENCE_S
            return False
        del self._stuck[link]
        link.judge_at = float("inf")
        self._avoid_large_packets(link.peer, now)
        end(stuck, CloseCode.GOING_AWAY, "large packets do not arrive", now)
        return True
