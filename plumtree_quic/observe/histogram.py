"""Histograms as plain lists of counts, so that adding a value is cheap."""

from bisect import bisect_left
from collections.abc import Sequence
from itertools import accumulate

import attrs

from plumtree_quic import structs


@structs.define(eq=False)
class Histogram:
    """A histogram with fixed buckets.

    Attributes:
        bounds: the inclusive upper bound of each bucket, ascending.
        counts: the number of values in each bucket, followed by the number above all bounds.
        total: the sum of all values.
    """

    bounds: tuple[float, ...]
    counts: list[int] = attrs.field(
        default=attrs.Factory(lambda self: [0] * (len(self.bounds) + 1), takes_self=True)
    )
    total: float = 0.0

    def observe(self, value: float, times: int = 1) -> None:
        """Record `times` occurrences of `value`."""
        self.counts[bisect_left(self.bounds, value)] += times
        self.total += value * times

    @property
    def count(self) -> int:
        """The number of recorded values."""
        return sum(self.counts)

    def cumulative(self) -> list[tuple[float, int]]:
        """Return (bound, number of values at or below it) for each bound and for infinity."""
        return list(zip((*self.bounds, float("inf")), accumulate(self.counts), strict=True))


def quantile_bound(quantile: float, cumulative: Sequence[tuple[float | None, int]]) -> float | None:
    """Return the upper bound of the bucket that contains `quantile`, which is between 0 and 1.

    `cumulative` is a result of `Histogram.cumulative`, or the difference of two such results. Its
    last bound is None or inf. Returns None if all counts are 0 or the quantile is in that bucket.
    """
    total = cumulative[-1][1] if cumulative else 0
    if not total:
        return None
    bound = next(bound for bound, count in cumulative if count >= quantile * total)
    return None if bound == float("inf") else bound
