"""Spreads a flood of bundles over many turns, so that other frames need not wait for it.

A quota limits only the average rate. A whole flow-control window of small bundles can arrive at
once, from their publisher or from any relay, and verifying them in one turn would block the node
for a good part of a second. During a flood, links and publishers therefore take turns.
"""

from collections import OrderedDict, deque
from collections.abc import Callable

from plumtree_quic.ids import MemberKey, NodeId
from plumtree_quic.messages.broadcast import Chunk, Gossip, Repair
from plumtree_quic.net.interface import DatagramReceived, FrameReceived
from plumtree_quic.rates import TokenBucket

# The (rate, burst) of new bundles above which there is a flood. The rate is between what publishers
# normally share (publish/bundle_rate.py) and the quota of one (auth/quota.py).
FLOOD_BUNDLES_PER_S = (1_800.0, 500.0)
# A flood lasts this long after its last burst, which outlasts the pauses of a throttled publisher.
MAX_DEBT_S = 2.0
# Per link. About 2 ms of work.
BUNDLES_PER_TURN = 16

_BUNDLE_FRAMES = (Gossip, Chunk, Repair)


class FloodQueue:
    """The bundles that have arrived during a flood, and have yet to be verified.

    Args:
        withhold_credit: given (peer, whether it has queued bundles). This bounds the queues.

    Attributes:
        is_active: whether to pass frames to `defer`, and to call `pop_turn`.
    """

    def __init__(self, withhold_credit: Callable[[NodeId, bool], None]) -> None:
        self.is_active = False
        self._withhold_credit = withhold_credit
        self._bundles = TokenBucket(*FLOOD_BUNDLES_PER_S)
        # For each peer, the queues of the publishers, in the order of their turns.
        self._queues: dict[NodeId, OrderedDict[MemberKey, deque[FrameReceived]]] = {}

    @property
    def has_frames(self) -> bool:
        """Whether another turn is needed."""
        return bool(self._queues)

    def on_new_bundle(self, now: float) -> None:
        """Count a bundle that this node has accepted."""
        bundles = self._bundles
        bundles.spend(1, now)
        if bundles.level < 0:
            bundles.level = max(bundles.level, -MAX_DEBT_S * bundles.rate)
            self.is_active = True

    def defer(self, event: FrameReceived | DatagramReceived) -> bool:
        """Queue a bundle and return True, or return False for any other frame."""
        if not (isinstance(event, FrameReceived) and isinstance(event.message, _BUNDLE_FRAMES)):
            return False
        queues = self._queues.setdefault(event.link.peer, OrderedDict())
        queues.setdefault(event.message.bundle.origin, deque()).append(event)
        return True

    def pop_all(self, peer: NodeId) -> list[FrameReceived]:
        """Return all frames of `peer`, which must be handled before its link ends."""
        self._withhold_credit(peer, False)
        return [frame for queue in self._queues.pop(peer, {}).values() for frame in queue]

    def pop_turn(self, now: float) -> list[FrameReceived]:
        """Return the frames to handle in this turn."""
        frames: list[FrameReceived] = []
        for peer, queues in tuple(self._queues.items()):
            for _ in range(BUNDLES_PER_TURN):
                origin, queue = queues.popitem(last=False)
                frames.append(queue.popleft())
                if queue:
                    queues[origin] = queue
                elif not queues:
                    del self._queues[peer]
                    break
            self._withhold_credit(peer, bool(queues))
        self._bundles.refill(now)
        self.is_active = self._bundles.level < 0 or self.has_frames
        return frames
