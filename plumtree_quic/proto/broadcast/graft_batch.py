"""Batches graft requests into as few Graft frames per peer as possible."""

from plumtree_quic.ids import NodeId
from plumtree_quic.intervals import Intervals
from plumtree_quic.messages.broadcast import Graft, GraftEntry
from plumtree_quic.messages.signed import Range
from plumtree_quic.proto.broadcast.counters import Counters
from plumtree_quic.proto.broadcast.missing import StreamKey
from plumtree_quic.proto.effects import Effect, GraftSent, Send

# The maximum number of ranges in a frame, and also of streams.
MAX_GRAFT_RANGES = 64


class GraftBatch:
    """Pending graft requests, grouped by peer and stream."""

    def __init__(self, counters: Counters) -> None:
        self._counters = counters
        self._by_peer: dict[NodeId, dict[StreamKey, list[Range]]] = {}
        self._push_requests: set[tuple[NodeId, StreamKey]] = set()

    def add(self, peer: NodeId, stream_key: StreamKey, span: Range | None, *, push: bool) -> None:
        """Request `span` from `peer`. With `push`, also request eager push from now on."""
        ranges = self._by_peer.setdefault(peer, {}).setdefault(stream_key, [])
        if span is not None:
            ranges.append(span)
        if push:
            self._push_requests.add((peer, stream_key))

    def send(self, effects: list[Effect]) -> None:
        """Emit the Graft frames for all requests."""
        for peer, streams in self._by_peer.items():
            entries: list[GraftEntry] = []
            ranges_left = MAX_GRAFT_RANGES
            for (origin, epoch), requested in streams.items():
                ranges = Intervals.of(requested).ranges()
                effects.append(GraftSent(peer, origin, tuple(ranges)))
                offset = 0
                while True:
                    if ranges_left == 0 or len(entries) == MAX_GRAFT_RANGES:
                        self._send_frame(peer, entries, effects)
                        entries = []
                        ranges_left = MAX_GRAFT_RANGES
                    frame_ranges = tuple(ranges[offset : offset + ranges_left])
                    push = offset == 0 and (peer, (origin, epoch)) in self._push_requests
                    entries.append(GraftEntry(origin, epoch, frame_ranges, push))
                    ranges_left -= len(frame_ranges)
                    offset += len(frame_ranges)
                    if offset >= len(ranges):
                        break
            if entries:
                self._send_frame(peer, entries, effects)

    def _send_frame(self, peer: NodeId, entries: list[GraftEntry], effects: list[Effect]) -> None:
        self._counters.grafts_sent += 1
        effects.append(Send(peer, Graft(tuple(entries))))
