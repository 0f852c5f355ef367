"""Detects members whose signatures this node keeps rejecting, although their links look healthy."""

from collections.abc import Mapping
from math import inf

import attrs

from plumtree_quic.ids import NodeId
from plumtree_quic.observe.windows import WINDOW_S

# A single burst of rejections is normal while new files are being rolled out. Not tuned.
REPORT_AFTER_S = 2.0


@attrs.define(eq=False, repr=False)
class RejectedSigners:
    """The times of the first and the latest rejection in each member's current series."""

    _series: dict[NodeId, tuple[float, float]] = attrs.field(factory=dict)

    def __bool__(self) -> bool:
        return bool(self._series)

    def add(self, member: NodeId, now: float) -> None:
        """Record a rejected signature."""
        first_at, _ = self._series.get(member, (now, now))
        self._series[member] = first_at, now

    def expire(self, accepted_at: Mapping[NodeId, float], now: float) -> None:
        """End each series that is a minute old, or was followed by an accepted broadcast."""
        for member, (_, last_at) in tuple(self._series.items()):
            if now - last_at >= WINDOW_S or accepted_at.get(member, -inf) > last_at:
                del self._series[member]

    def members(self) -> list[NodeId]:
        """Return the members whose series has lasted long enough to report."""
        series = self._series.items()
        return [member for member, (first, last) in series if last - first >= REPORT_AFTER_S]
