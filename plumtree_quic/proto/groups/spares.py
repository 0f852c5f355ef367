"""Lets a joining replica take over the messages of its horizon that another has yet to forward.

A replica starts work once its horizon is overdue, so those messages can still be on only one
replica. That one lists them as stranded, and sends a spare of each that waits only for its turn in
FIFO order. A spare stays outside the backlog, and so changes nothing, unless its sender fails.
"""

from collections.abc import Iterable, Sequence

from plumtree_quic.messages.groups import Process
from plumtree_quic.proto.groups.backlog import Backlog, Parcel
from plumtree_quic.proto.groups.holders import unheld_ranges
from plumtree_quic.proto.groups.members import InTransit
from plumtree_quic.proto.groups.peer import Peer
from plumtree_quic.proto.groups.sets import SeqSets, size_of


def pop_spares(
    failed: Peer, peers: Sequence[Peer], in_transit: Iterable[InTransit]
) -> list[Parcel]:
    """Return a failed replica's spares, except those that still get their turn somewhere."""
    waiting = _still_in_transit(peers, in_transit)
    spares = sorted(failed.spares.items())
    failed.spares.clear()
    return [
        parcel
        for (stream, first), parcel in spares
        if not waiting[stream].covers(first, first)
        and not any((stream, first) in peer.spares for peer in peers)
    ]


def count_stranded(
    backlog: Backlog, failed: Peer, peers: Sequence[Peer], in_transit: Iterable[InTransit]
) -> int:
    """Count the stranded messages that are lost with a replica. Add its spares first."""
    waiting = _still_in_transit(peers, in_transit)
    count = 0
    for stream, ranges in failed.stranded:
        for span in unheld_ranges(stream, waiting.missing(stream, ranges), peers):
            count += size_of(backlog.streams[stream].received.missing(*span))
    return count


def _still_in_transit(peers: Sequence[Peer], own: Iterable[InTransit]) -> SeqSets[Process]:
    waiting: SeqSets[Process] = SeqSets()
    for each in own:
        waiting[each.stream].add(each.first, each.last)
    for peer in peers:
        waiting.merge(peer.stranded)
    return waiting
