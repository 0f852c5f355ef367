"""The messages of one subscription that wait in a program until it reads them."""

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
"""Called where messages may be missing."""

WINDOW_BYTES = 1 << 20
"""So much of a subscription that loses nothing may wait here. The node keeps the rest."""
MESSAGE_BYTES = 100
"""What a message counts beside its payload. docs/clients.md names it."""


class Feed:
    """A queue between the connection and the program.

    Args:
        wanted: the arguments of the subscription.
        goes_on: whether the program is told of a gap, and so can go on after an overflow.
        begins_with_gap: whether messages may be missing before the first one.

    Attributes:
        dropped: how many messages had no room.
        unsubscribe: lets the node end the subscription.
        confirm: lets the node send so many bytes more.
        log: calls a function that logs.
        has_begun: whether a node has ever accepted the subscription.
    """

    def __init__(self, wanted: "Wanted", *, goes_on: bool, begins_with_gap: bool = False) -> None:
        self.dropped = 0
        self.unsubscribe: Callable[[], None] = _do_nothing
        self.confirm: Callable[[int], None] = _do_nothing
        self.log: Callable[[Callable[[], object]], object] = lambda write: write()
        self.has_begun = False
        self.waiters: Waiters = set()
        self._wanted = wanted
        self._since_ms = wanted.since_ms
        self._goes_on = goes_on
        # None stands for a gap.
        self._queue: deque[Message | None] = deque()
        self._bytes = 0
        self._unconfirmed = 0
        self._error: PlumtreeError | None = None
        self._is_closed = False
        self._is_interrupted = begins_with_gap
        self._drops = DropLog(wanted.topic)

    def fields(self) -> dict[str, Any]:
        """Return the fields of the call that makes the subscription."""
        wanted = self._wanted
        fields: dict[str, Any] = {"own": wanted.own, "topics": None}
        if wanted.topic is not None:
            topics = [wanted.topic] if isinstance(wanted.topic, str) else wanted.topic
            fields["topics"] = [each for each in topics if not isinstance(each, Topic)]
            fields["literal_topics"] = [each for each in topics if isinstance(each, Topic)]
        if wanted.is_ordered:
            fields["order"] = "fifo"
        elif self._goes_on:
            fields["gaps"] = True
        if wanted.name:
            fields |= {"ack": "manual", "name": wanted.name}
        if self._since_ms is not None:
            fields["since"] = self._since_ms / 1000
        if wanted.is_stored:
            fields["window"] = WINDOW_BYTES
        return fields

    @property
    def wanted(self) -> "Wanted":
        """The arguments for a subscription that follows this one, without a `since` that is used
        up.
        """
        return attrs.evolve(self._wanted, since_ms=self._since_ms)

    @property
    def pending(self) -> int:
        """How many messages wait for the program."""
        return len(self._queue)

    @property
    def is_open(self) -> bool:
        """Whether more messages may come."""
        return not self._is_closed

    def take_frames(self, frames: deque[Frame], ack_of: Callable[[int], Any]) -> None:
        """Remove `frames`, and add their messages and gaps. ack_of: makes the `ack` of a place."""
        messages = []
        while frames:
            fields, payload = frames.popleft()
            about = fields.get("message")
            ack = ack_of(about["place"]) if about and "place" in about else None
            messages.append(read_message(about, payload, ack) if about else None)
        self.take(messages)

    def take(self, messages: "Sequence[Message | None]") -> None:
        """Add messages, and None for a gap."""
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
        wanted = self._wanted
        return (
            not self._queue
            or wanted.is_stored
            or (len(self._queue) < wanted.buffer and self._bytes + size <= wanted.buffer_bytes)
        )

    def _overflow(self, message: "Message") -> bool:
        """Do what `when_full` says. Return whether the subscription goes on."""
        how, size = self._wanted.when_full, len(message.payload)
        if how == "drop_newest":
            self.dropped += 1
            self._add_gap()
            self._tell_dropped()
        elif how == "drop_oldest":
            while not self._has_room(size):
                self._drop_first()
            if self._goes_on and (not self._queue or self._queue[0] is not None):
                self._queue.appendleft(None)
            self._queue.append(message)
            self._bytes += size
            self._tell_dropped()
        elif self._goes_on:
            # All of them are old news to a program that reads its data anew at the gap.
            self.dropped += 1 + sum(each is not None for each in self._queue)
            self._queue.clear()
            self._bytes = 0
            self._add_gap()
        else:
            self.dropped += 1
            self.end(
                LocalProtocolError(
                    f"this subscription fell more than {self._wanted.buffer} messages, or "
                    f"{self._wanted.buffer_bytes} bytes, behind and was ended; read faster, "
                    "subscribe with a larger buffer= or buffer_bytes=, or pass on_gap= to go on"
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
        self._queue = deque(each for each in self._queue if each is None or not is_stale(each))
        self._bytes = sum(len(each.payload) for each in self._queue if each is not None)

    def interrupt(self) -> None:
        """Note that the connection has ended."""
        self.unsubscribe = self.confirm = _do_nothing
        self._unconfirmed = 0
        self._is_interrupted = True

    def resume(self) -> None:
        """Note that the node has the subscription, and that messages may be missing before this.

        Not earlier: what the program reads anew at a gap must not be older than the subscription.
        """
        # What `since` asked for has been read, or is lost.
        self._since_ms, self.has_begun = None, True
        if self._is_interrupted:
            self._is_interrupted = False
            self._add_gap()
        wake(self.waiters)

    def _add_gap(self) -> None:
        if self._goes_on and not (self._queue and self._queue[-1] is None):
            self._queue.append(None)

    def end(self, error: PlumtreeError | None = None) -> None:
        """Take no more messages. The program can still read those that are here."""
        if not self._is_closed:
            self._is_closed, self._error = True, error
            self.unsubscribe()
            wake(self.waiters)

    def is_over(self) -> bool:
        """Whether nothing more will come. Raises the error that ended the subscription."""
        if self._error is not None:
            raise self._error.with_traceback(None)
        return self._is_closed

    def pop(self) -> "Message | None":
        """Remove the next message, or None for a gap."""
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
    """There is no connection."""
