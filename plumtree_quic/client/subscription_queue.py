"""The client-side queue of one subscription, with its overflow policy and flow control.

A gap is a point in the queue where messages may have been missed.
"""

from collections import deque
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import TYPE_CHECKING, Any

import attrs

from plumtree_quic.api.subscribe import DropLog
from plumtree_quic.client.decoding import decode_message
from plumtree_quic.client.frames import ClientFrame
from plumtree_quic.client.session import WaiterSet, wake
from plumtree_quic.config.patterns import Topic
from plumtree_quic.errors import LocalProtocolError, PlumtreeError

if TYPE_CHECKING:
    from plumtree_quic.api.message import Message
    from plumtree_quic.api.subscribe import SubscribeOptions

OnGap = Callable[[], Awaitable[object]] | Callable[[], object]
"""Called at each point where messages may have been missed."""

WINDOW_BYTES = 1 << 20
"""The flow-control window of a store-backed subscription: the most unread bytes in transit."""
MESSAGE_OVERHEAD_BYTES = 100
"""The bytes that each message uses of the window, on top of its payload (docs/clients.md)."""


class SubscriptionQueue:
    """Messages that have arrived from the node, and that the application has yet to read.

    Args:
        reports_gaps: whether the application has an `on_gap` callback to recover from losses.
        starts_with_gap: whether messages may have been missed before the first one.

    Attributes:
        dropped: the number of messages dropped because the queue was full.
        unsubscribe: cancels the subscription on the node.
        grant_credit: allows the node to send this many more bytes.
        log: defers a logging call until a logging handler can safely use the client.
        has_started: whether a node has ever accepted the subscription.
        is_open: whether more messages may arrive.
    """

    def __init__(
        self, options: "SubscribeOptions", *, reports_gaps: bool, starts_with_gap: bool = False
    ) -> None:
        self.dropped = 0
        self.unsubscribe: Callable[[], None] = _do_nothing
        self.grant_credit: Callable[[int], None] = _do_nothing
        self.log: Callable[[Callable[[], object]], object] = lambda write: write()
        self.has_started, self.is_open = False, True
        self.waiters: WaiterSet = set()
        self._options = options
        self._since_ms = options.since_ms
        self._reports_gaps = reports_gaps
        # A None entry marks a gap.
        self._items: deque[Message | None] = deque()
        self._bytes = 0
        self._ungranted_credit = 0
        self._error: PlumtreeError | None = None
        self._has_unreported_gap = starts_with_gap
        self._drops = DropLog(options.topic)

    def subscribe_fields(self) -> dict[str, Any]:
        """Return the fields of the `subscribe` call."""
        options = self._options
        fields: dict[str, Any] = {"own": options.own, "topics": None}
        if options.topic is not None:
            topics = [options.topic] if isinstance(options.topic, str) else options.topic
            fields["topics"] = [topic for topic in topics if not isinstance(topic, Topic)]
            fields["literal_topics"] = [topic for topic in topics if isinstance(topic, Topic)]
        if options.is_ordered:
            fields["order"] = "fifo"
        elif self._reports_gaps:
            fields["gaps"] = True  # ask the node to report missed messages
        if options.name:
            fields |= {"ack": "manual", "name": options.name}
        if self._since_ms is not None:
            fields["since"] = self._since_ms / 1000
        if options.reads_from_store:
            fields["window"] = WINDOW_BYTES
        return fields

    @property
    def options(self) -> "SubscribeOptions":
        """The options for resubscribing, without `since` once it has been applied."""
        return attrs.evolve(self._options, since_ms=self._since_ms)

    @property
    def pending(self) -> int:
        """The number of queued messages and gaps."""
        return len(self._items)

    def put_frames(self, frames: deque[ClientFrame], make_ack: Callable[[int], Any]) -> None:
        """Move `frames` into the queue. `make_ack` builds an `ack` from a cursor (key "place")."""
        messages = []
        while frames:
            fields, payload = frames.popleft()
            header = fields.get("message")
            ack = make_ack(header["place"]) if header and "place" in header else None
            messages.append(decode_message(header, payload, ack) if header else None)
        self.put(messages)

    def put(self, messages: "Sequence[Message | None]") -> None:
        """Queue messages (None is a gap), and record that the node accepted the subscription."""
        if not self.is_open:
            return
        # Do not replay from `since` again: by now those messages have been either read or lost.
        self._since_ms, self.has_started = None, True
        if self._has_unreported_gap:
            # Report the gap only now that the subscription is active. Had `on_gap` reloaded state
            # earlier, an update published before the subscription started would be missed.
            self._has_unreported_gap = False
            self._add_gap()
        for message in messages:
            if message is None:
                self._add_gap()
                continue
            size = len(message.payload)
            if self._has_capacity(size):
                self._items.append(message)
                self._bytes += size
            elif not self._overflow(message):
                break
        wake(self.waiters)

    def _has_capacity(self, size: int) -> bool:
        options = self._options
        return (
            not self._items
            or options.reads_from_store
            or (len(self._items) < options.buffer and self._bytes + size <= options.buffer_bytes)
        )

    def _overflow(self, message: "Message") -> bool:
        """Apply the `when_full` policy, and return whether the subscription is still open."""
        policy, size = self._options.when_full, len(message.payload)
        if policy == "drop_newest":
            self.dropped += 1
            self._add_gap()
            self._log_dropped()
        elif policy == "drop_oldest":
            while not self._has_capacity(size):
                self._drop_oldest()
            if self._reports_gaps and (not self._items or self._items[0] is not None):
                self._items.appendleft(None)
            self._items.append(message)
            self._bytes += size
            self._log_dropped()
        elif self._reports_gaps:
            # The application reloads its state in `on_gap`, so the queued messages are obsolete.
            self.dropped += 1 + sum(item is not None for item in self._items)
            self._items.clear()
            self._bytes = 0
            self._add_gap()
        else:
            self.dropped += 1
            text = (
                f"this subscription was closed because it fell more than {self._options.buffer} "
                f"messages or {self._options.buffer_bytes} bytes behind; read faster, subscribe "
                "with a larger buffer= or buffer_bytes=, or pass on_gap= to continue"
            )
            self.close(LocalProtocolError(text))
        return self.is_open

    def _log_dropped(self) -> None:
        self.log(partial(self._drops.warn, self.pending, self.dropped))

    def _drop_oldest(self) -> None:
        oldest = self._items.popleft()
        if oldest is not None:
            self._bytes -= len(oldest.payload)
            self.dropped += 1

    def discard(self, is_stale: "Callable[[Message], bool]") -> None:
        """Remove queued messages that the node will redeliver."""
        self._items = deque(item for item in self._items if item is None or not is_stale(item))
        self._bytes = sum(len(item.payload) for item in self._items if item is not None)

    def interrupt(self) -> None:
        """Record that the connection to the node was lost, so that the next `put` queues a gap."""
        self.unsubscribe = self.grant_credit = _do_nothing
        self._ungranted_credit = 0
        self._has_unreported_gap = True

    def _add_gap(self) -> None:
        if self._reports_gaps and not (self._items and self._items[-1] is None):
            self._items.append(None)

    def close(self, error: PlumtreeError | None = None) -> None:
        """Stop accepting messages. Those already queued can still be read."""
        if self.is_open:
            self.is_open, self._error = False, error
            self.unsubscribe()
            wake(self.waiters)

    def check_closed(self) -> bool:
        """Return whether the queue is closed, or raise the error that closed it."""
        if self._error is not None:
            raise self._error.with_traceback(None)
        return not self.is_open

    def pop(self) -> "Message | None":
        """Remove and return the next message, or None for a gap."""
        message = self._items.popleft()
        if message is None:
            return None
        size = len(message.payload)
        self._bytes -= size
        if self._options.reads_from_store:
            self._ungranted_credit += size + MESSAGE_OVERHEAD_BYTES
            if self._ungranted_credit * 2 >= WINDOW_BYTES:
                self.grant_credit(self._ungranted_credit)
                self._ungranted_credit = 0
        return message

    def pop_many(self, max_count: int) -> "list[Message]":
        """Remove and return up to `max_count` messages, stopping before a gap."""
        messages: list[Message] = []
        while len(messages) < max_count and self._items and (message := self._items[0]):
            self.pop()
            messages.append(message)
        return messages


def _do_nothing(_: int = 0) -> None:
    """Placeholder callback for when there is no session."""
