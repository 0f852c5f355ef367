"""A publisher's record of the work that it keeps for a declared group (`Node.keep_for`).

A declared group has no replicas of its own, because their handler is unknown until one appears. The
ledgers of the identities that match `replicas` make the calls, and pass on the results. Those
ledgers come and go, so this record is the authority on which jobs are still owed.
"""

from collections.abc import Sequence

import attrs

from plumtree_quic.config.patterns import PatternTree, compile_patterns
from plumtree_quic.ids import NodeId
from plumtree_quic.messages.groups import Process
from plumtree_quic.messages.keepers import Declaration
from plumtree_quic.messages.signed import Range
from plumtree_quic.proto.groups.sets import SeqSets
from plumtree_quic.proto.keepers.ledger import Ledger, TopicIndex, admits


@attrs.define(eq=False, repr=False)
class DeclaredGroup:
    """Each message in `seen` is pending, has failed, or needs nothing more.

    Attributes:
        earlier_topics: the topics for which `seen` is valid, if the declaration has changed and the
            retained messages have yet to be added again. Otherwise None.
        ledgers: those whose replicas may finish the work.
        touched: the messages whose state has changed. The outbox clears it.
        unlogged: the jobs that have failed since the keeper last logged them.
        is_loaded, is_changed: as in `Ledger`.
        has_unsaved_failures: whether a crash would turn failed jobs into pending ones.
    """

    declaration: Declaration
    earlier_topics: tuple[str, ...] | None = ()
    seen: SeqSets[Process] = attrs.field(factory=SeqSets)
    pending: SeqSets[Process] = attrs.field(factory=SeqSets)
    failed: SeqSets[Process] = attrs.field(factory=SeqSets)
    ledgers: Sequence[Ledger] = ()
    touched: SeqSets[Process] = attrs.field(factory=SeqSets)
    unlogged: SeqSets[Process] = attrs.field(factory=SeqSets)
    is_loaded: bool = False
    is_changed: bool = True
    has_unsaved_failures: bool = False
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

    def redeclared(self, declaration: Declaration) -> "DeclaredGroup":
        """Return the group with other topics or replicas. Its pending and failed jobs stay."""
        earlier = self.declaration.topics if self.earlier_topics is None else self.earlier_topics
        return attrs.evolve(
            self, declaration=declaration, earlier_topics=earlier, is_loaded=False, is_changed=True
        )

    def add(self, index: TopicIndex, *, is_loading: bool = False) -> None:
        """Note retained messages. Call this before `Ledger.add`."""
        earlier = None if self.earlier_topics is None else compile_patterns(self.earlier_topics)
        for (stream, topic), seqs in index.items():
            ranges = seqs.ranges()
            if topic is not None:
                is_declared = bool(self.topics.find(topic))
                was_declared = is_declared if earlier is None else bool(earlier.find(topic))
                if is_declared and not was_declared:
                    self._add_to_new_topic(stream, topic, ranges)
                elif is_declared or (was_declared and is_loading):
                    self.pending.add(stream, self.seen.missing(stream, ranges))
            self.seen.add(stream, ranges)
            self.touched.add(stream, ranges)
            self.is_changed = True

    def _add_to_new_topic(self, stream: Process, topic: str, ranges: list[Range]) -> None:
        """The group may have handled some of these before they were declared."""
        for ledger in self.ledgers:
            if ledger.topics.find(topic):
                # One that was seen before may have been retried or discarded.
                dropped = ledger.dropped.inside(stream, self.seen.missing(stream, ranges))
                self.pending.remove(stream, dropped)
                self.failed.add(stream, dropped)
                self.unlogged.add(stream, dropped)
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

    def clear_failed(self, stream: Process, ranges: Sequence[Range]) -> None:
        """Remove failed jobs, because they were published again or discarded."""
        self.failed.remove(stream, ranges)
        self._note_change(stream, ranges)

    def forget(self, stream: Process, ranges: Sequence[Range]) -> None:
        """Remove jobs that have left the outbox, without treating them as finished."""
        for sets in (self.seen, self.pending, self.failed):
            sets.remove(stream, ranges)
        self._note_change(stream, ranges)

    def _note_change(self, stream: Process, ranges: Sequence[Range]) -> None:
        self.touched.add(stream, ranges)
        self.is_changed = True
