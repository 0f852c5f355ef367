"""Completes the large messages that a baseline has split, because they were in transit at the join.

A node that has restarted is owed such a message, and a new node may as well deliver it. So the
earlier chunks are taken out of the baseline and fetched. If no peer offers them, they are put back,
which tells the reassembler to stop waiting.
"""

from collections.abc import Callable
from math import inf

import attrs

from plumtree_quic.intervals import Intervals
from plumtree_quic.messages.signed import Range
from plumtree_quic.proto.broadcast.links import TreeLinks
from plumtree_quic.proto.broadcast.missing import StreamKey
from plumtree_quic.proto.broadcast.streams import MAX_GAPS, StreamTable
from plumtree_quic.proto.broadcast.sync.anti_entropy import MAX_SYNC_DELAY_S, AntiEntropy
from plumtree_quic.proto.effects import Effect

# Every neighbor has answered a sync by then, whatever its link's backoff.
OFFER_TIMEOUT_S = MAX_SYNC_DELAY_S + 2.0


@attrs.define(eq=False, repr=False)
class SplitMessages:
    """Fetches the chunks that are in the baseline, once a later one has arrived.

    Args:
        first_offered: returns the lowest missing message of a stream that a peer offers, or inf.

    Attributes:
        check_at: when to call `check`; inf if nothing is being fetched.
    """

    _streams: StreamTable
    _links: TreeLinks
    _sync: AntiEntropy
    _first_offered: Callable[[StreamKey], float]
    check_at: float = inf
    # The sequence numbers of the large messages that began to arrive before the baseline was set.
    _early: dict[tuple[StreamKey, Range], None] = attrs.field(factory=dict)
    _fetching: dict[StreamKey, Intervals] = attrs.field(factory=dict)
    # The chunks that were put back.
    _unavailable: dict[StreamKey, Intervals] = attrs.field(factory=dict)

    def on_chunk(self, key: StreamKey, seqs: Range, now: float, effects: list[Effect]) -> None:
        """Handle a new chunk of the large message that is numbered `seqs`."""
        if not self._sync.has_baseline:
            self._early[key, seqs] = None
            return
        stream = self._streams.by_key.get(key)
        if stream is None or len(stream.seen) >= MAX_GAPS:
            return
        skipped = stream.baseline.within(*seqs)
        if stream.disputed:
            skipped += stream.disputed.within(*seqs)
        if not skipped or (key in self._unavailable and self._unavailable[key].overlaps(*seqs)):
            return
        for span in skipped:
            self._fetching.setdefault(key, Intervals()).add(*span)
        effects.append(self._streams.remove_from_baseline(stream, *seqs))
        for peer in self._links.by_peer:
            self._sync.schedule(peer, now, 0.0)
        self.check_at = now + OFFER_TIMEOUT_S

    def on_baseline_set(self, now: float, effects: list[Effect]) -> None:
        """Handle the chunks that have overtaken the baseline."""
        for key, seqs in self._early:
            self.on_chunk(key, seqs, now, effects)
        self._early.clear()

    def check(self, now: float, effects: list[Effect]) -> None:
        """Give up on the chunks that no peer offers."""
        is_uncertain = not self._links.by_peer or self._sync.is_first_sync_pending(now)
        for key, fetching in list(self._fetching.items()):
            if is_uncertain or self._first_offered(key) <= fetching.highest:
                continue
            del self._fetching[key]
            if (stream := self._streams.by_key.get(key)) is None:
                continue
            for span in [part for each in fetching.ranges() for part in stream.seen.missing(*each)]:
                self._unavailable.setdefault(key, Intervals()).add(*span)
                effects.append(self._streams.add_to_baseline(stream, *span))
        self.check_at = now + OFFER_TIMEOUT_S if self._fetching else inf
