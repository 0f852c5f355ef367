"""Batches graft requests into as few Graft frames per peer as possible."""

from plumtree_quic.ids import NodeId
from plumtree_quic.intervals import Intervals
from plumtree_quic.messages.broadcast import Graft, GraftEntry
from plumtree_quic.messages.signed import Range
from plumtree_quic.proto.broadcast.counters import Counters
from plumtree_quic.proto.broadcast.missing import StreamKey
from plumtree_quic.proto.effects import Effect, GraftSent, Send

# Maximum ranges per frame, and also maximum streams per frame. A stream is identified by its origin
# (publisher) and epoch (run of that publisher).
MAX_GRAFT_RANGES = 64


class GraftBatch:
    """Pending graft requests, grouped by peer and stream."""

    def __init__(self, counters: Counters) -> None:
        self._counters = counters
        self._by_peer: dict[NodeId, dict[StreamKey, list[Range]]] = {}
        self._push_requests: set[tuple[NodeId, StreamKey]] = set()

    def add(self, peer: NodeId, key: StreamKey, span: Range | None, *, push: bool) -> None:
        """Request `span` from `peer`. With `push`, also ask it to make this node an eager peer."""
        ranges = self._by_peer.setdefault(peer, {}).setdefault(key, [])
        if span is not None:
            ranges.append(span)
        if push:
            self._push_requests.add((peer, key))

    def send(self, effects: list[Effect]) -> None:
        """Emit the Graft frames for all requests."""
        for peer, streams in self._by_peer.items():
            entries: list[GraftEntry] = []
            capacity = MAX_GRAFT_RANGES
            for (origin, epoch), requested in streams.items():
                ranges = Intervals.of(requested).ranges()
                effects.append(GraftSent(peer, origin, tuple(ranges)))
                offset = 0
                while True:
                    if capacity == 0 or len(entries) == MAX_GRAFT_RANGES:
                        self._send_frame(peer, entries, effects)
                        entries, capacity = [], MAX_GRAFT_RANGES
                    part = tuple(ranges[offset : offset + capacity])
                    push = offset == 0 and (peer, (origin, epoch)) in self._push_requests
                    entries.append(GraftEntry(origin, epoch, part, push))
                    capacity -= len(part)
                    offset += len(part)
                    if offset >= len(ranges):
                        break
            if entries:
                self._send_frame(peer, entries, effects)

    def _send_frame(self, peer: NodeId, entries: list[GraftEntry], effects: list[Effect]) -> None:
        self._counters.grafts_sent += 1
        effects.append(Send(peer, Graft(tuple(entries))))
