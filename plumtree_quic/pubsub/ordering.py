"""Opens FIFO subscriptions, and releases the messages that they hold back.

fifo.py does the reordering. This module tells it whether a missing message can still arrive, which
depends on repairs, store commits, keys and the chunks of large messages.
"""

import asyncio
import time
import weakref
from collections.abc import Callable, Sequence

import attrs

from plumtree_quic.api.subscribe import SubscribeOptions
from plumtree_quic.config import PlumtreeConfig
from plumtree_quic.driver.streams import Streams
from plumtree_quic.ids import MemberKey
from plumtree_quic.proto.effects import Missed
from plumtree_quic.pubsub.catchup import CatchUp
from plumtree_quic.pubsub.chunks import ChunkBuffer
from plumtree_quic.pubsub.fifo import HeldRange, MissingRange
from plumtree_quic.pubsub.registry import SubscriptionRegistry
from plumtree_quic.pubsub.startup_log import StartPosition
from plumtree_quic.pubsub.subscription import (
    OrderedSubscription,
    has_open_gap,
    held_ranges,
    note_freeze,
    watch_gaps,
)
from plumtree_quic.rates import poll_interval
from plumtree_quic.store.contract import StoredBundle

# How often ordered subscriptions recheck whether a missing message can still arrive. This is much
# shorter than their gap timeouts, and much longer than an event loop iteration.
RELEASE_INTERVAL_S = 0.05
# A shorter delay of that check can come from a busy loop, and must not extend a short gap timeout.
MIN_FREEZE_S = 3.0


@attrs.define(eq=False, repr=False)
class Ordering:
    """Serves the ordered subscriptions of one running node.

    Args:
        live_chunks: the incomplete large messages. A store-backed subscription has its own buffer.
    """

    _local_key: MemberKey
    _config: PlumtreeConfig
    _streams: Streams
    _subscriptions: SubscriptionRegistry
    _live_chunks: ChunkBuffer[StoredBundle]
    _on_missed: Callable[[Missed], None]
    _release_timer: asyncio.TimerHandle | None = None
    _release_at: float = 0.0
    _is_release_soon: bool = False
    _held_since: float = 0.0

    def new_subscription(
        self, options: SubscribeOptions, positions: Sequence[StartPosition] | None = None
    ) -> OrderedSubscription:
        """Create a subscription that starts at `positions`, or else at each stream's next."""
        config = self._config
        gap_timeout_s = options.gap_timeout_s
        self._streams.has_ordered_reader = True

        def expects_earlier(origin: MemberKey, since: int, epoch: int) -> bool:
            subscription = ordered_ref()
            assert subscription is not None
            return self._expects_earlier(subscription, origin, since, epoch)

        ordered: OrderedSubscription = (options.factory or OrderedSubscription)(
            self._subscriptions.remove,
            options.topic,
            options.own,
            options.buffer,
            gap_timeout_s=config.message_cache_ttl if gap_timeout_s is None else gap_timeout_s,
            quiet_s=2 * config.graft_timeout + config.ihave_interval,
            key_timeout_s=config.message_cache_ttl if gap_timeout_s is None else 0.0,
            expects_earlier=expects_earlier,
            predates_node=self._streams.predates_node,
            when_full=options.when_full,
            buffer_bytes=options.buffer_bytes,
        )
        watch_gaps(ordered, self._on_out_of_order)
        ordered_ref = weakref.ref(ordered)  # a cycle would keep an abandoned subscription open
        now = time.monotonic()
        chunks = self._live_chunks
        if positions is None:
            positions = self._streams.start_positions(from_store=options.reads_from_store)
        for origin, epoch, seq in positions:
            start_seq = None if seq is None else chunks.start_seq(origin, epoch, seq)
            ordered.start_at(origin, epoch, start_seq, now)
        return ordered

    def _on_out_of_order(
        self, subscription: OrderedSubscription, reason: str, seqs: MissingRange, count: int
    ) -> None:
        stream = (seqs.origin, seqs.epoch)
        self._on_missed(Missed(reason, stream, count, seqs.last, subscription=subscription))

    def _expects_earlier(
        self, subscription: OrderedSubscription, origin: MemberKey, since: int, epoch: int
    ) -> bool:
        """See `fifo.ExpectsEarlier`."""
        now = time.monotonic()
        if origin == self._local_key:
            return False
        catch_up = self._subscriptions.catch_up_for(subscription)
        chunks = self._chunks_of(catch_up)
        is_lagging = catch_up is not None and not catch_up.is_live
        for earlier in self._streams.epochs_of(origin):
            if since <= earlier < epoch and (
                self._streams.is_uncommitted((origin, earlier))
                or subscription.awaits_key((origin, earlier))
                or chunks.is_receiving(origin, earlier, now)
                or (is_lagging and earlier > since)  # it may be further on in the store
            ):
                return True
        return self._streams.expects_earlier(origin, since, epoch, now)

    def schedule_release(self) -> None:
        """Schedule `release` if an ordered subscription is waiting for a message.

        The check is delayed because the message may have arrived without being delivered yet.
        """
        if not self._is_release_soon and self._subscriptions.is_any_holding_back():
            self._held_since = time.monotonic()
            self._arm_release(RELEASE_INTERVAL_S)

    def _arm_release(self, delay_s: float) -> None:
        if self._release_timer is not None:
            self._release_timer.cancel()
        self._release_timer = asyncio.get_running_loop().call_later(delay_s, self.release)
        self._release_at = time.monotonic() + delay_s
        self._is_release_soon = delay_s <= RELEASE_INTERVAL_S

    def release(self) -> None:
        """Release the held-back messages of all ordered subscriptions that can now proceed."""
        now = time.monotonic()
        late_s = now - self._release_at
        self._release_timer = None
        self._is_release_soon = False
        for subscription in self._subscriptions.ordered():
            if late_s > MIN_FREEZE_S:
                note_freeze(subscription, late_s, now)
            catch_up = self._subscriptions.catch_up_for(subscription)
            if catch_up is None or catch_up.is_live:
                chunk_buffer = self._chunks_of(catch_up)
                release_held(self._streams, subscription, chunk_buffer, now)
        if self._subscriptions.is_any_holding_back():
            self._arm_release(poll_interval(RELEASE_INTERVAL_S, now - self._held_since))

    def ensure_timer(self) -> None:
        """Restart the timer if `release` has raised."""
        if self._release_timer is None:
            self.schedule_release()

    def held_by(self, subscription: OrderedSubscription) -> list[HeldRange]:
        """Describe what a subscription holds back, dated from its arrival at this node.

        A private message reaches the subscription later than that if it has to wait for its key.
        """
        if self._subscriptions.catch_up_for(subscription) is not None:
            return held_ranges(subscription)  # it reads from the store, and resumes at an offset
        now = time.monotonic()

        def backdate(held: HeldRange) -> HeldRange:
            received_at = now - self._streams.age_of((held.origin, held.epoch), held.last)
            return attrs.evolve(held, arrived_at=min(held.arrived_at, received_at))

        return [backdate(held) for held in held_ranges(subscription)]

    def is_repairing(
        self, subscription: OrderedSubscription, origin: MemberKey, since: float
    ) -> bool:
        """Whether a gap is being filled, and peers will long retain what has arrived `since`."""
        now = time.monotonic()
        chunks = self._chunks_of(self._subscriptions.catch_up_for(subscription))
        if now - since >= self._config.message_cache_ttl / 2:
            return False
        return self._only_awaits_earlier(origin, now) or any(
            subscription.awaits_key((origin, epoch))
            or chunks.is_receiving(origin, epoch, now)
            or self._streams.expects_more((origin, epoch), None, now)
            or self._streams.is_offered((origin, epoch), None)
            for epoch in self._streams.epochs_of(origin)
        )

    def _only_awaits_earlier(self, origin: MemberKey, now: float) -> bool:
        """Whether no message is known to be missing, but a peer may yet offer earlier ones."""
        streams = self._streams
        last_seen = {key[1]: seq for key, seq in streams.last_seen().items() if key[0] == origin}
        return streams.expects_earlier(origin, 0, max(last_seen, default=0), now) and all(
            streams.seen_through(origin, epoch, 1) >= seq for epoch, seq in last_seen.items()
        )

    def close(self) -> None:
        """Cancel the timer."""
        if self._release_timer is not None:
            self._release_timer.cancel()

    def _chunks_of(self, catch_up: CatchUp | None) -> ChunkBuffer[StoredBundle]:
        return self._live_chunks if catch_up is None else catch_up.chunks


def release_held(
    streams: Streams,
    subscription: OrderedSubscription,
    chunks: ChunkBuffer[StoredBundle],
    now: float,
) -> None:
    """Release the held-back messages of one ordered subscription that no longer need to wait."""

    def seen_through(origin: MemberKey, epoch: int, seq: int) -> int:
        end = streams.seen_through(origin, epoch, seq)
        expired_end = streams.expired_through(origin, epoch)
        # Only the last message of an expired epoch is remembered, not the gaps before it.
        if expired_end > end and not has_open_gap(subscription, (origin, epoch)):
            end = expired_end
        if end >= seq and (deferred := subscription.deferred((origin, epoch), seq, end)):
            end = deferred[0][0] - 1
        return chunks.end_before_incomplete(origin, epoch, seq, end)

    def is_awaited(origin: MemberKey, epoch: int, before_seq: int | None) -> bool:
        return (
            streams.is_uncommitted((origin, epoch))
            or subscription.awaits_key((origin, epoch))
            or chunks.has_incomplete(origin, epoch)
            or streams.expects_more((origin, epoch), before_seq, now)
            or streams.is_offered((origin, epoch), before_seq)
        )

    subscription.release_ready(seen_through, is_awaited, now, has_baseline=streams.has_baseline)
