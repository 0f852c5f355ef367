"""What a replica knows about another one, and what it has yet to tell it.

One report is in flight at a time. If it fails, its contents are queued again, so a report that
leaves the queues empty implies that the peer has received everything before it.
"""

from collections import defaultdict, deque
from collections.abc import Iterable
from math import inf

import attrs

from plumtree_quic.ids import NodeId
from plumtree_quic.intervals import Intervals
from plumtree_quic.messages.groups import (
    MAX_REPORT_RANGES,
    ForwardedBundle,
    Process,
    Report,
    SeqRanges,
)
from plumtree_quic.proto.groups.backlog import Backlog, Parcel

REPORT_INTERVAL_S = 0.1
IDLE_INTERVAL_S = 2.0
# Small enough for one frame. A larger bundle travels alone.
PAGE_BYTES = 40_000
# A forwarded bundle that the peer still lacks, perhaps for want of a key, is sent again after this.
REFORWARD_INTERVAL_S = 30.0


class SeqSets(defaultdict[Process, Intervals]):
    """Sequence numbers, by stream."""

    def __init__(self) -> None:
        super().__init__(Intervals)

    def merge(self, rows: SeqRanges) -> None:
        """Add the numbers in `rows`."""
        for stream, ranges in rows:
            for first, last in ranges:
                self[stream].add(first, last)

    def pop_rows(self, max_ranges: int) -> SeqRanges:
        """Remove and return up to `max_ranges` ranges."""
        rows = []
        while self and max_ranges:
            stream = next(iter(self))
            ranges = tuple(self[stream].ranges()[:max_ranges])
            self[stream].remove(1, ranges[-1][1])
            if not self[stream]:
                del self[stream]
            rows.append((stream, ranges))
            max_ranges -= len(ranges)
        return tuple(rows)


@attrs.define(eq=False)
class Peer:
    """Another replica.

    Attributes:
        node_id: None while it is known only from another replica's report.
        latest: its newest report, without the sets and bundles.
        confirmed_view: the last local view that it has confirmed.
        received: the messages that it does not need to be sent.
        is_urgent: whether the next report is due at once.
        flushed_version, informed_version: the `Replica.version` for which a leaving replica has
            queued its backlog, and the one for which that has all been delivered.
    """

    node_id: NodeId | None
    heard_at: float
    latest: Report | None = None
    confirmed_view: int = 0
    is_silent: bool = False
    received: SeqSets = attrs.field(factory=SeqSets)
    is_urgent: bool = True
    flushed_version: int = -1
    informed_version: int = -1
    delivered_counter: int = 0
    unsent_received: SeqSets = attrs.field(factory=SeqSets)
    unsent_done: SeqSets = attrs.field(factory=SeqSets)
    _unsent_taken_over: SeqSets = attrs.field(factory=SeqSets)
    _unsent_bundles: deque[tuple[Parcel, ForwardedBundle]] = attrs.field(factory=deque)
    _forwarded_at: dict[Parcel, float] = attrs.field(factory=dict)
    # The report in flight, its bundles, and the version that it completes.
    _flight: tuple[Report, list[tuple[Parcel, ForwardedBundle]], int] | None = None
    _sent_at: float = -inf
    _retry_at: float = -inf
    _retry_s: float = REPORT_INTERVAL_S

    @property
    def is_leaving(self) -> bool:
        """Whether it has announced that it starts no more messages."""
        return self.latest is not None and self.latest.is_leaving

    @property
    def due_at(self) -> float:
        """When its next report is due."""
        if self._flight is not None or self.node_id is None:
            return inf
        has_news = self.unsent_done or self.unsent_received
        interval_s = 0.0 if self.is_urgent else REPORT_INTERVAL_S if has_news else IDLE_INTERVAL_S
        return max(self._sent_at + interval_s, self._retry_at)

    def on_heard(self, now: float) -> None:
        """Note a report from the peer, which shows that a retry is worthwhile."""
        self.heard_at, self._retry_s = now, REPORT_INTERVAL_S
        self._retry_at = min(self._retry_at, now + REPORT_INTERVAL_S)

    def queue_sets(self, backlog: Backlog) -> None:
        """Queue the complete sets, not only their changes."""
        for stream, state in backlog.streams.items():
            if state.is_shared:
                self.unsent_received.merge(((stream, tuple(state.received.ranges())),))
                self.unsent_done.merge(((stream, tuple(state.done.ranges())),))
                self._unsent_taken_over.merge(((stream, tuple(state.taken_over.ranges())),))
        self.is_urgent = True

    def queue_parcels(self, parcels: Iterable[Parcel], now: float) -> None:
        """Queue parcels that the peer lacks, unless they were queued recently."""
        cutoff = now - REFORWARD_INTERVAL_S
        self._forwarded_at = {each: at for each, at in self._forwarded_at.items() if at > cutoff}
        for parcel in parcels:
            if parcel not in self._forwarded_at:
                self._forwarded_at[parcel], self.is_urgent = now, True
                self._unsent_bundles += [(parcel, bundle) for bundle in parcel.bundles]

    def start_report(self, base: Report, now: float) -> Report:
        """Return `base` with the next page of the queues. Call `finish_report` afterward."""
        sets, max_ranges = [], MAX_REPORT_RANGES
        queues = (self.unsent_received, self.unsent_done, self._unsent_taken_over)
        for queue in queues:
            sets.append(queue.pop_rows(max_ranges))
            max_ranges -= sum(len(ranges) for _, ranges in sets[-1])
        page, bundles = self._pop_page()
        self.is_urgent = any(queues) or bool(self._unsent_bundles)
        report = attrs.evolve(
            base,
            confirms=0 if self.is_urgent or self.latest is None else self.latest.view,
            received=sets[0],
            done=sets[1],
            taken_over=sets[2],
            bundles=tuple(bundles),
        )
        self._flight = report, page, -1 if self.is_urgent else self.flushed_version
        self._sent_at = now
        return report

    def _pop_page(self) -> tuple[list[tuple[Parcel, ForwardedBundle]], list[ForwardedBundle]]:
        page: list[tuple[Parcel, ForwardedBundle]] = []
        bundles, chains, size = [], set(), 0
        while self._unsent_bundles:
            parcel, bundle = self._unsent_bundles[0]
            if parcel.entries and not self.received[parcel.stream].covers(
                parcel.first, parcel.last
            ):
                chain = () if bundle.chain in chains else bundle.chain
                size += len(bundle.raw) + len(bundle.origin) + sum(map(len, chain))
                if page and size > PAGE_BYTES:
                    break
                chains.add(bundle.chain)
                page.append((parcel, bundle))
                bundles.append(attrs.evolve(bundle, chain=chain))
            self._unsent_bundles.popleft()
        return page, bundles

    def finish_report(self, report: Report, now: float, *, is_delivered: bool) -> None:
        """Note the outcome of a report. One that predates this object is ignored."""
        if self._flight is None or self._flight[0] is not report:
            return
        (_, page, version), self._flight = self._flight, None
        if is_delivered:
            self.delivered_counter, self._retry_s = report.counter, REPORT_INTERVAL_S
            self.informed_version = max(self.informed_version, version)
            return
        self.unsent_received.merge(report.received)
        self.unsent_done.merge(report.done)
        self._unsent_taken_over.merge(report.taken_over)
        self._unsent_bundles.extendleft(reversed(page))
        self.is_urgent, self._retry_at = True, now + self._retry_s
        self._retry_s = min(IDLE_INTERVAL_S, 2 * self._retry_s)
