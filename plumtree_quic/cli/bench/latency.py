"""Records latencies by value and over time, in bounded memory and in a form that can be merged."""

import math
from collections import Counter
from collections.abc import Iterable, Mapping
from typing import Any

import attrs

from plumtree_quic import structs

# Each latency bucket is 1% wider than the previous one, which bounds the error of the percentiles.
_LOG_BUCKET_RATIO = math.log(1.01)
# Repeated doubling leads to round widths, such as 50, 100 and 200 ms.
_MIN_BIN_S = 0.1 / 128
_MAX_BINS = 200


def latency_bucket(seconds: float) -> int:
    """Return the histogram bucket for a latency."""
    return round(math.log(max(seconds, 1e-6)) / _LOG_BUCKET_RATIO)


def percentile_ms(latencies: Counter[int], quantile: float, max_latency_s: float) -> float:
    """Return a percentile in ms from a histogram: a bucket's midpoint, at most `max_latency_s`."""
    total = sum(latencies.values())
    cumulative = 0
    for bucket in sorted(latencies):
        cumulative += latencies[bucket]
        if cumulative >= quantile * total:
            return round(min(math.exp(bucket * _LOG_BUCKET_RATIO), max_latency_s) * 1000, 3)
    return 0.0


@structs.define
class Bin:
    """The deliveries of one interval, with the sum and the maximum of their latencies."""

    count: int = 0
    total_s: float = 0.0
    max_s: float = 0.0


@structs.define
class Timeline:
    """Deliveries over time. Bin N starts at N times `width_s`, which doubles as a run goes on."""

    width_s: float = _MIN_BIN_S
    bins: dict[int, Bin] = attrs.field(factory=dict)

    def add(self, at: float, count: int, total_s: float, max_s: float) -> None:
        """Add deliveries to the bin that contains the time `at`."""
        index = int(at // self.width_s)
        if (target := self.bins.get(index)) is None:
            target = self.bins[index] = Bin()
        target.count += count
        target.total_s += total_s
        if max_s > target.max_s:
            target.max_s = max_s
        if len(self.bins) > _MAX_BINS:
            rows = self.report()["bins"]
            self.width_s *= 2
            self.bins = {}
            for row in rows:
                self.add(*row)

    def report(self) -> dict[str, Any]:
        """Return the timeline as JSON data. Each bin is the arguments of `add`."""
        rows = [
            [round(value, 6) for value in ((index + 0.5) * self.width_s, *attrs.astuple(each))]
            for index, each in self.bins.items()
        ]
        return {"width_s": self.width_s, "bins": rows}

    @classmethod
    def merge(cls, reports: Iterable[Mapping[str, Any]], min_width_s: float) -> "Timeline":
        """Combine the results of `report` from nodes that use the same clock."""
        reports = list(reports)
        width_s = max(min_width_s, _MIN_BIN_S, *(report["width_s"] for report in reports))
        merged = cls(_MIN_BIN_S * 2 ** math.ceil(math.log2(width_s / _MIN_BIN_S)))
        for report in reports:
            for row in report["bins"]:
                merged.add(*row)
        return merged
