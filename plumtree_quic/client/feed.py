"""The client-side buffer of one subscription, with its overflow policy and flow control."""

from collections import deque
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import TYPE_CHECKING, Any

import attrs

from plumtree_quic.api.subscribe import DropLog
from plumtree_quic.client.decoding import read_message
from plumtree_quic.client.frames import Frame
from plumtree_quic.client.session import Waiters, wake
from plumtree_quic.config.patterns import Topic
from plumtree_quic.errors import LocalProtocolError, PlumtreeError

if TYPE_CHECKING:
    from plumtree_quic.api.message import Message
    from plumtree_quic.api.subscribe import Wanted

OnGap = Callable[[], Awaitable[object]] | Callable[[], object]
"""Called at each point where messages may have been missed."""

WINDOW_BYTES = 1 << 20
"""The flow-control window of a store-backed subscription. The node holds back the rest."""
MESSAGE_BYTES = 100
"""What each message counts against the window on top of its payload; see docs/clients.md."""


class Feed:
    """The message queue between a connection and the application.

    Args:
        options: the subscription's options.
        reports_gaps: whether the application has an `on_gap`, and so can survive an overflow.
        starts_with_gap: whether messages may have been missed before the first one.

    Attributes:
        dropped: the number of messages dropped because the buffer was full.
        unsubscribe: cancels the subscription on the node.
        grant_credit: allows the node to send this many more bytes.
        log: runs a logging function at a safe point.
        has_started: whether a node has ever accepted the subscription.
    """

    def __init__(self, options: "Wanted", *, goes_on: bool, begins_with_gap: bool = False) -> None:
        self.dropped = 0
        self.unsubscribe: Callable[[], None] = _do_nothing
        self.confirm: Callable[[int], None] = _do_nothing
        self.log: Callable[[Callable[[], object]], object] = lambda write: write()
        self.has_begun = False
        self.waiters: Waiters = set()
        self._wanted = options
        self._since_ms = options.since_ms
        self._goes_on = goes_on
        # A None entry marks a gap.
        self._queue: deque[Message | None] = deque()
        self._bytes = 0
        self._unconfirmed = 0
        self._error: PlumtreeError | None = None
        self._is_closed = False
        self._is_interrupted = begins_with_gap
        self._drops = DropLog(options.topic)

    def fields(self) -> dict[str, Any]:
        """Return the fields of the `subscribe` call."""
        options = self._wanted
        fields: dict[str, Any] = {"own": options.own, "topics": None}
        if options.topic is not None:
            topics = [options.topic] if isinstance(options.topic, str) else options.topic
            fields["topics"] = [topic for topic in topics if not isinstance(topic, Topic)]
            fields["literal_topics"] = [topic for topic in topics if isinstance(topic, Topic)]
        if options.is_ordered:
            fields["order"] = "fifo"
        elif self._goes_on:
            fields["gaps"] = True
        if options.name:
            fields |= {"ack": "manual", "name": options.name}
        if self._since_ms is not None:
            fields["since"] = self._since_ms / 1000
        if options.is_stored:
            fields["window"] = WINDOW_BYTES
        return fields

    @property
    def wanted(self) -> "Wanted":
        """The options for resubscribing, without `since` once it has been applied."""
        return attrs.evolve(self._wanted, since_ms=self._since_ms)

    @property
    def pending(self) -> int:
        """The number of queued messages and gaps."""
        return len(self._queue)

    @property
    def is_open(self) -> bool:
        """Whether more messages may arrive."""
        return not self._is_closed

    def take_frames(self, frames: deque[Frame], make_ack: Callable[[int], Any]) -> None:
        """Drain `frames` into the queue. `make_ack` builds a message's `ack` from its cursor."""
        messages = []
        while frames:
            fields, payload = frames.popleft()
            header = fields.get("message")
            ack = make_ack(header["place"]) if header and "place" in header else None
            messages.append(read_message(header, payload, ack) if header else None)
        self.take(messages)

    def take(self, messages: "Sequence[Message | None]") -> None:
        """Queue messages; None marks a gap."""
        if self._is_closed:
            return
        self.resume()
        for message in messages:
            if message is None:
                self._add_gap()
                continue
            size = len(message.payload)
            if self._has_room(size):
                self._queue.append(message)
                self._bytes += size
            elif not self._overflow(message):
                break
        wake(self.waiters)

    def _has_room(self, size: int) -> bool:
        options = self._wanted
        return (
            not self._queue
            or options.is_stored
            or (len(self._queue) < options.buffer and self._bytes + size <= options.buffer_bytes)
        )

    def _overflow(self, message: "Message") -> bool:
        """Apply the `when_full` policy, and return whether the subscription is still open."""
        policy, size = self._wanted.when_full, len(message.payload)
        if policy == "drop_newest":
            self.dropped += 1
            self._add_gap()
            self._tell_dropped()
        elif policy == "drop_oldest":
            while not self._has_room(size):
                self._drop_first()
            if self._goes_on and (not self._queue or self._queue[0] is not None):
                self._queue.appendleft(None)
            self._queue.append(message)
            self._bytes += size
            self._tell_dropped()
        elif self._goes_on:
            # The application reloads its state in `on_gap`, so the queued messages are obsolete.
            self.dropped += 1 + sum(item is not None for item in self._queue)
            self._queue.clear()
            self._bytes = 0
            self._add_gap()
        else:
            self.dropped += 1
            self.end(
                LocalProtocolError(
                    f"this subscription was closed because it fell more than {self._wanted.buffer} "
                    f"messages or {self._wanted.buffer_bytes} bytes behind; read faster, subscribe "
                    "with a larger buffer= or buffer_bytes=, or pass on_gap= to continue"
                )
            )
        return self.is_open

    def _tell_dropped(self) -> None:
        self.log(partial(self._drops.tell, self.pending, self.dropped))

    def _drop_first(self) -> None:
        first = self._queue.popleft()
        if first is not None:
            self._bytes -= len(first.payload)
            self.dropped += 1

    def discard(self, is_stale: "Callable[[Message], bool]") -> None:
        """Remove queued messages that the node will redeliver."""
        self._queue = deque(item for item in self._queue if item is None or not is_stale(item))
        self._bytes = sum(len(item.payload) for item in self._queue if item is not None)

    def interrupt(self) -> None:
        """Record that the session was lost."""
        self.unsubscribe = self.confirm = _do_nothing
        self._unconfirmed = 0
        self._is_interrupted = True

    def resume(self) -> None:
        """Record that the node accepted the subscription, and queue a gap if it was interrupted.

        The gap must not be reported earlier, or the state that `on_gap` reloads could predate the
        subscription.
        """
        # The history requested with `since` has been either read or lost.
        self._since_ms, self.has_begun = None, True
        if self._is_interrupted:
            self._is_interrupted = False
            self._add_gap()
        wake(self.waiters)

    def _add_gap(self) -> None:
        if self._goes_on and not (self._queue and self._queue[-1] is None):
            self._queue.append(None)

    def end(self, error: PlumtreeError | None = None) -> None:
        """Stop accepting messages. Those already queued can still be read."""
        if not self._is_closed:
            self._is_closed, self._error = True, error
            self.unsubscribe()
            wake(self.waiters)

    def is_over(self) -> bool:
        """Return whether the feed is closed, or raise the error that closed it."""
        if self._error is not None:
            raise self._error.with_traceback(None)
        return self._is_closed

    def pop(self) -> "Message | None":
        """Remove and return the next message, or None for a gap."""
        message = self._queue.popleft()
        if message is None:
            return None
        size = len(message.payload)
        self._bytes -= size
        if self._wanted.is_stored:
            self._unconfirmed += size + MESSAGE_BYTES
            if self._unconfirmed * 2 >= WINDOW_BYTES:
                self.confirm(self._unconfirmed)
                self._unconfirmed = 0
        return message


def _do_nothing(_: int = 0) -> None:
    """Placeholder callback for when there is no session."""
