"""Sets of sequence numbers, in the form that reports carry them."""

from collections import defaultdict
from collections.abc import Iterable, Iterator
from math import inf

from plumtree_quic.intervals import Intervals
from plumtree_quic.messages.signed import Range

_SLICE_RANGES = 400


class SeqSets[K](defaultdict[K, Intervals]):
    """Sequence numbers, by stream or by mark."""

    def __init__(self) -> None:
        super().__init__(Intervals)

    def add(self, key: K, ranges: Iterable[Range]) -> None:
        """Add ranges to one set."""
        seqs = None
        for first, last in ranges:
            if seqs is None:
                seqs = self[key]  # no ranges must not create an empty set
            if not seqs.covers(first, last):
                seqs.add(first, last)

    def clone(self) -> "SeqSets[K]":
        """Return a deep copy."""
        result: SeqSets[K] = SeqSets()
        result.update((key, seqs.copy()) for key, seqs in self.items() if seqs)
        return result

    def merge(self, rows: Iterable[tuple[K, Iterable[Range]]]) -> None:
        """Add the numbers in `rows`."""
        for key, ranges in rows:
            self.add(key, ranges)

    def include(self, other: "SeqSets[K]") -> None:
        """Add the numbers in other sets."""
        self.merge((key, seqs.ranges()) for key, seqs in other.items())

    def remove(self, key: K, ranges: Iterable[Range]) -> None:
        """Remove ranges from one set, and the set itself once it is empty."""
        if (seqs := self.get(key)) is not None:
            for first, last in ranges:
                seqs.remove(first, last)
            if not seqs:
                del self[key]

    def inside(self, key: K, ranges: Iterable[Range]) -> list[Range]:
        """Return the parts of these ranges that are in one set."""
        seqs = self.get(key)
        return [part for each in ranges for part in seqs.within(*each)] if seqs else []

    def missing(self, key: K, ranges: Iterable[Range]) -> list[Range]:
        """Return the parts of these ranges that are not in one set."""
        seqs = self.get(key)
        return [part for each in ranges for part in seqs.missing(*each)] if seqs else list(ranges)

    def outside(
        self, key: K, others: Iterable["SeqSets[K]"], last: float = inf, first: int = 1
    ) -> Iterator[Range]:
        """Yield the numbers of one set from `first` to `last` that are in none of the others."""
        if not (seqs := self.get(key)):
            return
        excluded = [each[key] for each in others if key in each]
        end = int(min(last, seqs.highest))
        count = 1
        while (first := max(first, seqs.cutoff(first, 0) + 1)) <= end:
            cutoff = max((each.end_of(first) for each in excluded), default=0)
            if cutoff < first:
                # In growing slices, because most callers need only the first range.
                limits = (each.cutoff(first, 0) for each in excluded)
                cutoff = min(end, seqs.cutoff(first, count), *limits)
                count = min(2 * count, _SLICE_RANGES)
                yield from seqs.within(first, cutoff)
            first = cutoff + 1

    def size(self) -> int:
        """Return how many numbers the sets contain."""
        return sum(each.size for each in self.values())

    def rows(self, max_ranges: int) -> tuple[tuple[K, tuple[Range, ...]], ...]:
        """Return up to `max_ranges` ranges: the lowest of each set, and some of every set."""
        rows = []
        keys = sorted((key for key in self if self[key]), key=lambda key: len(self[key]))
        for index, key in enumerate(keys[:max_ranges]):
            share = max(1, max_ranges // (len(keys) - index))
            seqs = self[key]
            ranges = tuple(seqs.within(1, seqs.cutoff(1, share)))
            rows.append((key, ranges))
            max_ranges -= len(ranges)
        return tuple(rows)

    def pop_rows(self, max_ranges: int) -> tuple[tuple[K, tuple[Range, ...]], ...]:
        """Remove and return up to `max_ranges` ranges."""
        rows = []
        while self and max_ranges:
            key = next(iter(self))
            ranges = tuple(self[key].pop_lowest(max_ranges))
            if not self[key]:
                del self[key]
            rows.append((key, ranges))
            max_ranges -= len(ranges)
        return tuple(rows)


def size_of(ranges: Iterable[Range]) -> int:
    """Return how many numbers disjoint ranges contain."""
    return sum(last - first + 1 for first, last in ranges)
