"""Turns loss counters into alarms. Every increase is one, unless it is known to be harmless."""

from collections.abc import Mapping

import attrs

from plumtree_quic.driver.reported_gaps import RECURRING_REASONS
from plumtree_quic.driver.streams import Streams
from plumtree_quic.node.consumers import Consumers
from plumtree_quic.observe.losses import Loss, LossWatch
from plumtree_quic.proto.effects import Missed

# Messages that peers offer although they are too old to deliver. Most were delivered long ago.
_EXPIRED_REASONS = ("gate_refused", "tree_stale", "tree_forgotten")


@attrs.define(eq=False, repr=False)
class Alarms:
    """A running node's loss alarms."""

    _streams: Streams
    consumers: Consumers
    watch: LossWatch = attrs.field(factory=LossWatch)
    _expired_count: int = 0

    def on_missed(self, missed: Missed) -> None:
        """Judge the increase of a counter, before the next `poll`."""
        if missed.reason in _EXPIRED_REASONS and self._streams.is_accounted_for(missed):
            self.watch.excuse(missed.reason, missed.count)
        elif missed.reason == "gate_refused":
            # It is no security matter, but there may be no later message to reveal the gap.
            self.watch.excuse(missed.reason, missed.count)
            self._expired_count += missed.count
            self.on_missed(attrs.evolve(missed, reason="bundles_expired"))
        elif self._streams.reported_gaps.covers(missed) or not self.consumers.need(missed):
            self.watch.excuse(missed.reason, missed.count)
        else:
            self._streams.reported_gaps.add(missed.reason, missed.stream, missed.last)

    def poll(self, stats: Mapping[str, int], now: float, *, is_last: bool) -> list[Loss]:
        """See `LossWatch.poll`."""
        losses = self.watch.poll(stats, now, is_last=is_last)
        if not any(map(self.watch.unreported, RECURRING_REASONS)):
            self._streams.save_reported_gaps()
        return losses

    def stats(self) -> dict[str, int]:
        """Return cumulative counters."""
        return {"bundles_expired": self._expired_count}
