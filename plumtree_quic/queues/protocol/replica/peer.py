"""What a replica knows about another one, and what it has yet to tell it.

One report is in flight at a time. If it fails, its contents are queued again, so a report that
leaves the queues empty implies that the peer has received everything before it.

A report with a large page takes longer, so interim reports carry the results meanwhile. They reuse
an old counter, which makes the peer merge their sets and ignore the rest. They are best-effort: the
next regular report repeats their results.

A report has at most MAX_REPORT_RANGES ranges. A group thus pauses for a round trip per that many
while a joining replica learns of failed jobs, or the survivors of a crash exchange results.
"""

from collections.abc import Iterable
from itertools import filterfalse, islice
from math import ceil, inf
from typing import Any

import attrs

from plumtree_quic.ids import NodeId
from plumtree_quic.intervals import Intervals
from plumtree_quic.messages.groups import (
    MAX_REPORT_RANGES,
    Mark,
    Process,
    Report,
    Retry,
    Running,
    SeqRanges,
    Suspicion,
)
from plumtree_quic.messages.signed import Range
from plumtree_quic.queues.protocol.replica.backlog import Backlog, Entry
from plumtree_quic.queues.protocol.replica.forwarder import Forwarder
from plumtree_quic.queues.protocol.replica.horizon import Horizon
from plumtree_quic.queues.protocol.replica.members import ReplicaContext
from plumtree_quic.queues.protocol.replica.sets import SeqSets

REPORT_INTERVAL_S = 0.1
IDLE_INTERVAL_S = 2.0
# A report with more ranges has no bundles, so that it stays within the size limit of a call.
MAX_RANGES_WITH_BUNDLES = 100


@attrs.define(eq=False)
class PeerReplica:
    """Another replica.

    Attributes:
        node_id: None while it is known only from another replica's report.
        latest: its newest report, without the sets and bundles.
        recent_replicas: the replicas that it names, and those that it named before.
        confirmed_view: the last local view that it has confirmed.
        received, declined: its sets; see `Report`.
        running_keys: the digests of the keys that it may be running.
        horizon: the messages that it may have missed when it joined.
        horizon_at_merge: if it is older than this replica, but was cut off when that joined, how
            far each stream had got here when they met.
        own_stranded: the value of `Report.stranded` in the reports to it.
        defers_readiness: see `Report`.
        disagreed_at: when its key for a message last differed from this replica's.
        is_urgent: whether the next report is due at once.
        flushed_version, informed_version: the `Replica.version` for which a leaving replica has
            queued its backlog, and the one for which that has all been delivered.
        has_horizon: whether it has received this replica's own horizon.
        are_sets_wanted: whether this replica needs its complete sets, not only their changes.
        delayed_done: results that are sent with the next sweep.
        round_trip_s: how long it took to accept the last report without bundles, or inf.
    """

    _members: ReplicaContext
    node_id: NodeId | None
    heard_at: float
    latest: Report | None = None
    recent_replicas: tuple[Process, ...] = ()
    confirmed_view: int = 0
    is_silent: bool = False
    received: SeqSets[Process] = attrs.field(factory=SeqSets)
    declined: SeqSets[Process] = attrs.field(factory=SeqSets)
    running_keys: set[bytes] = attrs.field(factory=set)
    horizon: Horizon = attrs.field(factory=Horizon)
    horizon_at_merge: dict[Process, int] = attrs.field(factory=dict)
    own_stranded: SeqRanges = ()
    defers_readiness: bool = False
    disagreed_at: float = -inf
    is_urgent: bool = True
    flushed_version: int = -1
    informed_version: int = -1
    delivered_counter: int = 0
    has_horizon: bool = False
    are_sets_wanted: bool = True
    round_trip_s: float = inf
    delayed_done: SeqSets[Process] = attrs.field(factory=SeqSets)
    unsent_declined: SeqSets[Process] = attrs.field(factory=SeqSets)
    unsent_received: SeqSets[Process] = attrs.field(factory=SeqSets)
    unsent_done: SeqSets[Process] = attrs.field(factory=SeqSets)
    unsent_retries: dict[tuple[Process, int], Retry] = attrs.field(factory=dict)
    told_due_times: dict[Entry, None] = attrs.field(factory=dict)
    _unsent_taken_over: SeqSets[Process] = attrs.field(factory=SeqSets)
    _unsent_marks: SeqSets[Mark] = attrs.field(factory=SeqSets)
    forwarder: Forwarder = attrs.field(init=False)
    # The report in flight, and the version that it completes.
    _flight: tuple[Report, int] | None = None
    _sent_at: float = -inf
    # The results that interim reports have carried during this flight, and when the next is due.
    _interim_done: SeqSets[Process] = attrs.field(factory=SeqSets)
    _interim_at: float = inf
    _retry_at: float = -inf
    _retry_s: float = REPORT_INTERVAL_S

    def __attrs_post_init__(self) -> None:
        self.forwarder = Forwarder(self._members, self.received)

    # --- its state --------------------------------------------------------------------------------

    @property
    def is_leaving(self) -> bool:
        """Whether it has announced that it starts no more messages."""
        return self.latest is not None and self.latest.is_leaving

    @property
    def stop_rank(self) -> int:
        """See `Report`."""
        return 0 if self.latest is None else self.latest.stop_rank

    @property
    def stranded(self) -> SeqRanges:
        """See `Report`."""
        return () if self.latest is None else self.latest.stranded

    @property
    def takes_retries(self) -> bool:
        """See `Report`."""
        return self.latest is not None and self.latest.takes_retries

    @property
    def takes_due_times(self) -> bool:
        """See `Report`."""
        return self.latest is not None and self.latest.takes_due_times

    def tell_due_times(self, entries: Iterable[Entry]) -> None:
        """Queue the due times of the jobs that it has declined, once for each of its views."""
        told = self.told_due_times
        self.told_due_times = dict.fromkeys(entries)
        for entry in filterfalse(told.__contains__, self.told_due_times):
            row = Retry(entry.stream, entry.seq, 0, entry.due_ms)
            self.unsent_retries[entry.stream, entry.seq] = row
            self.is_urgent = True

    @property
    def has_handed_over(self) -> bool:
        """Whether it is leaving, runs nothing, and had nothing more to send."""
        latest = self.latest
        return (
            latest is not None and latest.is_leaving and latest.confirms > 0 and not latest.running
        )

    def has_declined(self, entry: Entry) -> bool:
        """Whether it will never handle a message."""
        declined = self.declined.get(entry.stream)
        return declined is not None and declined.covers(entry.seq, entry.seq)

    def lacks(self, stream: Process, first: int, last: int) -> list[Range]:
        """Return the parts of a range that it has not received, or has declined."""
        declined = self.declined[stream].within(first, last) if stream in self.declined else []
        return self.received[stream].missing(first, last) + declined

    def held(self, stream: Process, first: int, last: int) -> list[Range]:
        """Return the parts of a range that it has received, and not declined."""
        return Intervals.of(self.lacks(stream, first, last)).missing(first, last)

    def holds_any(self, stream: Process, ranges: Iterable[Range]) -> bool:
        """Whether it could handle any of these messages."""
        return any(self.held(stream, *each) for each in ranges)

    def has_missed(self, stream: Process, seq: int) -> bool:
        """Whether it joined too late to get a message by gossip, and still lacks it."""
        return seq <= self.horizon.last.get(stream, 0) and bool(self.lacks(stream, seq, seq))

    def may_read(self, entry: Entry) -> bool:
        """Whether it may learn anything about a message's key, including who owns the message."""
        return entry.audience is None or (
            self.node_id is not None
            and self._members.may_receive(self.node_id, entry.topic, entry.audience)
        )

    def may_read_any(self, topics: Iterable[str]) -> bool:
        """Whether the policy lets it read any of these topics."""
        node_id = self.node_id
        return node_id is not None and any(self._members.may_read(node_id, each) for each in topics)

    def on_heard(self, now: float) -> None:
        """Note a report from the peer, which shows that a retry is worthwhile."""
        self.heard_at = now
        self._retry_s = REPORT_INTERVAL_S
        self._retry_at = min(self._retry_at, now + REPORT_INTERVAL_S)

    def set_running(self, running: Iterable[Running], *, is_complete: bool) -> None:
        """Note its running keys. The results of earlier ones may follow an incomplete report."""
        if is_complete:
            self.running_keys.clear()
        self.running_keys.update(each.key_digest for each in running)

    def sweep(self, backlog: Backlog, expired: Iterable[Process]) -> None:
        """Queue the delayed results, and forget what is done or expired."""
        self.flush_delayed()
        for stream in expired:
            self.received.pop(stream, None)
            self.declined.pop(stream, None)
            self.unsent_done.pop(stream, None)  # it is no longer known which were dropped
        for stream, declined in list(self.declined.items()):
            for done in backlog.streams[stream].done.within(declined.lowest, declined.highest):
                declined.remove(*done)
            if not declined:
                del self.declined[stream]

    # --- reports to it ----------------------------------------------------------------------------

    @property
    def has_report_in_flight(self) -> bool:
        """Whether it has yet to accept a report."""
        return self._flight is not None

    @property
    def due_at(self) -> float:
        """When its next report is due."""
        if self.node_id is None:
            return inf
        if self._flight is not None:
            return self._interim_at if self.unsent_done or self._flight[0].done else inf
        has_news = self.unsent_done or self.unsent_received
        is_due = self.is_urgent or self.forwarder.has_spares
        interval_s = 0.0 if is_due else REPORT_INTERVAL_S if has_news else IDLE_INTERVAL_S
        return max(self._sent_at + interval_s, self._retry_at)

    def queue_sets(self, backlog: Backlog) -> None:
        """Queue the complete sets, not only their changes."""
        for stream, state in backlog.streams.items():
            if state.is_shared:
                self.unsent_declined.add(stream, state.declined.ranges())
                self.unsent_received.add(stream, state.received.ranges())
                self.unsent_done.add(stream, state.done.ranges())
        self.is_urgent = True

    def queue_marks(self, backlog: Backlog) -> None:
        """Queue all marks."""
        for state in backlog.streams.values():
            for mark, seqs in state.marks.items():
                self.queue_mark(mark, seqs.ranges())

    def queue_mark(self, mark: Mark, ranges: Iterable[Range]) -> None:
        """Queue a mark, once the peer has reported."""
        if mark.level is Suspicion.TAKEN_OVER and mark.replica in self.recent_replicas:
            return  # it marks the same share itself, which can take hundreds of reports to list
        if self.latest is None:
            return
        if mark.replica is not None:
            self._unsent_marks.add(mark, ranges)
        else:
            self._unsent_taken_over.add(mark.stream, ranges)

    def flush_delayed(self) -> None:
        """Queue the delayed results."""
        self.unsent_done.merge(
            (stream, each.ranges()) for stream, each in self.delayed_done.items()
        )
        self.delayed_done.clear()

    def queue_parcels(self, backlog: Backlog, arrived_by: float, now: float) -> None:
        """Queue the parcels that the peer lacks, unless they were queued recently."""
        if self.node_id is not None:
            self.forwarder.request(backlog, self.node_id, arrived_by, now)
            self.is_urgent |= self.forwarder.is_busy

    def start_report(self, base: Report, backlog: Backlog, now: float) -> Report:
        """Return `base` with the next page of the queues. Call `finish_report` afterward."""
        assert self.node_id is not None
        if self._flight is not None:
            return self._start_interim_report(self._flight[0], backlog, now)
        sets: dict[str, Any] = {}
        range_count = 0
        for name, queue in self._queues().items():
            space = MAX_REPORT_RANGES - range_count
            if queue is self.unsent_done:
                sets |= backlog.pop_results(queue, space)._asdict()
            else:
                sets[name] = queue.pop_rows(space)
            range_count += sum(len(ranges) for _, ranges in sets[name])
        if self.unsent_retries:
            keys = list(islice(self.unsent_retries, MAX_REPORT_RANGES - range_count))
            sets["retries"] = tuple(map(self.unsent_retries.pop, keys))
            range_count += len(keys)
        # A bundle must not arrive before the results of its finished messages.
        has_space = range_count <= MAX_RANGES_WITH_BUNDLES and not self.unsent_done
        bundles = self.forwarder.pop_page(backlog, self.node_id, now) if has_space else []
        has_more = self.forwarder.is_busy or bool(self.unsent_retries)
        self.is_urgent = has_more or any(self._queues().values())
        may_start = self.horizon.is_overdue
        latest = None if self.is_urgent or (self.horizon.awaited and not may_start) else self.latest
        report = attrs.evolve(
            base,
            confirms=0 if latest is None else latest.view,
            bundles=tuple(bundles),
            **_describe_streams(sets["received"] + sets["done"], backlog, now),
            **sets,
        )
        is_complete = latest is not None and not (latest.is_starting or self.horizon.awaited)
        self._flight = report, self.flushed_version if is_complete else -1
        self._sent_at = now
        self._interim_at = now + REPORT_INTERVAL_S if self.forwarder.is_sending_large_page else inf
        return report

    def _start_interim_report(self, in_flight: Report, backlog: Backlog, now: float) -> Report:
        """Return a report with the new results, and those that are delayed in `in_flight`."""
        self._interim_at = now + REPORT_INTERVAL_S
        new = self.unsent_done.pop_rows(MAX_REPORT_RANGES - MAX_RANGES_WITH_BUNDLES)
        self._interim_done.merge(new)
        results: SeqSets[Process] = SeqSets()
        results.merge(in_flight.done + new)
        done, dropped, dead_lettered = backlog.pop_results(results, MAX_REPORT_RANGES)
        return attrs.evolve(
            in_flight,
            counter=self.delivered_counter,
            confirms=0,
            running=(),
            lent=(),
            retries=(),
            bundles=(),
            declined=(),
            received=(),
            taken_over=(),
            marks=(),
            done=done,
            dropped=dropped,
            dead_lettered=dead_lettered,
            **_describe_streams(done, backlog, now),
        )

    def _queues(self) -> dict[str, SeqSets[Any]]:
        """Return the queues by field. Declines go first, or their messages would count as held."""
        return {
            "declined": self.unsent_declined,
            "received": self.unsent_received,
            "done": self.unsent_done,
            "taken_over": self._unsent_taken_over,
            "marks": self._unsent_marks,
        }

    def finish_report(self, report: Report, now: float, *, is_delivered: bool) -> None:
        """Note the outcome of a report, unless it is an interim one or predates this object."""
        if self._flight is None or self._flight[0] is not report:
            return
        _, version = self._flight
        self._flight = None
        self.unsent_done.merge(
            (stream, each.ranges()) for stream, each in self._interim_done.items()
        )
        self._interim_done.clear()
        self.forwarder.finish_page(self._sent_at, now, is_delivered=is_delivered)
        if is_delivered:
            self.delivered_counter = report.counter
            if not report.bundles:
                self.round_trip_s = now - self._sent_at
            self.informed_version = max(self.informed_version, version)
            self.has_horizon |= not report.is_starting
            self._retry_s = REPORT_INTERVAL_S
            return
        for name, queue in self._queues().items():
            queue.merge(getattr(report, name))
        for row in report.retries:
            self.unsent_retries.setdefault((row.stream, row.seq), row)
        self.round_trip_s = inf
        self.is_urgent = True
        self._retry_at = now + self._retry_s
        self._retry_s = min(IDLE_INTERVAL_S, 2 * self._retry_s)


def _describe_streams(rows: SeqRanges, backlog: Backlog, now: float) -> dict[str, Any]:
    """Return `Report.idle`, `on_disk` and `kept` for the streams in these rows."""
    states = {stream: state for stream, _ in rows if (state := backlog.streams.get(stream))}
    return {
        "idle": tuple((at, ceil(max(0.0, now - each.updated_at))) for at, each in states.items()),
        "on_disk": tuple(stream for stream, state in states.items() if state.is_on_disk),
        "kept": tuple((stream, state.kept) for stream, state in states.items() if state.kept),
    }
