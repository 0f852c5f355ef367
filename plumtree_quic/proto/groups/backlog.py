"""A replica's backlog: every message of its group that no replica is known to have handled."""

from collections import OrderedDict, defaultdict
from collections.abc import Iterator, Sequence
from typing import Any

import attrs

from plumtree_quic.ids import NodeId
from plumtree_quic.intervals import BundleIndex, Intervals
from plumtree_quic.messages.groups import ForwardedBundle, Process
from plumtree_quic.messages.signed import Range


@attrs.define(eq=False)
class Entry:
    """One message. `owner` is the replica that should handle it, in the current view."""

    stream: Process
    seq: int
    topic: str
    key: bytes
    size: int
    message: Any
    arrived_at: float
    owner: NodeId | None = None
    is_done: bool = False


@attrs.define(eq=False)
class Parcel:
    """A signed bundle, or the chunks of a large message, kept for replicas that lack it.

    Attributes:
        entries: its messages for the group. The backlog keeps only those that are not done.
        hidden: the messages for the group that this replica may not read.
        unreadable: the messages for the group whose key is missing.
    """

    stream: Process
    first: int
    last: int
    bundles: tuple[ForwardedBundle, ...]
    entries: dict[int, Entry]
    arrived_at: float
    hidden: Sequence[Range] = ()
    unreadable: Sequence[Range] = ()

    @property
    def size(self) -> int:
        """The size of its bundles."""
        return sum(len(bundle.raw) for bundle in self.bundles)


@attrs.define(eq=False)
class StreamState:
    """What a replica knows about one stream; see `Report` for the sets.

    A stream is not shared with other replicas until it has had a message for the group.
    """

    updated_at: float = 0.0
    is_shared: bool = False
    received: Intervals = attrs.field(factory=Intervals)
    done: Intervals = attrs.field(factory=Intervals)
    taken_over: Intervals = attrs.field(factory=Intervals)
    parcels: BundleIndex[Parcel] = attrs.field(factory=BundleIndex)


@attrs.define(eq=False)
class Backlog:
    """The pending messages, oldest first, and their total size in bytes."""

    entries: OrderedDict[Entry, None] = attrs.field(factory=OrderedDict)
    size: int = 0
    streams: defaultdict[Process, StreamState] = attrs.field(
        factory=lambda: defaultdict(StreamState)
    )

    @property
    def oldest(self) -> Entry | None:
        """The message that arrived first."""
        return next(iter(self.entries), None)

    def add(self, parcel: Parcel, now: float) -> list[Entry]:
        """Add a parcel, and return its messages that are new."""
        state = self.streams[parcel.stream]
        state.is_shared = True
        # Messages on other topics count as done, which keeps the sets compact.
        others = Intervals.of([(parcel.first, parcel.last)])
        for first, last in (*parcel.hidden, *parcel.unreadable):
            others.remove(first, last)
        for seq in parcel.entries:
            others.remove(seq, seq)
        for first, last in others.ranges():
            self.mark_done(parcel.stream, first, last, now)
        new = [each for seq, each in parcel.entries.items() if not state.received.covers(seq, seq)]
        for first, last in Intervals.of(parcel.unreadable).missing(parcel.first, parcel.last):
            state.received.add(first, last)
        # A parcel arrives twice if its key was missing the first time.
        held = next(state.parcels.between(parcel.first, parcel.last), None)
        if held is None:
            held, parcel.entries = parcel, {}
            if new:
                state.parcels.put(parcel)
                self.size += parcel.size
        new = [entry for entry in new if held.first <= entry.seq <= held.last]
        for entry in new:
            held.entries[entry.seq], self.entries[entry] = entry, None
            self.size += entry.size
        state.updated_at = now
        return new

    def mark_done(self, stream: Process, first: int, last: int, now: float) -> int:
        """Record that messages need no handling. Return how many of them were pending."""
        state, count = self.streams[stream], len(self.entries)
        state.updated_at = now
        state.done.add(first, last)
        state.received.add(first, last)
        state.taken_over.remove(first, last)
        for parcel in list(state.parcels.between(first, last)):
            for seq in range(max(first, parcel.first), min(last, parcel.last) + 1):
                if (entry := parcel.entries.pop(seq, None)) is not None:
                    entry.is_done, entry.message = True, None
                    del self.entries[entry]
                    self.size -= entry.size
            if not parcel.entries:
                state.parcels.drop(parcel)
                self.size -= parcel.size
        return count - len(self.entries)

    def mark_taken_over(self, stream: Process, first: int, last: int) -> None:
        """Record that a replica may have started these messages, unless they are done."""
        state = self.streams[stream]
        for pending in state.done.missing(first, last):
            state.taken_over.add(*pending)

    def is_taken_over(self, entry: Entry) -> bool:
        """Whether a replica that failed may have started this message."""
        return self.streams[entry.stream].taken_over.covers(entry.seq, entry.seq)

    def parcels_outside(self, received: dict[Process, Intervals]) -> Iterator[Parcel]:
        """Yield the parcels that are not completely within `received`, each stream in order."""
        for stream, state in sorted(self.streams.items(), key=lambda item: item[0][1]):
            if held := state.parcels.held:
                missing = received.get(stream, Intervals()).missing(held.lowest, held.highest)
                yield from dict.fromkeys(
                    parcel for each in missing for parcel in state.parcels.between(*each)
                )

    def expire(self, cutoff: float) -> list[Process]:
        """Forget and return the streams with no pending message and no news since `cutoff`."""
        expired = [
            stream
            for stream, state in self.streams.items()
            if state.updated_at < cutoff and not state.parcels.held
        ]
        for stream in expired:
            del self.streams[stream]
        return expired
