"""Keeps the messages that durable subscriptions have not acknowledged beyond a store's limits.

Bundles expire in arrival order, by age or for lack of space. An expired bundle is *overdue* if a
durable subscription has yet to acknowledge one of its messages on its own topics. An overdue bundle
keeps its offset, and only `read_from` still has to find it: the node is told that it was evicted,
and no longer offers it to peers. It stays until it is acknowledged, is MAX_OVERDUE_S old, or is the
oldest in a full budget. That budget is as large as the store's.

The bookmark, and a reader whose topics were never saved, only count what they lose.
"""

from collections.abc import Callable, Iterable

import attrs

from plumtree_quic.intervals import Intervals
from plumtree_quic.messages.signed import Bundle, Range
from plumtree_quic.store.contract import ACKED_RUNS_MAX, BOOKMARK_NAME
from plumtree_quic.store.interest import Interest, Readers
from plumtree_quic.store.names import split_key

MAX_OVERDUE_S = 14 * 86_400.0
# Other users' subscriptions cannot fill more of the budget, so they leave room for the owner's.
GUEST_SHARE = 0.5
# The memory that the indexes take for each overdue bundle, on top of its usual size.
INDEX_OVERHEAD_BYTES = 250

Needs = dict[str, Intervals]
"""The offsets in one bundle that each reader still needs, if it needs any."""


@attrs.define(eq=False, repr=False)
class Overdue:
    """Decides which bundles are overdue, and accounts for them. The store holds the bundles.

    Attributes:
        end: the offset that follows the last bundle that became overdue.
        interests, last_lost: see `MessageStore`.
    """

    _max_messages: float
    _max_bytes: int
    interests: dict[str, Interest] = attrs.field(factory=dict)
    last_lost: dict[str, int] = attrs.field(factory=dict)
    end: int = 1
    bundles: int = 0
    messages: int = 0
    bytes: int = 0

    def needs(
        self, readers: Readers, first: int, last: int, load: Callable[[], Bundle | None]
    ) -> Needs:
        """Return who needs the bundle at these offsets. `load` returns None if it is corrupt."""
        needs: Needs = {}
        bundle = None
        for name, (start, acked) in readers.items():
            if last < start or acked.covers(max(first, start), last):
                continue
            offsets = Intervals.of(acked.missing(max(first, start), last))
            interest = self.interests.get(name)
            if interest is not None and (bundle := bundle or load()) is not None:
                offsets = interest.select(bundle, first, offsets)
            if offsets:
                needs[name] = offsets
        return needs

    def keeping_readers(self, names: Iterable[str]) -> list[str]:
        """Return those of these readers for which bundles become overdue."""
        return [name for name in names if name in self.interests and name != BOOKMARK_NAME]

    def is_unacknowledged(self, readers: Readers, first: int, last: int) -> bool:
        """Whether a reader that keeps bundles has yet to acknowledge any of these offsets."""
        positions = (readers[name] for name in self.keeping_readers(readers))
        return any(
            last >= start and not acked.covers(max(first, start), last)
            for start, acked in positions
        )

    def expire(self, needs: Needs, readers: Readers, offsets: Range, size: int) -> tuple[bool, int]:
        """Return whether an expired bundle is now overdue, and how many messages are lost."""
        is_overdue = self._admit(needs, readers, offsets, size)
        if is_overdue:
            # Only durable subscriptions read overdue bundles.
            needs = {name: needs[name] for name in needs if name == BOOKMARK_NAME}
        return is_overdue, self._count_lost(needs)

    def delete(self, needs: Needs, count: int, size: int) -> int:
        """Account for the deletion of an overdue bundle. Return how many messages are lost."""
        self.bundles -= 1
        self.messages -= count
        self.bytes -= size + INDEX_OVERHEAD_BYTES
        return self._count_lost({name: needs[name] for name in needs if name != BOOKMARK_NAME})

    def _admit(self, needs: Needs, readers: Readers, offsets: Range, size: int) -> bool:
        names = self.keeping_readers(needs)
        first, last = offsets
        count = last - first + 1
        size += INDEX_OVERHEAD_BYTES
        fits_guests = self._fits(self.messages + count, self.bytes + size, GUEST_SHARE)
        if not any(fits_guests or split_key(name)[0] is None for name in names):
            return False
        for name in names:
            # Deleted offsets need no acknowledgment. Otherwise, there would be one range, which a
            # store may rewrite at each commit, between any two overdue bundles.
            if len(acked := readers[name][1]) > ACKED_RUNS_MAX and self.end < first:
                acked.remove(self.end, first - 1)
        self.end = last + 1
        self.bundles += 1
        self.messages += count
        self.bytes += size
        return True

    def must_evict(self, oldest_signed_at: int, now_ms: int) -> bool:
        """Whether the oldest overdue bundle has to go."""
        is_too_old = oldest_signed_at < now_ms - 1000 * MAX_OVERDUE_S
        return is_too_old or not self._fits(self.messages, self.bytes, 1.0)

    def _fits(self, messages: int, size: int, share: float) -> bool:
        return messages <= share * self._max_messages and size <= share * self._max_bytes

    def _count_lost(self, needs: Needs) -> int:
        """Record that readers have lost these messages, and return their total."""
        for name in needs.keys() & self.interests.keys():
            self.last_lost[name] = max(self.last_lost.get(name, 0), needs[name].highest)
        return sum(offsets.size for offsets in needs.values())

    def forget_reader(self, name: str) -> None:
        """Delete a reader's topics."""
        self.interests.pop(name, None)
        self.last_lost.pop(name, None)
