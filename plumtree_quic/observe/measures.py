"""What a node measures of its messages and of its event loop, as histograms. Reads no clock."""

from functools import partial

import attrs

from plumtree_quic.ids import MemberKey
from plumtree_quic.messages import Graft
from plumtree_quic.observe.histogram import Histogram
from plumtree_quic.observe.windows import WINDOW_S, Peak

__all__ = ["GraftTimes", "Measures"]

# Seconds: from a link on one machine to a node that fetches what it missed.
LATENCY_S = (0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 15.0, 60.0)
GRAFT_S = (0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 15.0)
LAG_S = (0.001, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 10.0)
# One bundle takes 65,536 bytes; the last bound is the highest `max_message_size`.
SIZE_BYTES = (64, 256, 1_024, 4_096, 16_384, 65_536, 1 << 20, 8 << 20, 64 << 20)
HOPS = (1, 2, 3, 4, 5, 6, 8, 10, 15)
ANNOUNCEMENTS = (1, 2, 4, 8, 16, 32, 64)
# Grafts that are measured at a time. Above this the oldest are left out.
ASKED_MAX = 1_024


@attrs.define(eq=False)
class GraftTimes:
    """How long peers take to answer grafts.

    latency: seconds from the first graft for a range until its first bundle came. (Ranges begin
    where bundles do.) retries: how many ranges were asked for again.
    """

    latency: Histogram
    retries: int = 0
    _asked_at: dict[tuple[MemberKey, int, int], float] = attrs.field(factory=dict)

    def asked(self, graft: Graft, now: float) -> None:
        """Note a graft that this node sends."""
        asked_at = self._asked_at
        for entry in graft.entries:
            for first, _last in entry.ranges:
                key = (entry.origin, entry.epoch, first)
                if key in asked_at:
                    self.retries += 1
                    continue
                if len(asked_at) >= ASKED_MAX:
                    del asked_at[next(iter(asked_at))]
                asked_at[key] = now

    def came(self, origin: MemberKey, epoch: int, first: int, now: float) -> None:
        """Note a bundle that answers a graft; `first` is its first number."""
        asked_at = self._asked_at.pop((origin, epoch, first), None)
        if asked_at is not None:
            self.latency.observe(now - asked_at)


@attrs.define(eq=False)
class Measures:
    """Histograms since the start.

    delivery_latency: seconds from the signing of a bundle to its delivery here, one value for each
    message. The two times come from two clocks; a negative difference counts as 0. Messages that
    were signed before this node's start are left out. message_hops: links that messages crossed.
    message_size: payload bytes of this node's broadcasts. ihave_batch_size: announcements in a
    frame that this node sent. loop_lag: seconds by which the event loop ran a timer of the node
    late. pauses: the longest such time above 0.1 s in the last minute. grafts: see `GraftTimes`.
    """

    delivery_latency: Histogram = attrs.field(factory=partial(Histogram, LATENCY_S))
    message_hops: Histogram = attrs.field(factory=partial(Histogram, HOPS))
    message_size: Histogram = attrs.field(factory=partial(Histogram, SIZE_BYTES))
    ihave_batch_size: Histogram = attrs.field(factory=partial(Histogram, ANNOUNCEMENTS))
    loop_lag: Histogram = attrs.field(factory=partial(Histogram, LAG_S))
    pauses: Peak = attrs.field(factory=partial(Peak, WINDOW_S))
    grafts: GraftTimes = attrs.field(factory=lambda: GraftTimes(Histogram(GRAFT_S)))
