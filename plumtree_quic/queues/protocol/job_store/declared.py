"""A publisher's record of the work that it keeps for a declared group (`Node.keep_for`).

A declared group has no replicas of its own, because their handler is unknown until one appears. The
ledgers of the identities that match `replicas` make the calls, and pass on the results. Those
ledgers come and go, so this record is the authority on which jobs are still owed.

A group that is declared with `publishers` has their jobs too, and several keepers compare their
records of it. See peers.py.
"""

from collections.abc import Callable, Sequence
from math import inf

import attrs

from plumtree_quic.config.patterns import PatternTree, Topic, compile_patterns
from plumtree_quic.ids import NodeId
from plumtree_quic.intervals import Intervals
from plumtree_quic.messages.groups import Process
from plumtree_quic.messages.job_stores import Declaration
from plumtree_quic.messages.signed import Range
from plumtree_quic.queues.protocol.job_store.ledger import Ledger, TopicIndex, admits
from plumtree_quic.queues.protocol.job_store.peers import Peers
from plumtree_quic.queues.protocol.job_store.pending import PendingJobs
from plumtree_quic.queues.protocol.replica.sets import SeqSets

# For a keeper that returns from an outage, a group with `publishers` remembers this many closed
# streams, and this many ranges of closed messages in each. Forgetting one can only repeat its jobs.
MAX_CLOSED_STREAMS = 4_096
MAX_CLOSED_RANGES = 4_096


def have_same_topics(first: Sequence[str], second: Sequence[str]) -> bool:
    """Whether two lists have the same patterns and literal topics."""
    return _describe(first) == _describe(second)


def _describe(topics: Sequence[str]) -> set[tuple[str, bool]]:
    return {(str(each), isinstance(each, Topic)) for each in topics}


@attrs.define(eq=False, repr=False)
class DeclaredGroup:
    """Each message in `seen` is pending, has failed, or needs nothing more.

    Attributes:
        earlier_topics: the topics for which `seen` is valid, if the declaration has changed and the
            retained messages have yet to be added again. Otherwise None.
        earlier_seen: what `seen` was before `is_reset_by` applied, until the group is loaded again.
        ledgers: those whose replicas may finish the work.
        touched: the messages whose state has changed. The outbox clears it.
        dead_lettered: the failed jobs whose letter was published. A full outbox evicts them.
        unlogged: the jobs that have failed since the job store last logged them.
        untold: the jobs that were canceled, or closed by another keeper, while replicas may still
            have them. Each ledger has a copy, and this set is cleared once those are empty.
        received: the messages under this node's ID that came from a peer. Anyone with its key can
            have published them.
        is_loaded, is_changed: as in `Ledger`.
        has_unsaved_failures: whether a crash would turn failed jobs into pending ones.

    Only a group with `publishers` uses these:
        retried: the closed jobs whose retries may still be open.
        failed_elsewhere: the unknown jobs that another keeper lists as failed.
        dead_lettered_elsewhere: those of them whose letter was published.
        version: counts the changes. `versions` has the last one of each stream.
        save_tickets: for the confirmed streams, a write of the record that includes them.
        is_unused: whether it has had no job on its topics. It confirms none until its stored record
            says otherwise.
        refusal, refused_at: why and when a job was last refused.
    """

    declaration: Declaration
    earlier_topics: tuple[str, ...] | None = ()
    seen: SeqSets[Process] = attrs.field(factory=SeqSets)
    earlier_seen: SeqSets[Process] = attrs.field(factory=SeqSets)
    pending: PendingJobs = attrs.field(factory=PendingJobs)
    failed: SeqSets[Process] = attrs.field(factory=SeqSets)
    dead_lettered: SeqSets[Process] = attrs.field(factory=SeqSets)
    ledgers: Sequence[Ledger] = ()
    touched: SeqSets[Process] = attrs.field(factory=SeqSets)
    unlogged: SeqSets[Process] = attrs.field(factory=SeqSets)
    untold: SeqSets[Process] = attrs.field(factory=SeqSets)
    received: SeqSets[Process] = attrs.field(factory=SeqSets)
    canceled_count: int = 0
    is_loaded: bool = False
    is_changed: bool = True
    has_unsaved_failures: bool = False
    peers: Peers = attrs.field(factory=Peers)
    retried: SeqSets[Process] = attrs.field(factory=SeqSets)
    failed_elsewhere: SeqSets[Process] = attrs.field(factory=SeqSets)
    dead_lettered_elsewhere: SeqSets[Process] = attrs.field(factory=SeqSets)
    version: int = 0
    retried_version: int = 0
    versions: dict[Process, int] = attrs.field(factory=dict)
    save_tickets: dict[Process, int] = attrs.field(factory=dict)
    is_unused: bool = True
    refusal: str = ""
    refused_at: float = -inf
    refused_count: int = 0
    topics: PatternTree[bool] = attrs.field(init=False)

    def __attrs_post_init__(self) -> None:
        self.topics = compile_patterns(self.declaration.topics)

    @property
    def name(self) -> str:
        """The name of the group."""
        return self.declaration.name

    def admits(self, identity: NodeId) -> bool:
        """Whether an identity may finish the work."""
        return admits(self.declaration.replicas, identity)

    @property
    def has_publishers(self) -> bool:
        """Whether it is declared with `publishers`."""
        return bool(self.declaration.publishers)

    @property
    def saved_sets(self) -> Sequence[SeqSets[Process]]:
        """The sets that are stored."""
        states = (self.seen, self.pending, self.failed, self.retried)
        return *states, self.untold, self.received, self.dead_lettered, self.earlier_seen

    def takes(self, origin: NodeId | None, local_id: NodeId) -> bool:
        """Whether its `publishers` admit a publisher's jobs. The keepers publish its retries."""
        if origin is None or not self.has_publishers:
            return False
        identity = origin.identity
        return identity == local_id.identity or admits(self.declaration.publishers, identity)

    def is_job(self, topic: str | None) -> bool:
        """Whether the messages with this key in a `TopicIndex` are jobs."""
        return topic is not None and bool(self.topics.find(topic))

    def on_refused(self, reason: str, now: float, count: int) -> None:
        """Note that jobs were not admitted, or not confirmed."""
        self.refusal = reason
        self.refused_at = now
        self.refused_count += count

    def is_reset_by(self, declaration: Declaration) -> bool:
        """Whether a declaration changes the topics, and either one has `publishers`."""
        is_shared = self.has_publishers or bool(declaration.publishers)
        return is_shared and not have_same_topics(self.declaration.topics, declaration.topics)

    def may_lack_jobs(self, stream: Process, rows: Sequence[Range], *, is_own: bool) -> bool:
        """Whether some rows can be accepted or confirmed jobs that this stored record predates."""
        may_be_confirmed = self.has_publishers and not self.is_unused and stream in self.seen
        return (is_own or may_be_confirmed) and bool(self.seen.missing(stream, rows))

    def redeclared(self, declaration: Declaration) -> "DeclaredGroup":
        """Return the group with other topics or replicas. Its pending and failed jobs stay."""
        earlier = self.declaration.topics if self.earlier_topics is None else self.earlier_topics
        if self.has_publishers and self.is_reset_by(declaration):
            # The new topics' jobs count as closed in `seen`, and other keepers would believe that.
            if have_same_topics(earlier, self.declaration.topics):
                self.earlier_seen.include(self.seen)
            return DeclaredGroup(
                declaration=declaration,
                earlier_topics=earlier,
                earlier_seen=self.earlier_seen,
                untold=self.untold,
                received=self.received,
                canceled_count=self.canceled_count,
                refused_count=self.refused_count,
                peers=Peers(known=self.peers.known),
                version=self.version,
            )
        if declaration.publishers and not self.has_publishers:
            # It may have had other topics, and other keepers would take their jobs for closed.
            self.seen.clear()
            self.retried.clear()
            for sets in (self.pending, self.failed):
                self.seen.merge((stream, seqs.ranges()) for stream, seqs in sets.items())
            if declaration.topics != self.declaration.topics:
                earlier = ()  # or loading would take the old topics' finished jobs for new ones
        return attrs.evolve(
            self, declaration=declaration, earlier_topics=earlier, is_loaded=False, is_changed=True
        )

    def restore_closed(self, index: TopicIndex) -> None:
        """Close the retained jobs that were closed before a reset. Call this before `add`."""
        if not self.earlier_seen:
            return
        earlier = compile_patterns(self.earlier_topics or ())
        for (stream, topic), seqs in index.items():
            if topic is not None and earlier.find(topic):
                self.close(stream, self.earlier_seen.inside(stream, seqs.ranges()))

    def add(self, index: TopicIndex, *, is_loading: bool = False) -> None:
        """Note retained messages. Call this before `Ledger.add`."""
        earlier = None if self.earlier_topics is None else compile_patterns(self.earlier_topics)
        for (stream, topic), seqs in index.items():
            ranges = seqs.ranges()
            if topic is not None:
                is_declared = bool(self.topics.find(topic))
                was_declared = is_declared if earlier is None else bool(earlier.find(topic))
                if self.has_publishers:
                    if is_declared:
                        self._add_with_publishers(stream, topic, self.seen.missing(stream, ranges))
                elif is_declared and not was_declared:
                    self._add_to_new_topic(stream, topic, ranges)
                elif is_declared or (was_declared and is_loading):
                    self.pending.add(stream, self.seen.missing(stream, ranges))
            self.seen.add(stream, ranges)
            self._note_change(stream, ranges)

    def _add_with_publishers(self, stream: Process, topic: str, unseen: list[Range]) -> None:
        """Replicas and other keepers can report the results of jobs before these arrive."""
        if unseen and self.is_unused:
            self.is_unused = False
            self.save_tickets.clear()
        self._add_to_new_topic(stream, topic, unseen)
        self._fail_as_elsewhere(stream, self.failed_elsewhere.inside(stream, unseen))
        self.note_dead_lettered(stream, self.dead_lettered_elsewhere.inside(stream, unseen))
        for sets in (self.failed_elsewhere, self.dead_lettered_elsewhere):
            sets.remove(stream, unseen)

    def _add_to_new_topic(self, stream: Process, topic: str, ranges: list[Range]) -> None:
        """The group may have handled some of these before they were declared."""
        for ledger in self.ledgers:
            if ledger.topics.find(topic):
                # One that was seen before may have been retried or discarded.
                dropped = ledger.dropped.inside(stream, self.seen.missing(stream, ranges))
                if ledger.host.is_own(stream):
                    ledger.settle(stream, ranges)
                    dropped = ledger.failed.inside(stream, ranges)
                    ledger.clear_failed(stream, dropped)
                self.pending.remove(stream, dropped)
                self.failed.add(stream, dropped)
                self.unlogged.add(stream, dropped)
                self.dead_lettered.add(stream, ledger.dead_lettered.inside(stream, dropped))
                ranges = ledger.done.missing(stream, ranges)
        self.pending.add(stream, self.failed.missing(stream, ranges))

    def adopt(
        self,
        stream: Process,
        seen: Sequence[Range],
        pending: Sequence[Range],
        failed: Sequence[Range],
    ) -> None:
        """Note messages of another instance. `pending` and `failed` are among `seen`."""
        self.seen.add(stream, seen)
        self.pending.add(stream, pending)
        self.failed.add(stream, failed)
        self.has_unsaved_failures |= bool(failed)
        self._note_change(stream, seen)

    def finish_loading(self) -> None:
        """Note that all retained messages were added."""
        self.is_changed |= self.earlier_topics is not None
        self.earlier_topics = None
        self.earlier_seen.clear()
        self.is_loaded = True

    def owed(self, stream: Process, ranges: Sequence[Range]) -> list[Range]:
        """Return the pending jobs among these messages."""
        return self.pending.inside(stream, ranges)

    def count_jobs(self, stream: Process, span: Range) -> int:
        """Return how many of these messages are pending or have failed."""
        count = 0
        for sets in (self.pending, self.failed):
            if (seqs := sets.get(stream)) is not None:
                for first, last in seqs.within(*span):
                    count += last - first + 1
        return count

    def finish(self, stream: Process, done: Sequence[Range], dropped: Sequence[Range]) -> None:
        """Note that jobs need no further call. `dropped` are those of them that have failed."""
        if not (done := self.owed(stream, done)):
            return
        dropped = self.owed(stream, dropped)
        self.failed.add(stream, dropped)
        self.unlogged.add(stream, dropped)
        self.has_unsaved_failures |= bool(dropped)
        self.pending.remove(stream, done)
        self._note_change(stream, done)
        for ledger in self.ledgers:
            ledger.finish(stream, done, dropped)

    def note_dead_lettered(self, stream: Process, ranges: Sequence[Range]) -> None:
        """Note that the letters of these jobs were published, if they have failed."""
        self.dead_lettered_elsewhere.add(stream, self.failed_elsewhere.inside(stream, ranges))
        if new := self.dead_lettered.missing(stream, self.failed.inside(stream, ranges)):
            self.dead_lettered.add(stream, new)
            self._note_change(stream, new)

    def cancel(self, stream: Process, ranges: Sequence[Range]) -> list[Range]:
        """Close the pending and failed jobs among these messages, and return them."""
        if failed := self.failed.inside(stream, ranges):
            self.clear_failed(stream, failed)
            self.unlogged.remove(stream, failed)
            self.tell(stream, failed)  # a keeper that is away may still have them as pending
        canceled = Intervals.of(failed + self._withdraw(stream, ranges))
        # Replicas can have more topics than are declared.
        for ledger in self.ledgers:
            for span in ledger.failed.inside(stream, ranges):
                canceled.add(*span)
            ledger.clear_failed(stream, ranges)
        self.canceled_count += canceled.size
        return canceled.ranges()

    def _withdraw(self, stream: Process, ranges: Sequence[Range]) -> list[Range]:
        owed = self.owed(stream, ranges)
        self.finish(stream, owed, ())
        self.tell(stream, owed)
        return owed

    def tell(self, stream: Process, ranges: Sequence[Range]) -> None:
        """Have the replicas told that these jobs are closed."""
        for each in (self.untold, *(ledger.untold for ledger in self.ledgers)):
            each.add(stream, ranges)
        self.is_changed |= bool(ranges)

    def on_told(self) -> None:
        """Note that every ledger with replicas has told one of them."""
        for each in (self.untold, *(ledger.untold for ledger in self.ledgers)):
            each.clear()
        self.is_changed = True

    def clear_failed(
        self, stream: Process, ranges: Sequence[Range], *, is_retried: bool = False
    ) -> None:
        """Remove failed jobs, because they were published again, discarded or evicted."""
        self.failed.remove(stream, ranges)
        self.dead_lettered.remove(stream, ranges)
        self._note_change(stream, ranges)
        if is_retried and self.has_publishers:
            self.retried.add(stream, ranges)
            self.retried_version = self.version

    def merge(self, stream: Process, closed: Sequence[Range], failed: Sequence[Range]) -> None:
        """Take the results of another keeper."""
        self.failed_elsewhere.add(stream, self.seen.missing(stream, failed))
        self._fail_as_elsewhere(stream, failed)
        self._withdraw(stream, closed)  # they may be canceled, and that keeper may not survive
        self.close(stream, closed)

    def _fail_as_elsewhere(self, stream: Process, ranges: Sequence[Range]) -> None:
        if owed := self.owed(stream, ranges):
            self.finish(stream, owed, owed)
            self.unlogged.remove(stream, owed)  # the other keeper has logged the reason

    def close(self, stream: Process, ranges: Sequence[Range], *, is_retried: bool = False) -> None:
        """Close those of these messages that are unknown or have failed."""
        if changed := self.seen.missing(stream, ranges) + self.failed.inside(stream, ranges):
            self.seen.add(stream, changed)
            for sets in (self.failed_elsewhere, self.dead_lettered_elsewhere):
                sets.remove(stream, changed)
            self.clear_failed(stream, changed, is_retried=is_retried)

    def forget_retried(self) -> None:
        """Note that every retry is closed."""
        for stream in self.retried:
            self._note_change(stream, ())
        self.retried.clear()

    def trim(self, is_needed: Callable[[Process], bool]) -> None:
        """Forget closed messages. `is_needed` says whether a stream's messages are retained."""
        max_streams = MAX_CLOSED_STREAMS if self.has_publishers else 0
        if len(self.seen) > max_streams:
            is_open = self.pending.keys() | self.failed.keys() if self.has_publishers else set()
            closed = (each for each in self.seen if each not in is_open and not is_needed(each))
            for stream in sorted(closed, key=lambda each: each[::-1], reverse=True)[max_streams:]:
                sets = (self.seen, self.retried, self.received)
                for each in (*sets, self.versions, self.save_tickets):
                    each.pop(stream, None)
                self.is_changed = True
        # Refused jobs leave gaps between the messages on other topics.
        for stream, seqs in list(self.seen.items()) if self.has_publishers else ():
            if len(seqs) > 2 * MAX_CLOSED_RANGES:
                open_count = sum(len(each.get(stream, ())) for each in (self.pending, self.failed))
                if len(seqs) > 2 * MAX_CLOSED_RANGES + open_count:
                    oldest = seqs.ranges()[:-MAX_CLOSED_RANGES]
                    self.forget(stream, [at for at in oldest if not self.count_jobs(stream, at)])

    def forget(self, stream: Process, ranges: Sequence[Range]) -> None:
        """Remove jobs that have left the outbox, without treating them as finished."""
        # One of them may be a retry, so the other keepers must go on listing the originals.
        if self.retried and any(self.count_jobs(stream, each) for each in ranges):
            for original, seqs in list(self.retried.items()):
                self.forget(original, seqs.ranges())
            self.retried_version = self.version
        for sets in (self.seen, self.pending, self.failed, self.retried, self.dead_lettered):
            sets.remove(stream, ranges)
        self._note_change(stream, ranges)

    def _note_change(self, stream: Process, ranges: Sequence[Range]) -> None:
        self.touched.add(stream, ranges)
        self.is_changed = True
        if self.has_publishers:
            self.version += 1
            self.versions[stream] = self.version
