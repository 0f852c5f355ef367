"""What the other job stores of a group retain. A message that one of them has is not lost yet.

A job store claims only the messages that it retains itself and has as pending, so it reports them
if it loses them. The asking job store keeps them pending too, and reports them once the claim ends.

A report is false only if the job store that has the message is unreachable or predates wire version
1.5, or if a replica handled the message just before it stopped.
"""

from collections.abc import Callable, Iterator
from math import inf

import attrs

from plumtree_quic.ids import NodeId
from plumtree_quic.intervals import Intervals
from plumtree_quic.messages.groups import Process
from plumtree_quic.messages.job_stores import MAX_RANGES, Inquiry, Progress
from plumtree_quic.queues.protocol.job_store.ledger import Ledger
from plumtree_quic.queues.protocol.replica.sets import SeqSets

# How long a claim outlasts its job store's last answer. This covers a restart.
CLAIM_TIMEOUT_S = 30.0


@attrs.define(eq=False, repr=False)
class OtherJobStores:
    """The latest claim of each job store, and when it was asked for it."""

    _claims: dict[NodeId, tuple[float, SeqSets[Process]]] = attrs.field(factory=dict)

    def on_claim(self, job_store: NodeId, held: SeqSets[Process], asked_at: float) -> None:
        """Replace a job store's claim."""
        self._claims[job_store] = asked_at, held

    def asked_at(self, job_store: NodeId) -> float:
        """Return when a job store was last asked, and has answered."""
        return self._claims[job_store][0] if job_store in self._claims else -inf

    def has_answered_since(self, since: float) -> bool:
        """Whether a job store has answered a question from this time or later."""
        return bool(self.claims(since))

    def claims(self, since: float = -inf) -> list[SeqSets[Process]]:
        """Return the claims that were asked for at this time or later."""
        return [held for asked_at, held in self._claims.values() if asked_at >= since]

    def expire(self, now: float) -> None:
        """Forget the claims that have timed out."""
        cutoff = now - CLAIM_TIMEOUT_S
        self._claims = {key: each for key, each in self._claims.items() if each[0] > cutoff}


def answer_inquiry(
    ledger: Ledger,
    inquiry: Inquiry,
    offerable: Callable[[Process], Intervals],
    confirmable: Callable[[Process], Intervals] = lambda _: Intervals(),
) -> Iterator[Progress]:
    """Yield the answer to each question.

    The functions return what this job store could still offer, and what it would confirm.
    """
    max_ranges = MAX_RANGES // max(1, len(inquiry.questions))
    for stream, first, last in inquiry.questions:
        pending = ledger.pending.get(stream, Intervals())
        done = ledger.done.get(stream, Intervals())
        dropped = ledger.dropped.get(stream, Intervals())
        retained = offerable(stream)
        letters = ledger.dead_lettered.get(stream, Intervals())
        kept = confirmable(stream)
        sets = (pending, done, dropped, letters, retained, kept)
        end = min(last, *(each.cutoff(first, max_ranges) for each in sets))
        finished = done.within(first, end)
        held = [span for each in pending.within(first, end) for span in retained.within(*each)]
        failed = [span for each in finished for span in dropped.within(*each)]
        yield Progress(
            stream=stream,
            first=first,
            last=end,
            held=tuple(held),
            done=tuple(finished),
            dropped=tuple(ledger.dead_lettered.missing(stream, failed)),
            dead_lettered=tuple(ledger.dead_lettered.inside(stream, failed)),
            kept=tuple(kept.within(first, end)),
        )
