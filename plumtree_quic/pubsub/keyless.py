"""Tracks the stored messages that a subscription has passed over because their key was missing."""

from collections.abc import Iterable

import attrs

from plumtree_quic.intervals import Intervals
from plumtree_quic.messages.keys import KeyRef
from plumtree_quic.messages.signed import Range


@attrs.define(eq=False, repr=False)
class KeylessOffsets:
    """The store offsets of one subscription's messages, for as long as their keys are wanted.

    Attributes:
        awaited: the messages that have not been reported as lost, because their key may be near.
        due: the messages to read again, because their key has arrived or their wait has ended.
    """

    _by_key: dict[KeyRef, Intervals] = attrs.field(factory=dict)
    awaited: Intervals = attrs.field(factory=Intervals)
    due: Intervals = attrs.field(factory=Intervals)

    def needs(self, ref: KeyRef) -> bool:
        """Whether any message would be read again if this key arrived."""
        return ref in self._by_key

    def add(self, ref: KeyRef, offsets: Iterable[Range], *, is_awaited: bool) -> None:
        """Record messages that need a key."""
        for first, last in offsets:
            self._by_key.setdefault(ref, Intervals()).add(first, last)
            if is_awaited:
                self.awaited.add(first, last)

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
