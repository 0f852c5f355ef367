"""Histograms as plain lists of counts, so that adding a value is cheap."""

from bisect import bisect_left
from collections.abc import Sequence

import attrs


@attrs.define(eq=False)
class Histogram:
    """How many values fell into each range.

    bounds: ascending. counts[i] has the values up to bounds[i] and above the bound before; the last
    count has those above all bounds. total: the sum of all values.
    """

    bounds: tuple[float, ...]
    counts: list[int] = attrs.field(
        default=attrs.Factory(lambda self: [0] * (len(self.bounds) + 1), takes_self=True)
    )
    total: float = 0.0

    def observe(self, value: float, times: int = 1) -> None:
        """Add `value`, this many times."""
        self.counts[bisect_left(self.bounds, value)] += times
        self.total += value * times

    @property
    def count(self) -> int:
        """How many values there are."""
        return sum(self.counts)

    def cumulative(self) -> list[tuple[float, int]]:
        """Return, for each bound and for infinity, how many values are at most that."""
        below, out = 0, []
        for bound, count in zip((*self.bounds, float("inf")), self.counts, strict=True):
            below += count
            out.append((bound, below))
        return out


def bound_of(share: float, cumulative: Sequence[tuple[float | None, int]]) -> float | None:
    """Return the lowest bound that has this share of the values at or below it. None: there are no
    values, or too many are above all bounds.

    cumulative: from `Histogram.cumulative`, or its growth. A bound of None stands for infinity.
    """
    total = cumulative[-1][1] if cumulative else 0
    if not total:
        return None
    bound = next(bound for bound, count in cumulative if count >= share * total)
    return None if bound == float("inf") else bound
