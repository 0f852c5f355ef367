"""Buffers broadcasts until the node has joined the cluster, then sends them."""

import asyncio
from collections import deque
from collections.abc import Sequence

import attrs

from plumtree_quic import structs, wire
from plumtree_quic.config import PlumtreeConfig
from plumtree_quic.driver.publish.publisher import Publisher
from plumtree_quic.messages.keys import Provenance
from plumtree_quic.proto.flow.window import INITIAL_BYTES
from plumtree_quic.pubsub.receipt import Receipt, make_receipt, update_epoch
from plumtree_quic.runtime.state import NodeState


@structs.frozen
class _BufferedBroadcast:
    payloads: Sequence[bytes]
    topic: str
    trace_context: bytes
    headers: bytes = attrs.field(repr=False)
    provenance: Provenance | None
    receipt: Receipt


@attrs.define(eq=False, repr=False)
class JoinBuffer:
    """Holds the broadcasts that a node accepts before it has joined.

    If they were sent right away, a member that this node has not discovered yet could later assume
    that they were sent before that member joined, and never request them.

    Attributes:
        closed: set once the buffer accepts no more messages, because it is flushed or abandoned.
        done: set once the buffer has been flushed or abandoned.
        seed_wait_over: set with `closed`, or earlier if the seeds are too slow to wait for.
        sent_through: the sequence number of the last message that has left the buffer.
    """

    _state: NodeState
    _publisher: Publisher
    _config: PlumtreeConfig
    closed: asyncio.Event = attrs.field(factory=asyncio.Event)
    done: asyncio.Event = attrs.field(factory=asyncio.Event)
    seed_wait_over: asyncio.Event = attrs.field(factory=asyncio.Event)
    sent_through: int = 0
    _entries: deque[_BufferedBroadcast] = attrs.field(factory=deque)
    _count: int = 0
    _size_bytes: int = 0

    def add(
        self,
        payloads: Sequence[bytes],
        topic: str,
        trace_context: bytes,
        headers: bytes,
        provenance: Provenance | None = None,
    ) -> Receipt | None:
        """Buffer messages and return their receipt, or None if the caller must wait for `done`.

        It must wait if the buffer is full or being flushed, or if a payload must be split up.
        """
        first_seq = self._count + 1
        last_seq = self._count + len(payloads)
        # Use the lower limit for any topic, because it may be private by the time of the flush.
        needs_chunking = max(map(len, payloads)) > wire.MAX_SEALED_PAYLOAD_BYTES
        max_messages = self._config.message_cache_max_size or self._config.join_buffer_size
        if self.closed.is_set() or last_seq > max_messages or needs_chunking:
            return None
        self._count = last_seq
        self._size_bytes += sum(map(len, payloads)) + len(headers) * len(payloads)
        # Sequence numbers start at 1, and nothing is sent ahead of the buffered messages.
        receipt = make_receipt(
            self._state, topic, self._publisher.epoch, first_seq, last_seq, headers
        )
        self._entries.append(
            _BufferedBroadcast(payloads, topic, trace_context, headers, provenance, receipt)
        )
        return receipt

    @property
    def pending(self) -> int:
        """The number of buffered messages."""
        return self._count - self.sent_through

    @property
    def exceeds_window(self) -> bool:
        """Whether the buffer has accepted more than the first send window is sure to take."""
        return self._size_bytes > INITIAL_BYTES

    async def flush(self) -> None:
        """Send all buffered messages in order."""
        self.closed.set()
        self.seed_wait_over.set()
        while self._entries:
            await self._send(self._entries.popleft())

    def finish(self) -> None:
        """Wake the waiting calls. Any message that has not been flushed is abandoned."""
        self._publisher.set_hurried(False)
        self.closed.set()
        self.seed_wait_over.set()
        self.done.set()

    def hurry(self) -> None:
        """Flush without waiting for slow members, because the node is about to leave.

        They can still fetch the messages from the others, or else they report the loss.
        """
        self._publisher.set_hurried(self.exceeds_window)

    async def _send(self, entry: _BufferedBroadcast) -> None:
        self._state.driver()  # raises if the node has stopped
        index = 0
        # The epoch increases if a member remembers this node's previous process.
        update_epoch(entry.receipt, self._publisher.epoch)
        while index < len(entry.payloads):
            if not self._publisher.is_writable:
                await self._publisher.wait_writable()
                self._state.driver()  # raises if the node stopped during the wait
            batch = entry.payloads[index : index + wire.MAX_BUNDLE_MESSAGES]
            _, accepted_count, is_bundle_full = self._publisher.accept(
                entry.topic, batch, entry.trace_context, entry.headers, entry.provenance
            )
            index += accepted_count
            self.sent_through += accepted_count
            if is_bundle_full:
                await asyncio.sleep(0)
