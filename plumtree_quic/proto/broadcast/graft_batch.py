"""What to ask of each peer, collected and then sent in as few Graft frames as possible."""

from plumtree_quic.ids import NodeId
from plumtree_quic.intervals import Intervals
from plumtree_quic.messages import Graft, GraftEntry, Range
from plumtree_quic.proto.broadcast.counters import Counters
from plumtree_quic.proto.broadcast.missing import StreamKey
from plumtree_quic.proto.effects import Effect, GraftSent, Send

# How many ranges one frame may name, and how many streams.
GRAFT_RANGES_MAX = 64


class Asks:
    """Requests for ranges of messages, and for pushes, by peer and stream."""

    def __init__(self, counters: Counters) -> None:
        self._counters = counters
        self._by_peer: dict[NodeId, dict[StreamKey, list[Range]]] = {}
        self._pushes: set[tuple[NodeId, StreamKey]] = set()

    def add(self, peer: NodeId, key: StreamKey, run: Range | None, *, push: bool) -> None:
        """Ask `peer` for `run`; push: also to push the origin of the stream from now on."""
        ranges = self._by_peer.setdefault(peer, {}).setdefault(key, [])
        if run is not None:
            ranges.append(run)
        if push:
            self._pushes.add((peer, key))

    def send(self, effects: list[Effect]) -> None:
        """Send all requests."""
        for peer, streams in self._by_peer.items():
            entries: list[GraftEntry] = []
            room = GRAFT_RANGES_MAX
            for (origin, epoch), asked in streams.items():
                ranges = Intervals.of(asked).ranges()
                effects.append(GraftSent(peer, origin, tuple(ranges)))
                at = 0
                while True:
                    if room == 0 or len(entries) == GRAFT_RANGES_MAX:
                        self._send_frame(peer, entries, effects)
                        entries, room = [], GRAFT_RANGES_MAX
                    some = tuple(ranges[at : at + room])
                    push = at == 0 and (peer, (origin, epoch)) in self._pushes
                    entries.append(GraftEntry(origin, epoch, some, push))
                    room -= len(some)
                    at += len(some)
                    if at >= len(ranges):
                        break
            if entries:
                self._send_frame(peer, entries, effects)

    def _send_frame(self, peer: NodeId, entries: list[GraftEntry], effects: list[Effect]) -> None:
        self._counters.grafts_sent += 1
        effects.append(Send(peer, Graft(tuple(entries))))
