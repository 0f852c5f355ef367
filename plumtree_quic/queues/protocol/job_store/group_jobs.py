"""The pending and failed jobs that a node keeps under one group name, declared or not."""

from collections.abc import Iterable, Sequence

from plumtree_quic import structs
from plumtree_quic.messages.groups import Process
from plumtree_quic.messages.signed import Range
from plumtree_quic.queues.protocol.job_store.declared import DeclaredGroup
from plumtree_quic.queues.protocol.job_store.ledger import Ledger
from plumtree_quic.queues.protocol.replica.sets import SeqSets


@structs.frozen
class GroupJobs:
    """A view for the operator. `ledgers` can include replicas that `declared` does not admit."""

    declared: DeclaredGroup | None
    ledgers: Sequence[Ledger]

    def pending(self) -> SeqSets[Process]:
        """Return the jobs that wait or run, without those that are left to keepers."""
        if self.declared is not None:
            return self.declared.pending
        pending: SeqSets[Process] = SeqSets()
        for ledger in self.ledgers:
            pending.merge(
                (at, ledger.pending.outside(at, [ledger.confirmed])) for at in ledger.pending
            )
        return pending

    def due_at(self, stream: Process, seq: int) -> float | None:
        """Return the Unix time at which a pending job is due, if it has slept."""
        owners = filter(None, [self.declared, *self.ledgers])
        return (
            max((each.pending.due_ms((stream, seq)) for each in owners), default=0) / 1000 or None
        )

    def failed(self) -> SeqSets[Process]:
        """Return the jobs that can be retried. Replicas can have more topics than are declared."""
        declared = [self.declared.failed] if self.declared is not None else []
        return _union(filter(None, [*declared, *(each.failed for each in self.ledgers)]))

    def streams(self) -> set[Process]:
        """Return the streams that the group is known to have had jobs from."""
        known = [self.declared.seen] if self.declared is not None else []
        known += [sets for each in self.ledgers for sets in (each.done, each.pending)]
        return {stream for each in known for stream in each}

    def is_accounted_for(self, streams: Sequence[Process], seq: int) -> bool:
        """Whether an ID that fits these streams names one declared job, or needs no call in any."""
        if (declared := self.declared) is None or not streams:
            return False
        if any(declared.count_jobs(each, (seq, seq)) for each in streams):
            return len(streams) == 1
        return all(_needs_no_call(declared, each, [(seq, seq)]) for each in streams)

    def has_topic(self, topic: str) -> bool:
        """Whether a retry on this topic would be kept for the group."""
        if self.declared is not None and self.declared.topics.find(topic):
            return True
        ledgers = (each for each in self.ledgers if each.failed or self.declared is None)
        return any(each.topics.find(topic) for each in ledgers if not each.is_replaced)

    def is_foreign(self, stream: Process, seq: int) -> bool:
        """Whether a job has failed only on replicas that the declaration does not admit."""
        if (declared := self.declared) is None:
            return False
        lists = [declared.failed, *(each.failed for each in declared.ledgers)]
        return not any(each.inside(stream, [(seq, seq)]) for each in lists)

    def clear_failed(
        self, stream: Process, ranges: Sequence[Range], *, is_retried: bool = False
    ) -> None:
        """Remove failed jobs, because they were published again or discarded."""
        if self.declared is not None and (listed := self.declared.failed.inside(stream, ranges)):
            self.declared.clear_failed(stream, listed, is_retried=is_retried)
        for ledger in self.ledgers:
            ledger.clear_failed(stream, ranges)


def _needs_no_call(declared: DeclaredGroup, stream: Process, span: Sequence[Range]) -> bool:
    """Whether a message that is no declared job here has finished, or is on another topic."""
    if any(each.pending.inside(stream, span) for each in declared.ledgers):
        return False  # it is an extra copy, which cannot be canceled
    # The ledgers also follow the other publishers, and the jobs that this keeper has refused.
    return bool(declared.seen.inside(stream, span)) or any(
        each.done.inside(stream, span)
        and not each.dropped.inside(stream, span)
        and all(map(each.topics.find, declared.declaration.topics))
        for each in declared.ledgers
    )


def _union(sets: Iterable[SeqSets[Process]]) -> SeqSets[Process]:
    first, *others = list(sets) or [SeqSets()]
    if not others:
        return first
    union = first.clone()
    for each in others:
        union.include(each)
    return union
