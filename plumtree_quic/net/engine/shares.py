"""Decides which lane of a link sends next, so that priorities starve no lane. No I/O.

The control lane always goes first. The other lanes go in priority order, but a lane that is passed
over earns SHARE of the bytes sent meanwhile, and goes ahead of the others to spend them.
"""

from collections import defaultdict
from collections.abc import Sequence

from plumtree_quic.messages.link import Lane

# The manual promises a tenth. With all six lanes busy, the highest is left with three eighths.
SHARE = 1 / 8
# A lane saves up about a packet before it takes a turn, because tiny frames waste bandwidth.
MIN_TURN_BYTES = 1_200
UNLIMITED = 1 << 62
_CONTROL = int(Lane.CONTROL)


class LaneShares:
    """The accounts of one link's outgoing lanes.

    `waiting` lists the numbers of the lanes that have data to send, in ascending order. With fewer
    than two, there is nothing to decide or record, so hot paths may skip both calls.
    """

    __slots__ = ("_earned",)

    def __init__(self) -> None:
        self._earned: defaultdict[int, float] = defaultdict(float)

    def next_turn(self, waiting: Sequence[int]) -> tuple[int, int]:
        """Return the lane that sends next, and how many bytes. Any excess delays its next turn."""
        if waiting[0] != _CONTROL:
            for lane in waiting[1:]:
                if self._earned[lane] >= MIN_TURN_BYTES:
                    return lane, int(self._earned[lane])
        return waiting[0], UNLIMITED

    def on_sent(self, lane: int, size: int, waiting: Sequence[int]) -> None:
        """Record that `lane` has sent `size` bytes."""
        if lane == _CONTROL:
            return
        for passed_over in waiting[1:]:
            self._earned[passed_over] += SHARE * size
        if lane != waiting[0]:
            self._earned[lane] -= size
