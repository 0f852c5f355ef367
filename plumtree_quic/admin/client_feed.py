"""Forwards a subscription's messages to a client on the node's Unix socket, with flow control.

Broadcasts from local clients are sent under the node's ID, so a client's own messages are
recognized by their sequence numbers. They are echoed back only if the client asks for that.
"""

import asyncio
import contextlib
import math
from collections import OrderedDict, deque
from collections.abc import Awaitable, Callable
from typing import TypeGuard

from plumtree_quic.api.message import Gap
from plumtree_quic.api.subscribe import MAX_SUBSCRIPTION_BYTES, MAX_SUBSCRIPTION_MESSAGES
from plumtree_quic.client.protocol.decoding import message_fields
from plumtree_quic.client.protocol.frames import FrameWriter, pack
from plumtree_quic.client.protocol.subscription_queue import MESSAGE_OVERHEAD_BYTES
from plumtree_quic.errors import ConfigError, LocalProtocolError, PlumtreeError
from plumtree_quic.ids import MessageId, NodeId
from plumtree_quic.intervals import Intervals
from plumtree_quic.node import Message, Node
from plumtree_quic.node.node import runtime_of
from plumtree_quic.pubsub.subscription import (
    AnySubscription,
    GapReached,
    buffer_of,
    buffered_messages,
    disable_yielding,
    put_back,
)

# Per subscription. Beyond this limit, the oldest unacknowledged messages can no longer be
# acknowledged, and will be redelivered.
MAX_UNACKED_MESSAGES = 16_384
# The maximum number of sequence number ranges to track for echo suppression. Beyond this, the
# client's oldest broadcasts are echoed back to it.
_MAX_ECHO_RANGES = 65_536
# How often to check whether the subscription has closed while the client is not reading.
_CLOSE_CHECK_INTERVAL_S = 1.0
# Messages are written in batches of about this size.
_BATCH_BYTES = 64 << 10
_BATCH_MESSAGES = 1_024  # suppressed echoes take time, but no space
# A stopping node may exceed a client's credit by a full buffer. Messages are safest in the client,
# because the next process cannot fetch those that this node published, or that have expired.
_DRAIN_OVERDRAFT_BYTES = MAX_SUBSCRIPTION_BYTES + MAX_SUBSCRIPTION_MESSAGES * MESSAGE_OVERHEAD_BYTES
# A large message can exceed the credit by far. Until that is repaid, a client that reads still gets
# one message each time, up to this debt, because backpressure would otherwise take it for hung.
_PROGRESS_OVERDRAFT_BYTES = 64 << 20
_MAX_RESUME_ID_LENGTH = 64

GAP = Gap(NodeId(""), 0, 0, 0)
"""Stands for any gap that is put back. Unlike a gap marker, it suits every kind of subscription."""


class _ClientNotReading(PlumtreeError):
    """A subscription has closed, and its client cannot be told because its socket is full."""


class Forwarder:
    """Forwards one subscription to a client.

    Args:
        number: the ID of the client's subscribe call. Every frame sent to the client carries it.
        own: whether the client also wants its own broadcasts.
        window: for a store-backed subscription, how many bytes may be sent but not yet read.
        credit: for any other, how many bytes may be sent before the client reads. Without either,
            only the socket limits the rate.
        reports_backlog: whether a backlog counts as lost when the client closes the subscription.
        is_resumable: whether the client has sent a `resume_id`.
        transit_bytes: how much the socket can hold, if the client may call `pause`.

    Attributes:
        pending_echoes: the sequence numbers of the client's own broadcasts that have not reached
            this subscription.
        is_stopped: whether the remaining messages stay in the buffer for the node's next process.
    """

    def __init__(
        self,
        node: Node,
        writer: FrameWriter,
        number: int,
        messages: AnySubscription,
        *,
        own: bool,
        window: int | None,
        credit: int | None,
        reports_backlog: bool,
        is_resumable: bool,
        transit_bytes: int,
    ) -> None:
        disable_yielding(messages)  # `run` yields between batches
        self._node = node
        self._writer = writer
        self._call_number = number
        self.subscription = messages
        self._include_own = own
        self.pending_echoes = Intervals()
        self.has_credit = credit is not None
        self._credit_bytes = (window or math.inf) if credit is None else credit
        self._is_owed_message = False
        self._reports_backlog = reports_backlog
        self._is_closed = False
        # The batches that the client may not have received in full. Each has its position in the
        # output, and its items with the offsets at which their frames end.
        self._batches: deque[tuple[int, list[tuple[int, Message | Gap]]]] = deque()
        self.transit_bytes = transit_bytes
        self._forgotten_position = 0
        self.is_resumable = is_resumable
        self.is_stopped = False
        self._credit_received = asyncio.Event()
        self._is_draining = False
        self._last_ack_id = 0
        self._ack_callbacks: OrderedDict[int, Callable[[], Awaitable[None]]] = OrderedDict()

    def on_published(self, topic: str, first_seq: int, last_seq: int) -> None:
        """Record the sequence numbers of the client's own broadcasts, to suppress their echoes."""
        if not self._include_own and self.subscription.matches(topic):
            self.pending_echoes.add(first_seq, last_seq)
            if len(self.pending_echoes) > _MAX_ECHO_RANGES:
                oldest_seq = self.pending_echoes.lowest
                self.pending_echoes.remove(oldest_seq, self.pending_echoes.end_of(oldest_seq))

    def on_bytes_read(self, size: int) -> None:
        """Record that the client has read `size` bytes, which reopens the window."""
        self._credit_bytes += size
        self._is_owed_message = self.has_credit and self._credit_bytes > -_PROGRESS_OVERDRAFT_BYTES
        self._credit_received.set()

    @property
    def unacked_count(self) -> int:
        """The number of messages that the client has not acknowledged yet."""
        return len(self._ack_callbacks)

    def drain(self) -> bool:
        """Send the backlog, unless it needs acks. Return whether messages or acks are outstanding.

        Messages that need an ack are redelivered after the node restarts.
        """
        self._is_draining = True
        self._credit_received.set()
        has_backlog = self._may_send and self.subscription.pending
        has_unsent = self._batches and self._end_of(-1) > self._writer.sent_position
        return bool(has_backlog or has_unsent or self._ack_callbacks)

    def stop(self) -> bool:
        """Stop sending, and return the messages that the socket has not accepted to the buffer.

        Returns whether there were any. The caller must then abort the connection.
        """
        self.is_stopped = True
        unsent = self._take_after(self._writer.sent_position)
        put_back(self.subscription, unsent)
        if self.transit_bytes:
            # The next process must not fetch messages for which it has only a client's word.
            returned = filter(_is_returned, buffered_messages(self.subscription))
            self._abandon(sum(map(self.is_needed, returned)))
            buffer_of(self.subscription).discard(_is_returned)
        return bool(unsent)

    def pause(self, received_bytes: int) -> None:
        """Stop sending for good, and take back what follows the client's last received byte."""
        self._credit_bytes = -math.inf
        self._is_owed_message = False
        items = self._take_after(received_bytes)
        if self.is_stopped:
            self._abandon(sum(map(self.is_needed, items)))
            return
        if received_bytes < self._forgotten_position:  # the socket held more than it should
            self._forgotten_position = 0
            self._abandon(1)
            items.insert(0, GAP)
        put_back(self.subscription, items)

    def _take_after(self, position: int) -> list[Message | Gap]:
        """Remove and return the written items whose frames end after a position in the output."""
        items: list[Message | Gap] = []
        while self._batches and self._end_of(-1) > position:
            _, written = self._batches[-1]
            items.append(written.pop()[1])
            if not written:
                self._batches.pop()
        return items[::-1]

    def _end_of(self, batch_index: int) -> int:
        start, written = self._batches[batch_index]
        return start + written[-1][0]

    async def acknowledge(self, ack_ids: list[object]) -> None:
        """Acknowledge messages and wait until the acks are durable.

        An unknown ID raises LocalProtocolError, but does not keep the others from taking effect.
        """
        writes = []
        unknown_ids = []
        for ack_id in ack_ids:
            if isinstance(ack_id, int) and ack_id in self._ack_callbacks:
                writes.append(self._ack_callbacks.pop(ack_id)())
            else:
                unknown_ids.append(ack_id)
        for write in writes:
            await write
        if unknown_ids:
            raise LocalProtocolError(
                f"no message with ack ID {unknown_ids[0]!r:.40} is awaiting ack(): it was already "
                f"acknowledged, or is older than the last {MAX_UNACKED_MESSAGES} and will be "
                "redelivered"
            )

    async def run(self) -> None:
        """Send messages until the subscription ends.

        Raises:
            ConnectionError: the client disconnected.
            PlumtreeError: the client or the node was too slow.
        """
        with contextlib.suppress(StopAsyncIteration):
            while True:
                while not self._may_send:
                    self._credit_received.clear()
                    await self._credit_received.wait()
                await self._wait_writable()
                await self._send_batch()
                await asyncio.sleep(0)

    async def _wait_writable(self) -> None:
        """Wait until the socket is writable. Fail if the subscription closes first."""
        while not self._writer.is_writable:
            try:
                async with asyncio.timeout(_CLOSE_CHECK_INTERVAL_S):
                    await self._writer.wait_writable()
            except TimeoutError:
                if not self.subscription.is_open:
                    raise _ClientNotReading("subscription closed: the client stopped reading")

    @property
    def _may_send(self) -> bool:
        # A drain stops only durable subscriptions. A nonzero ack ID shows that this is one.
        if self.is_stopped or (self._is_draining and self._last_ack_id):
            return False
        overdraft_bytes = _DRAIN_OVERDRAFT_BYTES if self._is_draining and self.has_credit else 0
        return self._credit_bytes + overdraft_bytes > 0 or self._is_owed_message

    async def _send_batch(self) -> None:
        """Wait for a message, and write it with those behind it.

        Only the first read can suspend, so a message is always either buffered or written.
        """
        subscription = self.subscription
        size = 0
        frames: list[bytes] = []
        written: list[tuple[int, Message | Gap]] = []
        for _ in range(_BATCH_MESSAGES):
            try:
                item = await anext(subscription)
            except GapReached:
                item = GAP
            if not self._may_send:  # the node or the client has started to stop while we waited
                put_back(subscription, [item])
                return
            if frame := self._encode(item):
                frames.append(frame)
                size += len(frame)
                written.append((size, item))
            if size >= _BATCH_BYTES or not (subscription.pending and self._may_send):
                break
        if frames:
            self._forget_sent()
            self._batches.append((self._writer.position, written))
            self._writer.write(b"".join(frames))

    def _forget_sent(self) -> None:
        received_position = self._writer.sent_position - self.transit_bytes
        while self._batches and (end := self._end_of(0)) <= received_position:
            if self._writer.is_closed:
                return  # what it has discarded counts as sent
            self._forgotten_position = end
            self._batches.popleft()

    def sent_ids(self, *, since: float) -> set[MessageId]:
        """Return those of the most recently sent messages that reached the node `since` then."""
        items = (item for _, written in self._batches for _, item in written)
        messages = (item for item in items if isinstance(item, Message) and not _is_returned(item))
        return {each.id for each in messages if each.received_at >= since}

    def is_needed(self, item: Message | Gap) -> TypeGuard[Message]:
        """Whether dropping an item is a loss. `on_gap` makes up for one that never started."""
        return isinstance(item, Message) and (self._reports_backlog or item.redelivered)

    def count_backlog(self, before: float = math.inf) -> int:
        """Return how many buffered messages that arrived `before` then a close would lose."""
        backlog = filter(self.is_needed, buffered_messages(self.subscription))
        return sum(each.received_at < before and not self._is_echo(each) for each in backlog)

    def close(self) -> None:
        """Close the node's subscription, and count a subscriber's backlog as lost."""
        self.subscription.close()
        is_subscriber = self._reports_backlog or self.transit_bytes
        if is_subscriber and not (self.is_stopped or self._is_closed):
            self._abandon(self.count_backlog())
        self._is_closed = True

    def _abandon(self, count: int) -> None:
        runtime_of(self._node).subscribers.failures.messages_abandoned += count

    def _encode(self, item: Message | Gap) -> bytes:
        """Encode an item. Returns b"" for a suppressed echo."""
        if not isinstance(item, Message):
            return pack({"number": self._call_number, "gap": True})
        if self.pending_echoes and self._is_echo(item):
            self.pending_echoes.remove(item.seq, item.seq)
            if item._acknowledge is not None:
                item.ack()  # otherwise the durable subscription would redeliver it
            return b""
        fields = message_fields(item)
        if item._acknowledge is not None:
            self._last_ack_id = fields["place"] = self._last_ack_id + 1  # "place" is the ack ID
            self._ack_callbacks[self._last_ack_id] = item._acknowledge
            if len(self._ack_callbacks) > MAX_UNACKED_MESSAGES:
                self._ack_callbacks.popitem(last=False)
        self._is_owed_message = False
        self._credit_bytes -= len(item.payload) + MESSAGE_OVERHEAD_BYTES
        return pack({"number": self._call_number, "message": fields}, item.payload)

    def _is_echo(self, message: Message) -> bool:
        seq = message.seq
        if message.origin != self._node.id or not self.pending_echoes.covers(seq, seq):
            return False
        driver = runtime_of(self._node).state.started_driver
        # Sequence numbers restart in each epoch, so the epoch must match too.
        return driver is not None and driver.epoch == message.epoch


def _is_returned(item: object) -> bool:
    """Whether a message was rebuilt from a client's `return`, rather than from a signed bundle."""
    return isinstance(item, Message) and item._audience is None


def parse_window(window: object) -> int | None:
    """Validate the `window` field of a subscribe call."""
    if window is None or (type(window) is int and window > 0):
        return window
    raise ConfigError(f"window is {window!r:.40}: must be a positive number of bytes")


def parse_credit(credit: object) -> int | None:
    """Validate the `credit` field of a subscribe call."""
    if credit is None or type(credit) is int:
        return credit
    raise ConfigError(f"credit is {credit!r:.40}: must be a number of bytes")


def parse_resume_id(resume_id: object) -> str:
    """Validate the `resume_id` field of a subscribe call."""
    is_text = isinstance(resume_id, str) and resume_id.isascii()
    if is_text and len(text := str(resume_id)) <= _MAX_RESUME_ID_LENGTH:
        return text
    raise ConfigError(
        f"resume_id is {resume_id!r:.40}: must be up to {_MAX_RESUME_ID_LENGTH} ASCII characters"
    )
