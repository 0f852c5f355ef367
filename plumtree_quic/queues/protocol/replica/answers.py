"""A replica's side of the exchange with job stores.

See queues/protocol/job_store/offer_planner.py for theirs.
"""

from collections.abc import Callable, Iterator, Sequence
from itertools import islice
from math import inf

import attrs

from plumtree_quic.ids import NodeId
from plumtree_quic.intervals import Intervals
from plumtree_quic.messages.groups import Mark, MarkRanges, Process, SeqRanges, Suspicion
from plumtree_quic.messages.job_stores import (
    MAX_ANNOUNCED,
    MAX_RANGES,
    MAX_RETRIES,
    Answer,
    Offer,
    Progress,
    Question,
)
from plumtree_quic.messages.signed import Range
from plumtree_quic.queues.protocol.replica.backlog import Backlog
from plumtree_quic.queues.protocol.replica.replica import ROOM_SHARE, Replica
from plumtree_quic.queues.protocol.replica.sets import SeqSets, size_of
from plumtree_quic.queues.protocol.replica.sleepers import REFUSE_SHARE
from plumtree_quic.rates import TokenBucket

# Several job stores can be told of the same room, so their bundles are refused beyond this share.
FULL_SHARE = 0.75
# Limits the memory that the job stores of one identity can fill, in ranges.
RANGES_PER_S = 1.0
RANGES_BURST = 100_000.0
STREAM_COST = 10
# For a gap between offered bundles. A backlog can have one after each of a million jobs.
GAP_COST = 0.08
# For each stream. Every message is compared with all of its stream's marks.
MAX_MARKS = 256


def restrict(offer: Offer, may_speak_for: Callable[[Process], bool]) -> Offer:
    """Return an offer without what it says about the streams that its sender does not keep."""
    return attrs.evolve(
        offer,
        questions=tuple(each for each in offer.questions if may_speak_for(each.stream)),
        barriers=tuple(row for row in offer.barriers if may_speak_for(row[0])),
        done=tuple(row for row in offer.done if may_speak_for(row[0])),
        dropped=tuple(row for row in offer.dropped if may_speak_for(row[0])),
        marks=tuple(row for row in offer.marks if may_speak_for(row[0].stream)),
    )


def _touches(spans: SeqSets[Process], stream: Process, span: Range) -> bool:
    return stream in spans and spans[stream].overlaps(span[0] - 1, span[1] + 1)


@attrs.define(eq=False, repr=False)
class Answers:
    """For each restricted offer, call `apply`, pass on its bundles, and then call `answer`.

    `spans` are the sequence numbers of bundles. The `done` ranges that overlap or touch a bundle
    cost no budget, because they end up in one range with it. They are applied only with the bundle.
    """

    _replica: Replica
    _concurrency: int
    _has_declared: Callable[[NodeId], bool] = lambda _: True
    _budgets: dict[NodeId, TokenBucket] = attrs.field(factory=dict)

    def apply(
        self, caller: NodeId, offer: Offer, now: float, spans: SeqSets[Process] | None = None
    ) -> bool:
        """Apply what the job store knows. Return whether there is room for its bundles."""
        replica = self._replica
        replica.witnesses.on_offer(caller, offer.confirms, now, has_marks=offer.has_marks)
        replica.set_barriers(caller, offer.barriers, now)
        for stream, ranges in offer.done:
            others = [each for each in ranges if not (spans and _touches(spans, stream, each))]
            unknown = [each for each in others if not self._has_received(stream, each)]
            if others and self._may_remember(caller, stream, unknown, now):
                replica.share_done(stream, others, now)
        self._apply_dropped(caller, offer.dropped, now)
        self._apply_marks(caller, offer.marks, now)
        is_overdrawn = not self._budget(caller, now).take(now, 0)
        return replica.room(self._share_for(caller, offer, FULL_SHARE)) > 0 and not is_overdrawn

    def _share_for(self, caller: NodeId, offer: Offer, usual_share: float) -> float:
        """A job store that stops, or may evict its jobs, cannot wait for the backlog to shrink."""
        may_evict = self._replica.is_overflowing and not self._has_declared(caller)
        return 1.0 if offer.is_stopping or may_evict else usual_share

    def _has_received(self, stream: Process, span: Range) -> bool:
        """Whether finishing a range costs no budget, because the backlog's limits cover it."""
        state = self._replica.backlog.streams.get(stream)
        if state is None or state.declined.overlaps(*span):
            return False
        return state.received.overlaps(span[0] - 1, span[1] + 1)

    def before_adding(self, offer: Offer, spans: SeqSets[Process], now: float) -> None:
        """Apply the results that belong to bundles which are authentic, and about to be added."""
        for stream, ranges in offer.done:
            if attached := [each for each in ranges if _touches(spans, stream, each)]:
                self._replica.share_done(stream, attached, now)

    def footprint(self, spans: SeqSets[Process]) -> float:
        """Return the cost of what the replica remembers about these streams."""
        states = filter(None, map(self._replica.backlog.streams.get, spans))
        return sum(
            STREAM_COST + GAP_COST * (len(each.received) + len(each.declined)) for each in states
        )

    def charge(self, caller: NodeId, cost: float, now: float) -> None:
        """Note by how much a job store's bundles have changed the `footprint`."""
        self._budget(caller, now).spend(max(0.0, cost), now)

    def _budget(self, caller: NodeId, now: float) -> TokenBucket:
        if caller.identity not in self._budgets:
            # A full budget is the same as a new one. Dropping any other would forgive its debt.
            for identity, budget in list(self._budgets.items()):
                budget.refill(now)
                if budget.level >= budget.burst:
                    del self._budgets[identity]
            self._budgets[caller.identity] = TokenBucket(RANGES_PER_S, RANGES_BURST)
        return self._budgets[caller.identity]

    def _may_remember(
        self, caller: NodeId, stream: Process, ranges: Sequence[Range], now: float
    ) -> bool:
        if (state := self._replica.backlog.streams.get(stream)) is None:
            cost = STREAM_COST + len(ranges)
        else:
            cost = sum(not state.done.covers(*each) for each in ranges)
        return self._budget(caller, now).take(now, cost)

    def _apply_dropped(self, caller: NodeId, dropped: SeqRanges, now: float) -> None:
        replica = self._replica
        for stream, ranges in dropped:
            if not self._may_remember(caller, stream, ranges, now):
                continue
            state = replica.backlog.streams[stream]
            # A message that can have started again gets the result of that call.
            known = state.received if replica.is_ready and replica.is_working else state.done
            new = [span for each in ranges for span in known.missing(*each)]
            for span in new:
                replica.backlog.mark_dropped(stream, *span)
            replica.share_done(stream, new, now)

    def _apply_marks(self, caller: NodeId, marks: MarkRanges, now: float) -> None:
        replica = self._replica
        counts = replica.witnesses.suspect_counts
        alive = replica.alive()
        for mark, ranges in marks:
            if mark.replica in alive or not self._may_remember(caller, mark.stream, ranges, now):
                continue
            state = replica.backlog.streams[mark.stream]
            if len(state.marks) >= MAX_MARKS:
                continue
            level = mark.level
            if level is Suspicion.SUSPECT:
                # A suspect runs alone, which delays the messages of other publishers too.
                if counts[caller.identity] + size_of(ranges) > self._concurrency:
                    level = Suspicion.TAKEN_OVER
                else:
                    counts[caller.identity] += size_of(ranges)
            state.updated_at = now
            replica.share_mark(mark._replace(level=level), ranges, replica.active_peers())

    def answer(self, caller: NodeId, offer: Offer, now: float) -> Answer:
        """Return the answer, without the shape."""
        replica = self._replica
        if offer.bundles:
            for peer in replica.active_peers():
                if peer.latest:
                    peer.queue_parcels(replica.backlog, now, now)
        asked = {each.stream for each in offer.questions}
        counter, listing = replica.announce()
        is_witness = caller in replica.witnesses
        # Only a witness learns that a suspect has finished before the next message starts.
        after_failure = {
            Suspicion.TAKEN_OVER: Suspicion.SUSPECT,
            Suspicion.SUSPECT: Suspicion.POISON if is_witness else Suspicion.SUSPECT,
        }
        announced = (
            (Mark(entry.stream, replica.process, after_failure[level]), ((entry.seq, entry.seq),))
            for entry, level in listing
            if entry.stream in asked and level in after_failure
        )
        is_leaving = replica.is_leaving or replica.is_standby
        room = replica.room(self._share_for(caller, offer, ROOM_SHARE))
        return Answer(
            counter=counter,
            room=0 if is_leaving else room,
            idle_s=self._idle_s(offer, now),
            is_leaving=is_leaving,
            awaits_confirmation=is_witness and replica.witnesses.are_needed(now),
            progress=progress_of(replica.backlog, offer.questions),
            announced=tuple(islice(announced, MAX_ANNOUNCED)),
            refuses_delays=not replica.has_room_to_sleep(REFUSE_SHARE),
        )

    def _idle_s(self, offer: Offer, now: float) -> int | None:
        """A job that has overtaken the caller's, for example with another key, made no room."""
        if self._replica.last_handled is None:
            return None
        handled_at, arrived_at = self._replica.last_handled
        backlog = self._replica.backlog
        oldest = filter(None, (next(backlog.between(*each), None) for each in offer.questions))
        times = (each.arrived_at for each in oldest if not each.is_asleep)
        is_ahead = arrived_at <= min(times, default=inf)
        return max(0, int(now - handled_at)) if is_ahead else None


def progress_of(backlog: Backlog, questions: Sequence[Question]) -> tuple[Progress, ...]:
    """Answer questions, each as far as it fits in an answer."""
    max_ranges = MAX_RANGES // max(1, len(questions))
    return tuple(_progress(backlog, each, max_ranges) for each in questions)


def _progress(backlog: Backlog, question: Question, max_ranges: int) -> Progress:
    stream, first, last = question
    state = backlog.streams.get(stream)
    if state is None:
        return Progress(stream, first, last)
    retries: list[tuple[int, int]] = []
    if stream in backlog.asleep.retrying:
        max_count = max_ranges * MAX_RETRIES // MAX_RANGES
        retries += islice(_retries(backlog, stream, first, last), max_count)
        if len(retries) == max_count:
            last = retries[-1][0]
        max_ranges //= 2  # or they would not fit in the frame
    for each in (state.received, state.declined, state.done, state.dropped):
        last = min(last, each.cutoff(first, max_ranges))
    # A frame has room for only half as many of these.
    last = min(last, state.dead_lettered.cutoff(first, max_ranges // 2))
    held = Intervals.of(state.received.within(first, last))
    for declined in state.declined.within(first, last):
        held.remove(*declined)
    return Progress(
        stream=stream,
        first=first,
        last=last,
        held=tuple(held.ranges()),
        done=tuple(state.done.within(first, last)),
        dropped=tuple(state.dropped.within(first, last)),
        dead_lettered=tuple(state.dead_lettered.within(first, last)),
        retries=tuple(each for each in retries if each[0] <= last) if retries else (),
    )


def _retries(backlog: Backlog, stream: Process, first: int, last: int) -> Iterator[tuple[int, int]]:
    for span in backlog.asleep.retrying.outside(stream, (), last, first):
        yield from ((entry.seq, entry.due_ms) for entry in backlog.between(stream, *span))
