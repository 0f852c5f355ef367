"""Sends the messages of one subscription to a program, no faster than the program reads them."""

import asyncio
from collections import OrderedDict
from collections.abc import Awaitable, Callable
from typing import Any

from plumtree_quic.client.feed import MESSAGE_BYTES
from plumtree_quic.client.frames import FrameWriter, pack
from plumtree_quic.errors import ConfigError, LocalProtocolError
from plumtree_quic.intervals import Intervals
from plumtree_quic.node import Gap, Message, Node, OrderedSubscription, Subscription
from plumtree_quic.node.node import driver_of
from plumtree_quic.node.pubsub.subscription import AtGap

ACKS_MAX = 16_384
"""How many messages of a subscription may wait for their acknowledgement."""
# Runs of the program's own broadcasts that are still to come here. When there are more, the program
# gets the oldest ones back.
_SENT_MAX = 65_536
# How often the node looks whether a subscription has ended whose program reads nothing.
_LOOK_S = 1.0
# So much leaves together.
_SOME_BYTES = 64 << 10


class Forwarder:
    """One subscription of a program.

    Args:
        number: that of the call that made the subscription.
        messages: the node's subscription.
        own: whether the program wants its own broadcasts, too.
        window: how many bytes may leave before the program has read them; None: any.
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
        self._number = number
        self._messages = messages
        self._own = own
        # The program's own broadcasts that have yet to come here.
        self._sent = Intervals()
        self._window = window
        self._unread = 0
        self._has_read = asyncio.Event()
        self._is_stopped = False
        self._places = 0
        self._acks: OrderedDict[int, Callable[[], Awaitable[None]]] = OrderedDict()

    def note_sent(self, topic: str, first: int, last: int) -> None:
        """The program has broadcast these messages, and they are not here yet."""
        if not self._own and self._messages.wants(topic):
            self._sent.add(first, last)
            if len(self._sent) > _SENT_MAX:
                self._sent.remove(self._sent.lowest, self._sent.end_of(self._sent.lowest))

    def note_read(self, size: int) -> None:
        """The program has read so many bytes."""
        self._unread -= size
        self._has_read.set()

    @property
    def unacknowledged(self) -> int:
        """How many messages the program has yet to acknowledge."""
        return len(self._acks)

    def stop(self) -> None:
        """Send no more messages that need an ack. They stay in the store for the next node."""
        self._is_stopped = True

    async def acknowledge(self, place: object) -> None:
        """Acknowledge a message, and wait until that is safe."""
        if (ack := self._acks.pop(place, None) if isinstance(place, int) else None) is None:
            raise LocalProtocolError(
                f"place {place!r:.40} stands for no message that waits for ack(): it was "
                f"acknowledged, or is older than the last {ACKS_MAX}. Such a message comes again"
            )
        await ack()

    async def run(self) -> None:
        """Send messages until the subscription ends.

        Raises:
            ConnectionError: the program has gone.
            PlumtreeError: the program, or the node, was too slow.
        """
        is_over = False
        while not is_over:
            while not self._may_send:
                self._has_read.clear()
                await self._has_read.wait()
            frames, is_over = await self._next_frames()
            if frames:
                await self._send(b"".join(frames))
            # Then it is the turn of others.
            await asyncio.sleep(0)

    async def _send(self, frames: bytes) -> None:
        """Send these when the program has read enough. If it does not, the subscription ends."""
        while not self._writer.has_room:
            try:
                async with asyncio.timeout(_LOOK_S):
                    await self._writer.room()
            except TimeoutError:
                if not self._messages.is_open:
                    raise LocalProtocolError("its subscription has ended, because it reads nothing")
        self._writer.write(frames)

    @property
    def _may_send(self) -> bool:
        if self._is_stopped and self._places:
            return False
        return self._window is None or self._unread < self._window

    async def _next_frames(self) -> tuple[list[bytes], bool]:
        """Return the messages that are here, or the next one, and whether these were the last."""
        messages, size = self._messages, 0
        frames: list[bytes] = []
        while size < _SOME_BYTES and self._may_send and (messages.pending or not frames):
            try:
                item = await anext(messages)
                frame = self._frame(item) if self._may_send else b""  # `stop` may have come
            except StopAsyncIteration:
                return frames, True
            except AtGap:
                frame = pack({"number": self._number, "gap": True})
            if frame:
                frames.append(frame)
                size += len(frame)
        return frames, False

    def close(self) -> None:
        """End the node's subscription."""
        self._messages.close()

    def _frame(self, item: Message | Gap) -> bytes:
        """Return what the program gets, or nothing for a message of its own."""
        if isinstance(item, Gap):
            return pack({"number": self._number, "gap": True})
        if self._sent and self._is_own(item):
            self._sent.remove(item.seq, item.seq)
            if item._acknowledge is not None:
                item.ack()  # or it would come again to the next subscription of this name
            return b""
        about: dict[str, Any] = {
            "origin": item.origin,
            "epoch": item.epoch,
            "seq": item.seq,
            "topic": item.topic,
            "hops": item.hops,
        }
        if item._headers:
            about["headers"] = dict(item.headers)
        if item.trace is not None:
            about["trace"] = item.trace
        if item.redelivered:
            about["redelivered"] = True
        if item._acknowledge is not None:
            self._places = about["place"] = self._places + 1
            self._acks[self._places] = item._acknowledge
            if len(self._acks) > ACKS_MAX:
                self._acks.popitem(last=False)
        self._unread += len(item.payload) + MESSAGE_BYTES
        return pack({"number": self._number, "message": about}, item.payload)

    def _is_own(self, message: Message) -> bool:
        if message.origin != self._node.id or not self._sent.covers(message.seq, message.seq):
            return False
        driver = driver_of(self._node)
        # A store has messages of earlier starts, too.
        return driver is not None and driver.author.epoch == message.epoch


def read_window(window: object) -> int | None:
    """Check the field `window` of a subscription."""
    if window is None or (type(window) is int and window > 0):
        return window
    raise ConfigError(f"window is {window!r:.40}: must be bytes, 1 or more")
