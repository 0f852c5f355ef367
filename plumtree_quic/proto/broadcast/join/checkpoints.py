"""Checkpoints: the messages that a node without a store had delivered when it left.

Peers estimate what a stopped node has missed from when messages reached *them* (restart.py). That
is too much if they were catching up themselves, or had reason to think that the node was behind.
So a leaving node tells its neighbors what it has delivered. They return the list to its next
process, and pass it on to the members that join meanwhile.

A checkpoint only prevents duplicates. Leaving a message out of it never causes a loss.
"""

from collections import deque
from collections.abc import Callable, Iterator

import attrs

from plumtree_quic.ids import MemberKey
from plumtree_quic.intervals import Intervals
from plumtree_quic.messages.broadcast import MAX_CHECKPOINT_RANGES, Checkpoint, DigestEntry
from plumtree_quic.proto.broadcast.missing import StreamKey
from plumtree_quic.proto.broadcast.streams import Stream, Streams

# Limits what a joining node is sent to about 400 KB. Not tuned.
MAX_CHECKPOINTS = 32


def make_checkpoint(streams: Streams, delivered_until: Callable[[MemberKey], float]) -> Checkpoint:
    """List the messages received before their origin's time, the most recent streams first."""
    entries: list[DigestEntry] = []
    ranges_left = MAX_CHECKPOINT_RANGES
    for stream in sorted(streams.by_key.values(), key=_recency, reverse=True):
        if stream.origin is streams.local.origin:
            continue
        # Stop at the first open gap, because the next process would take it for history.
        last = stream.seen.end_of(stream.settled_through + 1)
        delivered = Intervals.of(stream.cached.held.within(1, last))
        for span in stream.cached_since(delivered_until(stream.origin.key)):
            delivered.remove(*span)
        if ranges := delivered.ranges()[:ranges_left]:
            entries.append(DigestEntry(*stream.key, tuple(ranges)))
            ranges_left -= len(ranges)
    return Checkpoint(streams.local.origin.key, 0, tuple(entries))


def _recency(stream: Stream) -> tuple[float, StreamKey]:
    return stream.origin.received_at, stream.key


@attrs.define(eq=False, repr=False)
class Checkpoints:
    """The latest checkpoints that this node has received, including those of its predecessors.

    Args:
        ttl_s: for how long after a member has left its checkpoint is passed on.
    """

    _ttl_s: float
    # Each with the time at which its member left.
    _received: deque[tuple[float, Checkpoint]] = attrs.field(
        factory=lambda: deque(maxlen=MAX_CHECKPOINTS), init=False
    )

    def add(self, checkpoint: Checkpoint, now: float) -> None:
        """Keep a checkpoint. It adds to those of the member's earlier processes."""
        self._received.append((now - checkpoint.age_ms / 1000, checkpoint))

    def recent(self, now: float) -> Iterator[Checkpoint]:
        """Yield the checkpoints to send to a joining node."""
        for left_at, checkpoint in self._received:
            if now - left_at < self._ttl_s:
                yield attrs.evolve(checkpoint, age_ms=int(1000 * (now - left_at)))

    def delivered_by(self, member: MemberKey) -> dict[StreamKey, Intervals]:
        """Return the messages that the earlier processes of `member` have delivered."""
        delivered: dict[StreamKey, Intervals] = {}
        for _, checkpoint in self._received:
            for entry in checkpoint.entries if checkpoint.member == member else ():
                seqs = delivered.setdefault((entry.origin, entry.epoch), Intervals())
                for span in entry.held:
                    seqs.add(*span)
        return delivered
