"""Keeps each publisher's order, for subscriptions with the default order, while a node catches up.

After a start or a partition, new messages arrive before the ones that the node has missed. It then
holds back the messages that follow a gap in what the node has seen, until the gap is filled or
missed messages have stopped arriving. Unlike FIFO order (ordering.py), this reports no gaps,
delivers late messages, does not wait for large ones, and is off at all other times.

The store keeps the order of arrival. A subscription that reads from it therefore holds back
everything until it has read the last message that may be out of order.
"""

import asyncio
import time
from collections.abc import Callable, Iterable
from functools import partial
from math import inf
from weakref import WeakKeyDictionary, WeakSet

import attrs

from plumtree_quic import structs
from plumtree_quic.api.subscribe import SubscribeOptions
from plumtree_quic.driver.missed import MissedMessages
from plumtree_quic.driver.streams import Streams
from plumtree_quic.ids import MemberKey, member_key
from plumtree_quic.intervals import Intervals
from plumtree_quic.messages.signed import Bundle
from plumtree_quic.proto.effects import (
    BaselineSet,
    Effect,
    MemberFailed,
    MemberJoined,
    MemberLeft,
    MemberSuspected,
    MemberUpdated,
)
from plumtree_quic.pubsub.ordering import RELEASE_INTERVAL_S
from plumtree_quic.pubsub.registry import SubscriptionRegistry
from plumtree_quic.pubsub.reorder_buffer import END, START, Position, ReorderBuffer
from plumtree_quic.pubsub.subscription import (
    Subscription,
    hold_back_if,
    keep_order,
    release_reordered,
    reorder_buffer,
)
from plumtree_quic.store.contract import StoredBundle, StreamKey

# How long after the last missed message the node stops waiting for more.
GIVE_UP_S = 3.0
# How often to check whether the catch-up is over, while nothing is held back.
IDLE_INTERVAL_S = 0.5
# A subscription that cannot overflow may hold this many messages, however small its buffer is.
MIN_HELD_MESSAGES = 16_384
# The limits on tracked absent members, and on one publisher's large messages. Not tuned.
MAX_ABSENT_MEMBERS = 4_096
MAX_LARGE_MESSAGES = 1_024

_Keyless = dict[MemberKey, list[Bundle]]


@structs.define(eq=False)
class _Publisher:
    """What has arrived from one origin during a catch-up.

    Attributes:
        newest: its last message. Only the ones before it are waited for.
        floor: the messages up to here are no longer waited for.
        limit: the messages from here on are held back.
        progress_at: when its messages began to be held back, or a missed one last arrived.
        large: the sequence numbers of its large messages, in any epoch that has had a chunk.
    """

    newest: Position = START
    floor: Position = START
    limit: Position = START
    progress_at: float = 0.0
    large: dict[int, Intervals] = attrs.field(factory=dict)


@attrs.define(eq=False, repr=False)
class Reordering:
    """Decides for how long the subscriptions of one running node hold messages back.

    Args:
        keyless: returns the bundles that have arrived, but wait for a key.
        sort_until: the store offset that follows the last message that may be out of order.
        has_been_away: whether the node has had an earlier process, a partition or a pause.

    Attributes:
        is_on: whether `on_bundle` must be called for every bundle.
        absent: the suspected and failed members. `on_bundle` must be called for their bundles.
    """

    _local_key: MemberKey
    _streams: Streams
    _missed: MissedMessages
    _subscriptions: SubscriptionRegistry
    _keyless: Callable[[], Iterable[StoredBundle]]
    _sort_until: int
    _has_been_away: bool
    is_on: bool = False
    absent: dict[MemberKey, None] = attrs.field(factory=dict)
    # No publisher's messages begin to be held back after this time.
    _catching_up_until: float = -inf
    # When a pulled bundle last arrived. Streams take turns, so that is progress for all of them.
    _pulled_at: float = -inf
    _link_up_at: float = -inf
    _pending_streams: set[StreamKey] = attrs.field(factory=set)
    _publishers: dict[MemberKey, _Publisher] = attrs.field(factory=dict)
    _waiting: dict[MemberKey, _Publisher] = attrs.field(factory=dict)
    # The subscriptions that hold messages back, and when each last added one.
    _holding: WeakKeyDictionary[Subscription, float] = attrs.field(factory=WeakKeyDictionary)
    # Those that are being passed earlier arrivals, and hold back every origin until that is over.
    _replaying: WeakSet[Subscription] = attrs.field(factory=WeakSet)
    _timer: asyncio.Handle | None = None
    _is_check_due: bool = False
    _is_closed: bool = False

    def add(
        self, subscription: Subscription, options: SubscribeOptions, *, is_replayed: bool
    ) -> None:
        """Keep the order for a new subscription, before anything is delivered to it.

        `is_replayed` is whether the caller passes it the node's earlier deliveries next.
        """
        max_messages = options.buffer
        if options.when_full in ("wait", "drop_oldest"):
            max_messages = max(max_messages, MIN_HELD_MESSAGES)
        keep_order(subscription, ReorderBuffer(max_messages, options.buffer_bytes))
        resumes = options.name or (options.reads_from_store and options.since_ms is None)
        if self.is_on or resumes or is_replayed:
            hold_back_if(subscription, self._must_hold)
            if is_replayed:
                self._replaying.add(subscription)
                self._holding[subscription] = time.monotonic()
            self._check_soon()

    # --- when a catch-up begins -------------------------------------------------------------------

    def on_event(self, effect: Effect) -> None:
        """Handle a protocol event."""
        match effect:
            case BaselineSet():
                self._begin()
            case MemberSuspected(node_id) | MemberFailed(node_id):
                self.absent[member_key(node_id)] = None
                if len(self.absent) > MAX_ABSENT_MEMBERS:
                    del self.absent[next(iter(self.absent))]
            case MemberLeft(node_id):
                self.absent.pop(member_key(node_id), None)
            case MemberJoined(record) | MemberUpdated(record):
                if self.absent and (key := member_key(record.node_id)) in self.absent:
                    del self.absent[key]
                    self.on_return()

    def on_links_changed(self) -> None:
        """Begin a catch-up if a new link is the only one, or leads to an absent member."""
        links = self._missed.links()
        new_peers = [peer for peer, up_at in links.items() if up_at > self._link_up_at]
        if not new_peers:
            return
        self._link_up_at = max(links.values())
        if any(member_key(peer) in self.absent for peer in new_peers):
            self.on_return()
        elif len(new_peers) == len(links):
            self._begin()

    def on_return(self) -> None:
        """Begin a catch-up, because the node may have been cut off from some publishers."""
        self._has_been_away = True
        self._begin()

    def _begin(self) -> None:
        self._catching_up_until = time.monotonic() + GIVE_UP_S
        if not self.is_on:
            self.is_on = True
            self._set_gates(self._must_hold)
            self._check_soon()

    def _set_gates(self, must_hold: Callable[[Subscription, MemberKey], bool] | None) -> None:
        for subscription in self._subscriptions:
            if isinstance(subscription, Subscription):
                hold_back_if(subscription, must_hold)

    # --- messages ---------------------------------------------------------------------------------

    def on_bundle(self, stored: StoredBundle) -> None:
        """Note a bundle that has arrived, before it is passed to any subscription."""
        bundle = stored.bundle
        origin = bundle.origin
        if stored.history or origin == self._local_key:
            return
        if origin in self.absent:
            self.on_return()
        now = time.monotonic()
        is_catching_up = now < self._catching_up_until
        if origin not in self._publishers:
            if not is_catching_up:
                return
            self._publishers[origin] = _Publisher()
        publisher = self._publishers[origin]
        is_pulled = (origin, bundle.epoch) in self._pending_streams
        if bundle.is_chunk:
            _note_large(publisher, bundle)
        if (bundle.epoch, bundle.first) < publisher.newest:
            # Small messages overtake the chunks of a large one without any having been missed.
            if is_pulled or not bundle.is_chunk:
                publisher.progress_at = now
                self._sort_until = stored.next_at
            if is_pulled:
                self._pulled_at = now
        elif is_catching_up:
            if origin not in self._waiting:
                if is_pulled:
                    self._pulled_at = now
                if not self._is_in_order(publisher, bundle):
                    publisher.limit = START  # until the check, which may find nothing missing
                    publisher.progress_at = now
                    self._waiting[origin] = publisher
            publisher.newest = (bundle.epoch, bundle.last)
        if origin in self._waiting:
            self._check_soon()

    def _is_in_order(self, publisher: _Publisher, bundle: Bundle) -> bool:
        if self._is_returning and bundle.extras.topic_key_ids:
            return False  # it may have to wait for its key
        if publisher.newest == START and not self._is_returning:
            return bundle.first == 1
        return publisher.newest == (bundle.epoch, bundle.first - 1)

    @property
    def _is_returning(self) -> bool:
        return self._has_been_away or self._missed.has_predecessor

    def _must_hold(self, subscription: Subscription, origin: MemberKey) -> bool:
        if self._has_unsorted_ahead(subscription):
            self._replaying.add(subscription)
        must_hold = (
            origin in self._waiting
            or subscription in self._replaying
            or origin in reorder_buffer(subscription).origins
        )
        if must_hold:
            self._holding[subscription] = time.monotonic()
            self._check_soon()
        return must_hold

    def _has_unsorted_ahead(self, subscription: Subscription) -> bool:
        """Whether a subscription has yet to read stored messages that may precede its last one."""
        catch_up = self._subscriptions.catch_up_for(subscription)
        return catch_up is not None and (
            catch_up.next_offset < self._sort_until or bool(catch_up.keyless.due)
        )

    # --- releasing --------------------------------------------------------------------------------

    def _check_soon(self) -> None:
        """Check once the node has delivered the other bundles that arrived with this one."""
        if not (self._is_check_due or self._is_closed):
            self._is_check_due = True
            if self._timer is not None:
                self._timer.cancel()
            self._timer = asyncio.get_running_loop().call_soon(self._check)

    def _check(self) -> None:
        self._is_check_due = False
        interval_s = RELEASE_INTERVAL_S if self._waiting or self._holding else IDLE_INTERVAL_S
        timer = self._timer = asyncio.get_running_loop().call_later(interval_s, self._check)
        now = time.monotonic()
        if self.is_on:
            self._update_progress(now)
        keyless: _Keyless = {}
        for stored in self._keyless() if self._waiting else ():
            if not (stored.history or stored.bundle.is_chunk):
                keyless.setdefault(stored.bundle.origin, []).append(stored.bundle)
        for origin, publisher in list(self._waiting.items()):
            self._update_limit(origin, publisher, now)
            # Bundles that get their key together are sorted, even if they are no longer waited for.
            positions = ((each.epoch, each.first) for each in keyless.get(origin, ()))
            if publisher.limit == END and min(positions, default=END) > publisher.newest:
                del self._waiting[origin]
        self._release(keyless, now)
        if self._catching_up_until == -inf and not self._waiting:
            self.is_on = False
            self._publishers.clear()
            if not (self._holding or self._is_any_reading_unsorted()):
                self._set_gates(None)
                timer.cancel()

    def _update_progress(self, now: float) -> None:
        missed = self._missed
        self._pending_streams = missed.pending_streams()
        if missed.is_paused:
            self._pulled_at = now
        is_fetching = self._pending_streams or missed.is_paused or missed.is_syncing(now)
        if is_fetching and self._catching_up_until > -inf:
            self._catching_up_until = now + GIVE_UP_S
        elif now >= self._catching_up_until:
            self._catching_up_until = -inf

    def _release(self, keyless: _Keyless, now: float) -> None:
        for subscription, added_at in list(self._holding.items()):
            # A reader that has room, and still gets nothing, is blocked by the disk or by a CRL.
            is_reading = subscription.pending or now - added_at < GIVE_UP_S
            if not (is_reading and self._has_unsorted_ahead(subscription)):
                self._replaying.discard(subscription)
                release_reordered(subscription, partial(self._limit_for, subscription, keyless))
            if not reorder_buffer(subscription).count:
                self._replaying.discard(subscription)
                del self._holding[subscription]

    def _is_any_reading_unsorted(self) -> bool:
        return any(each.next_offset < self._sort_until for each in self._subscriptions.catch_ups)

    def _update_limit(self, origin: MemberKey, publisher: _Publisher, now: float) -> None:
        if now - max(publisher.progress_at, self._pulled_at) >= GIVE_UP_S:
            publisher.floor = publisher.newest
            publisher.progress_at = now
        missing = self._first_missing(origin, publisher, now)
        publisher.limit = missing if missing < publisher.newest else END

    def _first_missing(self, origin: MemberKey, publisher: _Publisher, now: float) -> Position:
        floor_epoch, floor_seq = map(int, publisher.floor)
        for epoch in sorted(self._streams.epochs_of(origin)):
            if epoch < floor_epoch:
                continue
            # The end of an earlier epoch leaves no gap, and neither does a whole one.
            may_follow_others = epoch > floor_epoch and self._is_returning
            if may_follow_others and self._missed.expects_earlier(origin, floor_epoch, epoch, now):
                return (epoch, 0)
            start = floor_seq + 1 if epoch == floor_epoch else 1
            large = publisher.large.get(epoch) or Intervals()
            seq = self._missed.first_missing((origin, epoch), start, large, now)
            if seq <= self._streams.highest_seen((origin, epoch)):
                return (epoch, seq)
        return END

    def _limit_for(
        self, subscription: Subscription, keyless: _Keyless, origin: MemberKey
    ) -> Position:
        if (publisher := self._waiting.get(origin)) is None:
            return END
        awaited = [
            (bundle.epoch, bundle.first)
            for bundle in keyless.get(origin, ())
            if (bundle.epoch, bundle.first) > publisher.floor
            and any(map(subscription.matches, bundle.topics))
        ]
        return min([publisher.limit, *awaited])

    def close(self) -> None:
        """Cancel the timer. Each subscription releases its own messages when it closes."""
        self._is_closed = True
        if self._timer is not None:
            self._timer.cancel()


def _note_large(publisher: _Publisher, chunk: Bundle) -> None:
    if sum(map(len, publisher.large.values())) < MAX_LARGE_MESSAGES:
        publisher.large.setdefault(chunk.epoch, Intervals()).add(*chunk.chunk_range)
