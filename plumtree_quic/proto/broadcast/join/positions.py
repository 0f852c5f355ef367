"""Where each stream stood whenever a member stopped.

A full snapshot for each absence would grow with the square of the churn, because short-lived
publishers add both absences and streams. So this log stores only the positions that have changed.
"""

from bisect import bisect_right
from collections.abc import Collection, Mapping
from operator import itemgetter

import attrs

from plumtree_quic.messages.absences import MAX_POSITIONS
from plumtree_quic.proto.broadcast.missing import StreamKey
from plumtree_quic.proto.broadcast.streams import Stream

# Beyond this, the stream that was closed first is forgotten. An Absence holds a quarter as many.
MAX_CLOSED = 4 * MAX_POSITIONS

# A tick, and the first missed message from then on. None means that it was not recorded.
_Change = tuple[int, int | None]


def most_recent(streams: Collection[Stream], limit: int) -> Collection[Stream]:
    """Return at most `limit` streams, preferring the origins that were active last."""
    if len(streams) <= limit:
        return streams
    return sorted(streams, key=lambda each: (each.origin.received_at, each.key))[-limit:]


@attrs.define(eq=False, repr=False)
class PositionLog:
    """Stream positions by tick. Ticks order the events, because several can share a time."""

    _streams: Mapping[StreamKey, Stream]
    _tick: int = attrs.field(default=0, init=False)
    _changes: dict[StreamKey, list[_Change]] = attrs.field(factory=dict, init=False)
    # When each discarded stream was closed, and its last message.
    _closed: dict[StreamKey, tuple[int, int]] = attrs.field(factory=dict, init=False)

    def tick(self) -> int:
        """Return a new tick."""
        self._tick += 1
        return self._tick

    def snapshot(self, since: float) -> int:
        """Record each stream's first message that arrived `since`, and return the tick."""
        tick = self.tick()
        recent = {each.key for each in most_recent(self._streams.values(), MAX_POSITIONS)}
        for key, stream in self._streams.items():
            first = stream.first_received_since(since) if key in recent else None
            changes = self._changes.setdefault(key, [])
            if not changes or changes[-1][1] != first:
                changes.append((tick, first))
        return tick

    def first_missed(self, key: StreamKey, tick: int) -> int | None:
        """Return a stream's position in a snapshot, or None if that had too many streams."""
        changes = self._changes.get(key, ())
        index = bisect_right(changes, tick, key=itemgetter(0))
        return changes[index - 1][1] if index else 1

    def on_stream_closed(self, stream: Stream) -> None:
        """Keep the end of a stream that is about to be discarded."""
        self._closed.pop(stream.key, None)
        self._closed[stream.key] = (self.tick(), stream.seen.highest)
        if len(self._closed) > MAX_CLOSED:
            del self._closed[next(iter(self._closed))]

    def ends_closed_after(self, tick: int) -> dict[StreamKey, int]:
        """Return the last message of each stream that was discarded after `tick`."""
        return {key: last for key, (closed_at, last) in self._closed.items() if closed_at > tick}

    def trim(self, oldest: int) -> None:
        """Discard what no tick from `oldest` on can ask for."""
        self._closed = {key: end for key, end in self._closed.items() if end[0] > oldest}
        for key, changes in list(self._changes.items()):
            if key not in self._streams and key not in self._closed:
                del self._changes[key]
            while len(changes) > 1 and changes[1][0] <= oldest:
                del changes[0]
