"""The queue of pending IHAVE announcements (Plumtree's lazy queue).

A delivered bundle is queued with a bitmask of the links that need an IHAVE. A link's bit is cleared
when the IHAVE is sent or the peer is known to have the bundle, but never by a tree change.
"""

from collections.abc import Sequence
from operator import attrgetter
from random import Random

import attrs

from plumtree_quic import structs
from plumtree_quic.messages.broadcast import Announcement
from plumtree_quic.proto.broadcast.missing import StreamKey

IHavesByLink = dict[int, tuple[Announcement, ...]]
"""Announcements keyed by link bit."""

# Once a stream has this many queue entries, they are no longer split.
MAX_ENTRIES_PER_STREAM = 64

_FIRST = attrgetter("first")
_QUEUED_AT = attrgetter("queued_at")


@structs.define(eq=False)
class PendingIHave:
    """A range of messages with hop count `hop`, to announce on the links in the bitmask `mask`.

    `queued_at` is the delivery time of the first bundle, plus any deferral. `siblings` is the
    stream's list of entries, including this one.
    """

    key: StreamKey
    first: int
    last: int
    hop: int
    mask: int
    queued_at: float
    siblings: "list[PendingIHave]"
    is_deferred: bool = False


class IHaveQueue:
    """All pending IHAVEs, in delivery order.

    Each stream also keeps a list of its own entries, which callers pass as `pending` to avoid a
    search.
    """

    def __init__(self) -> None:
        self._entries: list[PendingIHave] = []

    def __len__(self) -> int:
        """Return the number of entries, each covering a range of bundles."""
        return len(self._entries)

    def add(
        self,
        pending: list[PendingIHave],
        key: StreamKey,
        first: int,
        last: int,
        hop_count: int,
        mask: int,
        queued_at: float,
        *,
        is_deferred: bool = False,
    ) -> bool:
        """Queue a range. Return True for a new entry, or False if the last entry was extended."""
        if pending:
            entry = pending[-1]
            if (
                entry.last + 1 == first
                and entry.mask == mask
                and entry.hop == hop_count
                and entry.queued_at <= queued_at
            ):
                entry.last = last
                return False
        entry = PendingIHave(
            key=key,
            first=first,
            last=last,
            hop=hop_count,
            mask=mask,
            queued_at=queued_at,
            siblings=pending,
            is_deferred=is_deferred,
        )
        pending.append(entry)
        self._entries.append(entry)
        return True

    def cancel(self, pending: list[PendingIHave], bit: int, first: int, last: int) -> None:
        """Cancel the IHAVE for a range on the link with this `bit`, whose peer has the messages."""
        for entry in tuple(pending):
            if not entry.mask & bit or entry.first > last or entry.last < first:
                continue
            needs_split = entry.first < first or entry.last > last
            if needs_split and len(pending) >= MAX_ENTRIES_PER_STREAM:
                # A redundant IHAVE is harmless; an unbounded list is not.
                continue
            if entry.first < first:
                self._split(entry, bit, entry.first, first - 1)
            if entry.last > last:
                self._split(entry, bit, last + 1, entry.last)
            entry.mask &= ~bit

    def _split(self, entry: PendingIHave, bit: int, first: int, last: int) -> None:
        remainder = PendingIHave(
            key=entry.key,
            first=first,
            last=last,
            hop=entry.hop,
            mask=bit,
            queued_at=entry.queued_at,
            siblings=entry.siblings,
            is_deferred=entry.is_deferred,
        )
        # Insert at the front, because `add` tries to extend the last entry.
        entry.siblings.insert(0, remainder)
        self._entries.append(remainder)

    def defer(
        self,
        pending: list[PendingIHave],
        first: int,
        last: int,
        delay_s: float,
        next_at: float | None,
    ) -> None:
        """Defer a range by `delay_s`, unless it has been deferred before.

        `next_at` is the delivery time of the following bundle, if known.
        """
        for entry in tuple(pending):
            if entry.is_deferred or entry.last < first or entry.first > last:
                continue
            if len(pending) >= MAX_ENTRIES_PER_STREAM:
                return
            if entry.first < first:
                self._split(entry, entry.mask, entry.first, first - 1)
                entry.first = first
            if entry.last > last:
                queued_at = next_at or entry.queued_at
                remainder = attrs.evolve(entry, first=last + 1, queued_at=queued_at)
                # Insert after `entry`, so that the next bundle can extend it.
                pending.insert(pending.index(entry) + 1, remainder)
                self._entries.append(remainder)
                entry.last = last
            entry.queued_at += delay_s
            entry.is_deferred = True

    def remove_link(self, bit: int) -> None:
        """Clear the bit of a closed link, so that another link can reuse the bit."""
        for entry in self._entries:
            entry.mask &= ~bit

    def remove_stream(self, pending: list[PendingIHave]) -> None:
        """Cancel all entries of a closed stream."""
        for entry in pending:
            entry.mask = 0

    def links_queued_before(self, cutoff: float) -> int:
        """Return the bitmask of links with an entry queued at or before `cutoff`."""
        links = 0
        for entry in self._entries:
            if entry.queued_at <= cutoff:
                links |= entry.mask
        return links

    def oldest_queued_at(self, links: int) -> float | None:
        """Return the earliest `queued_at` among the entries for `links`."""
        return min([entry.queued_at for entry in self._entries if entry.mask & links], default=None)

    def links_by_age(self, links: int, rng: Random) -> list[int]:
        """Return the bits of those `links` that have entries, longest wait first.

        Ties are broken at random, so that neighbors do not all announce to the same node first.
        """
        ordered: list[int] = []
        for entry in sorted(self._entries, key=_QUEUED_AT):
            if entry.mask & links:
                tied = _bits(entry.mask & links)
                rng.shuffle(tied)
                ordered += tied
                links &= ~entry.mask
        return ordered

    def pop(self, links: int) -> IHavesByLink:
        """Remove and return all announcements for the links in the bitmask `links`."""
        selected = [entry for entry in self._entries if entry.mask & links]
        # Splitting can leave entries out of order.
        selected.sort(key=_FIRST)
        common_links = links
        remaining_links = 0
        for entry in selected:
            common_links &= entry.mask
            remaining_links |= entry.mask
        # Most links need the same announcements, so build those once.
        common_announcements = _announcements(selected) if common_links else ()
        result: IHavesByLink = {}
        for bit in _bits(remaining_links & links):
            if common_links & bit:
                result[bit] = common_announcements
            else:
                result[bit] = _announcements([item for item in selected if item.mask & bit])
        for entry in selected:
            entry.mask &= ~links
        self._drop_empty()
        return result

    def _drop_empty(self) -> None:
        remaining = [entry for entry in self._entries if entry.mask]
        if len(remaining) == len(self._entries):
            return
        if not remaining:
            for entry in self._entries:
                entry.siblings.clear()
        else:
            for entry in self._entries:
                if not entry.mask:
                    entry.siblings.remove(entry)
        self._entries = remaining


def _bits(mask: int) -> list[int]:
    return [1 << index for index in range(mask.bit_length()) if mask >> index & 1]


def _announcements(entries: Sequence[PendingIHave]) -> tuple[Announcement, ...]:
    """Merge adjacent entries with equal hop counts into announcements."""
    announcements: list[Announcement] = []
    latest: dict[StreamKey, Announcement] = {}
    for entry in entries:
        previous = latest.get(entry.key)
        if previous is not None and previous.last + 1 == entry.first and previous.hop == entry.hop:
            previous.last = entry.last
        else:
            latest[entry.key] = new = Announcement(*entry.key, entry.first, entry.last, entry.hop)
            announcements.append(new)
    return tuple(announcements)
