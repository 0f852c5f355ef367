"""Lets ordered subscriptions skip the bundles on other topics in one step, instead of one by one.

An ordered subscription needs every sequence number of a publisher, whatever the topic. A *run* is a
series of consecutive bundles that starts where all of these subscriptions expect it to, so nothing
in it is held back or late. Its bundles go only to the subscriptions of their topics. Each of the
others skips them as one range, before it gets its next bundle from that publisher.
"""

from plumtree_quic.messages.signed import Bundle
from plumtree_quic.pubsub.subscription import OrderedSubscription, skip_other_topics


class Run:
    """The bundles of one publisher, from `bundle` on. `is_own` is whether that is this node."""

    def __init__(self, bundle: Bundle, *, is_own: bool) -> None:
        self.is_own = is_own
        self._stream = (bundle.origin, bundle.epoch)
        self._start = bundle.first
        self._next_seq = bundle.first
        self._extended_at = 0.0
        # The next number of each subscription that is past `_start`. The key is its id(), because
        # a reference would keep an abandoned subscription open.
        self._positions: dict[int, int] = {}

    def is_continued_by(self, bundle: Bundle) -> bool:
        """Whether a bundle of the same publisher is the next one."""
        return bundle.first == self._next_seq and bundle.epoch == self._stream[1]

    def extend(self, bundle: Bundle, receivers: list[OrderedSubscription], now: float) -> None:
        """Append a bundle, which the caller is about to deliver to `receivers`."""
        next_seq = bundle.last + 1
        for subscription in receivers:
            self.update(subscription)
            self._positions[id(subscription)] = next_seq
        self._next_seq = next_seq
        self._extended_at = now

    def update(self, subscription: OrderedSubscription) -> None:
        """Make a subscription skip the bundles since the last one that it has received."""
        first = self._positions.get(id(subscription), self._start)
        if first < self._next_seq:
            self._positions[id(subscription)] = self._next_seq
            seqs = (first, self._next_seq - 1)
            skip_other_topics(subscription, self._stream, seqs, self._extended_at)
