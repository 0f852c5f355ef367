"""Lets a joining replica take over the messages of its horizon that another has yet to forward.

A replica starts work once its horizon is overdue, so those messages can still be on only one
replica. That one lists them as stranded, and sends a spare of each that waits only for its turn in
FIFO order. A spare is not even decoded unless its sender is gone.

If a replica crashes while FIFO order holds back messages behind a missing one, a new replica can
start those first, unless their publisher or a keeper has them in a message store.
"""

from collections.abc import Callable, Sequence
from operator import attrgetter
from typing import NamedTuple

import attrs

from plumtree_quic.messages.groups import ForwardedBundle, Process
from plumtree_quic.queues.protocol.replica.backlog import Backlog
from plumtree_quic.queues.protocol.replica.holders import unheld_ranges
from plumtree_quic.queues.protocol.replica.members import Arrivals
from plumtree_quic.queues.protocol.replica.peer import PeerReplica
from plumtree_quic.queues.protocol.replica.sets import SeqSets

# Keeps a report within the size limit of a call.
MAX_STRANDED_RANGES = 100


class _Key(NamedTuple):
    holder: Process
    stream: Process
    seq: int


@attrs.define(eq=False, repr=False)
class Spares:
    """The spare bundles from all replicas, within the same limits as the backlog."""

    _max_count: int
    _max_bytes: int
    _bundles: dict[_Key, ForwardedBundle] = attrs.field(factory=dict)
    _size: int = 0

    def __len__(self) -> int:
        return len(self._bundles)

    def add(self, holder: Process, stream: Process, seq: int, bundle: ForwardedBundle) -> None:
        """Keep a bundle that begins at `seq`, if it fits. Otherwise, it is merely stranded."""
        key = _Key(holder, stream, seq)
        has_room = len(self) < self._max_count and self._size + len(bundle.raw) <= self._max_bytes
        if has_room and key not in self._bundles:
            self._bundles[key] = bundle
            self._size += len(bundle.raw)

    def sweep(self, backlog: Backlog, alive: set[Process]) -> None:
        """Discard the spares that are no longer needed."""
        self._pop(lambda key: key.holder not in alive or backlog.has_received(key.stream, key.seq))

    def take(self, holder: Process, in_transit: SeqSets[Process]) -> list[ForwardedBundle]:
        """Remove a replica's spares. Return those that will not get their turn elsewhere."""
        taken = self._pop(lambda key: key.holder == holder)
        others = {(key.stream, key.seq) for key in self._bundles}
        return [
            bundle
            for (_, stream, seq), bundle in sorted(taken.items())
            if (stream, seq) not in others and not in_transit[stream].covers(seq, seq)
        ]

    def _pop(self, is_wanted: Callable[[_Key], bool]) -> dict[_Key, ForwardedBundle]:
        popped = {key: self._bundles.pop(key) for key in list(self._bundles) if is_wanted(key)}
        self._size -= sum(len(each.raw) for each in popped.values())
        return popped


def offer(peer: PeerReplica, backlog: Backlog, arrivals: Arrivals) -> None:
    """Update what is stranded for a joining replica, and queue its spares."""
    stranded: SeqSets[Process] = SeqSets()
    in_transit = arrivals.in_transit() if peer.latest is not None and peer.horizon.barriers else []
    for each in sorted(in_transit, key=attrgetter("stream", "first")):
        stream, first, last = each[:3]
        has_jobs = each.parcel is None or each.parcel.entries
        if has_jobs and peer.has_missed(stream, first) and not backlog.has_received(stream, first):
            # The peer fetches a large message by itself, unless it has missed even the last chunk.
            stranded[stream].add(last if each.is_incomplete else first, last)
            # A job store offers these again, in order, if it has them in a message store.
            is_stored = each.is_declared or backlog.streams[stream].is_stored
            if each.parcel and peer.node_id and not is_stored:
                peer.forwarder.add_spare(each.parcel, peer.node_id)
    peer.own_stranded = stranded.pop_rows(MAX_STRANDED_RANGES)


def find_in_transit(peers: Sequence[PeerReplica], arrivals: Arrivals) -> SeqSets[Process]:
    """Return the messages that are in transit here, or stranded at these replicas."""
    in_transit: SeqSets[Process] = SeqSets()
    for each in arrivals.in_transit():
        in_transit[each.stream].add(each.first, each.last)
    for peer in peers:
        in_transit.merge(peer.stranded)
    return in_transit


def count_lost(
    backlog: Backlog, gone: PeerReplica, peers: Sequence[PeerReplica], arrivals: Arrivals
) -> int:
    """Count the stranded messages that no remaining replica will get. Add the spares first."""
    in_transit = find_in_transit(peers, arrivals)
    return sum(
        last - first + 1
        for stream, ranges in gone.stranded
        for span in unheld_ranges(stream, in_transit.missing(stream, ranges), peers)
        for first, last in backlog.streams[stream].received.missing(*span)
        if not arrivals.is_missing(stream, last)
    )
