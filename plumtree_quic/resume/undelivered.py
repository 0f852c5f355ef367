"""Leaves the messages that a stopping node cannot deliver yet to its next process.

They are incomplete, wait for a key, or are held back by a FIFO subscription. With a store, they
join a subscriber's backlog. Unless that store is on disk, the node's position in each stream
precedes them. Those that have waited so long that they may be lost anyway are reported.
"""

import time
from collections.abc import Iterator
from math import inf

import attrs

from plumtree_quic.api.message import Message
from plumtree_quic.ids import MemberKey, member_key
from plumtree_quic.pubsub.delivery import Delivery
from plumtree_quic.pubsub.fifo import HeldRange
from plumtree_quic.pubsub.subscription import (
    AnySubscription,
    OrderedSubscription,
    discard_held,
    feeds_group,
    held_messages,
)

# Reordering and a publisher's restart can hold a message back for this long with nothing missing.
HOLD_GRACE_S = 5.0


@attrs.define(eq=False, repr=False)
class Undelivered:
    """The undelivered messages of a node that is leaving."""

    _delivery: Delivery
    has_store: bool
    # Whether the store, and so the bookmark, outlives this process.
    is_durable: bool
    # When the oldest message that `suspend` has discarded arrived.
    _since: float = inf
    _suspended_count: int = 0
    # Peers will not resend what these hold back, even if their gaps are repaired after the leave.
    _not_handed_over: set[tuple[OrderedSubscription, MemberKey]] = attrs.field(factory=set)

    def suspend(self, subscription: AnySubscription, backlog: list[Message] | None = None) -> int:
        """Discard what a subscription can get again. Return the offset at which to resume.

        Held messages go to `backlog` if it is given, so that they rewind no others in the store.
        The caller must then add `Delivery.keyless_seqs` to the same backlog.
        """
        delivery = self._delivery
        offsets = [delivery.next_offset_of(subscription)]
        if backlog is None or delivery.keyless_seqs(subscription) is None:
            offsets += delivery.keyless_offsets(subscription)
        held = self._resumable(subscription)
        if held and isinstance(subscription, OrderedSubscription):
            self._since = min(self._since, *(each.arrived_at for each in held))
            origins = dict.fromkeys(each.origin for each in held)
            if backlog is None:
                offsets += [each.offset for each in held]
            else:
                messages = held_messages(subscription)
                backlog += [each for each in messages if member_key(each.origin) in origins]
            discard_held(subscription, origins)
            self._suspended_count += 1
        return min(filter(None, offsets))

    def _resumable(self, subscription: AnySubscription) -> list[HeldRange]:
        """Return what a subscription holds back only for messages that are on their way."""
        if not isinstance(subscription, OrderedSubscription) or feeds_group(subscription):
            return []
        held = self._delivery.ordering.held_by(subscription)
        arrivals: dict[MemberKey, float] = {}
        for each in held:
            arrivals[each.origin] = min(each.arrived_at, arrivals.get(each.origin, inf))
        if not self.has_store:
            # A node does not deliver the messages of its earlier processes.
            arrivals.pop(self._delivery.local_key, None)
        now = time.monotonic()
        origins = {
            origin
            for origin, arrived_at in arrivals.items()
            if (subscription, origin) not in self._not_handed_over
            if now - arrived_at < HOLD_GRACE_S
            or self._delivery.ordering.is_repairing(subscription, origin, arrived_at)
        }
        return [each for each in held if each.origin in origins]

    def hand_over(self) -> float:
        """Choose the messages that peers must resend. Return when the oldest arrived, or inf."""
        delivery = self._delivery
        if not (list(delivery.subscriptions) or delivery.has_on_deliver):
            return self._since
        held_since: list[float] = []
        for subscription in delivery.subscriptions.ordered():
            resumable = self._resumable(subscription)
            held_since += [each.arrived_at for each in resumable]
            origins = {each.origin for each in delivery.ordering.held_by(subscription)}
            origins -= {each.origin for each in resumable}
            self._not_handed_over.update((subscription, origin) for origin in origins)
        keyless_since = delivery.key_client.oldest_wait_started_at()
        return min(self._since, delivery.unread_since(), keyless_since, *held_since)

    def held_up(self) -> Iterator[tuple[MemberKey, int, int]]:
        """Yield (origin, epoch, seq) for each message that the next process must get instead."""
        yield from self._delivery.incomplete()
        for subscription in self._delivery.subscriptions.ordered():
            yield from (
                (each.origin, each.epoch, each.first) for each in self._resumable(subscription)
            )

    def is_group_waiting(self) -> bool:
        """Whether a group waits for a key. Its replica may have no next process."""
        ordered = self._delivery.subscriptions.ordered()
        return any(feeds_group(each) and self._delivery.keyless_offsets(each) for each in ordered)

    def _without_bookmark(self) -> list[AnySubscription]:
        """Return the open subscriptions that never get a stored message in the next process."""
        registry = self._delivery.subscriptions
        return [
            each
            for each in registry
            if self.has_store
            and not feeds_group(each)
            and not ((catch_up := registry.catch_up_for(each)) and catch_up.name)
        ]

    @property
    def has_reader_without_bookmark(self) -> bool:
        """Whether a message that is stored now, but not delivered, would be lost to a reader."""
        return bool(self._without_bookmark()) or (self.has_store and self._delivery.has_on_deliver)

    def is_reader_waiting(self) -> bool:
        """Whether such a reader waits for a key or a message that is likely to arrive."""
        return self._lacks_key() or any(map(self._resumable, self._without_bookmark()))

    def _lacks_key(self) -> bool:
        delivery = self._delivery
        if self.has_store and delivery.has_on_deliver and delivery.key_client.waiting:
            return True
        return any(map(delivery.keyless_offsets, self._without_bookmark()))

    def finish(self, *, is_announced: bool) -> None:
        """Discard what the next process will get. `is_announced` is whether peers saw the leave."""
        delivery = self._delivery
        if not (is_announced or self.is_durable):
            delivery.subscriptions.count_gaps(self._suspended_count)
            return
        if not self.has_store:
            for subscription in delivery.subscriptions.ordered():
                self.suspend(subscription)
        if not self._lacks_key():
            delivery.key_client.discard_waiting()
