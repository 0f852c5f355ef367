"""Where a stopping node's subscriptions end, which is where its next process resumes.

The position is taken once, when the subscribers close, and includes the messages that are held up
(undelivered.py). Every statement of it is derived from that:

- `first_missed`, in sequence numbers, for the Absence and the Checkpoint;
- `offset`, in the store, for the bookmark and the saved backlogs;
- `unread_ms`, for the LEFT update, which also reaches the members that are not neighbors.

What single subscriptions have received but not finished is in backlogs.py.
"""

import time
from collections.abc import Callable
from math import inf

import attrs

from plumtree_quic.api.message import Message
from plumtree_quic.ids import MemberKey
from plumtree_quic.intervals import Intervals
from plumtree_quic.messages.absences import Unread
from plumtree_quic.pubsub.delivery import Delivery
from plumtree_quic.pubsub.subscribers import Subscribers
from plumtree_quic.pubsub.subscription import AnySubscription
from plumtree_quic.resume.readers import Ranges, stream_of
from plumtree_quic.resume.starting import Resumption
from plumtree_quic.resume.undelivered import Undelivered
from plumtree_quic.store.contract import StreamKey


@attrs.define(eq=False, repr=False)
class Position:
    """The position of one running node. Without subscribers, it moves until the node leaves."""

    _delivery: Delivery
    _resumption: Resumption
    _subscribers: Subscribers
    undelivered: Undelivered
    # The messages that had arrived when the subscribers closed.
    _seen: dict[StreamKey, Intervals] | None = attrs.field(default=None, init=False)
    _closed_at: float = attrs.field(default=inf, init=False)
    _first_missed: dict[StreamKey, int] = attrs.field(factory=dict, init=False)
    _offset: int | None = attrs.field(default=None, init=False)
    # Messages that have arrived since this time may not have been delivered.
    _unread_since: float = attrs.field(default=inf, init=False)
    # For each stream, the first message that was held up in the shutdown.
    _held_from: dict[StreamKey, int] = attrs.field(factory=dict, init=False)

    def note_keyless(self) -> None:
        """Note the messages that still lack a key, before the node gives up on them."""
        if not self.undelivered.is_durable:
            self._unread_since = self._delivery.key_client.oldest_wait_started_at()
            self._note_held_up()

    def take(
        self,
        on_end: Callable[[AnySubscription, int, list[Message], list[Unread]], None] | None,
        *,
        can_rewind: bool,
    ) -> None:
        """Take the position. Close the subscribers next, without yielding.

        Args:
            on_end: called with each subscriber's subscription and store offset, and with the
                earlier messages that it holds back or lacks a key for.
            can_rewind: whether the next process can get the messages that are held back.
        """
        delivery = self._delivery
        with_own_start = self._subscribers.with_own_start()

        def next_offset_of(subscription: AnySubscription) -> int:
            held: list[Message] = []
            keyless: list[Unread] = []
            if can_rewind and subscription not in with_own_start:
                reader = self._resumption.readers.get(subscription)
                has_backlog = on_end is not None and reader is not None and reader.can_resume
                keyless += delivery.keyless_seqs(subscription) or ()
                offset = self.undelivered.suspend(subscription, held if has_backlog else None)
                if not self.undelivered.has_store:  # peers resend the rest from the position
                    is_inherited = self._resumption.is_inherited
                    held = [each for each in held if is_inherited(stream_of(each), each.seq)]
                    keyless = []
            else:
                offset = delivery.next_offset_of(subscription)
            if on_end is not None:
                on_end(subscription, offset, held, keyless)
            return offset

        self._note_held_up()
        self._offset = self._subscribers.resume_offset(next_offset_of)
        if self._offset is not None and not self.undelivered.is_durable:
            self._closed_at = time.monotonic()
            self._unread_since = min(self._unread_since, delivery.unread_since())
            self._first_missed = delivery.restarts.first_missed(self._resumption.outage)
            self._seen = delivery.restarts.seen()

    def note_undelivered(self) -> None:
        """Add what the iterators and the delegate cannot get yet, because the node is leaving."""
        if not self.undelivered.is_durable:
            self._unread_since = min(self._unread_since, self.undelivered.hand_over())
        self._note_held_up()

    def _note_held_up(self) -> None:
        for origin, epoch, seq in self.undelivered.held_up():
            # An inherited message stays in its backlog, because finished ones can follow it.
            key = (origin, epoch)
            if not self._resumption.is_inherited(key, seq):
                self._held_from[key] = min(seq, self._held_from.get(key, seq))

    def is_held_up(self, origin: MemberKey) -> bool:
        """Whether a message of `origin` has been held up in the shutdown."""
        return any(key[0] == origin for key in self._held_from)

    def arrived_since(self, seen: Ranges) -> list[Unread]:
        """Return the messages that have arrived since `seen`, except for inherited backlogs."""
        reserved = self._resumption.reserved
        return [
            Unread(each.stream, *span)
            for each in self._delivery.restarts.arrived_since(seen)
            for span in reserved.get(each.stream, Intervals()).missing(each.first, each.last)
        ]

    def has_ignored_messages(self) -> bool:
        """Whether the closed subscribers may have missed more than peers resend after a crash."""
        # The other half is left for closing the links.
        is_overdue = time.monotonic() - self._closed_at > self._delivery.streams.crash_margin_s / 2
        if self._seen is None or not (is_overdue or self._subscribers.has_never_run):
            return False
        return bool(self._delivery.restarts.arrived_since(self._seen))

    # --- its three forms --------------------------------------------------------------------------

    def first_missed(self) -> dict[StreamKey, int]:
        """Return the first message of each stream that the next process must get."""
        restarts = self._delivery.restarts
        if self._subscribers.has_never_run:
            positions = restarts.first_after_baseline()
        elif self._seen is None:
            positions = restarts.first_missed(self._resumption.outage)
        else:
            positions = dict(self._first_missed)
        seen = restarts.seen() if self._seen is None else self._seen
        lower = [(each.stream, each.first) for each in self.arrived_since(seen)]
        lower += self._held_from.items() if self._unread_since < inf else ()
        for key, seq in lower:
            positions[key] = min(seq, positions.get(key, seq))
        return positions

    @property
    def offset(self) -> int | None:
        """The first store offset that was not delivered, if any subscriber needs it."""
        return self._resumption.first_offset if self._subscribers.has_never_run else self._offset

    def unread_ms(self) -> int:
        """Return for how long the subscriptions have been missing messages."""
        is_unread = self._subscribers.has_never_run and not self.undelivered.is_durable
        since = self._delivery.started_at if is_unread else self._unread_since
        return int(1000 * max(0.0, time.monotonic() - since))
