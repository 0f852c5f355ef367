"""Keeps what the application broadcasts before the node has joined, and sends it afterwards."""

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
    """The early broadcasts of one node.

    Members that a node meets later may take its former messages for old ones, and not ask for them.

    Args:
        me: the node.
        messages_max: how many messages are kept. Later ones wait until `is_over`.
        running: returns the driver, or raises when the node does not run.

    Attributes:
        is_over: set when the last of them has left, or never will.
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
        """Keep these messages. Return None if they have to wait: there are too many, or one of them
        takes more than one bundle.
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
        # The node numbers its messages from 1, and sends no others before these.
        receipt = receipt_of(self._me, epoch, first, last, self._running)
        self._kept.append(_Kept(payloads, topic, trace, headers, receipt))
        return receipt

    @property
    def waiting(self) -> int:
        """How many messages have yet to leave."""
        return sum(len(each.payloads) for each in self._kept)

    async def send(self) -> None:
        """Send all of them, in order."""
        self._is_sending = True
        while self._kept:
            await self._send(self._kept[0])
            self._kept.popleft()

    async def _send(self, kept: _Kept) -> None:
        driver, at = self._running(), 0
        # The epoch may have risen when the node met members that knew it.
        renumber(kept.receipt, driver.author.epoch)
        while at < len(kept.payloads):
            if not driver.publisher.has_room:
                await driver.publisher.wait_for_room()
                self._running()
            some = kept.payloads[at : at + wire.BUNDLE_MESSAGES_MAX]
            _, taken, full = driver.publisher.accept(kept.topic, some, kept.trace, kept.headers)
            at += taken
            if full:
                await asyncio.sleep(0)
