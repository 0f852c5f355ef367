"""Tracks the messages that a durable subscription has delivered, but not yet acknowledged."""

from collections import OrderedDict
from collections.abc import Container

import attrs

from plumtree_quic.store.contract import MessageStore


def used_capacity(store: MessageStore, message_count: int) -> float:
    """Return the fraction of the store's size limits that this many messages use."""
    fractions = [0.0]
    # A custom store may not define these limits.
    if max_messages := getattr(store, "messages_max", 0):
        fractions.append(message_count / max_messages)
    if max_bytes := getattr(store, "bytes_max", 0):
        stats = store.stats()
        mean_bytes = stats["store_bytes"] / max(1, stats["store_messages"])
        fractions.append(message_count * mean_bytes / max_bytes)
    return max(fractions)


@attrs.define(eq=False, repr=False)
class Unacked:
    """The unacknowledged messages of one subscription.

    Attributes:
        delivered_at: when each was delivered (monotonic), by store offset, oldest first.
        risk: how close the store was to evicting the oldest at the last `update`, from 0 to 1.
    """

    _store: MessageStore
    delivered_at: OrderedDict[int, float] = attrs.field(factory=OrderedDict)
    risk: float = 0.0

    def update(self, live_offset: int, now: float, held: Container[int] = ()) -> None:
        """Recompute `risk`, and forget the messages that the store must have evicted.

        The `held` offsets do not count: FIFO order has kept them from the application so far.
        """
        self.risk = 0.0
        evicted = []
        for offset, delivered_at in self.delivered_at.items():
            if offset in held:
                continue
            age = (now - delivered_at) / max(self._store.retention_s, 1.0)
            if (risk := max(age, used_capacity(self._store, live_offset - offset))) <= 1.0:
                # A burst can fill a small store before even a quick subscriber has acknowledged.
                self.risk = risk if now - delivered_at >= 1.0 else 0.0
                break
            evicted.append(offset)
        for offset in evicted:
            del self.delivered_at[offset]
