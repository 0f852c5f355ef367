"""Counts the lost end of a stream: messages that peers have announced, but that never arrived.

No later message reveals this loss, as it does a gap (lost.py). The only evidence is unsigned: an
IHAVE, a digest or a coverage query. So an announcement moves no position, and is forgotten once it
has been counted. A false one can then cause a false report, but cannot hide a real loss. The price
is that the same messages count again if they are announced again, or turn into a gap.
"""

from collections.abc import Callable, Mapping
from math import inf

import attrs

from plumtree_quic import structs
from plumtree_quic.proto.broadcast.lost import REORDER_WINDOW_S
from plumtree_quic.proto.broadcast.missing import StreamKey
from plumtree_quic.proto.broadcast.streams import Stream
from plumtree_quic.proto.effects import Missed

# Beyond this, the oldest end is counted at once. As many streams as a baseline can have.
MAX_ENDS = 16_384
# The most messages per report. A float, as in Prometheus, ignores small additions to a huge count.
MAX_COUNT = 1 << 20


@structs.define(eq=False)
class _End:
    """The messages `first` to `last`, which follow all that this node has seen of their stream.

    Attributes:
        announced_at: when `last` was raised.
        stalled_at: since when `first` has stayed the same, as far as the scans show.
    """

    first: int
    last: int
    announced_at: float
    stalled_at: float


@attrs.define(eq=False, repr=False)
class LostEnds:
    """Scans the incomplete streams every `interval_s`.

    An end is lost if no peer offers it, and its stream has been quiet for `interval_s`. After
    `max_wait_s` without progress, it is lost whatever the peers say.

    Args:
        local_key: this node's own stream.
        first_offered: returns the lowest missing message of a stream that a peer offers, or inf.

    Attributes:
        check_at: time of the next scan; inf if none is scheduled.
    """

    _interval_s: float
    _max_wait_s: float
    _local_key: StreamKey
    _streams: Mapping[StreamKey, Stream]
    _first_offered: Callable[[StreamKey], float]
    check_at: float = inf
    _ends: dict[StreamKey, _End] = attrs.field(factory=dict)
    _missed: list[Missed] = attrs.field(factory=list)

    def on_announced(self, key: StreamKey, last: int, now: float) -> None:
        """Record a peer's claim that a stream has reached `last`."""
        if (end := self._ends.get(key)) is not None:
            if last > end.last:
                end.last = last
                end.announced_at = now
            return
        first = self._first_unseen(key)
        # A node does not deliver the messages of its own earlier processes.
        if last < first or key[0] == self._local_key[0]:
            return
        if len(self._ends) >= MAX_ENDS:
            self.settle(next(iter(self._ends)))
        self._ends[key] = _End(first, last, now, now)
        self.check_at = min(self.check_at, now + self._interval_s)

    def on_queried(self, key: StreamKey, last: int, now: float) -> None:
        """Like `on_announced`, for a coverage query, which can name messages of any age."""
        stream = self._streams.get(key)
        has_received = stream is not None and stream.seen.highest > stream.baseline.highest
        if has_received or key[1] > self._local_key[1]:
            self.on_announced(key, last, now)

    def check(self, now: float, *, is_uncertain: bool) -> None:
        """Count the ends that are lost. `is_uncertain` means that the offers are not all known."""
        for key, end in list(self._ends.items()):
            if (first := self._first_unseen(key)) != end.first:
                end.first = first
                end.stalled_at = now
            is_quiet = max(end.announced_at, end.stalled_at) + self._interval_s <= now
            if (
                first > end.last
                or end.stalled_at + self._max_wait_s <= now
                or (is_quiet and not is_uncertain and not self._is_offered(key))
            ):
                self.settle(key)
        self.check_at = now + self._interval_s if self._ends else inf

    def check_before_stop(self, now: float) -> None:
        """Like `check`, for a node that has no time left to wait for `interval_s`."""
        for key, end in list(self._ends.items()):
            stream = self._streams.get(key)
            newest = None if stream is None else stream.cached.find(stream.seen.highest)
            active_at = max(end.announced_at, -inf if newest is None else newest.received_at)
            if active_at + REORDER_WINDOW_S <= now and not self._is_offered(key):
                self.settle(key)

    def settle(self, key: StreamKey) -> None:
        """Count whatever is missing of a stream's announced end, and forget the announcements."""
        end = self._ends.pop(key, None)
        first = self._first_unseen(key)
        if end is not None and first <= end.last:
            last = min(end.last, first + MAX_COUNT - 1)
            self._missed.append(Missed.of_gaps(key, [(first, last)]))

    def pop_missed(self) -> list[Missed]:
        """Return the messages that were counted since the last call, by stream."""
        missed = self._missed
        self._missed = []
        return missed

    def _first_unseen(self, key: StreamKey) -> int:
        stream = self._streams.get(key)
        return 1 if stream is None else max(stream.seen.highest, stream.settled_through) + 1

    def _is_offered(self, key: StreamKey) -> bool:
        return self._first_offered(key) <= self._ends[key].last
