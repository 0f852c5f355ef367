"""Decides which messages a replica's failure casts suspicion on."""

from collections.abc import Collection, Iterable, Iterator

from plumtree_quic.messages.groups import Mark, Process, Report, Running, Suspicion
from plumtree_quic.messages.signed import Range
from plumtree_quic.queues.protocol.replica.backlog import Backlog
from plumtree_quic.queues.protocol.replica.peer import PeerReplica
from plumtree_quic.queues.protocol.replica.sets import SeqSets


def marks_for(
    replica: Process, peer: PeerReplica, backlog: Backlog, loans: Iterable[Running]
) -> SeqSets[Mark]:
    """Return the marks for a replica that is gone, and has not answered `loans`."""
    marks: SeqSets[Mark] = SeqSets()
    # Only the lender knows of these, and a mark that names the replica would not be passed on.
    for each in loans:
        marks[Mark(each.stream, None, Suspicion.TAKEN_OVER)].add(each.seq, each.seq)
    for each in peer.latest.running if peer.latest else ():
        if peer.is_leaving or not each.is_taken_over:
            level = Suspicion.TAKEN_OVER
        else:
            level = Suspicion.POISON if each.is_alone else Suspicion.SUSPECT
        marks[Mark(each.stream, replica, level)].add(each.seq, each.seq)
    if peer.is_leaving or peer.node_id is None:
        return marks
    # Other messages start without an announcement, so it may have started any of its share.
    share: SeqSets[Process] = SeqSets()
    for entry in backlog.entries:
        if entry.owner == peer.node_id and not backlog.suspicion_of(entry):
            share[entry.stream].add(entry.seq, entry.seq)
    for stream, seqs in share.items():
        marks.add(Mark(stream, replica, Suspicion.TAKEN_OVER), seqs.ranges())
    return marks


def marks_in(
    report: Report, alive: Collection[Process]
) -> Iterator[tuple[Mark, tuple[Range, ...]]]:
    """Yield a report's marks, except those of replicas that are known to be alive."""
    for stream, ranges in report.taken_over:
        yield Mark(stream, None, Suspicion.TAKEN_OVER), ranges
    for mark, ranges in report.marks:
        if mark.replica not in alive:
            yield mark, ranges
