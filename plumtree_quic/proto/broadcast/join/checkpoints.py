"""Checkpoints: the messages that a node without a store on disk had delivered when it left.

Peers estimate what a stopped node has missed from their own arrival times (restart.py). They
overestimate if they were catching up themselves, or had reason to think that the node was behind.
So a leaving node tells its neighbors what it has delivered. They return the list to its next
process, and pass it on to the members that join meanwhile.

A checkpoint only prevents duplicates. Leaving a message out of it never causes a loss.

It covers the most recently active publishers (MAX_CHECKPOINT_RANGES), and lasts for twice
`message_cache_ttl`. The estimate applies to the others, and whenever the node's first peers lack
its checkpoint. A node that leaves while a repair is overdue gets everything cached that its
checkpoint omits. One that is cut off before any peer has told it where to start gets everything
that its peers retain.
"""

from collections import deque
from collections.abc import Iterator, Mapping

import attrs

from plumtree_quic.ids import MemberKey
from plumtree_quic.intervals import Intervals
from plumtree_quic.messages.broadcast import MAX_CHECKPOINT_RANGES, Checkpoint, DigestEntry
from plumtree_quic.proto.broadcast.missing import StreamKey
from plumtree_quic.proto.broadcast.streams import Origin, Stream, StreamTable

# Limits what a joining node is sent to about 400 KB. Not tuned.
MAX_CHECKPOINTS = 32


def make_checkpoint(streams: StreamTable, first_missed: Mapping[StreamKey, int]) -> Checkpoint:
    """List the messages before each stream's `first_missed`, recent origins first."""
    entries: list[DigestEntry] = []
    ranges_left = MAX_CHECKPOINT_RANGES
    for origin in sorted(streams.origins.values(), key=_recency, reverse=True):
        if origin is streams.local.origin:
            continue
        for stream, first in first_unlisted(origin, first_missed):
            if ranges := stream.cached.held.within(1, first - 1)[:ranges_left]:
                entries.append(DigestEntry(*stream.key, tuple(ranges)))
                ranges_left -= len(ranges)
    return Checkpoint(streams.local.origin.key, 0, tuple(entries))


def first_unlisted(
    origin: Origin, first_missed: Mapping[StreamKey, int]
) -> Iterator[tuple[Stream, int]]:
    """Yield each of an origin's streams, and its first message that peers may send again.

    If a FIFO subscriber gets a message again, it must get the origin's later ones again too.
    Otherwise, it would be left with an older update applied on top of a newer one.
    """
    is_rewound = False
    for _, stream in sorted(origin.epochs.items()):
        first = 1 if is_rewound else first_missed.get(stream.key, 1)
        is_rewound |= first <= stream.seen.highest
        # Stop at the first open gap, because the next process would take it for history.
        yield stream, min(first, stream.seen.end_of(stream.settled_through + 1) + 1)


def _recency(origin: Origin) -> tuple[float, MemberKey]:
    return origin.received_at, origin.key


@attrs.define(eq=False, repr=False)
class Checkpoints:
    """The latest checkpoints that this node has received, including those of its predecessors.

    Args:
        ttl_s: how long a checkpoint is valid, from the time that its member left.
    """

    _ttl_s: float
    # Each with the time at which its member left.
    _received: deque[tuple[float, Checkpoint]] = attrs.field(
        factory=lambda: deque(maxlen=MAX_CHECKPOINTS), init=False
    )

    def add(self, checkpoint: Checkpoint, now: float) -> bool:
        """Keep a checkpoint beside the member's earlier ones. Return whether it is new."""
        content = (checkpoint.member, checkpoint.entries)
        if any((each.member, each.entries) == content for _, each in self._received):
            return False
        self._received.append((now - checkpoint.age_ms / 1000, checkpoint))
        return True

    def recent(self, now: float) -> Iterator[Checkpoint]:
        """Yield the checkpoints that have not expired, each with its current age."""
        for left_at, checkpoint in self._received:
            if now - left_at < self._ttl_s:
                yield attrs.evolve(checkpoint, age_ms=int(1000 * (now - left_at)))

    def delivered_by(self, member: MemberKey, now: float) -> dict[StreamKey, Intervals]:
        """Return the messages that the earlier processes of `member` have delivered."""
        delivered: dict[StreamKey, Intervals] = {}
        for checkpoint in self.recent(now):
            for entry in checkpoint.entries if checkpoint.member == member else ():
                seqs = delivered.setdefault((entry.origin, entry.epoch), Intervals())
                for span in entry.held:
                    seqs.add(*span)
        return delivered
