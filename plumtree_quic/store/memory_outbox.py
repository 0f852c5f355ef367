"""The outbox of a MemoryStore. contract.py documents the methods."""

from bisect import bisect_left, bisect_right
from collections.abc import Iterator, Sequence
from operator import attrgetter

from plumtree_quic.ids import NodeId
from plumtree_quic.intervals import Intervals
from plumtree_quic.messages.signed import Bundle, Range
from plumtree_quic.store.contract import StoredBundle, StreamKey
from plumtree_quic.store.outbox import OutboxContents, OutboxRow

_FIRST = attrgetter("bundle.first")


class MemoryOutbox:
    """Bundles by stream and sequence number, and values by name."""

    def __init__(self) -> None:
        self.values: dict[str, bytes] = {}
        self._streams: dict[StreamKey, list[StoredBundle]] = {}
        self._own: set[StoredBundle] = set()

    def contents(self) -> OutboxContents:
        """Describe every bundle, and copy the values."""
        rows = [
            OutboxRow.of(stored.bundle, stored.origin, is_own=stored in self._own)
            for stream in self._streams.values()
            for stored in stream
        ]
        return OutboxContents(rows, dict(self.values))

    def put(self, bundle: Bundle, origin: NodeId, *, is_own: bool) -> None:
        """Store a bundle, replacing any of its stream with the same first sequence number."""
        stream = self._streams.setdefault((bundle.origin, bundle.epoch), [])
        stored = StoredBundle(0, bundle, 0, origin)
        if not stream or stream[-1].bundle.first < bundle.first:
            stream.append(stored)
        elif stream[index := bisect_left(stream, bundle.first, key=_FIRST)].first == bundle.first:
            self._own.discard(stream[index])
            stream[index] = stored
        else:
            stream.insert(index, stored)
        if is_own:
            self._own.add(stored)

    def forget(self, key: StreamKey, ranges: Sequence[Range]) -> None:
        """Delete the bundles that begin in these ranges."""
        stream = self._streams.get(key)
        if stream is None:
            return
        # Shift the rest of the list once, rather than once per range.
        remaining: list[StoredBundle] = []
        start = end = bisect_left(stream, min(ranges, default=(0, 0))[0], key=_FIRST)
        for first, last in Intervals.of(sorted(ranges)).ranges():
            index = bisect_left(stream, first, end, key=_FIRST)
            remaining += stream[end:index]
            end = bisect_right(stream, last, index, key=_FIRST)
            self._own.difference_update(stream[index:end])
        stream[start:end] = remaining
        if not stream:
            del self._streams[key]

    def between(self, key: StreamKey, first: int, last: int) -> Iterator[StoredBundle]:
        """Yield the bundles that hold any of first .. last, ascending."""
        stream = self._streams.get(key, [])
        for index in range(max(bisect_right(stream, first, key=_FIRST) - 1, 0), len(stream)):
            if stream[index].first > last:
                return
            if stream[index].last >= first:
                yield stream[index]
