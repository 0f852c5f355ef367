"""Counts the lost end of a stream: messages that peers have announced, but that never arrived.

No later message reveals this loss, as it does a gap (lost.py). The only evidence is unsigned: an
IHAVE, a digest or a coverage query. So a claim moves no position, and once it has been counted,
only the same claim from the same peer is ignored. A false one can then cause a false report, but
cannot hide a real loss. The price is that messages count again if another peer announces them
later, or if they turn into a gap.
"""

from collections.abc import Callable, Collection, Mapping
from math import inf

import attrs

from plumtree_quic import structs
from plumtree_quic.ids import NodeId
from plumtree_quic.proto.broadcast.lost import REORDER_WINDOW_S
from plumtree_quic.proto.broadcast.missing import StreamKey
from plumtree_quic.proto.broadcast.streams import Stream
from plumtree_quic.proto.effects import Missed

# A peer caches a message for one interval. The rest is a margin for peers that received it late.
QUIET_INTERVALS = 1.5
# Beyond this, the oldest end is counted at once. As many streams as a baseline can have.
MAX_ENDS = 16_384
# The latest sources that an end remembers. A peer can return under any number of instance names.
MAX_SOURCES = 8
# The most messages per report. A float, as in Prometheus, ignores small additions to a huge count.
MAX_COUNT = 1 << 20

# A peer, and whether its claim was a query. Those are kept apart, because peers relay false ones.
_Source = tuple[NodeId, bool]


@structs.define(eq=False)
class _End:
    """The messages `first` to `last`, which follow all that this node has seen of their stream.

    Attributes:
        announced_at: when `last` was raised.
        held_at: when a peer last said that it holds one of them.
        stalled_at: since when `first` has stayed the same, as far as the scans show.
        claims: the last message according to each source, ending with the latest source.
    """

    first: int
    last: int
    announced_at: float
    stalled_at: float
    held_at: float = -inf
    claims: dict[_Source, int] = attrs.field(factory=dict)


@attrs.define(eq=False, repr=False)
class LostEnds:
    """Scans the incomplete streams every `interval_s`.

    An end is lost if no peer offers it, and its stream has been quiet for QUIET_INTERVALS. After
    `max_wait_s` without progress, it is lost whatever the peers say.

    Args:
        local_key: this node's own stream.
        first_offered: returns the lowest missing message of a stream that a peer offers, or inf.

    Attributes:
        check_at: time of the next scan; inf if none is scheduled.
        missed: what `pop_missed` will return. Any claim can add to it, by evicting an end.
    """

    _interval_s: float
    _max_wait_s: float
    _local_key: StreamKey
    _streams: Mapping[StreamKey, Stream]
    _first_offered: Callable[[StreamKey], float]
    check_at: float = inf
    _ends: dict[StreamKey, _End] = attrs.field(factory=dict)
    # The latest MAX_ENDS claims that were counted, oldest first.
    _counted: dict[tuple[StreamKey, _Source, int], None] = attrs.field(factory=dict)
    missed: list[Missed] = attrs.field(factory=list)

    def on_announced(self, peer: NodeId, key: StreamKey, last: int, now: float) -> None:
        """Record a peer's claim that it holds the message `last` of a stream."""
        if (end := self._add((peer, False), key, last, now)) is not None:
            end.held_at = now

    def on_queried(self, peer: NodeId, key: StreamKey, last: int, now: float) -> None:
        """Like `on_announced`, for a coverage query, which can name messages of any age."""
        stream = self._streams.get(key)
        has_received = stream is not None and stream.seen.highest > stream.baseline.highest
        if has_received or key[1] > self._local_key[1]:
            self._add((peer, True), key, last, now)

    def _add(self, source: _Source, key: StreamKey, last: int, now: float) -> _End | None:
        first = self._first_unseen(key)
        # A node does not deliver the messages of its own earlier processes.
        if last < first or key[0] == self._local_key[0] or (key, source, last) in self._counted:
            return None
        if (end := self._ends.get(key)) is None:
            if len(self._ends) >= MAX_ENDS:
                self.settle(next(iter(self._ends)))
            end = self._ends[key] = _End(first, last, now, now)
            self.check_at = min(self.check_at, now + self._interval_s)
        elif last > end.last:
            end.last = last
            end.announced_at = now
        end.claims[source] = max(last, end.claims.pop(source, 0))
        if len(end.claims) > MAX_SOURCES:
            del end.claims[next(iter(end.claims))]
        return end

    def check(self, now: float, *, is_uncertain: bool) -> None:
        """Count the ends that are lost. `is_uncertain` means that the offers are not all known."""
        for key, end in list(self._ends.items()):
            if (first := self._first_unseen(key)) != end.first:
                end.first = first
                end.stalled_at = now
            quiet_s = now - max(end.announced_at, end.held_at, end.stalled_at)
            is_quiet = quiet_s > QUIET_INTERVALS * self._interval_s
            if (
                first > end.last
                or end.stalled_at + self._max_wait_s <= now
                or (is_quiet and not is_uncertain and not self._is_offered(key))
            ):
                self.settle(key)
        self.check_at = now + self._interval_s if self._ends else inf

    def check_before_stop(self, peers: Collection[NodeId], now: float) -> None:
        """Count the ends that a next process could not fetch from these linked peers either."""
        for key, end in list(self._ends.items()):
            has_holder = any(peer in peers for peer, _ in end.claims)
            wait_s = self._interval_s if has_holder else REORDER_WINDOW_S
            if end.announced_at + wait_s <= now and not self._is_offered(key):
                self.settle(key)

    def awaited(self, announced_by: float = inf) -> dict[StreamKey, int]:
        """Return the last announced message of each stream that still lacks it."""
        ends = ((key, end) for key, end in self._ends.items() if end.announced_at <= announced_by)
        return {key: end.last for key, end in ends if self._first_unseen(key) <= end.last}

    def counted(self) -> dict[StreamKey, int]:
        """Return the last message of each end that has been counted."""
        return dict(sorted((key, last) for key, _, last in self._counted))

    def settle(self, key: StreamKey) -> None:
        """Count whatever is missing of a stream's announced end, and stop tracking it."""
        end = self._ends.pop(key, None)
        first = self._first_unseen(key)
        if end is None or first > end.last:
            return
        self.missed.append(Missed.of_gaps(key, [(first, min(end.last, first + MAX_COUNT - 1))]))
        for source, last in end.claims.items():
            self._counted[key, source, last] = None
        while len(self._counted) > MAX_ENDS:
            del self._counted[next(iter(self._counted))]

    def pop_missed(self) -> list[Missed]:
        """Return the messages that were counted since the last call, by stream."""
        missed = self.missed
        self.missed = []
        return missed

    def _first_unseen(self, key: StreamKey) -> int:
        stream = self._streams.get(key)
        return 1 if stream is None else max(stream.seen.highest, stream.settled_through) + 1

    def _is_offered(self, key: StreamKey) -> bool:
        return self._first_offered(key) <= self._ends[key].last
