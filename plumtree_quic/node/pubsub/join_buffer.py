"""Buffers broadcasts until the node has joined the cluster, then sends them."""

import asyncio
from collections import deque
from collections.abc import Callable, Sequence

import attrs

from plumtree_quic import wire
from plumtree_quic.driver.driver import Driver
from plumtree_quic.ids import NodeId
from plumtree_quic.node.pubsub.receipt import Receipt, receipt_of, renumber


@attrs.frozen
class _Kept:
    payloads: Sequence[bytes]
    topic: str
    trace: bytes
    headers: bytes = attrs.field(repr=False)
    receipt: Receipt


@attrs.define(eq=False)
class Early:
    """Holds the broadcasts that a node accepts before it has joined.

    If they were sent right away, members discovered later could treat them as history and never
    request them.

    Args:
        me: the local node.
        messages_max: the buffer's capacity. Further broadcasts wait for `done`.
        running_driver: returns the driver, or raises if the node is not running.

    Attributes:
        done: set once the buffer has been flushed or abandoned.
    """

    _me: NodeId
    _messages_max: int
    _running: Callable[[], Driver]
    is_over: asyncio.Event = attrs.field(factory=asyncio.Event)
    _kept: deque[_Kept] = attrs.field(factory=deque)
    _count: int = 0
    _is_sending: bool = False

    def keep(
        self, payloads: Sequence[bytes], topic: str, trace: bytes, headers: bytes
    ) -> Receipt | None:
        """Buffer messages and return their receipt, or None if the caller must wait for `done`.

        The caller must wait if the buffer is full or being flushed, or if a payload needs chunking.
        """
        first, last = self._count + 1, self._count + len(payloads)
        if (
            self._is_sending
            or last > self._messages_max
            or max(map(len, payloads)) > wire.PAYLOAD_BYTES_MAX
        ):
            return None
        self._count = last
        epoch = self._running().author.epoch
        # Sequence numbers start at 1, and nothing is sent ahead of the buffered messages.
        receipt = receipt_of(self._me, epoch, first, last, self._running)
        self._kept.append(_Kept(payloads, topic, trace, headers, receipt))
        return receipt

    @property
    def waiting(self) -> int:
        """The number of buffered messages."""
        return sum(len(entry.payloads) for entry in self._kept)

    async def send(self) -> None:
        """Send all buffered messages in order."""
        self._is_sending = True
        while self._kept:
            await self._send(self._kept[0])
            self._kept.popleft()

    async def _send(self, entry: _Kept) -> None:
        driver, index = self._running(), 0
        # The epoch may have increased if a member remembered an earlier run of this node.
        renumber(entry.receipt, driver.author.epoch)
        while index < len(entry.payloads):
            if not driver.publisher.has_room:
                await driver.publisher.wait_for_room()
                self._running()
            batch = entry.payloads[index : index + wire.BUNDLE_MESSAGES_MAX]
            _, count, is_full = driver.publisher.accept(
                entry.topic, batch, entry.trace, entry.headers
            )
            index += count
            if is_full:
                await asyncio.sleep(0)
