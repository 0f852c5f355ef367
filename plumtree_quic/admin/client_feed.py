"""Forwards a subscription's messages to a client on the node's Unix socket, with flow control.

Broadcasts from local clients are sent under the node's ID, so a client's own messages are
recognized by their sequence numbers. They are echoed back only if the client asks for that.
"""

import asyncio
from collections import OrderedDict
from collections.abc import Awaitable, Callable
from typing import Any

from plumtree_quic.api.message import Gap
from plumtree_quic.client.protocol.frames import FrameWriter, pack
from plumtree_quic.client.protocol.subscription_queue import MESSAGE_OVERHEAD_BYTES
from plumtree_quic.errors import ConfigError, LocalProtocolError
from plumtree_quic.intervals import Intervals
from plumtree_quic.node import Message, Node
from plumtree_quic.node.node import lifecycle_of
from plumtree_quic.node.pubsub.subscription import GapReached, OrderedSubscription, Subscription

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


class Forwarder:
    """Forwards one subscription to a client.

    Args:
        number: the ID of the client's subscribe call. Every frame sent to the client carries it.
        own: whether the client also wants its own broadcasts.
        window: the flow control window (bytes sent but not yet read), or None for no limit.
    """

    def __init__(
        self,
        node: Node,
        writer: FrameWriter,
        number: int,
        messages: Subscription | OrderedSubscription,
        *,
        own: bool,
        window: int | None,
    ) -> None:
        self._node = node
        self._writer = writer
        self._call_number = number
        self._subscription = messages
        self._include_own = own
        # Sequence numbers of the client's own broadcasts that have not reached this subscription.
        self._pending_echoes = Intervals()
        self._window_bytes = window
        self._unread_bytes = 0
        self._credit_received = asyncio.Event()
        self._is_draining = False
        self._last_ack_id = 0
        self._ack_callbacks: OrderedDict[int, Callable[[], Awaitable[None]]] = OrderedDict()

    def on_published(self, topic: str, first_seq: int, last_seq: int) -> None:
        """Record the sequence numbers of the client's own broadcasts, to suppress their echoes."""
        if not self._include_own and self._subscription.matches(topic):
            self._pending_echoes.add(first_seq, last_seq)
            if len(self._pending_echoes) > _MAX_ECHO_RANGES:
                oldest_seq = self._pending_echoes.lowest
                self._pending_echoes.remove(oldest_seq, self._pending_echoes.end_of(oldest_seq))

    def on_bytes_read(self, size: int) -> None:
        """Record that the client has read `size` bytes, which reopens the window."""
        self._unread_bytes -= size
        self._credit_received.set()

    @property
    def unacked_count(self) -> int:
        """The number of messages that the client has not acknowledged yet."""
        return len(self._ack_callbacks)

    def stop_durable_delivery(self) -> None:
        """Stop sending messages that need an ack. They are redelivered after the node restarts."""
        self._is_draining = True

    async def acknowledge(self, ack_id: object) -> None:
        """Acknowledge a message and wait until the ack is durable."""
        ack = self._ack_callbacks.pop(ack_id, None) if isinstance(ack_id, int) else None
        if ack is None:
            raise LocalProtocolError(
                f"no message with ack ID {ack_id!r:.40} is awaiting ack(): it was already "
                f"acknowledged, or is older than the last {MAX_UNACKED_MESSAGES} and will be "
                "redelivered"
            )
        await ack()

    async def run(self) -> None:
        """Send messages until the subscription ends.

        Raises:
            ConnectionError: the client disconnected.
            PlumtreeError: the client or the node was too slow.
        """
        has_ended = False
        while not has_ended:
            while not self._may_send:
                self._credit_received.clear()
                await self._credit_received.wait()
            frames, has_ended = await self._next_frames()
            if frames:
                await self._send(b"".join(frames))
            await asyncio.sleep(0)

    async def _send(self, frames: bytes) -> None:
        """Write `frames` once the socket is writable. Fail if the subscription closes first."""
        while not self._writer.is_writable:
            try:
                async with asyncio.timeout(_CLOSE_CHECK_INTERVAL_S):
                    await self._writer.wait_writable()
            except TimeoutError:
                if not self._subscription.is_open:
                    raise LocalProtocolError("subscription closed: the client stopped reading")
        self._writer.write(frames)

    @property
    def _may_send(self) -> bool:
        # Shutdown stops only durable subscriptions. A nonzero ack ID shows that this is one.
        if self._is_draining and self._last_ack_id:
            return False
        return self._window_bytes is None or self._unread_bytes < self._window_bytes

    async def _next_frames(self) -> tuple[list[bytes], bool]:
        """Return (frames, whether the subscription has ended). Waits if no message is pending."""
        subscription = self._subscription
        size = 0
        frames: list[bytes] = []
        while size < _BATCH_BYTES and self._may_send and (subscription.pending or not frames):
            try:
                item = await anext(subscription)
                # Check again, because the node may have started to shut down while we waited.
                frame = self._encode(item) if self._may_send else b""
            except StopAsyncIteration:
                return frames, True
            except GapReached:
                frame = pack({"number": self._call_number, "gap": True})
            if frame:
                frames.append(frame)
                size += len(frame)
        return frames, False

    def close(self) -> None:
        """Close the node's subscription."""
        self._subscription.close()

    def _encode(self, item: Message | Gap) -> bytes:
        """Encode an item for the client. Returns b"" for a suppressed echo."""
        if isinstance(item, Gap):
            return pack({"number": self._call_number, "gap": True})
        if self._pending_echoes and self._is_echo(item):
            self._pending_echoes.remove(item.seq, item.seq)
            if item._acknowledge is not None:
                item.ack()  # otherwise the durable subscription would redeliver it
            return b""
        fields: dict[str, Any] = {
            "origin": item.origin,
            "epoch": item.epoch,
            "seq": item.seq,
            "topic": item.topic,
            "hops": item.hops,
        }
        if item._headers:
            fields["headers"] = dict(item.headers)
        if item.trace is not None:
            fields["trace"] = item.trace
        if item.redelivered:
            fields["redelivered"] = True
        if item._acknowledge is not None:
            self._last_ack_id = fields["place"] = self._last_ack_id + 1  # "place" is the ack ID
            self._ack_callbacks[self._last_ack_id] = item._acknowledge
            if len(self._ack_callbacks) > MAX_UNACKED_MESSAGES:
                self._ack_callbacks.popitem(last=False)
        self._unread_bytes += len(item.payload) + MESSAGE_OVERHEAD_BYTES
        return pack({"number": self._call_number, "message": fields}, item.payload)

    def _is_echo(self, message: Message) -> bool:
        seq = message.seq
        if message.origin != self._node.id or not self._pending_echoes.covers(seq, seq):
            return False
        driver = lifecycle_of(self._node).state.started_driver
        # Sequence numbers restart in each epoch, so the epoch must match too.
        return driver is not None and driver.epoch == message.epoch


def parse_window(window: object) -> int | None:
    """Validate the `window` field of a subscribe call."""
    if window is None or (type(window) is int and window > 0):
        return window
    raise ConfigError(f"window is {window!r:.40}: must be a positive number of bytes")
