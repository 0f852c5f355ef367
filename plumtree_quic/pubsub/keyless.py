"""Tracks the stored messages that a subscription has passed over because their key was missing."""

from collections.abc import Iterable

import attrs

from plumtree_quic.intervals import Intervals
from plumtree_quic.messages.keys import KeyRef
from plumtree_quic.messages.signed import Range
from plumtree_quic.store.contract import StoredBundle, StreamKey


@attrs.define(eq=False, repr=False)
class KeylessOffsets:
    """The store offsets of one subscription's messages, for as long as their keys are wanted.

    Attributes:
        awaited: the messages that have not been reported as lost, because their key may be near.
        awaited_seqs: the same, by stream and sequence number.
        due: the messages to read again, because their key has arrived or their wait has ended.
    """

    _by_key: dict[KeyRef, Intervals] = attrs.field(factory=dict)
    awaited: Intervals = attrs.field(factory=Intervals)
    awaited_seqs: dict[StreamKey, Intervals] = attrs.field(factory=dict)
    due: Intervals = attrs.field(factory=Intervals)

    def needs(self, ref: KeyRef) -> bool:
        """Whether any message would be read again if this key arrived."""
        return ref in self._by_key

    def add(
        self, ref: KeyRef, stored: StoredBundle, offsets: Iterable[Range], *, is_awaited: bool
    ) -> None:
        """Record messages of a bundle that need a key."""
        shift = stored.at - stored.bundle.first
        for first, last in offsets:
            self._by_key.setdefault(ref, Intervals()).add(first, last)
            if is_awaited:
                self.awaited.add(first, last)
                seqs = self.awaited_seqs.setdefault(_stream_of(stored), Intervals())
                seqs.add(first - shift, last - shift)

    def on_settled(self, ref: KeyRef, *, is_held: bool, is_wanted: bool) -> None:
        """Note that a key has arrived, or has failed to. If it is wanted, it may still arrive."""
        if ref not in self._by_key:
            return
        for offsets in self._by_key[ref].ranges():
            for first, last in [offsets] if is_held else self.awaited.within(*offsets):
                self.due.add(first, last)
        if not is_wanted:
            del self._by_key[ref]

    def pop_due(self, first: int, last: int) -> list[Range]:
        """Remove and return the due offsets from `first` to `last`."""
        offsets = self.due.within(first, last)
        for each in offsets:
            self.due.remove(*each)
            self.awaited.remove(*each)
        return offsets

    def pop_bundle(self, stored: StoredBundle) -> Intervals:
        """Like `pop_due`, for a bundle that is read again."""
        offsets = self.pop_due(stored.at, stored.next_at - 1)
        shift = stored.at - stored.bundle.first
        if seqs := self.awaited_seqs.pop(_stream_of(stored), None):
            for first, last in offsets:
                seqs.remove(first - shift, last - shift)
            if seqs:
                self.awaited_seqs[_stream_of(stored)] = seqs
        return Intervals.of(offsets)


def _stream_of(stored: StoredBundle) -> StreamKey:
    return stored.bundle.origin, stored.bundle.epoch
