"""A replica's backlog: every message of its group that no replica is known to have handled."""

import heapq
import sys
from collections import OrderedDict, defaultdict, deque
from collections.abc import Iterable, Iterator, Sequence
from itertools import chain, filterfalse
from math import inf
from operator import attrgetter
from typing import Any, NamedTuple

import attrs

from plumtree_quic import structs
from plumtree_quic.ids import MemberKey, NodeId
from plumtree_quic.intervals import BundleIndex, Intervals
from plumtree_quic.messages.groups import (
    MAX_REPORT_RANGES,
    ForwardedBundle,
    Mark,
    Process,
    Retry,
    SeqRanges,
    Suspicion,
)
from plumtree_quic.messages.keys import Audience
from plumtree_quic.messages.signed import Range
from plumtree_quic.queues.protocol.replica.sets import SeqSets
from plumtree_quic.queues.protocol.replica.sleepers import Sleepers

# Bounds the memory for declined messages that no replica will ever finish.
MAX_LEFT_ITEMS = 10_000

_size_of = attrgetter("size")
_raw_of = attrgetter("raw")


@structs.define(eq=False)
class Entry:
    """One message.

    Attributes:
        size: the size of its payload.
        arrived_at: when it arrived, or last woke up.
        sent_at: when its publisher signed it, in Unix milliseconds.
        audience: who may read it, if it is private.
        owner, view: the replica that should handle it, and the view in which that was decided.
        is_given_back: whether this replica is stopping, and has failed on it as its last owner.
        is_dropped: whether this replica has given it up without a dead letter.
        is_dead_lettered: whether it has done so with a letter that no durable group has accepted.
        digest: caches `key_digest`, because every report lists all running messages.
        due_ms: the Unix time until which it sleeps, or has slept. See sleepers.py.
        attempts: how often it is known to have failed, on any replica.
        tried: the replicas that have failed on it in this round. See retries.py.
        retry_at: since when its next attempt has been due.
        is_counted: whether this replica's health has counted it as a failure.
    """

    stream: Process
    seq: int
    topic: str
    key: bytes
    size: int
    message: Any
    arrived_at: float
    sent_at: int = 0
    audience: Audience | None = None
    owner: NodeId | None = None
    view: int = 0
    is_done: bool = False
    is_given_back: bool = False
    is_dropped: bool = False
    is_dead_lettered: bool = False
    digest: bytes = b""
    due_ms: int = 0
    is_asleep: bool = False
    attempts: int = 0
    tried: tuple[NodeId, ...] = ()
    retry_at: float = -inf
    is_counted: bool = False

    @property
    def time_ms(self) -> int:
        """Its place in its key's order: the later of its publication and its due time."""
        return max(self.sent_at, self.due_ms)

    @property
    def is_delayed(self) -> bool:
        """Whether that is later than its place among its publisher's messages."""
        return self.due_ms > self.sent_at


@structs.define(eq=False)
class Parcel:
    """A signed bundle, or the chunks of a large message, kept for replicas that lack it.

    Attributes:
        entries: its messages for the group. The backlog keeps only those that are not done.
        hidden: the messages for the group that this replica may not read.
        missing: the messages for the group that this replica could not decrypt, or has rejected.
        keys: its topic keys. The keyring keeps them while they are referenced here.
        is_declared: whether an outbox on disk keeps its jobs, even while their publisher is down.
        has_delays: whether any of its entries has a `due_ms`.
        size: the size of its bundles, or of their payloads if these were compressed.
    """

    stream: Process
    first: int
    last: int
    bundles: tuple[ForwardedBundle, ...]
    entries: dict[int, Entry]
    arrived_at: float
    sent_at: int = 0
    hidden: Sequence[Range] = ()
    missing: Sequence[Range] = ()
    keys: Sequence[object] = ()
    is_declared: bool = False
    has_delays: bool = False
    size: int = attrs.field(init=False)

    def __attrs_post_init__(self) -> None:
        payload_bytes = sum(map(_size_of, self.entries.values()))
        self.size = max(payload_bytes, sum(map(len, map(_raw_of, self.bundles))))

    def other_topics(self) -> list[Range]:
        """Return its messages that are not for the group."""
        if len(self.entries) > self.last - self.first:
            return []
        own = Intervals.of((*self.hidden, *self.missing))
        for seq in self.entries:
            own.add(seq, seq)
        return own.missing(self.first, self.last)

    def backdate(self, arrived_by: float) -> None:
        """Treat its messages as if they had arrived by a given time."""
        self.arrived_at = min(self.arrived_at, arrived_by)
        for entry in self.entries.values():
            entry.arrived_at = self.arrived_at


class Declined(NamedTuple):
    """Messages that another replica has forwarded, and that this one cannot handle.

    Each of them is on one of `topics`. `time_ms` is when they were published, plus `delay_ms` once
    a holder has said when a job is due.
    """

    time_ms: int
    first: int
    last: int
    stream: Process
    topics: tuple[str, ...] = ()
    delay_ms: int = 0


class Results(NamedTuple):
    """The fields of a `Report` that say how messages have ended."""

    done: SeqRanges
    dropped: SeqRanges
    dead_lettered: SeqRanges


@structs.define(eq=False)
class StreamState:
    """What a replica knows about one stream; see `Report` for the sets.

    A stream is not shared with other replicas until it has had a message for the group.
    `declined_count` is the number of its `Declined` items in the backlog. `asked_by` is the last
    job store that asked about it, and `asked_from` the oldest message that it has asked about.
    `lost` has the hidden messages that were reported as lost. `unsaved_count` is how many of its
    jobs have finished since a job store last had the results, and `is_stored` whether a job store
    is known to have them in a message store. `is_on_disk` is whether the publisher is known to
    offer the unfinished ones again after a restart. `kept` spans the messages that keepers have
    asked any replica about, and so offer again or report as lost.
    """

    origin: NodeId | None = None
    unsaved_count: int = 0
    is_stored: bool = False
    is_on_disk: bool = False
    kept: Range | None = None
    updated_at: float = -inf
    asked_by: Process | None = None
    asked_from: int = 0
    is_shared: bool = False
    received: Intervals = attrs.field(factory=Intervals)
    done: Intervals = attrs.field(factory=Intervals)
    declined: Intervals = attrs.field(factory=Intervals)
    dropped: Intervals = attrs.field(factory=Intervals)
    dead_lettered: Intervals = attrs.field(factory=Intervals)
    lost: Intervals = attrs.field(factory=Intervals)
    declined_count: int = 0
    marks: dict[Mark, Intervals] = attrs.field(factory=dict)
    parcels: BundleIndex[Parcel] = attrs.field(factory=BundleIndex)

    def extend_kept(self, first: int, last: int) -> bool:
        """Add a range to `kept`. Return whether that has grown."""
        previous = self.kept
        lowest, highest = previous or (first, last)
        self.kept = min(first, lowest), max(last, highest)
        return self.kept != previous

    def is_kept(self, seq: int) -> bool:
        """Whether `kept` has a message."""
        return self.kept is not None and self.kept[0] <= seq <= self.kept[1]

    def forget(self, first: int, last: int) -> None:
        """Remove the declines and marks of messages that are done."""
        if self.declined:
            self.declined.remove(first, last)
            self.lost.remove(first, last)
        for mark, seqs in list(self.marks.items()):
            seqs.remove(first, last)
            if not seqs:
                del self.marks[mark]


@structs.define(eq=False)
class Backlog:
    """The pending messages, and their total size in bytes.

    `entries` has those that are awake, in order of arrival, and `asleep` has the others.
    `declined` is a heap, with the oldest messages first. Its items move to `ownerless` while their
    holders may not read them. `hidden_until` is when the newest hidden message was published.
    """

    entries: OrderedDict[Entry, None] = attrs.field(factory=OrderedDict)
    size: int = 0
    streams: defaultdict[Process, StreamState] = attrs.field(
        factory=lambda: defaultdict(StreamState)
    )
    declined: list[Declined] = attrs.field(factory=list)
    ownerless: deque[Declined] = attrs.field(factory=deque)
    # Former items of `declined` that only a job store has.
    # It may yet offer them to another replica.
    left_to_job_stores: deque[Declined] = attrs.field(factory=lambda: deque(maxlen=MAX_LEFT_ITEMS))
    hidden_until: int = 0
    asleep: Sleepers = attrs.field(factory=Sleepers)

    @property
    def count(self) -> int:
        """The number of pending messages, awake or not."""
        return len(self.entries) + len(self.asleep.entries)

    def all_entries(self) -> Iterator[Entry]:
        """Iterate over the pending messages, awake or not."""
        return chain(self.entries, self.asleep.entries)

    @property
    def oldest(self) -> Entry | None:
        """The first to arrive of the messages that are awake."""
        return next(iter(self.entries), None)

    def has_received(self, stream: Process, seq: int) -> bool:
        """Whether a message is pending or done."""
        return stream in self.streams and self.streams[stream].received.covers(seq, seq)

    def find(self, stream: Process, seq: int) -> Entry | None:
        """Return a pending message."""
        return next(self.between(stream, seq, seq), None)

    def between(self, stream: Process, first: int, last: int) -> Iterator[Entry]:
        """Yield the pending messages in a range."""
        state = self.streams.get(stream)
        for parcel in state.parcels.between(first, last) if state else ():
            for seq in range(max(first, parcel.first), min(last, parcel.last) + 1):
                if seq in parcel.entries:
                    yield parcel.entries[seq]

    def last_sent_before(self, origin: MemberKey, epoch: int, seq: int) -> int:
        """Return when a publisher sent its last pending message before a position, or 0."""
        parcels = (
            state.parcels.last_before(seq if stream[1] == epoch else sys.maxsize)
            for stream, state in self.streams.items()
            if stream[0] == origin and stream[1] <= epoch
        )
        return max((each.sent_at for each in parcels if each is not None), default=0)

    def in_publishing_order(self) -> Iterator[Entry]:
        """Iterate over a snapshot: each publisher in its own order, merged by their clocks.

        A delayed message counts as published when it is due.
        """
        by_origin: defaultdict[MemberKey, list[Parcel]] = defaultdict(list)
        for stream in sorted(self.streams):
            by_origin[stream[0]] += self.streams[stream].parcels.snapshot()
        parcels = heapq.merge(*by_origin.values(), key=attrgetter("sent_at"))
        by_seq = attrgetter("seq")
        entries = chain.from_iterable(sorted(each.entries.values(), key=by_seq) for each in parcels)
        delaying = [each for run in by_origin.values() for each in run if each.has_delays]
        return move_delayed(entries, [entry for at in delaying for entry in at.entries.values()])

    def add(self, parcel: Parcel, now: float) -> list[Entry]:
        """Add a parcel, and return its messages that are new."""
        state = self.streams[parcel.stream]
        state.is_shared = True
        state.updated_at = now
        state.is_stored |= parcel.is_declared
        if parcel.bundles:
            state.origin = parcel.bundles[0].origin
        new = parcel.entries
        if state.received.overlaps(parcel.first, parcel.last):
            new = {seq: each for seq, each in new.items() if not state.received.covers(seq, seq)}
        # Messages on other topics count as done, which keeps the sets compact.
        others = parcel.other_topics()
        for hidden in parcel.hidden:
            self.hidden_until = max(self.hidden_until, parcel.sent_at)
            for first, last in state.received.missing(*hidden):
                state.declined.add(first, last)
        if parcel.missing:
            for first, last in Intervals.of(parcel.missing).missing(parcel.first, parcel.last):
                state.received.add(first, last)
        else:
            state.received.add(parcel.first, parcel.last)
        self.mark_all_done(parcel.stream, others)
        # A parcel arrives twice if its key was missing the first time.
        held = next(state.parcels.between(parcel.first, parcel.last), None)
        if held is None:
            held = parcel
            parcel.entries = {}
            if new:
                state.parcels.put(parcel)
                self.size += parcel.size
        elif new:
            held.keys = (*held.keys, *parcel.keys)
        if held is not parcel:
            new = {seq: each for seq, each in new.items() if held.first <= seq <= held.last}
        held.entries.update(new)
        entries = list(new.values())
        for entry in entries:
            self.entries[entry] = None
        return entries

    def put_to_sleep(self, entry: Entry, due_ms: int) -> None:
        """Let a pending message sleep until a Unix time."""
        if entry.is_asleep:
            self.asleep.remove(entry)
        else:
            del self.entries[entry]
        entry.due_ms = due_ms
        parcel = self.streams[entry.stream].parcels.find(entry.seq)
        assert parcel is not None
        self.asleep.add(entry, parcel)

    def wake(self, entry: Entry) -> None:
        """End a message's sleep, and remove any guess that a failed replica had started it."""
        self.asleep.remove(entry)
        self.entries[entry] = None
        marks = self.streams[entry.stream].marks
        for mark in [each for each in marks if each.level is Suspicion.TAKEN_OVER and each.replica]:
            marks[mark].remove(entry.seq, entry.seq)
            if not marks[mark]:
                del marks[mark]

    def decline(self, declined: Declined) -> None:
        """Record that this replica will never handle these messages, which it does not hold."""
        state = self.streams[declined.stream]
        state.received.add(declined.first, declined.last)
        state.declined.add(declined.first, declined.last)
        self._push_declined(declined)

    def delay_declined(self, rows: Iterable[Retry]) -> None:
        """Move declined jobs to their due times, so that they hold up nothing that is earlier."""
        times = {(row.stream, row.seq): row.due_ms for row in rows}
        delayed: SeqSets[Process] = SeqSets()
        delayed.merge((stream, [(seq, seq)]) for stream, seq in times)
        self.restore_declined()
        items = self.declined
        self.declined = []
        for item in items:
            stream = item.stream
            span = [(item.first, item.last)]
            self.streams[stream].declined_count -= 1
            for first, last in delayed.missing(stream, span):
                self._push_declined(item._replace(first=first, last=last))
            for first, last in delayed.inside(stream, span):
                for seq in range(first, last + 1):
                    due_ms = times[stream, seq]
                    delay_ms = item.delay_ms + due_ms - item.time_ms
                    self._push_declined(Declined(due_ms, seq, seq, stream, item.topics, delay_ms))

    def _push_declined(self, declined: Declined) -> None:
        self.streams[declined.stream].declined_count += 1
        heapq.heappush(self.declined, declined)

    def pop_declined(self) -> None:
        """Remove the first item of `declined`. Its messages stay declined."""
        self.streams[heapq.heappop(self.declined).stream].declined_count -= 1

    def set_aside_declined(self) -> None:
        """Move the first item of `declined` to `ownerless`."""
        self.ownerless.append(heapq.heappop(self.declined))

    def restore_declined(self) -> None:
        """Move `ownerless` back to `declined`, because the holders or the policy have changed."""
        while self.ownerless:
            heapq.heappush(self.declined, self.ownerless.pop())

    def trim_ownerless(self) -> None:
        """Forget the oldest items of `ownerless` once their holders have finished with them."""
        while self.ownerless:
            oldest = self.ownerless[0]
            state = self.streams[oldest.stream]
            if not state.done.covers(oldest.first, oldest.last):
                break
            self.ownerless.popleft()
            state.declined_count -= 1

    def mark_done(self, stream: Process, first: int, last: int) -> list[Entry]:
        """Record that messages need no handling. Return those that were pending."""
        return self.mark_all_done(stream, ((first, last),))

    def mark_all_done(self, stream: Process, ranges: Sequence[Range]) -> list[Entry]:
        """Like `mark_done`, for ascending ranges."""
        if not ranges:
            return []
        state = self.streams[stream]
        lowest = ranges[0][0]
        highest = ranges[-1][1]
        for first, last in ranges:
            state.done.add(first, last)
        if not state.received.covers(lowest, highest):
            for first, last in ranges:
                state.received.add(first, last)
        if state.marks or state.declined:
            for first, last in ranges:
                state.forget(first, last)
        if not state.parcels.held.overlaps(lowest, highest):
            return []
        return self._remove_entries(state, ranges)

    def _remove_entries(self, state: StreamState, ranges: Sequence[Range]) -> list[Entry]:
        entries = []
        parcel = None
        for start, last in ranges:
            first = start
            while first <= last:
                # Consecutive ranges are mostly in the same parcel.
                if parcel is None or parcel.last < first:
                    parcel = state.parcels.find(first)
                    parcel = parcel or next(state.parcels.between(first, last), None)
                    if parcel is None:
                        break
                    first = max(first, parcel.first)
                end = min(last, parcel.last) + 1
                for seq in range(first, end):
                    if (entry := parcel.entries.pop(seq, None)) is not None:
                        entry.is_done = True
                        entry.message = None
                        if entry.is_asleep:
                            self.asleep.remove(entry)
                        else:
                            del self.entries[entry]
                        entries.append(entry)
                if not parcel.entries:
                    state.parcels.drop(parcel)
                    self.size -= parcel.size
                    parcel = None
                first = end
        state.unsaved_count += len(entries)
        return entries

    def mark_dropped(self, stream: Process, first: int, last: int) -> None:
        """Record that messages were given up. Call `mark_done` too."""
        self.streams[stream].dropped.add(first, last)

    def trim_dropped(self, max_ranges: int) -> None:
        """Bound each `dropped` set, by counting the results between its oldest ranges as dropped.

        A job store that has yet to ask about these then reports too many failures, never too few.
        The oldest dead-lettered jobs count as dropped, for the same reason.
        """
        for state in self.streams.values():
            if (excess := len(state.dead_lettered) - max_ranges) > 0:
                for span in state.dead_lettered.pop_lowest(excess):
                    state.dropped.add(*span)
            dropped = state.dropped
            if len(dropped) > max_ranges + len(state.done):
                last = dropped.cutoff(1, len(dropped) - max_ranges)
                for span in state.done.within(dropped.lowest, last):
                    dropped.add(*span)

    def pop_results(self, queue: SeqSets[Process], max_ranges: int) -> Results:
        """Remove and return as many results as fit in a report."""
        done: SeqSets[Process] = SeqSets()
        dropped: SeqSets[Process] = SeqSets()
        dead_lettered: SeqSets[Process] = SeqSets()
        plain_rows = []
        space = MAX_REPORT_RANGES
        for stream, ranges in queue.pop_rows(max_ranges):
            state = self.streams.get(stream)
            if state is None or not (state.dropped or state.dead_lettered):
                plain_rows.append((stream, ranges))
                continue
            failures = [(state.dropped, dropped), (state.dead_lettered, dead_lettered)]
            failures = [(seqs, target) for seqs, target in failures if seqs]
            for first, last in ranges:
                end = min(
                    last, *(each.cutoff(first, space // len(failures)) for each, _ in failures)
                )
                if first <= end:
                    done[stream].add(first, end)
                    for seqs, target in failures:
                        target.add(stream, spans := seqs.within(first, end))
                        space -= len(spans)
                if end < last:
                    queue[stream].add(max(first, end + 1), last)
        return Results((*plain_rows, *_rows(done)), _rows(dropped), _rows(dead_lettered))

    def mark(self, mark: Mark, first: int, last: int) -> None:
        """Record that a replica may have started these messages, unless they are done."""
        state = self.streams[mark.stream]
        for pending in state.done.missing(first, last):
            state.marks.setdefault(mark, Intervals()).add(*pending)

    def clear_marks(self, replica: Process) -> None:
        """Remove the marks of a replica that turned out not to have failed."""
        for state in self.streams.values():
            for mark in [each for each in state.marks if each.replica == replica]:
                del state.marks[mark]

    def suspicion_of(self, entry: Entry) -> Suspicion:
        """Return the level of a message's highest mark."""
        level = Suspicion.NONE
        for mark, seqs in self.streams[entry.stream].marks.items():
            if mark.level > level and seqs.covers(entry.seq, entry.seq):
                level = mark.level
        return level

    def crash_count(self, entry: Entry) -> int:
        """Return how many crashes have marked a message as a suspect."""
        marks = self.streams[entry.stream].marks.items()
        return sum(
            mark.level is Suspicion.SUSPECT and seqs.covers(entry.seq, entry.seq)
            for mark, seqs in marks
        )

    def expire(self, cutoff: float) -> list[Process]:
        """Forget and return the streams with no pending message and no news since `cutoff`."""
        expired = [
            stream
            for stream, state in self.streams.items()
            if state.updated_at < cutoff and not (state.parcels.held or state.declined_count)
        ]
        for stream in expired:
            del self.streams[stream]
        return expired


def move_delayed(entries: Iterator[Entry], candidates: Iterable[Entry]) -> Iterator[Entry]:
    """Move those of the ordered `entries` that are delayed `candidates` to their due times."""
    if not (delayed := [each for each in candidates if each.is_delayed]):
        return entries
    others = filterfalse(set(delayed).__contains__, entries)
    delayed.sort(key=attrgetter("due_ms", "stream", "seq"))
    return heapq.merge(others, delayed, key=attrgetter("time_ms"))


def _rows(sets: SeqSets[Process]) -> SeqRanges:
    return tuple((stream, tuple(seqs.ranges())) for stream, seqs in sets.items())
