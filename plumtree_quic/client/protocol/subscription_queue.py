"""The client side of one subscription: its buffer, its state and its flow control."""

import copy
import os
import time
from collections import deque
from collections.abc import Awaitable, Callable, Sequence
from typing import TYPE_CHECKING, Any

import attrs

from plumtree_quic.api.buffer import MessageBuffer
from plumtree_quic.client.protocol.decoding import decode_message
from plumtree_quic.client.protocol.frames import ClientFrame
from plumtree_quic.client.protocol.session import WaiterSet, wake
from plumtree_quic.config.patterns import Topic
from plumtree_quic.errors import PlumtreeError

if TYPE_CHECKING:
    from plumtree_quic.api.message import Message
    from plumtree_quic.api.subscribe import SubscribeOptions

OnGap = Callable[[], Awaitable[object]] | Callable[[], object]
"""Called at each point where messages may have been missed."""

WINDOW_BYTES = 1 << 20
"""The flow-control window of a store-backed subscription: the most unread bytes in transit."""
CREDIT_BYTES = 16 << 20
"""The window of other subscriptions. It is larger, because a node's crash loses its buffer."""
# A node counts a client that returns no credit for a few seconds as hung, and stops waiting for it.
_PROGRESS_INTERVAL_S = 0.25
MESSAGE_OVERHEAD_BYTES = 100
"""The bytes that each message uses of the window, on top of its payload (docs/wire.md)."""


class SubscriptionQueue:
    """Messages that have arrived from the node, and that the application has yet to read.

    Args:
        reports_gaps: whether the application has an `on_gap` callback to recover from losses.
        starts_with_gap: whether messages may have been missed before the first one.

    Attributes:
        unsubscribe: cancels the subscription on the node.
        grant_credit: allows the node to send this many more bytes.
        has_started: whether a node has ever accepted the subscription.
        is_open: whether more messages may arrive.
        reports_backlog: whether the node counts its backlog as lost when the subscription closes.
        function: names the subscriber, if the client's next process may inherit its subscription.
        is_new: whether no node has accepted this subscription, or an earlier one of its subscriber.
        dead_letter: a topic for which the node checks the permission to publish.
        on_dead_letter_error: called with the reason if that check fails.
        on_loss: called with a reason and a count when the buffer overflows.
    """

    def __init__(
        self, options: "SubscribeOptions", *, reports_gaps: bool, starts_with_gap: bool = False
    ) -> None:
        self.buffer: MessageBuffer[Message] = MessageBuffer(
            topic=options.topic,
            max_items=options.buffer,
            max_bytes=options.buffer_bytes,
            when_full=options.when_full,
            reports_gaps=reports_gaps,
        )
        self.unsubscribe: Callable[[], None] = _do_nothing
        self.grant_credit: Callable[[int], None] = _do_nothing
        self.reports_backlog = False
        self.function = ""
        self.is_new = True
        self.dead_letter: str | None = None
        self.on_dead_letter_error: Callable[[str], None] = _do_nothing
        self.on_loss: Callable[[str, int], None] = _do_nothing
        self.has_started = False
        self.is_open = True
        self.waiters: WaiterSet = {}
        self._options = options
        self._since_ms = options.since_ms
        self._resume_id = os.urandom(16).hex()
        # The ID and epoch of the node that last accepted the subscription.
        self._last_node: tuple[str, int | None] | None = None
        # Whether the current node has accepted the subscription with flow control.
        self._may_grant = False
        self._ungranted_credit = 0
        self._next_grant_at = 0.0
        self._error: PlumtreeError | None = None
        self._has_unreported_gap = starts_with_gap

    def subscribe_fields(self) -> dict[str, Any]:
        """Return the fields of the `subscribe` call."""
        options = self._options
        fields: dict[str, Any] = {"own": options.own, "topics": None}
        if options.topic is not None:
            topics = [options.topic] if isinstance(options.topic, str) else options.topic
            fields["topics"] = [topic for topic in topics if not isinstance(topic, Topic)]
            fields["literal_topics"] = [topic for topic in topics if isinstance(topic, Topic)]
        if options.is_unordered:
            fields["order"] = "unordered"
        if options.is_ordered:
            fields["order"] = "fifo"
        elif self.buffer.reports_gaps:
            fields["gaps"] = True  # ask the node to report missed messages
        if options.name:
            fields |= {"ack": "manual", "name": options.name}
        if self._since_ms is not None:
            fields["since"] = self._since_ms / 1000
        if options.reads_from_store:
            fields["window"] = WINDOW_BYTES
        elif options.slows_publishers:
            # Reading the messages from an earlier connection returns credit too.
            unread_bytes = self.buffer.size + self.buffer.pending * MESSAGE_OVERHEAD_BYTES
            fields["credit"] = CREDIT_BYTES - unread_bytes
            fields["subscriber"] = self.reports_backlog
        fields["slows_publishers"] = options.slows_publishers
        fields["resume_id"] = self._resume_id
        if self.function:
            fields |= {"function": self.function, "inherit": self.is_new}
        if self._last_node is not None:
            fields["last_node"], fields["last_epoch"] = self._last_node
        if self.dead_letter is not None:
            fields["dead_letter"] = self.dead_letter
        return fields

    @property
    def options(self) -> "SubscribeOptions":
        """The options for resubscribing, without `since` once it has been applied."""
        return attrs.evolve(self._options, since_ms=self._since_ms)

    @property
    def pending(self) -> int:
        """The number of queued messages and gaps."""
        return len(self.buffer.items)

    def on_accepted(self, node_id: str, answer: dict[str, Any]) -> None:
        """Apply a node's answer to the `subscribe` call."""
        self._last_node = node_id, answer.get("epoch")
        self._resume_id = answer.get("resume_id", self._resume_id)
        self.is_new = False
        self._may_grant = self._options.reads_from_store or "credit" in answer
        # Credit limits the buffer, and the node's own buffer decides when the reader is too slow.
        self.buffer.when_full = "wait" if self._may_grant else self._options.when_full
        self._return_credit(())  # for what was read while the node had not answered

    def put_frames(self, frames: deque[ClientFrame], make_ack: Callable[[int], Any]) -> None:
        """Move `frames` into the queue. `make_ack` builds an `ack` from a cursor (key "place")."""
        if not self.is_open:
            return
        # The node has accepted the subscription. Do not replay from `since` again: by now those
        # messages have been either read or lost.
        self._since_ms = None
        self.has_started = True
        if self._has_unreported_gap:
            # Report the gap only now that the subscription is active. Had `on_gap` reloaded state
            # earlier, an update published before the subscription started would be missed.
            self._has_unreported_gap = False
            self.buffer.append_gap()
        dropped_before = self.buffer.dropped
        while frames and self.is_open:
            messages = []
            while frames and (header := frames[0][0].get("message")):
                ack = make_ack(header["place"]) if "place" in header else None
                messages.append(decode_message(header, frames.popleft()[1], ack))
            if (error := self.buffer.add(messages)) is not None:
                self.close(error)
                self.on_loss("subscription_overflows", 1)
            elif frames:  # the next frame is a gap
                frames.popleft()
                self.buffer.append_gap()
        if dropped_count := self.buffer.dropped - dropped_before:
            self.on_loss("subscription_dropped", dropped_count)
        wake(self.waiters)

    def restore_gap(self) -> None:
        """Make the next read call `on_gap` again, because the last call did not finish."""
        self.buffer.prepend_gap()
        wake(self.waiters)

    def interrupt(self) -> None:
        """Record that the connection to the node was lost, so that a gap follows."""
        self.unsubscribe = self.grant_credit = _do_nothing
        self._may_grant = False
        self._ungranted_credit = 0
        self._has_unreported_gap = True

    def close(self, error: PlumtreeError | None = None) -> None:
        """Stop accepting messages. Those already queued can still be read."""
        if self.is_open:
            self.is_open = False
            self.buffer.is_closed = True
            self._error = error
            self.unsubscribe()
            wake(self.waiters)

    def check_closed(self) -> bool:
        """Return whether the queue is closed, or raise the error that closed it."""
        if self._error is not None:
            raise copy.copy(self._error)  # the original would keep the reader's frames alive
        return not self.is_open

    def pop(self) -> "Message | None":
        """Remove and return the next message, or None for a gap."""
        message = self.buffer.pop()
        if message is not None:
            self._return_credit([message])
        return message

    def pop_many(self, max_count: int) -> "list[Message]":
        """Remove and return up to `max_count` messages, stopping before a gap."""
        messages = self.buffer.pop_many(max_count) if max_count else []
        self._return_credit(messages)
        return messages

    def _return_credit(self, messages: "Sequence[Message]") -> None:
        for message in messages:
            self._ungranted_credit += len(message.payload) + MESSAGE_OVERHEAD_BYTES
        if not (self._may_grant and self._ungranted_credit):
            return
        is_progress_due = bool(self.buffer.items) and time.monotonic() >= self._next_grant_at
        if is_progress_due or self._ungranted_credit * 2 >= WINDOW_BYTES:
            self.grant_credit(self._ungranted_credit)
            self._ungranted_credit = 0
            self._next_grant_at = time.monotonic() + _PROGRESS_INTERVAL_S


def _do_nothing(*_: object) -> None:
    """Placeholder callback for when there is no session."""
