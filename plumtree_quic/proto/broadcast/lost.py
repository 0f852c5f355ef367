"""Counts lost messages: sequence gaps that no peer can repair anymore.

If a node is partitioned for longer than its peers retain messages, it is left with gaps in a
stream's sequence numbers, which only a subscriber that requires ordering would notice. This module
counts such gaps but leaves them open, so a late message is still delivered. lost_ends.py counts the
messages that are missing after the last one that arrived.
"""

from collections.abc import Callable, Mapping
from math import inf

import attrs

from plumtree_quic.messages.signed import Bundle, Range
from plumtree_quic.proto.broadcast.missing import StreamKey
from plumtree_quic.proto.broadcast.streams import Stream
from plumtree_quic.proto.effects import Missed

# A gap that is younger than this may be ordinary reordering, which no IHAVE has revealed yet.
REORDER_WINDOW_S = 2.0
# Limits the streams that unsigned digests can pass to `expect`. As many as a baseline can have.
MAX_EXPECTED_STREAMS = 16_384


@attrs.define(eq=False, repr=False)
class LostMessageCounter:
    """Scans all streams every `interval_s` while messages arrive, and once more after they stop.

    Each stream is settled in order, up to the first message that may still arrive. Traffic further
    on in the stream therefore never delays the report of an older gap.

    Args:
        started_ms: when this process started, as a Unix time.
        first_offered: returns the lowest missing message of a stream that a peer offers, or inf.
        max_wait_s: how long an offer can delay a report. By then, the messages are too old anyway.

    Attributes:
        interval_s: the scan interval, and the age at which a gap counts as lost.
        check_at: time of the next scan; inf if none is scheduled.
        joining_until: until when new bundles must be passed to `skip_history`.
    """

    interval_s: float
    _started_ms: int
    _streams: Mapping[StreamKey, Stream]
    _first_offered: Callable[[StreamKey], float]
    _max_wait_s: float = inf
    check_at: float = inf
    joining_until: float = inf
    # The highest sequence number of each stream with unsettled gaps, at the last scan.
    _last_highest: dict[StreamKey, int] = attrs.field(factory=dict)
    # For each of those streams, a time at which to give up, and up to which sequence number.
    _deadlines: dict[StreamKey, tuple[float, int]] = attrs.field(factory=dict)
    # The start of each stream's lowest large message that has had a chunk since the last scan.
    _first_chunked: dict[StreamKey, int] = attrs.field(factory=dict)
    # The first message of each stream that is known not to be history.
    _expected_from: dict[StreamKey, int] = attrs.field(factory=dict)
    _missed: list[Missed] = attrs.field(factory=list)

    def on_joined(self, now: float) -> None:
        """Settle the baseline, whose gaps predate the join. `now` is -inf after a restart."""
        self.joining_until = now + self.interval_s
        for stream in self._streams.values():
            stream.settled_through = max(stream.settled_through, stream.baseline.highest)

    def skip_history(self, stream: Stream, bundle: Bundle) -> None:
        """Settle the messages before a new bundle, if they predate the join.

        The baseline can be incomplete, because the peer that supplied it may have just joined too.
        But this soon after the join, peers still cache whatever was published since. The messages
        that are missing before an older origin's first bundle are therefore history. That does
        not hold for a restarted node's backlog, which can expire at any moment (see `expect`).
        """
        is_first = stream.origin.active_at == inf and bundle.epoch <= self._started_ms
        if is_first or bundle.signed_at < self._started_ms:
            first = min(bundle.first, self._expected_from.get(stream.key, bundle.first))
            stream.settled_through = max(stream.settled_through, first - 1)

    def expect(self, key: StreamKey, first: int, now: float) -> None:
        """Record that a stream's messages from `first` on are not history, even if so settled."""
        has_room = key in self._expected_from or len(self._expected_from) < MAX_EXPECTED_STREAMS
        if now >= self.joining_until or not has_room:
            return
        self._expected_from[key] = min(first, self._expected_from.get(key, first))
        if (stream := self._streams.get(key)) is not None:
            stream.settled_through = min(stream.settled_through, first - 1)

    def schedule(self, now: float) -> None:
        """Schedule a scan. Called `interval_s` after a message arrives."""
        if self.check_at == inf:
            self.check_at = now + self.interval_s

    def on_chunk(self, key: StreamKey, first: int) -> None:
        """Record a chunk of the large message that starts at `first`. The next scan stops there.

        A publisher assigns sequence numbers to all chunks before it sends any, so temporary gaps
        are expected.
        """
        self._first_chunked[key] = min(first, self._first_chunked.get(key, first))

    def check(self, now: float, *, is_uncertain: bool) -> int:
        """Return the number of newly lost messages.

        `is_uncertain` means that the offers are not all known, so only overdue gaps count.
        """
        last_highest = self._last_highest
        deadlines = self._deadlines
        self._last_highest = {}
        self._deadlines = {}
        newly_lost = 0
        for key, stream in self._streams.items():
            if not stream.seen.gaps:
                continue
            give_up_at, overdue_seq = deadlines.get(key, (inf, 0))
            if give_up_at <= now:
                newly_lost += self._settle(stream, overdue_seq, inf)
            if not is_uncertain:
                offered = self._first_offered(key)
                newly_lost += self._settle(stream, last_highest.get(key, 0), offered)
            if _unsettled_gaps(stream):
                self._last_highest[key] = stream.seen.highest
                if stream.settled_through >= overdue_seq:
                    give_up_at = now + self._max_wait_s
                    overdue_seq = stream.seen.highest
                self._deadlines[key] = (give_up_at, overdue_seq)
        self._first_chunked.clear()
        self.check_at = now + self.interval_s if self._last_highest else inf
        return newly_lost

    def check_before_stop(self, now: float) -> int:
        """Like `check`, for a node that has no time left to wait for `interval_s`."""
        newly_lost = 0
        for stream in self._streams.values():
            for _, last in _unsettled_gaps(stream):
                if now - _revealed_at(stream, last) < REORDER_WINDOW_S:
                    break
                newly_lost += self._settle(stream, last, self._first_offered(stream.key))
        return newly_lost

    def has_gap(self, revealed_by: float) -> bool:
        """Return whether a gap that had opened by the given time is neither filled nor counted."""
        return any(
            _revealed_at(stream, last) <= revealed_by
            for stream in self._streams.values()
            for _, last in _unsettled_gaps(stream)
        )

    def settle(self, stream: Stream) -> None:
        """Count all gaps of a stream that is about to be discarded."""
        self._first_chunked.pop(stream.key, None)
        self._settle(stream, stream.seen.highest, inf)

    def pop_missed(self) -> list[Missed]:
        """Return the messages that were counted since the last call, by stream."""
        missed = self._missed
        self._missed = []
        return missed

    def _settle(self, stream: Stream, max_seq: int, first_offered: float) -> int:
        """Count the missing messages up to `max_seq`, stopping at one that may still arrive."""
        expected = min(first_offered, self._first_chunked.get(stream.key, inf))
        start = stream.settled_through + 1
        end = int(min(max_seq, expected - 1))
        if end < start:
            return 0
        stream.settled_through = end
        missed = Missed.of_gaps(stream.key, stream.seen.missing(start, end))
        if missed.count:
            self._missed.append(missed)
        return missed.count


def _revealed_at(stream: Stream, last: int) -> float:
    """Return when the message after a gap arrived, or -inf if it is no longer cached."""
    successor = stream.cached.find(last + 1)
    return -inf if successor is None else successor.received_at


def _unsettled_gaps(stream: Stream) -> list[Range]:
    start = stream.settled_through + 1
    highest = stream.seen.highest
    return stream.seen.missing(start, highest) if start < highest else []
