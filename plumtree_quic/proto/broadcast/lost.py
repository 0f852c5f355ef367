"""Counts lost messages: sequence gaps that no peer can repair anymore.

A stream (not a QUIC stream) is the messages of one publisher between restarts. If a node is
partitioned for longer than its peers retain messages, it is left with gaps in a stream's sequence
numbers, which only a subscriber that requires ordering would notice. This module counts such gaps
but leaves them open, so a late message is still delivered.
"""

from collections.abc import Callable, Mapping
from math import inf

import attrs

from plumtree_quic.proto.broadcast.missing import StreamKey
from plumtree_quic.proto.broadcast.streams import Stream


@attrs.define(eq=False, repr=False)
class LostMessageCounter:
    """Scans all streams every `interval_s` while messages arrive, and once more after they stop.

    Attributes:
        interval_s: the scan interval, and the age at which a gap counts as lost.
        check_at: time of the next scan; inf if none is scheduled.
        is_joining: whether the next scan should ignore existing gaps. Messages missing right after
            a join either predate the join or are missing on the peers too.
    """

    interval_s: float
    check_at: float = inf
    is_joining: bool = True
    _joined_at: float = inf
    # For each stream with gaps, at the last scan: (highest sequence number, lost message count).
    _last_scan: dict[StreamKey, tuple[int, int]] = attrs.field(factory=dict)
    _chunked_streams: set[StreamKey] = attrs.field(factory=set)

    def on_joined(self, now: float) -> None:
        """Record when this node finished joining."""
        self._joined_at = now

    def schedule(self, now: float) -> None:
        """Schedule a scan. Called after the join, and `interval_s` after a message arrives."""
        if self.check_at == inf:
            # If the first message arrives long after the join, the gaps before it are real losses.
            self.is_joining = self.is_joining and now - self._joined_at < 2 * self.interval_s
            self.check_at = now + self.interval_s

    def on_chunk(self, key: StreamKey) -> None:
        """Record a chunk of a large message, which exempts its stream from the next scan.

        A publisher assigns sequence numbers to all chunks before it sends any, so temporary gaps
        are expected.
        """
        self._chunked_streams.add(key)

    def check(
        self,
        streams: Mapping[StreamKey, Stream],
        may_be_repaired: Callable[[StreamKey], bool],
        now: float,
    ) -> int:
        """Return the number of newly lost messages, skipping streams still being repaired."""
        scan_results: dict[StreamKey, tuple[int, int]] = {}
        chunked_streams, self._chunked_streams = self._chunked_streams, set()
        newly_lost, is_stable = 0, True
        for key, stream in streams.items():
            if not stream.seen.gaps:
                continue
            previous_highest, already_counted = self._last_scan.get(key, (0, 0))
            if self.is_joining:
                already_counted = _count_missing(stream, stream.seen.highest)
            elif key in chunked_streams or may_be_repaired(key):
                is_stable = False
            else:
                missing_count = _count_missing(stream, previous_highest)
                newly_lost += max(0, missing_count - already_counted)
                already_counted = missing_count
            is_stable = is_stable and previous_highest == stream.seen.highest
            scan_results[key] = (stream.seen.highest, already_counted)
        self._last_scan, self.is_joining = scan_results, False
        self.check_at = inf if is_stable else now + self.interval_s
        return newly_lost


def _count_missing(stream: Stream, max_seq: int) -> int:
    """Count the missing messages up to `highest`, excluding those from before the join."""
    return sum(
        last - first + 1 - sum(high - low + 1 for low, high in stream.history.within(first, last))
        for first, last in stream.seen.missing(1, max_seq)
    )
