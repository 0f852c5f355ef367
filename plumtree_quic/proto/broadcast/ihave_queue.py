"""Which links still need an announcement, and of which bundles. Sends nothing itself.

A bundle is entered when it is delivered, with one bit for each link that needs an announcement of
it. The bit stays until the announcement leaves, or until the peer shows that it has the bundle.
Nothing else clears it: changes of the tree do not.
"""

from collections.abc import Sequence

import attrs

from plumtree_quic.messages import Announcement
from plumtree_quic.proto.broadcast.missing import StreamKey

Frames = dict[int, tuple[Announcement, ...]]
"""The announcements of each link, by its bit."""

# Into how many pieces the entries of one stream may be cut by peers that have parts of them.
PIECES_MAX = 64


@attrs.define(eq=False)
class Owed:
    """The links in `mask` need an announcement of first .. last, which came over `hop` links.

    at: when the first of these bundles was delivered, or later if they were put off. own: the list
    of the stream's entries.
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
    """All entries of a node, in the order of their delivery.

    Each stream keeps a list of its own entries and passes it in, so that nothing is searched.
    """

    def __init__(self) -> None:
        self._entries: list[Owed] = []

    def __len__(self) -> int:
        """Return the number of entries; one covers bundles that follow each other."""
        return len(self._entries)

    def add(
        self,
        own: list[Owed],
        key: StreamKey,
        first: int,
        last: int,
        hop: int,
        mask: int,
        at: float,
        *,
        is_put_off: bool = False,
    ) -> bool:
        """first .. last was delivered. Returns whether that took a new entry."""
        if own:
            entry = own[-1]
            if (
                entry.last + 1 == first
                and entry.mask == mask
                and entry.hop == hop
                and entry.at <= at
            ):
                entry.last = last
                return False
        entry = Owed(key, first, last, hop, mask, at, own, is_put_off)
        own.append(entry)
        self._entries.append(entry)
        return True

    def settle(self, own: list[Owed], bit: int, first: int, last: int) -> None:
        """The peer of link `bit` has first .. last: it needs no announcement of that."""
        for entry in tuple(own):
            if not entry.mask & bit or entry.first > last or entry.last < first:
                continue
            cuts = entry.first < first or entry.last > last
            if cuts and len(own) >= PIECES_MAX:
                # One announcement too many is harmless; an endless list is not.
                continue
            if entry.first < first:
                self._split(entry, bit, entry.first, first - 1)
            if entry.last > last:
                self._split(entry, bit, last + 1, entry.last)
            entry.mask &= ~bit

    def _split(self, entry: Owed, bit: int, first: int, last: int) -> None:
        rest = attrs.evolve(entry, first=first, last=last, mask=bit)
        # Not at the end, where `add` looks for the entry that the next bundle continues.
        entry.own.insert(0, rest)
        self._entries.append(rest)

    def put_off(
        self, own: list[Owed], first: int, last: int, by_s: float, next_at: float | None
    ) -> None:
        """first .. last can wait for `by_s` longer, unless it was put off before.

        next_at: when the bundle that follows was delivered, if that is known.
        """
        for entry in tuple(own):
            if entry.is_put_off or entry.last < first or entry.first > last:
                continue
            if len(own) >= PIECES_MAX:
                return
            if entry.first < first:
                self._split(entry, entry.mask, entry.first, first - 1)
                entry.first = first
            if entry.last > last:
                rest = attrs.evolve(entry, first=last + 1, at=next_at or entry.at)
                # Behind it, for the next bundle may continue it.
                own.insert(own.index(entry) + 1, rest)
                self._entries.append(rest)
                entry.last = last
            entry.at += by_s
            entry.is_put_off = True

    def forget_link(self, bit: int) -> None:
        """The link is down, and its bit may become another's."""
        for entry in self._entries:
            entry.mask &= ~bit

    def forget(self, own: list[Owed]) -> None:
        """The stream is closed."""
        for entry in own:
            entry.mask = 0

    def waiting_since(self, before: float) -> int:
        """The links, a bit each, with an entry from `before` or earlier."""
        links = 0
        for entry in self._entries:
            if entry.at <= before:
                links |= entry.mask
        return links

    def oldest(self) -> float | None:
        """When the first bundle was delivered that a link still needs an announcement of."""
        return min((entry.at for entry in self._entries if entry.mask), default=None)

    def take(self, links: int) -> Frames:
        """Take out all announcements for these links."""
        taken = [entry for entry in self._entries if entry.mask & links]
        # Pieces of one run stand in any order.
        taken.sort(key=_first)
        common, union = links, 0
        for entry in taken:
            common &= entry.mask
            union |= entry.mask
        union &= links
        # Most links need the same: it is made once for all of them.
        shared = _announcements(taken) if common else ()
        out: Frames = {}
        while union:
            bit = union & -union
            union ^= bit
            if common & bit:
                out[bit] = shared
            else:
                out[bit] = _announcements([each for each in taken if each.mask & bit])
        for entry in taken:
            entry.mask &= ~links
        self._drop_empty()
        return out

    def _drop_empty(self) -> None:
        kept = [entry for entry in self._entries if entry.mask]
        if len(kept) == len(self._entries):
            return
        if not kept:
            for entry in self._entries:
                entry.own.clear()
        else:
            for entry in self._entries:
                if not entry.mask:
                    entry.own.remove(entry)
        self._entries = kept


def _first(entry: Owed) -> int:
    return entry.first


def _announcements(entries: Sequence[Owed]) -> tuple[Announcement, ...]:
    """One for each run of bundles that follow each other and came over equally many links."""
    runs: list[tuple[StreamKey, int, int, int]] = []
    # Where the last run of each stream stands.
    places: dict[StreamKey, int] = {}
    for entry in entries:
        place = places.get(entry.key)
        if place is not None:
            key, first, last, hop = runs[place]
            if last + 1 == entry.first and hop == entry.hop:
                runs[place] = (key, first, entry.last, hop)
                continue
        places[entry.key] = len(runs)
        runs.append((entry.key, entry.first, entry.last, entry.hop))
    return tuple(
        Announcement(origin, epoch, first, last, hop) for (origin, epoch), first, last, hop in runs
    )
