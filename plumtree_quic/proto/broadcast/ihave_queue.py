"""The queue of pending IHAVE announcements (Plumtree's lazy queue).

A delivered bundle is queued with one bit for each link that needs an IHAVE. The bit is cleared when
the IHAVE is sent or the peer is known to have the bundle, but never by a change to the tree.
"""

from collections.abc import Sequence

import attrs

from plumtree_quic.messages import Announcement
from plumtree_quic.proto.broadcast.missing import StreamKey

Frames = dict[int, tuple[Announcement, ...]]
"""Announcements keyed by link bit."""

# Limit on how far partial overlaps may fragment one stream's entries.
PIECES_MAX = 64


@attrs.define(eq=False)
class Owed:
    """A range of messages, received after `hop` hops, to announce on the links in `mask`.

    `queued_at` is the delivery time of the first bundle, plus any deferral. `siblings` is the
    stream's list of entries, including this one.
    """

    key: StreamKey
    first: int
    last: int
    hop: int
    mask: int
    at: float
    own: "list[Owed]"
    is_put_off: bool = False


class OwedAnnouncements:
    """All pending IHAVEs, in delivery order.

    Each stream also keeps a list of its own entries, which callers pass in to avoid a search.
    """

    def __init__(self) -> None:
        self._entries: list[Owed] = []

    def __len__(self) -> int:
        """Return the number of entries, each covering a range of bundles."""
        return len(self._entries)

    def add(
        self,
        pending: list[Owed],
        key: StreamKey,
        first: int,
        last: int,
        hop: int,
        mask: int,
        queued_at: float,
        *,
        is_put_off: bool = False,
    ) -> bool:
        """Queue a range. Return True for a new entry, or False if it extends the last one."""
        if pending:
            entry = pending[-1]
            if (
                entry.last + 1 == first
                and entry.mask == mask
                and entry.hop == hop
                and entry.at <= queued_at
            ):
                entry.last = last
                return False
        entry = Owed(key, first, last, hop, mask, queued_at, pending, is_put_off)
        pending.append(entry)
        self._entries.append(entry)
        return True

    def settle(self, pending: list[Owed], bit: int, first: int, last: int) -> None:
        """Cancel the IHAVE for a range that the peer on link `bit` already has."""
        for entry in tuple(pending):
            if not entry.mask & bit or entry.first > last or entry.last < first:
                continue
            needs_split = entry.first < first or entry.last > last
            if needs_split and len(pending) >= PIECES_MAX:
                # A redundant IHAVE is harmless; an unbounded list is not.
                continue
            if entry.first < first:
                self._split(entry, bit, entry.first, first - 1)
            if entry.last > last:
                self._split(entry, bit, last + 1, entry.last)
            entry.mask &= ~bit

    def _split(self, entry: Owed, bit: int, first: int, last: int) -> None:
        remainder = attrs.evolve(entry, first=first, last=last, mask=bit)
        # Insert at the front, because `add` tries to extend the last entry.
        entry.own.insert(0, remainder)
        self._entries.append(remainder)

    def put_off(
        self, pending: list[Owed], first: int, last: int, delay_s: float, next_at: float | None
    ) -> None:
        """Defer a range by `delay_s`, unless it has been deferred before.

        `next_at` is the delivery time of the following bundle, if known.
        """
        for entry in tuple(pending):
            if entry.is_put_off or entry.last < first or entry.first > last:
                continue
            if len(pending) >= PIECES_MAX:
                return
            if entry.first < first:
                self._split(entry, entry.mask, entry.first, first - 1)
                entry.first = first
            if entry.last > last:
                remainder = attrs.evolve(entry, first=last + 1, at=next_at or entry.at)
                # Insert after `entry`, so that the next bundle can extend it.
                pending.insert(pending.index(entry) + 1, remainder)
                self._entries.append(remainder)
                entry.last = last
            entry.at += delay_s
            entry.is_put_off = True

    def forget_link(self, bit: int) -> None:
        """Clear the bit of a closed link, so that it can be reused."""
        for entry in self._entries:
            entry.mask &= ~bit

    def forget(self, pending: list[Owed]) -> None:
        """Cancel all entries of a closed stream."""
        for entry in pending:
            entry.mask = 0

    def waiting_since(self, cutoff: float) -> int:
        """Return the bitmask of links with an entry queued at or before `cutoff`."""
        links = 0
        for entry in self._entries:
            if entry.at <= cutoff:
                links |= entry.mask
        return links

    def oldest(self) -> float | None:
        """Return the earliest `queued_at` among pending entries."""
        return min((entry.at for entry in self._entries if entry.mask), default=None)

    def take(self, links: int) -> Frames:
        """Remove and return all announcements for the links in a bitmask."""
        selected = [entry for entry in self._entries if entry.mask & links]
        # Splitting can leave fragments out of order.
        selected.sort(key=_first)
        common, union = links, 0
        for entry in selected:
            common &= entry.mask
            union |= entry.mask
        union &= links
        # Most links need the same announcements, so build those once.
        shared = _announcements(selected) if common else ()
        result: Frames = {}
        while union:
            bit = union & -union
            union ^= bit
            if common & bit:
                result[bit] = shared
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
                entry.own.clear()
        else:
            for entry in self._entries:
                if not entry.mask:
                    entry.own.remove(entry)
        self._entries = remaining


def _first(entry: Owed) -> int:
    return entry.first


def _announcements(entries: Sequence[Owed]) -> tuple[Announcement, ...]:
    """Merge adjacent entries with equal hop counts into announcements."""
    ranges: list[tuple[StreamKey, int, int, int]] = []
    # Index of each stream's latest range.
    indexes: dict[StreamKey, int] = {}
    for entry in entries:
        index = indexes.get(entry.key)
        if index is not None:
            key, first, last, hop = ranges[index]
            if last + 1 == entry.first and hop == entry.hop:
                ranges[index] = (key, first, entry.last, hop)
                continue
        indexes[entry.key] = len(ranges)
        ranges.append((entry.key, entry.first, entry.last, entry.hop))
    return tuple(
        Announcement(origin, epoch, first, last, hop)
        for (origin, epoch), first, last, hop in ranges
    )
