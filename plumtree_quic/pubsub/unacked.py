"""Tracks the messages that a durable subscription has delivered, but not yet acknowledged."""

from collections import OrderedDict
from collections.abc import Container, Iterable, Sequence
from math import inf

import attrs

from plumtree_quic.config.patterns import count_segments
from plumtree_quic.ids import MemberKey
from plumtree_quic.store.contract import MessageStore
from plumtree_quic.store.names import split_key
lazy from plumtree_quic.store.interest import Interest
lazy from plumtree_quic.store.overdue import MAX_OVERDUE_S

# Health depends only on the oldest message, so later ones need not all be tracked.
MAX_TRACKED = 100_000
# Saved topics take memory even while their subscription is closed. If another user's subscription
# has more pattern segments than this, it is saved as one to all topics.
MAX_SAVED_GUEST_SEGMENTS = 256


def save_topics(
    store: MessageStore, key: str, patterns: Sequence[str], local: MemberKey, *, own: bool
) -> None:
    """Tell the store which messages to keep for the durable subscription `key`."""
    if split_key(key)[0] is not None and count_segments(patterns) > MAX_SAVED_GUEST_SEGMENTS:
        patterns = ["**"]
    store.set_interest(key, Interest(tuple(patterns), tuple(patterns) if own else (), local))


def used_capacity(store: MessageStore, message_count: int) -> float:
    """Return the fraction of the store's size limits that this many messages use."""
    fractions = [0.0]
    if store.messages_max:
        fractions.append(message_count / store.messages_max)
    if store.bytes_max:
        stats = store.stats()
        mean_bytes = stats["store_bytes"] / max(1, stats["store_messages"])
        fractions.append(message_count * mean_bytes / store.bytes_max)
    return max(fractions)


def overdue_capacity(store: MessageStore) -> float:
    """Return how much of its budget for overdue messages the store uses."""
    stats = store.stats()
    fractions = [0.0]
    if store.messages_max:
        fractions.append(stats["store_overdue_messages"] / store.messages_max)
    if store.bytes_max:
        fractions.append(stats["store_overdue_bytes"] / store.bytes_max)
    return max(fractions)


@attrs.define(eq=False, repr=False)
class Unacked:
    """The unacknowledged messages of one subscription.

    Args:
        keeps_overdue: whether the store keeps this subscription's messages beyond its limits.

    Attributes:
        delivered_at: when each was delivered (monotonic), by store offset, oldest first.
        risk: how close the store was to evicting the oldest at the last `update`, from 0 to 1.
    """

    _store: MessageStore
    _keeps_overdue: bool = False
    _name: str = ""
    delivered_at: OrderedDict[int, float] = attrs.field(factory=OrderedDict)
    risk: float = 0.0

    def add(self, offsets: Iterable[int], now: float) -> None:
        """Record that messages were delivered."""
        if len(self.delivered_at) < MAX_TRACKED:
            self.delivered_at.update(dict.fromkeys(offsets, now))

    def risk_of(self, offset: int, live_offset: int, age_s: float) -> float:
        """Return how close the store is to evicting a message. Above 1, it has done so."""
        store = self._store
        if not self._keeps_overdue:
            age = age_s / max(store.retention_s, 1.0)
            return max(age, used_capacity(store, live_offset - offset))
        if offset <= store.last_lost.get(self._name, 0):
            return inf
        age = age_s / max(store.retention_s, MAX_OVERDUE_S)
        used = overdue_capacity(store) if offset < store.expired_below else 0.0
        return min(1.0, max(age, used))

    def update(self, live_offset: int, now: float, held: Container[int] = ()) -> None:
        """Recompute `risk`, and forget the messages that the store must have evicted.

        The `held` offsets do not count: FIFO order has kept them from the application so far.
        """
        self.risk = 0.0
        evicted = []
        for offset, delivered_at in self.delivered_at.items():
            if offset in held:
                continue
            if (risk := self.risk_of(offset, live_offset, now - delivered_at)) <= 1.0:
                # A burst can fill a small store before even a quick subscriber has acknowledged.
                self.risk = risk if now - delivered_at >= 1.0 else 0.0
                break
            evicted.append(offset)
        for offset in evicted:
            del self.delivered_at[offset]
