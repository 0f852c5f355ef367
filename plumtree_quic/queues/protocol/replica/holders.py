"""Decisions that depend on whether other replicas hold a message."""

from collections.abc import Iterator, Sequence

from plumtree_quic.messages.groups import Process
from plumtree_quic.messages.signed import Range
from plumtree_quic.queues.protocol.replica.backlog import Backlog, Declined, Entry
from plumtree_quic.queues.protocol.replica.members import IsKept
from plumtree_quic.queues.protocol.replica.peer import PeerReplica
from plumtree_quic.queues.protocol.replica.sets import SeqSets, size_of


def unheld_entries(backlog: Backlog, peers: Sequence[PeerReplica]) -> Iterator[Entry]:
    """Yield the pending messages that each of `peers` lacks or has declined."""
    for stream, state in backlog.streams.items():
        held = state.parcels.held
        ranges = [(held.lowest, held.highest)] if held else []
        for first, last in unheld_ranges(stream, ranges, peers):
            yield from backlog.between(stream, first, last)


def unheld_ranges(
    stream: Process, ranges: list[Range], peers: Sequence[PeerReplica]
) -> list[Range]:
    """Return the parts of these ranges that each of `peers` lacks or has declined."""
    for peer in peers:
        ranges = [part for each in ranges for part in peer.lacks(stream, *each)]
    return ranges


def settle_declined(
    backlog: Backlog, peers: Sequence[PeerReplica], is_kept: IsKept
) -> tuple[int, list[PeerReplica]]:
    """Remove the oldest items of `backlog.declined` until one of `peers` can handle the first.

    Returns how many of the removed messages are lost, and the holders of the first item.
    """
    lost_count = 0
    while backlog.declined:
        time_ms, first, last, stream, topics, delay_ms = backlog.declined[0]
        pending = backlog.streams[stream].declined.within(first, last)
        holders = [peer for peer in peers if peer.latest and peer.holds_any(stream, pending)]
        if not holders:
            if pending and not is_kept(stream, (pending[0][0], time_ms - delay_ms)):
                lost_count += size_of(pending)
            elif pending:
                backlog.left_to_job_stores.append(backlog.declined[0])
            backlog.pop_declined()
        elif topics and not any(peer.may_read_any(topics) for peer in holders):
            backlog.set_aside_declined()
        else:
            return lost_count, holders
    return lost_count, []


def delayed_and_declined(backlog: Backlog, peer: PeerReplica) -> Iterator[Entry]:
    """Yield the delayed jobs that can hold up a peer's later ones, because it has declined them."""
    for stream, seqs in peer.declined.items():
        for span in seqs.ranges():
            for entry in backlog.between(stream, *span):
                if entry.is_delayed and peer.may_read_any([entry.topic]):
                    yield entry


def requeue_declined(backlog: Backlog, holder: PeerReplica) -> None:
    """Wait again for the declined messages that a job store has passed to `holder`."""
    items = list(backlog.left_to_job_stores)
    backlog.left_to_job_stores.clear()
    for item in items:
        state = backlog.streams.get(item.stream)
        pending = state.declined.within(item.first, item.last) if state else []
        if holder.holds_any(item.stream, pending):
            for first, last in pending:
                backlog.decline(item._replace(first=first, last=last))
        elif pending:
            backlog.left_to_job_stores.append(item)


def queue_hidden(backlog: Backlog, peers: Sequence[PeerReplica], topics: tuple[str, ...]) -> None:
    """Add the hidden messages that `peers` hold to `backlog.declined`, so that later ones wait."""
    for stream, hidden in _hidden_ranges(backlog):
        if any(peer.holds_any(stream, [hidden]) for peer in peers):
            backlog.decline(Declined(backlog.hidden_until, *hidden, stream, topics))


def count_lost_hidden(backlog: Backlog, failed: PeerReplica, peers: Sequence[PeerReplica]) -> int:
    """Count the hidden messages that a failed replica held and `peers` lack, each only once."""
    if failed.latest is None:
        return 0
    count = 0
    for stream, hidden in _hidden_ranges(backlog):
        lost = backlog.streams[stream].lost
        for unheld in unheld_ranges(stream, [hidden], peers):
            for held in failed.held(stream, *unheld):
                count += size_of(lost.missing(*held))
                lost.add(*held)
    return count


def _hidden_ranges(backlog: Backlog) -> Iterator[tuple[Process, Range]]:
    queued: SeqSets[Process] = SeqSets()
    for each in (*backlog.declined, *backlog.ownerless):
        queued[each.stream].add(each.first, each.last)
    for stream, state in backlog.streams.items():
        for declined in state.declined.ranges():
            for hidden in queued[stream].missing(*declined):
                yield stream, hidden


def trim_hidden(backlog: Backlog, peers: Sequence[PeerReplica], max_ranges: int) -> None:
    """Count the oldest hidden messages as done if no replica reads them, which bounds the sets."""
    for stream, state in backlog.streams.items():
        while len(state.declined) > max_ranges:
            oldest = state.declined.lowest, state.declined.end_of(state.declined.lowest)
            if any(peer.holds_any(stream, [oldest]) for peer in peers):
                break
            backlog.mark_dropped(stream, *oldest)
            backlog.mark_done(stream, *oldest)
