"""Turns loss counters into alarms. Every increase is one, unless it is known to be harmless.

consumers.py decides whether anything needed the messages. These raise no alarm in any case:

- Expired history that a peer offers, if the node has seen it or it predates the node. The node
  remembers a limited number of earlier processes (driver/past_epochs.py), and assumes that it has
  seen the expired messages of one that it may have forgotten.
- A gap that is found again after a restart, if the store shows that it was reported.

The counters can overcount. Each job store or stopping replica that had a job can count it. A large
message can count once per chunk, and a private one together with the rest of its encrypted bundle.
"""

import time
from collections.abc import Mapping, Sequence

import attrs

from plumtree_quic.driver.reported_gaps import RECURRING_REASONS
from plumtree_quic.driver.streams import Streams
from plumtree_quic.intervals import Intervals
from plumtree_quic.messages.signed import Bundle, Range
from plumtree_quic.observe.losses import Loss, LossWatch
from plumtree_quic.proto.broadcast.lost_ends import MAX_COUNT
from plumtree_quic.proto.effects import Missed
from plumtree_quic.resume.consumers import Consumers
from plumtree_quic.resume.starting import Resumption
from plumtree_quic.store.contract import StreamKey

# Messages that peers offer although they are too old to deliver. Most were delivered long ago.
_EXPIRED_REASONS = ("gate_refused", "tree_stale", "tree_forgotten")
# Limits on the rejected messages that are remembered. The others raise an alarm. Not tuned.
MAX_EXCUSED_STREAMS = 1_024
MAX_EXCUSED_RANGES = 256
# For how long a reported loss of an outage raises no second alarm. Only a peer's unsigned claim
# says which messages those are, so a false one must not hide real losses for good. Not tuned.
RECOUNT_WINDOW_S = 600.0


@attrs.define(eq=False, repr=False)
class Alarms:
    """A running node's loss alarms."""

    _streams: Streams
    consumers: Consumers
    _resumption: Resumption
    watch: LossWatch = attrs.field(factory=LossWatch)
    _expired_count: int = 0
    # Rejected messages stay missing. These had their alarm, or need none, so their gap raises none.
    _excused: dict[StreamKey, Intervals] = attrs.field(factory=dict)
    # So do the lost messages of an outage, if their stream was unknown and so has no baseline.
    _outage_losses: dict[StreamKey, Intervals] = attrs.field(factory=dict)
    _outage_lost_at: float = 0.0

    def on_missed(self, missed: Missed) -> None:
        """Judge the increase of a counter, before the next `poll`."""
        if missed.gaps:
            self._on_gaps(missed)
            return
        bundle = missed.bundle if missed.reason == "gate_refused" else None
        if bundle is not None and bundle.first > self._streams.highest_seen(missed.stream):
            self._excuse_gap(bundle)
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

    def on_revoked(self, bundle: Bundle | None) -> None:
        """Judge a rejected item of a revoked signer. Only a bundle holds messages."""
        if bundle is None:
            self.watch.excuse("gate_refused", 1)
        elif (
            bundle.last <= self._streams.expired_through(bundle.origin, bundle.epoch)
            or self._streams.had_expired_at_join(bundle.signed_at)
            or not self.consumers.need_revoked_bundle(bundle)
        ):
            self.watch.excuse("gate_refused", 1)
            self._excuse_gap(bundle)

    def on_outage_lost(self, stream: StreamKey, gaps: Sequence[Range]) -> None:
        """Judge messages from the time in which the node was stopped, which no peer has."""
        if not self.consumers.need_outage(stream, gaps):
            self.watch.excuse("tree_ids_missed", min(MAX_COUNT, Intervals.of(gaps).size))
            return
        self._outage_lost_at = time.monotonic()
        for gap in gaps:
            _remember(self._outage_losses, stream, gap)

    def _on_gaps(self, missed: Missed) -> None:
        if self._resumption.is_outage(missed.stream, missed.gaps):
            was_seen = missed.gaps[-1][1] <= self._streams.expired_through(*missed.stream)
            is_needed = not was_seen and self.consumers.need_outage(missed.stream, missed.gaps)
        else:
            is_forgotten = self._streams.is_forgotten(missed.stream, *missed.gaps[0])
            is_needed = not is_forgotten and self.consumers.need(missed)
        if not is_needed:
            self.watch.excuse(missed.reason, missed.count)
            return
        if time.monotonic() - self._outage_lost_at > RECOUNT_WINDOW_S:
            self._outage_losses.clear()
        tables = (self._excused, self._outage_losses)
        known = [table[missed.stream] for table in tables if missed.stream in table]
        if spans := [span for seqs in known for gap in missed.gaps for span in seqs.within(*gap)]:
            self.watch.excuse(missed.reason, Intervals.of(spans).size)

    def _excuse_gap(self, bundle: Bundle) -> None:
        _remember(self._excused, (bundle.origin, bundle.epoch), (bundle.first, bundle.last))

    def poll(self, stats: Mapping[str, int], now: float, *, is_last: bool) -> list[Loss]:
        """See `LossWatch.poll`."""
        if count := self.consumers.take_needed_count():
            self.watch.excuse("tree_ids_missed", -min(MAX_COUNT, count))
        losses = self.watch.poll(stats, now, is_last=is_last)
        if not any(map(self.watch.unreported, RECURRING_REASONS)):
            self._streams.save_reported_gaps(is_last=is_last)
        return losses

    def stats(self) -> dict[str, int]:
        """Return cumulative counters."""
        return {"bundles_expired": self._expired_count}


def _remember(table: dict[StreamKey, Intervals], stream: StreamKey, span: Range) -> None:
    seqs = table.setdefault(stream, Intervals())
    if len(seqs) < MAX_EXCUSED_RANGES:
        seqs.add(*span)
    if len(table) > MAX_EXCUSED_STREAMS:
        del table[next(iter(table))]
