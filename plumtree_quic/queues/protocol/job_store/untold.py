"""Tells a replica of the jobs that were closed without it, so that it drops them from its backlog.

They are sent as `Offer.done`, which every release obeys and passes on to the other replicas. A
replica can ignore ranges that exceed its budget, so the offer also asks what is done, and only the
answer removes jobs from `Ledger.untold`.

A canceled job can still run if another node holds it and has not heard of the cancellation:

- That node offers it to a new replica, and those that know are down or answer about a second late.
- Every replica was replaced meanwhile, because a greeting has only MAX_RANGES finished ranges.
- The replicas' budget (RANGES_BURST in replica/answers.py) is used up.
"""

from itertools import islice

from plumtree_quic.messages.groups import Process
from plumtree_quic.messages.job_stores import MAX_RANGES, Answer, Offer, Question
from plumtree_quic.messages.signed import Range
from plumtree_quic.queues.protocol.job_store.ledger import Ledger

# A replica drops the jobs of an offer in one step of its event loop.
MAX_JOBS = 2_000
# With MAX_RANGES in each offer, this uses half of a replica's rate limit.
INTERVAL_S = 0.04


def make_offer(ledger: Ledger, previous: Offer, max_streams: int) -> Offer:
    """Return an offer with the oldest untold jobs. It keeps the barriers of `previous`."""
    streams = list(islice(ledger.untold, max_streams))
    done = tuple((stream, _page(ledger, stream, len(streams))) for stream in streams)
    return Offer(
        receiver_epoch=previous.receiver_epoch,
        has_marks=previous.has_marks,
        confirms=previous.confirms,
        questions=tuple(Question(stream, ranges[0][0], ranges[-1][1]) for stream, ranges in done),
        barriers=previous.barriers,
        done=done,
    )


def _page(ledger: Ledger, stream: Process, stream_count: int) -> tuple[Range, ...]:
    seqs = ledger.untold[stream]
    room = MAX_JOBS // stream_count
    page: list[Range] = []
    for first, last in seqs.within(1, seqs.cutoff(1, room)):
        end = min(last, first + room - 1)
        if page and _is_handled(ledger, stream, (page[-1][1] + 1, first - 1)):
            page[-1] = (page[-1][0], end)
        elif len(page) < MAX_RANGES // stream_count:
            page.append((first, end))
        else:
            break
        room -= end - first + 1
        if not room:
            break
    return tuple(page)


def _is_handled(ledger: Ledger, stream: Process, gap: Range) -> bool:
    """Whether a range may span a gap. Otherwise, each message on another topic would end one."""
    if ledger.declared is None or ledger.declared.count_jobs(stream, gap):
        return False
    return not (ledger.done.missing(stream, [gap]) or ledger.dropped.inside(stream, [gap]))


def on_answer(ledger: Ledger, offer: Offer, answer: Answer) -> bool:
    """Remove the jobs that the replica has dropped. Return whether there were any."""
    if answer.is_leaving:
        return False  # it may not pass them on
    size_before = ledger.untold.size()
    answers = {each.stream: each for each in answer.progress}
    for stream, first, last in offer.questions:
        if (progress := answers.get(stream)) is not None:
            ledger.untold.remove(stream, progress.done)
        elif not (ledger.declared and ledger.declared.has_publishers):
            # It was published under another identity, so replicas will always ignore it.
            ledger.untold.remove(stream, [(first, last)])
    return ledger.untold.size() < size_before
