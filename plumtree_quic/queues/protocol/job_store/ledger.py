"""A job store's record of what one durable group has done with its messages.

Invariant: a retained job of the group is pending until a replica reports it as done, or until it is
counted in `lost`, by the last version of the ledger that has it. If this node has published a job
that fails, the job is listed until it is retried, discarded or counted. The messages themselves
stay in the outbox, the store or the cache. The jobs of a declared group are never counted here: see
declared.py.
"""

import sys
from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import lru_cache
from typing import TYPE_CHECKING

import attrs

from plumtree_quic.config.patterns import PatternTree, compile_patterns
from plumtree_quic.ids import NodeId
from plumtree_quic.intervals import Intervals
from plumtree_quic.messages.builtin_names import subject_of
from plumtree_quic.messages.groups import Mark, MarkRanges, Process, SeqRanges, Suspicion
from plumtree_quic.messages.job_stores import MAX_RANGES, Inquiry, Progress, SavedLedger, Shape
from plumtree_quic.messages.signed import Range
from plumtree_quic.queues.protocol.job_store.pending import Job, PendingJobs
from plumtree_quic.queues.protocol.replica.sets import SeqSets, size_of

if TYPE_CHECKING:
    from plumtree_quic.queues.protocol.job_store.declared import DeclaredGroup

# After a crash, this many of the oldest awake messages of each stream count as taken over.
MAX_TAKEN_OVER = 1_000
# Every crash adds marks. Beyond this many ranges, only those that fit in an offer are kept.
MAX_MARKED_RANGES = 10 * MAX_RANGES

TopicIndex = SeqSets[tuple[Process, str | None]]
"""Messages by stream and topic. The later chunks of a large message have no topic."""


@attrs.define(eq=False, repr=False)
class Host:
    """What all ledgers of a node share.

    Attributes:
        is_own: whether a stream was published from this node's outbox.
        lists_failures: whether a stream's publisher is running, and lists its failed jobs.
        may_read: whether the policy lets an identity read a topic.
        postpone: makes a job's retention count from a Unix time in milliseconds.
        taken: the jobs that a replica of any group has finished.
    """

    is_own: Callable[[Process], bool] = lambda _: False
    lists_failures: Callable[[Process], bool] = lambda _: False
    may_read: Callable[[NodeId, str], bool] = lambda *_: True
    postpone: Callable[[Process, int, int], None] = lambda *_: None
    taken: SeqSets[Process] = attrs.field(factory=SeqSets)


@attrs.define(eq=False, repr=False)
class Ledger:
    """The position of the group that `identity` advertises as `handler`.

    Attributes:
        lost: the job store's losses, by reason: "expired", "dropped" or "abandoned".
        done: the messages that replicas have finished, and those on other topics. Messages that
            expire here are not done, because another job store may still have them.
        dropped: those of `done` that have failed.
        dead_lettered: those of `dropped` whose letter was published.
        failed: those of `dropped` that this node lists, unless they are declared.
        unlogged: the jobs that have joined `failed` since the job store last logged them.
        unsettled: failed jobs that join `failed` unless one of the group's keepers has them. They
            stay here if they are evicted, because only then is it known whether they are lost.
        skipped: messages on the group's topics that are not its jobs. Replicas are not told of
            them, because a plain replica may have them in its backlog.
        begins_at: until the first load, the Unix time in ms before which messages are skipped.
        untold: the part of its declared group's `untold` that none of its replicas has confirmed.
        marks: the messages that failed replicas may have started.
        versions: the ledgers of the same group with other topics. They share what is finished.
        declared: the declared group whose work its replicas may finish.
        touched: the messages that have left `pending` or joined `done`. The outbox clears it.
        unreported: the expired messages whose report may still be held back by a rate limit. They
            are saved as pending, so that they expire again if the job store crashes before then.
        confirmed: messages that a keeper has confirmed, so they cannot be lost here.
        declared_by_publisher: messages whose signed bundle says that their publisher keeps them for
            this group. It lists those that fail, so they are not lost.
        has_keeper_with_publishers: whether a live keeper declares the group with `publishers`, and
            this node does not. That keeper reports the lack of replicas.
        expects_keepers: whether the group names keepers, which are running or only briefly away.
        is_plain: whether a default group's new jobs are left to gossip, because its replicas are
            plain or cannot be reached.
        is_replaced: whether it has no replicas, because they have changed to other topics.
        is_rolling_out: whether another version has had replicas for as long as it has existed. It
            may then never have had its turn, so the group has not dropped its further topics.
        identities: those of the replicas that this process has seen.
        has_had_jobs: whether this node may know of any job of the group.
        has_had_own_jobs: whether this process has published or taken over any job of the group.
        has_unsaved_failures: whether a crash would turn failed jobs into pending ones.
        is_loaded: whether it includes the messages that were retained before it was opened.
        is_changed: whether it differs from its stored copy.
    """

    handler: str
    identity: NodeId
    shape: Shape
    lost: Counter[str]
    host: Host = attrs.field(factory=Host)
    begins_at: int = 0
    pending: PendingJobs = attrs.field(factory=PendingJobs)
    done: SeqSets[Process] = attrs.field(factory=SeqSets)
    dropped: SeqSets[Process] = attrs.field(factory=SeqSets)
    dead_lettered: SeqSets[Process] = attrs.field(factory=SeqSets)
    failed: SeqSets[Process] = attrs.field(factory=SeqSets)
    unlogged: SeqSets[Process] = attrs.field(factory=SeqSets)
    unsettled: SeqSets[Process] = attrs.field(factory=SeqSets)
    skipped: SeqSets[Process] = attrs.field(factory=SeqSets)
    untold: SeqSets[Process] = attrs.field(factory=SeqSets)
    marks: SeqSets[Mark] = attrs.field(factory=SeqSets)
    versions: Sequence["Ledger"] = ()
    declared: "DeclaredGroup | None" = None
    touched: SeqSets[Process] = attrs.field(factory=SeqSets)
    unreported: SeqSets[Process] = attrs.field(factory=SeqSets)
    confirmed: SeqSets[Process] = attrs.field(factory=SeqSets)
    declared_by_publisher: SeqSets[Process] = attrs.field(factory=SeqSets)
    has_keeper_with_publishers: bool = False
    expects_keepers: bool = False
    is_plain: bool = False
    is_replaced: bool = False
    is_rolling_out: bool = False
    identities: set[NodeId] = attrs.field(factory=set)
    has_had_jobs: bool = False
    has_had_own_jobs: bool = False
    has_unsaved_failures: bool = False
    is_loaded: bool = False
    is_changed: bool = True
    _saved: SavedLedger | None = None
    # The messages that have finished since `_saved`, until the ledger is loaded.
    _finished: SeqSets[Process] = attrs.field(factory=SeqSets)
    topics: PatternTree[bool] = attrs.field(init=False)

    def __attrs_post_init__(self) -> None:
        self.topics = compile_patterns(self.shape.topics)

    @property
    def name(self) -> str:
        """The name of the group."""
        return subject_of(self.handler)

    @property
    def saved_sets(self) -> Sequence[SeqSets[Process]]:
        """The sets that are stored whole."""
        failures = (self.dropped, self.dead_lettered, self.failed, self.unsettled)
        return self.done, *failures, self.confirmed, self.skipped

    @property
    def is_declared_work(self) -> bool:
        """Whether it has a declared group, and more than the topics that a rollback has left."""
        declared = self.declared
        if declared is None or not self.is_replaced:
            return declared is not None
        return any(map(declared.topics.find, self.shape.topics))

    def takes(self, topic: str) -> bool:
        """Whether new messages on a topic are the group's jobs.

        A default group's wildcard does not cover the private topics that its replicas may not read.
        """
        if not self.topics.find(topic) or self.is_plain:
            return False
        shape = self.shape
        if shape.age is None or self.declared or topic in shape.topics:
            return True
        return any(self.host.may_read(each, topic) for each in (self.identity, *self.identities))

    def believes(self, identity: NodeId, shape: Shape | None) -> bool:
        """Whether an identity shares this position. Otherwise it could swallow messages."""
        return self._is_shared_with(identity, () if shape is None else shape.replicas)

    def is_asked_by(self, inquiry: Inquiry) -> bool:
        """Whether another job store's ledger is for the same group."""
        is_same_group = inquiry.handler == self.handler
        return is_same_group and self._is_shared_with(inquiry.identity, inquiry.replicas)

    def _is_shared_with(self, identity: NodeId, replicas: tuple[str, ...]) -> bool:
        if identity == self.identity:
            return True
        return admits(self.shape.replicas, identity) and admits(replicas, self.identity)

    def names(self, member: NodeId) -> bool:
        """Whether the group names a member in `keepers`."""
        return bool(self.shape.keepers) and admits(self.shape.keepers, member.identity)

    def is_refilled(self, stream: Process, ranges: Sequence[Range]) -> bool:
        """Whether other keepers account for messages that gossip has not delivered."""
        declared = self.declared
        if declared is None or not (declared.has_publishers and ranges):
            return False
        if not set(self.shape.topics) <= set(declared.declaration.topics):
            return False  # the messages on further topics count as closed
        for sets in (declared.seen, *(each.lacking for each in declared.peers.live.values())):
            ranges = sets.missing(stream, ranges)
        return not ranges

    # --- messages ---------------------------------------------------------------------------------

    def add(self, index: TopicIndex, *, is_adopted: bool = False) -> None:
        """Note retained messages. Adopted ones can be finished already."""
        for (stream, topic), seqs in index.items():
            ranges = seqs.ranges()
            if topic is None or not self.topics.find(topic):
                self.done.add(stream, ranges)
                self.touched.add(stream, ranges)
                continue
            # `on_progress` keeps the others in step, so only a new ledger needs to copy from them.
            if is_adopted or not self.is_loaded:
                self._copy_finished(stream, topic, ranges)
            if not self.takes(topic):
                self.skipped.add(stream, self.pending.missing(stream, ranges))
            if self.declared is not None:
                owed = self.declared.owed(stream, ranges)
                for sets in (self.done, self.dropped, self.dead_lettered, self.skipped):
                    sets.remove(stream, owed)
            self.touched.add(stream, self.skipped.inside(stream, ranges))
            for span in self.skipped.missing(stream, ranges):
                self.pending.add(stream, self.done[stream].missing(*span))
                self.touched.add(stream, self.done[stream].within(*span))
                self.has_had_jobs = True
                self.has_had_own_jobs |= self.host.is_own(stream)
            self.is_changed = True

    def skip_earlier(self, index: TopicIndex) -> None:
        """Note messages from before `begins_at`. Those of an earlier version stay jobs."""
        for (stream, topic), seqs in index.items():
            if topic is not None and self.topics.find(topic):
                ranges = self.pending.missing(stream, seqs.ranges())
                for other in self.versions:
                    if other.topics.find(topic) and not other.begins_at:
                        ranges = other.skipped.inside(stream, ranges)
                self.skipped.add(stream, ranges)

    def skip_pending(self, kept: SeqSets[Process]) -> None:
        """Leave the pending messages, except `kept`, to replicas that will not report on them."""
        for stream in list(self.pending):
            self.skipped.add(stream, ranges := list(self.pending.outside(stream, [kept])))
            self._remove_pending(stream, ranges)

    def narrow(self, handler: str, topics: tuple[str, ...], successors: Iterable["Ledger"]) -> None:
        """Become a version with fewer topics. Later versions have the jobs on the others."""
        self.handler = handler
        self.shape = attrs.evolve(self.shape, topics=topics)
        self.topics = compile_patterns(topics)
        self.is_changed = True
        for other in successors:
            for stream, seqs in other.pending.items():
                self.finish(stream, self.pending.inside(stream, seqs.ranges()), ())

    def unfinished(self, stream: Process, span: Range) -> list[Range]:
        """Return the messages for which the group may still need this node's copy."""
        if (done := self.done.get(stream)) is None:
            ranges = [span]
        elif not (ranges := done.missing(*span)):
            return ranges
        return self.confirmed.missing(stream, self.skipped.missing(stream, ranges))

    def _copy_finished(self, stream: Process, topic: str, ranges: Sequence[Range]) -> None:
        declared = self.declared
        other = next((each for each in self.versions if each.topics.find(topic)), None)
        if declared is not None and declared.topics.find(topic):
            pending = declared.pending.get(stream, Intervals())
            seen = declared.seen.inside(stream, ranges)
            done = [part for span in seen for part in pending.missing(*span)]
            failed = declared.failed.inside(stream, ranges)
            self.finish(stream, done, failed + declared.retried.inside(stream, ranges))
        elif other is not None:
            self.finish(
                stream, other.done.inside(stream, ranges), other.dropped.inside(stream, ranges)
            )

    def on_progress(self, progress: Progress) -> None:
        """Apply a replica's or job store's answer about a stream."""
        stream = progress.stream
        if stream not in self.pending:
            return
        done = self.pending.inside(stream, progress.done)
        failures = sorted(progress.dropped + progress.dead_lettered)
        dropped = self.pending.inside(stream, failures)
        self._note_failures(stream, dropped, progress.dead_lettered)
        if done:
            self.host.taken.add(stream, done)
            self.finish(stream, done, dropped)
        # The rest of the answer can be on topics that only another version has.
        self.done.add(stream, progress.done)
        self.dropped.add(stream, failures)
        for each in (self, *self.versions):
            each.dead_lettered.add(stream, progress.dead_lettered)
        for other in self.versions:
            other.finish(stream, done, dropped)
        if self.declared is not None:
            self.declared.finish(stream, done, dropped)
            self.declared.note_dead_lettered(stream, progress.dead_lettered)

    def note_retries(self, progress: Progress) -> bool:
        """See `PendingJobs.note_retries`."""
        for seq, due_ms in progress.retries:
            if due_ms != self.pending.due_ms((progress.stream, seq)):
                self.host.postpone(progress.stream, seq, due_ms)
        if self.declared is not None:
            self.declared.pending.note_retries(progress)
        return self.pending.note_retries(progress)

    def _note_failures(
        self, stream: Process, dropped: Sequence[Range], dead_lettered: Sequence[Range]
    ) -> None:
        """List or count the failed jobs that nobody else lists."""
        unlisted = self._undeclared(stream, self.declared_by_publisher.missing(stream, dropped))
        if not unlisted:
            return
        if self.host.is_own(stream):
            self.has_unsaved_failures = True
            for sets in (self.unsettled,) if self.expects_keepers else (self.failed, self.unlogged):
                sets.add(stream, unlisted)
        elif not (self.has_keeper_with_publishers or self.host.lists_failures(stream)):
            letters = Intervals.of(dead_lettered)
            self.lost["dropped"] += sum(size_of(letters.missing(*each)) for each in unlisted)

    def fail(self, stream: Process, ranges: Sequence[Range]) -> list[Range]:
        """List those of some pending jobs that only this ledger keeps, and return them."""
        failed = list(self._undeclared(stream, self.pending.inside(stream, ranges)))
        self.failed.add(stream, failed)
        self.has_unsaved_failures |= bool(failed)
        for each in (self, *self.versions):
            each.finish(stream, failed, failed)
        return failed

    def settle(self, stream: Process, ranges: Sequence[Range]) -> None:
        """List the unsettled jobs among these, because no keeper has them."""
        settled = self.unsettled.inside(stream, ranges)
        self.unsettled.remove(stream, settled)
        for sets in (self.failed, self.unlogged):
            sets.add(stream, settled)
        self.is_changed |= bool(settled)

    def clear_failed(self, stream: Process, ranges: Sequence[Range]) -> int:
        """Remove the listed jobs among these, and return their number."""
        if listed := self.failed.inside(stream, ranges):
            for sets in (self.failed, self.unlogged):
                sets.remove(stream, listed)
            self.touched.add(stream, listed)
            self.is_changed = True
        return size_of(listed)

    def recover_failed(self, held: Callable[[Process], Intervals]) -> None:
        """List the failed jobs that are still `held`, because their declared group is corrupt."""
        for stream in filter(self.host.is_own, self.dropped):
            self.failed.add(stream, self.dropped.inside(stream, held(stream).ranges()))
        self.is_changed = True

    def release_failed(self, stream: Process, ranges: Sequence[Range]) -> None:
        """Remove listed and unsettled jobs, because another record has them."""
        self.settle(stream, ranges)
        self.clear_failed(stream, ranges)

    def confirm(self, stream: Process, ranges: Sequence[Range]) -> None:
        """Note that a keeper has these messages on its disk, and lists those that fail."""
        if unfinished := self.done.missing(stream, ranges):
            self.confirmed.add(stream, unfinished)
            self.touched.add(stream, unfinished)
            self.is_changed = True
        self.release_failed(stream, ranges)

    def finish(self, stream: Process, done: Sequence[Range], dropped: Sequence[Range]) -> None:
        """Note that messages need no further call. `dropped` are among `done`."""
        if self._saved is not None:
            self._finished.add(stream, self.done.missing(stream, done))
        self.done.add(stream, done)
        self.dropped.add(stream, dropped)
        self._remove_pending(stream, done)

    def _remove_pending(self, stream: Process, ranges: Sequence[Range]) -> None:
        self.is_changed |= bool(ranges)
        self.pending.remove(stream, ranges)
        self.declared_by_publisher.remove(stream, ranges)
        self.touched.add(stream, ranges)

    def _undeclared(self, stream: Process, ranges: Sequence[Range]) -> Sequence[Range]:
        """Return the messages that neither this node nor a keeper has as declared work."""
        ranges = self.confirmed.missing(stream, ranges)
        return ranges if self.declared is None else self.declared.pending.missing(stream, ranges)

    def give_up(self, stream: Process, ranges: Sequence[Range], reason: str | None) -> int:
        """Remove pending messages. Count and return those that are not pending elsewhere."""
        self._remove_pending(stream, ranges)
        if reason is None:
            return 0
        for other in self.versions:
            if (pending := other.pending.get(stream)) is not None:
                ranges = [part for each in ranges for part in pending.missing(*each)]
        lost = self._undeclared(stream, ranges)
        if reason == "expired":
            self.unreported.add(stream, lost)
        self.lost[reason] += size_of(lost)
        return size_of(lost)

    def on_reported(self) -> None:
        """Note that the application has been told of all expired messages."""
        self.is_changed |= bool(self.unreported)
        self.unreported.clear()

    def disown(self, stream: Process, ranges: Sequence[Range]) -> None:
        """Remove messages that another instance has adopted. Call this before loading."""
        self._remove_pending(stream, ranges)
        self.release_failed(stream, ranges)
        if self._saved is not None:
            self._saved = attrs.evolve(self._saved, unlisted_count=0)  # it may include them

    def handled_rows(self) -> SeqRanges:
        """Return as much of `done` as fits in an offer, without the dropped messages.

        A replica would report those as handled, which hides their failure from other job stores.
        """
        handled: SeqSets[Process] = SeqSets()
        for stream, ranges in self.done.rows(MAX_RANGES):
            dropped = self.dropped.get(stream, Intervals())
            for first, last in ranges:
                end = min(last, dropped.cutoff(first, MAX_RANGES))
                handled.add(stream, dropped.missing(first, end))
        return handled.rows(MAX_RANGES)

    def trim(self, stream: Process, oldest: int, *, is_needed: bool) -> None:
        """Bound the sets of a stream whose oldest retained message is `oldest`, or 0 for none."""
        for sets in (self.done, self.dropped):
            if not (oldest or is_needed or stream in self.pending):
                self.is_changed |= sets.pop(stream, None) is not None
            elif len(sets.get(stream, ())) > MAX_RANGES:
                expired = [(1, oldest - 1 if oldest else sys.maxsize)]
                # A message must not leave `dropped` before it leaves `done`.
                self.done.remove(stream, expired)
                sets.remove(stream, expired)
        if stream in self.dead_lettered:
            lowest = self.dropped[stream].lowest if stream in self.dropped else 0
            self.dead_lettered.remove(stream, [(1, lowest - 1 if lowest else sys.maxsize)])

    def compact(self, stream: Process, retained: Sequence[Intervals]) -> None:
        """Bound the sets while an old row in the outbox keeps `trim` from doing so."""
        range_count = len(self.done[stream]) + len(self.dropped.get(stream, ()))
        if gone := unretained(self.done[stream], retained, range_count):
            for sets in (self.done, self.dropped, self.dead_lettered):
                sets.remove(stream, gone)

    # --- crashes ----------------------------------------------------------------------------------

    def on_crash(self, replica: Process, announced: MarkRanges) -> None:
        """Mark the messages that a replica had announced, and those that it may have started."""
        self.marks.merge(
            (mark._replace(replica=replica), ranges)
            for mark, ranges in announced
            if mark.stream in self.pending
        )
        for stream, pending in self.pending.awake.items():
            remaining = MAX_TAKEN_OVER
            for first, last in pending.within(1, pending.cutoff(1, MAX_TAKEN_OVER)):
                end = min(last, first + remaining - 1)
                if not (remaining := remaining - (end - first + 1)):
                    break
            self.marks[Mark(stream, replica, Suspicion.TAKEN_OVER)].add(pending.lowest, end)
        if sum(map(len, self.marks.values())) > MAX_MARKED_RANGES:
            worst = self.worst_marks()
            self.marks.clear()
            self.marks.merge(worst)
        self.is_changed = True

    def on_woken(self, jobs: Sequence[Job]) -> None:
        """Remove the guess that these jobs had started. A mark can span jobs that sleep."""
        woken: SeqSets[Process] = SeqSets()
        woken.merge((stream, [(seq, seq)]) for stream, seq in jobs)
        for mark in list(self.marks):
            if mark.level is Suspicion.TAKEN_OVER and mark.stream in woken:
                self.marks.remove(mark, woken[mark.stream].ranges())

    def prune_marks(self, alive: Iterable[Process]) -> None:
        """Remove the marks of finished messages, and of replicas that had not failed after all."""
        returned = set(alive)
        for mark, seqs in list(self.marks.items()):
            is_guess = mark.level is Suspicion.TAKEN_OVER
            pending = (self.pending.awake if is_guess else self.pending).get(mark.stream)
            if mark.replica in returned or pending is None:
                del self.marks[mark]
                continue
            for first, last in seqs.ranges():
                if not pending.overlaps(first, last):
                    self.marks.remove(mark, [(first, last)])

    def worst_marks(self, further: MarkRanges = ()) -> MarkRanges:
        """Return as many marks as fit in an offer, highest level first."""
        marks: SeqSets[Mark] = SeqSets()
        for mark in sorted(self.marks, key=lambda each: -each.level):
            marks[mark] = self.marks[mark]
        marks.update((mark, Intervals.of(ranges)) for mark, ranges in further)
        return marks.rows(MAX_RANGES)

    # --- storage ----------------------------------------------------------------------------------

    def save(
        self,
        local_replica: Process | None,
        announced: MarkRanges,
        holder: Process | None = None,
        seen_at: int = 0,
    ) -> SavedLedger:
        """Return the state to store, besides `saved_sets`.

        `holder` is a replica that can run the pending messages while this job store is down. If it
        is gone when the job store returns, they count as taken over.
        """
        self.is_changed = False
        self.has_unsaved_failures = False
        held: MarkRanges = tuple(
            (Mark(stream, holder, Suspicion.TAKEN_OVER), ((seqs.lowest, seqs.highest),))
            for stream, seqs in self.pending.items()
            if holder is not None
        )
        owed: SeqSets[Process] = self.pending
        if self.unreported or self.confirmed:
            owed = self._unconfirmed(self.pending)
            owed.include(self.unreported)
        pending = owed.rows(MAX_RANGES)
        unlisted_count = owed.size() - sum(size_of(ranges) for _, ranges in pending)
        return SavedLedger(
            handler=self.handler,
            identity=self.identity,
            shape=self.shape,
            done=self.done.rows(MAX_RANGES),
            pending=pending,
            unlisted_count=self._saved.unlisted_count if self._saved else unlisted_count,
            marks=announced + self.worst_marks(held),
            local_replica=self._saved.local_replica if self._saved else local_replica,
            seen_at=seen_at,
            begins_at=self.begins_at,
            is_rolling_out=self.is_rolling_out,
        )

    @property
    def scheduled_count(self) -> int:
        """How many jobs sleep, apart from those that keepers have taken over."""
        if not (self.pending.asleep and self.confirmed):
            return len(self.pending.asleep)
        return self._unconfirmed(self.pending).size() - self._unconfirmed(self.pending.awake).size()

    def _unconfirmed(self, jobs: SeqSets[Process]) -> SeqSets[Process]:
        """Confirmed jobs have no rows, so the next process would take them for lost, or for due."""
        unconfirmed: SeqSets[Process] = SeqSets()
        unconfirmed.merge((stream, jobs.outside(stream, [self.confirmed])) for stream in jobs)
        return unconfirmed

    @classmethod
    def restore(
        cls,
        saved: SavedLedger,
        lost: Counter[str],
        sets: Sequence[Mapping[Process, Intervals]] = (),
    ) -> "Ledger":
        """Reverse `save`. Add the retained messages next, and then call `finish_loading`."""
        ledger = cls(saved.handler, saved.identity, saved.shape, lost, saved=saved)
        ledger.begins_at = saved.begins_at
        ledger.is_rolling_out = saved.is_rolling_out
        ledger.has_had_jobs = True
        ledger.done.merge(saved.done)
        for target, whole in zip(ledger.saved_sets, sets, strict=False):
            target.update(whole)
        ledger.pending.merge(saved.pending)
        ledger.marks.merge(saved.marks)
        return ledger

    def finish_loading(self, local_epoch: int) -> None:
        """Note that all retained messages were added. `local_epoch` is that of this process."""
        self.is_loaded = True
        self.is_changed |= bool(self.begins_at)
        self.begins_at = 0
        if (saved := self._saved) is None:
            return
        self._saved = None
        if saved.unlisted_count:
            # The listed ones are still pending, so a sweep finds those that have expired.
            listed_count = sum(size_of(ranges) for _, ranges in saved.pending)
            found_count = sum(
                each.size
                for jobs in (self.pending, self._finished)
                for (_, epoch), each in self._unconfirmed(jobs).items()
                if epoch != local_epoch
            )
            self.lost["expired"] += max(0, listed_count + saved.unlisted_count - found_count)
        self._finished.clear()
        if saved.local_replica is not None:
            self.on_crash(saved.local_replica, ())


def unretained(seqs: Intervals, retained: Sequence[Intervals], range_count: int) -> list[Range]:
    """Return the gaps in `retained` up to the end of a set, once it is worth removing them."""
    if range_count <= MAX_RANGES + 3 * sum(each.size for each in retained):
        return []
    gone = [(1, seqs.highest)]
    for kept in retained:
        gone = [part for each in gone for part in kept.missing(*each)]
    return gone


# This is asked every second, and any member can send patterns that are slow to compile.
@lru_cache(maxsize=1_024)
def admits(patterns: tuple[str, ...], identity: NodeId) -> bool:
    """Whether an identity matches one of these patterns."""
    depth = identity.path.count("/")
    possible = (each for each in patterns if each.count("/") <= depth)
    return bool(compile_patterns(possible, "/").find(identity.path))
