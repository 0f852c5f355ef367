"""How the keepers that declare a group with `publishers` compare their records.

At each keeper, a job only moves forward: unknown, pending, failed, closed. The keepers read each
other's records and take the later state, so they need no leader. Two rules protect the last copy:

1. A job leaves "unknown" only if it is on this keeper's disk, or another keeper has closed it.
2. A job that another keeper has retried counts as failed until this one has the retry.
"""

from collections.abc import Callable
from math import inf
from typing import TYPE_CHECKING

import attrs

from plumtree_quic.ids import NodeId
from plumtree_quic.intervals import Intervals
from plumtree_quic.messages.copies import MAX_PAGE_RANGES, MAX_PAGE_ROWS, RecordPage, RecordRow
from plumtree_quic.messages.groups import Process
from plumtree_quic.queues.protocol.job_store.first_copy import FirstCopy
from plumtree_quic.queues.protocol.replica.sets import SeqSets, size_of

if TYPE_CHECKING:
    from plumtree_quic.queues.protocol.job_store.declared import DeclaredGroup

# Long enough for a restart, or for a volume to move to another host.
MISSING_S = 300.0
# After a restart or a partition, the other keepers can appear this much later than a replica.
SETTLE_S = 2.0
# A keeper that was frozen for longer compares again before it offers jobs.
MAX_STALE_S = 60.0
# Another peer takes over a stream once a fetch has lasted this long, and this many times as long as
# its own last one. The factor keeps equally slow peers from fetching everything twice.
SLOW_FETCH_S = 0.5
SLOW_FETCH_FACTOR = 4
# A stream's rows extend to this, so that they also show what a keeper has lost at its end.
LAST_SEQ = (1 << 62) - 2  # the next one must fit in a call


def record_rows(
    declared: "DeclaredGroup",
    since: int,
    start: tuple[Process, int] | None,
    may_have_retries: Callable[[Process], bool],
) -> tuple[list[RecordRow], bool]:
    """Return a page of a keeper's record, and whether it is the last. See `Compare`."""
    rows: list[RecordRow] = []
    room = MAX_PAGE_RANGES
    streams = declared.seen.keys() | declared.versions.keys()
    changed = (each for each in streams if declared.versions.get(each, 0) >= since)
    for stream in sorted(each for each in changed if start is None or each >= start[0]):
        sources = [declared.seen, declared.pending, declared.failed, declared.retried]
        sources += [declared.dead_lettered] if stream in declared.dead_lettered else []
        sets = [each.get(stream, Intervals()) for each in sources]
        first = start[1] if start is not None and stream == start[0] else 1
        while first <= LAST_SEQ:
            if len(rows) == MAX_PAGE_ROWS or room < MAX_PAGE_RANGES // 10:
                return rows, False
            last = min(LAST_SEQ, *(each.cutoff(first, room // len(sets)) for each in sets))
            ranges = [tuple(each.within(first, last)) for each in sets]
            rows.append(RecordRow(stream, first, last, may_have_retries(stream), *ranges))
            room -= sum(map(len, ranges))
            first = last + 1
    return rows, True


@attrs.define(eq=False, repr=False)
class PeerKeeper:
    """What a keeper has read of one other process's record.

    Attributes:
        since: the first version that it has yet to read.
        page: the last page, or None while a comparison is incomplete.
        lacking: the peer's pending and failed jobs that were unknown here.
        retry_streams: the streams in `lacking` that can have retries.
        overdue: the jobs that were lacking after two comparisons in a row. None before that.
        tried: the jobs that were requested, so that they do not hold up the others if they fail.
        is_prompting: whether it waits for this keeper to read its record.
        fetch_s: how long the last fetch took to succeed or fail.
        fetching_since: when the current fetch began, if there is one.
        fetch_failed_at: when a fetch last failed.
    """

    node_id: NodeId
    since: int = 0
    page: RecordPage | None = None
    is_answering: bool = False
    lacking: SeqSets[Process] = attrs.field(factory=SeqSets)
    retry_streams: set[Process] = attrs.field(factory=set)
    overdue: SeqSets[Process] | None = None
    tried: SeqSets[Process] = attrs.field(factory=SeqSets)
    is_prompting: bool = False
    fetch_s: float = 0.0
    fetching_since: float = inf
    fetch_failed_at: float = -inf
    _retried: SeqSets[Process] = attrs.field(factory=SeqSets)
    _lacked: SeqSets[Process] | None = None

    def start_over(self) -> None:
        """Read the whole record again, and then request what has failed before."""
        self.since = 0
        for each in (self.lacking, self.retry_streams, self.tried, self._retried):
            each.clear()

    def is_much_slower(self, other: "PeerKeeper", now: float) -> bool:
        """Whether another peer should take over the stream that is being fetched from this one."""
        fetch_s = max(self.fetch_s, now - self.fetching_since)
        return fetch_s > max(SLOW_FETCH_S, SLOW_FETCH_FACTOR * other.fetch_s)

    def merge(self, declared: "DeclaredGroup", row: RecordRow) -> None:
        """Take the later state of each message in a row."""
        stream = row.stream
        failed = sorted(row.failed + row.retried)
        unclosed = Intervals.of(sorted((*row.pending, *failed)))
        closed = [part for each in row.seen for part in unclosed.missing(*each)]
        declared.merge(stream, closed, failed)
        declared.note_dead_lettered(stream, row.dead_lettered)
        for sets in (self.lacking, self._retried):
            sets.remove(stream, [(row.first, row.last)])
        self.lacking.add(stream, declared.seen.missing(stream, sorted(row.pending + row.failed)))
        self._retried.add(stream, row.retried)
        if row.may_have_retries:
            self.retry_streams.add(stream)

    def close_retried(self, declared: "DeclaredGroup") -> None:
        """Close the jobs that the peer has retried, if this keeper has all of its retries."""
        if not (self._retried and self.page and self.page.lists_retries):
            return
        if not any(any(self.lacking.outside(each, [declared.seen])) for each in self.retry_streams):
            for stream, seqs in self._retried.items():
                declared.close(stream, seqs.ranges(), is_retried=True)
            self._retried.clear()

    def finish(self, declared: "DeclaredGroup", page: RecordPage, first_version: int) -> None:
        """Note the last page of a comparison."""
        self.page = page
        self.since = first_version + 1 if page.has_same_topics else 0
        self.close_retried(declared)

    def update_overdue(self, declared: "DeclaredGroup") -> None:
        """Note what is lacking after a periodic comparison."""
        lacking: SeqSets[Process] = SeqSets()
        for stream, seqs in list(self.lacking.items()):
            self.lacking.remove(stream, declared.seen.inside(stream, [(1, seqs.highest)]))
            lacking.add(stream, seqs.ranges())
        # Under load, some jobs are always on their way.
        if (lacked := self._lacked) is not None or not lacking:
            self.overdue = SeqSets()
            for stream, seqs in (lacked or {}).items():
                self.overdue.add(stream, lacking.inside(stream, seqs.ranges()))
        self._lacked = lacking
        declared.peers.first_copy.on_compared(self.node_id, lacking)


@attrs.define(eq=False, repr=False)
class Peers:
    """The other keepers of a group with `publishers`.

    Attributes:
        known: those that should have this keeper's jobs. They are saved with the record.
        live: the other running instances of this keeper's identity.
        missing: the known ones that have not had the jobs for MISSING_S.
        uncopied_count: how many of their jobs are overdue here.
        unread_from: the first version of this keeper's record that each has yet to read.
        sources: the peer from which each stream is being fetched.
    """

    known: set[NodeId] = attrs.field(factory=set)
    live: dict[Process, PeerKeeper] = attrs.field(factory=dict)
    missing: list[NodeId] = attrs.field(factory=list)
    uncopied_count: int = 0
    unread_from: dict[NodeId, int] = attrs.field(factory=dict)
    sources: dict[Process, PeerKeeper] = attrs.field(factory=dict)
    first_copy: FirstCopy = attrs.field(factory=FirstCopy)
    _behind_since: dict[NodeId, float] = attrs.field(factory=dict)
    _compared_from: float = -inf
    _compared_at: float = -inf

    def has_compared(self, since: float, now: float) -> bool:
        """Whether this keeper has the results that the others had at the time `since`."""
        return self._compared_from >= since + SETTLE_S and now < self._compared_at + MAX_STALE_S

    def has_copies_of(self, member: NodeId) -> bool:
        """Whether this keeper has another's jobs."""
        peers = (each for each in self.live.values() if each.node_id == member)
        return any(each.overdue is not None and not each.overdue for each in peers)

    def claim(self, stream: Process, peer: PeerKeeper, now: float) -> None:
        """Make a peer the source of a stream, unless it has a good one."""
        if stream not in self.sources or self.sources[stream].is_much_slower(peer, now):
            self.sources[stream] = peer

    def release(self, stream: Process, peer: PeerKeeper) -> None:
        """Note that a stream is no longer being fetched from a peer."""
        if self.sources.get(stream) is peer:
            del self.sources[stream]

    def with_other_topics(self) -> list[NodeId]:
        """Return the keepers that declare the group with other topics."""
        pages = ((each.node_id, each.page) for each in self.live.values())
        return [at for at, page in pages if page and page.is_declared and not page.has_same_topics]

    def on_compared(self, started_at: float, now: float) -> bool:
        """Note that all live peers were asked. Return whether `known` has changed."""
        self._compared_from = started_at
        self._compared_at = now
        uncopied: SeqSets[Process] = SeqSets()
        for peer in self.live.values():
            uncopied.merge((stream, seqs.ranges()) for stream, seqs in (peer.overdue or {}).items())
        self.uncopied_count = sum(size_of(each.ranges()) for each in uncopied.values())
        pages = {each.node_id: each.page for each in self.live.values()}
        callers = self.known | pages.keys()
        self.unread_from = {at: since for at, since in self.unread_from.items() if at in callers}
        sharing = {at for at, page in pages.items() if page and page.has_same_topics}
        current = {at for at, page in pages.items() if page and page.has_copies}
        absent = self.known - pages.keys()
        # Once it has the jobs, a new keeper replaces the one that has been absent longest.
        new = (current if absent else sharing) - self.known
        replaced = sorted(absent, key=lambda each: (self._behind_since.get(each, now), each))
        self.known = (self.known | new).difference(replaced[: len(new)])
        self._behind_since = {at: self._behind_since.get(at, now) for at in self.known - current}
        self.missing = sorted(
            each for each, since in self._behind_since.items() if now >= since + MISSING_S
        )
        return bool(new)

    def forget(self, keeper: NodeId) -> None:
        """Stop expecting a keeper."""
        self.known.discard(keeper)
        self.missing = [each for each in self.missing if each != keeper]
