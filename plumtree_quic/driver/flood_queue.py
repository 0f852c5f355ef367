"""Spreads the bundles of a flooding peer over many turns, so that other peers need not wait.

A quota limits only the average rate. A whole flow-control window of small bundles can arrive at
once, and verifying them in one turn would block the node for a good part of a second.
"""

from collections import deque
from collections.abc import Callable

import attrs

from plumtree_quic.ids import NodeId
from plumtree_quic.messages import LANE_OF
from plumtree_quic.messages.link import Lane
from plumtree_quic.net.interface import DatagramReceived, FrameReceived

# About 2 ms of work.
FRAMES_PER_TURN = 16
# All frames on these lanes are queued, so that each lane stays in order.
BUNDLE_LANES = (Lane.GOSSIP, Lane.SYNC, Lane.BULK)


@attrs.define(eq=False, repr=False)
class FloodQueue:
    """The frames of flooding peers that have yet to be handled.

    Args:
        withhold_credit: given (peer, whether its frames are queued). This bounds each queue.

    Attributes:
        by_peer: usually empty.
    """

    _withhold_credit: Callable[[NodeId, bool], None]
    by_peer: dict[NodeId, deque[FrameReceived]] = attrs.field(factory=dict, init=False)

    def on_flood(self, peer: NodeId) -> None:
        """Queue the further bundles of `peer`, until a turn finds none left."""
        if peer not in self.by_peer:
            self.by_peer[peer] = deque()

    def defer(self, event: FrameReceived | DatagramReceived) -> bool:
        """Queue a frame and return True, or return False if it should be handled now."""
        queue = self.by_peer.get(event.link.peer)
        if queue is None or not isinstance(event, FrameReceived):
            return False
        if is_deferred := LANE_OF[type(event.message)] in BUNDLE_LANES:
            queue.append(event)
        return is_deferred

    def pop_all(self, peer: NodeId) -> list[FrameReceived]:
        """Return all frames of `peer`, which must be handled before its link ends."""
        frames = list(self.by_peer.pop(peer, ()))
        self._withhold_credit(peer, False)
        return frames

    def pop_turn(self) -> list[FrameReceived]:
        """Return the frames to handle in this turn."""
        frames: list[FrameReceived] = []
        for peer, queue in tuple(self.by_peer.items()):
            if len(queue) <= FRAMES_PER_TURN:
                frames += self.pop_all(peer)
            else:
                frames += (queue.popleft() for _ in range(FRAMES_PER_TURN))
                self._withhold_credit(peer, True)
        return frames

    @property
    def has_frames(self) -> bool:
        """Whether another turn is needed."""
        return any(self.by_peer.values())
