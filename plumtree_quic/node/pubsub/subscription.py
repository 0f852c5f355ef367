"""Subscriptions: bounded message queues that the application reads with `async for`.

The node delivers one bundle (a batch of one origin's messages) at a time.
"""

import asyncio
import inspect
import logging
from collections import deque
from collections.abc import AsyncIterator, Callable, Iterable, Sequence
from functools import cached_property
from itertools import islice, takewhile
from operator import truth
from types import TracebackType
from typing import Any, Generic, Self, TypeVar

from plumtree_quic.api.batches import DEFAULT_BATCH_SIZE, AsyncBatches
from plumtree_quic.api.message import Gap, Message
from plumtree_quic.api.subscribe import (
    MAX_SUBSCRIPTION_BYTES,
    MAX_SUBSCRIPTION_MESSAGES,
    DropLog,
    OnGap,
    WhenFull,
)
from plumtree_quic.concurrency.fork import NotPicklable, is_disowned
from plumtree_quic.concurrency.waiters import Waiters
from plumtree_quic.config.patterns import PatternTree
from plumtree_quic.errors import LocalProtocolError, PlumtreeError
from plumtree_quic.ids import MemberKey, NodeId
from plumtree_quic.messages.signed import Range
from plumtree_quic.node.pubsub.chunks import DroppedMessage
from plumtree_quic.node.pubsub.fifo import HoldBackQueue, IsAwaited, MissingRange, SeenThrough
from plumtree_quic.store.contract import StoredBundle

logger = logging.getLogger("plumtree_quic")

_T = TypeVar("_T")


class GapReached(Exception):
    """Messages may have been missed at this point in a subscription."""


def raise_on_gap() -> None:
    """Raise `GapReached` in the reading task. Used as `on_gap` by code that forwards messages."""
    raise GapReached


def _size_of(item: object) -> int:
    """Return how many bytes `item` counts against the buffer limit."""
    return len(item.payload) if isinstance(item, Message) else 0


def _first_seq(item: Message | MissingRange) -> int:
    return item.seq if isinstance(item, Message) else item.first


def _total_size(items: Iterable[object]) -> int:
    return sum([len(item.payload) for item in items if isinstance(item, Message)])


class _Reader(NotPicklable, Generic[_T]):
    """The base class of subscriptions: a queue that the application reads with `async for`.

    The node holds a strong reference only to `_waiters`, which references the waiting tasks. A
    subscription is therefore garbage collected, and closed, once the application no longer
    references it and no task is waiting on it.

    `end` is a callback that receives the subscription when it closes. If `own` is true, the
    subscription also receives this node's own broadcasts.
    """

    def __init__(
        self,
        end: Callable[[object], None],
        topic: str | tuple[str, ...] | None,
        own: bool,
        buffer: int,
        when_full: WhenFull = "disconnect",
        buffer_bytes: int = MAX_SUBSCRIPTION_BYTES,
    ) -> None:
        self._on_close = end
        self._buffer = buffer
        self._buffer_bytes = buffer_bytes
        self._when_full = when_full
        self._drops = DropLog(topic)
        self.dropped = 0
        # A None entry marks a gap: a point where messages may have been missed.
        self._queue: deque[Any] = deque()
        self._bytes = 0
        self._waiters = Waiters()
        self._overflowed = False
        self._closed = False
        self._error: str | PlumtreeError = ""
        self._on_collected: Callable[[object], None] | None = None
        # Set only if the subscription reads from the store. Called when at most half full.
        self.on_capacity: Callable[[], None] | None = None
        self.topic = topic
        self.own = own

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(
        self,
        exc_type: type[BaseException] | None,
        exc: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        if not is_disowned(self):
            self.close()

    def __del__(self) -> None:
        if self._on_collected is not None and self.is_open:
            self._on_collected(self)

    def attach(self, on_collected: Callable[[object], None]) -> Waiters:
        """Set the finalizer, and return the waiting tasks for the node to keep alive.

        `on_collected` is called, from any thread, when the subscription is garbage collected.
        """
        self._on_collected = on_collected
        return self._waiters

    @property
    def pending(self) -> int:
        """The number of messages and gaps in the buffer."""
        return len(self._queue)

    def loss_risk(self, cutoff: float) -> float:
        """Return how full the buffer is, from 0 to 1, if the subscription is lagging.

        It is lagging if its oldest message arrived before monotonic time `cutoff`; otherwise this
        returns 0. It also returns 0 once messages have been dropped, which is reported separately.
        """
        oldest = next((item for item in self._queue if isinstance(item, Message)), None)
        if oldest is None or oldest.received_at >= cutoff or self.dropped:
            return 0.0
        return min(1.0, max(len(self._queue) / self._buffer, self._bytes / self._buffer_bytes))

    def close(self) -> None:
        """Stop receiving messages. Those already buffered can still be read."""
        self._stop()

    def _stop(self) -> None:
        self._closed = True
        self._on_close(self)
        self._waiters.wake()

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> _T:
        while not self._queue:
            if self._overflowed:
                raise LocalProtocolError(
                    f"this subscription was closed because it fell more than {self._buffer} "
                    f"messages or {self._buffer_bytes} bytes behind; read faster or subscribe "
                    "with a larger buffer= or buffer_bytes="
                )
            if isinstance(self._error, PlumtreeError):
                raise self._error.with_traceback(None)
            if self._error:
                raise LocalProtocolError(self._error)
            if self._closed:
                raise StopAsyncIteration
            await self._waiters.wait()
        item: _T = self._queue.popleft()
        if isinstance(item, Message):
            # Inlines `_size_of` to save a call per message.
            self._bytes -= len(item.payload)
        elif item is None:
            await self._handle_gap()
            return await anext(self)
        if self.on_capacity is not None and self._is_half_empty():
            self.on_capacity()
        return item

    def batches(self, max_size: int = DEFAULT_BATCH_SIZE) -> AsyncIterator[list[_T]]:
        """Iterate over lists of up to `max_size` messages, which costs less CPU per message.

        Each list holds the messages that are already buffered, so a read waits only for the first
        one. `on_gap` is called between lists, and a `Gap` takes its place within a list. Errors are
        raised as for single reads, and canceling a read loses no message.

        Raises:
            ConfigError: `max_size` is not a positive integer.
        """
        return AsyncBatches(self._read_batch, max_size)

    async def _read_batch(self, max_size: int) -> list[_T]:
        first = await anext(self)
        # Nothing below may await: a cancellation would lose the messages already taken.
        queue = self._queue
        # Stop before a gap marker, the only entry that is false.
        rest = list(takewhile(truth, islice(queue, min(len(queue), max_size - 1))))
        for _ in rest:
            queue.popleft()
        self._bytes -= _total_size(rest)
        if self.on_capacity is not None and self._is_half_empty():
            self.on_capacity()
        return [first, *rest]

    def _is_half_empty(self) -> bool:
        return len(self._queue) * 2 <= self._buffer and self._bytes * 2 <= self._buffer_bytes

    async def _handle_gap(self) -> None:
        """Handle a gap marker. Only `Subscription` queues them."""

    def _push(self, item: _T) -> None:
        self._queue.append(item)
        self._bytes += _size_of(item)

    def has_capacity(self, count: int, size: int = 0) -> bool:
        """Return whether `count` messages totaling `size` bytes fit. Always true when empty."""
        pending = self.pending
        return not pending or (
            pending + count <= self._buffer and self._bytes + size <= self._buffer_bytes
        )

    @property
    def is_open(self) -> bool:
        """Whether this subscription still accepts messages."""
        return not (self._closed or self._overflowed or self._error)

    def fail(self, error: str | PlumtreeError) -> None:
        """Close the subscription, and raise `error` once the buffered messages have been read."""
        if self.is_open:
            self._error = error
            self._on_close(self)
            self._waiters.wake()

    @property
    def patterns(self) -> tuple[str, ...]:
        """The subscribed topics and patterns."""
        if self.topic is None:
            return ("**",)
        return (self.topic,) if isinstance(self.topic, str) else self.topic

    @cached_property
    def _tree(self) -> PatternTree[bool]:
        tree: PatternTree[bool] = PatternTree()
        for pattern in self.patterns:
            tree.add(pattern, True)
        return tree

    def matches(self, topic: str) -> bool:
        """Return whether `topic` matches this subscription."""
        return self.topic is None or bool(self._tree.find(topic))

    def _filter(self, messages: Sequence[Message]) -> Sequence[Message]:
        if self.topic is None:
            return messages
        find = self._tree.find
        return [message for message in messages if find(message.topic)]

    @property
    def overflowed(self) -> bool:
        """Whether this subscription was closed because it fell too far behind."""
        return self._overflowed

    def put(self, item: _T) -> None:
        """Queue an item, applying the `when_full` policy if the buffer is full."""
        if not self.is_open:
            return
        if self._when_full == "wait" or self.has_capacity(1, _size_of(item)):
            self._push(item)
        else:
            self._on_full(item)
        self._waiters.wake()

    def put_all(self, items: Sequence[_T]) -> None:
        """Queue several items, in a single step if they all fit."""
        if not (items and self.is_open):
            return
        count = len(self._queue) + len(items)
        size = self._bytes + _total_size(items)
        if self._when_full == "wait" or (count <= self._buffer and size <= self._buffer_bytes):
            self._queue.extend(items)
            self._bytes = size
            self._waiters.wake()
        else:
            for item in items:
                self.put(item)

    def _on_full(self, item: _T) -> None:
        if self._when_full == "disconnect":
            self._overflowed = True
            self._on_close(self)
            logger.error(
                "a subscription fell %d messages behind and was closed",
                len(self._queue),
                extra={"event": "subscription.overflow", "topic": self.topic},
            )
            return
        if self._when_full == "drop_oldest":
            while not self.has_capacity(1, _size_of(item)):
                self._drop_oldest()
            self._push(item)
        else:
            self.dropped += 1
        self._drops.warn(len(self._queue), self.dropped)

    def _drop_oldest(self) -> None:
        self._bytes -= _size_of(self._queue.popleft())
        self.dropped += 1


class Subscription(_Reader[Message]):
    """An async iterator over the messages of some or all topics.

    By default, iteration raises LocalProtocolError if the application reads too slowly. See the
    `when_full` argument of `Node.subscribe`.

    Example::

        async with other.subscribe("orders.*", when_full="drop_oldest") as newest:
            await node.broadcast(b"tea", "orders.new")
            print(await anext(newest), newest.dropped)

    Attributes:
        dropped: the number of messages dropped because the buffer was full.
    """

    on_gap: OnGap | None = None
    """Called during iteration at each point where messages may have been missed."""
    _gaps = 0

    @property
    def pending(self) -> int:
        """The number of messages in the buffer."""
        return len(self._queue) - self._gaps

    def signal_gap(self) -> None:
        """Queue a gap marker after the buffered messages."""
        ends_with_gap = bool(self._queue) and self._queue[-1] is None
        if self.on_gap is not None and self.is_open and not ends_with_gap:
            self._add_gap(self._queue.append)

    def _add_gap(self, insert: Callable[[Any], None]) -> None:
        insert(None)
        self._gaps += 1
        self._waiters.wake()

    async def _handle_gap(self) -> None:
        self._gaps -= 1
        assert self.on_gap is not None
        try:
            result = self.on_gap()
            if inspect.isawaitable(result):
                await result
        except asyncio.CancelledError:
            # The read was canceled (by a timeout, say) before `on_gap` finished. Call it again.
            self._add_gap(self._queue.appendleft)
            raise

    def _drop_oldest(self) -> None:
        if self._queue[0] is None:
            self._queue.popleft()
            self._gaps -= 1
        else:
            super()._drop_oldest()

    def _on_full(self, item: Message) -> None:
        if self.on_gap is None:
            super()._on_full(item)
        elif self._when_full == "disconnect":
            # The application reloads its state in `on_gap`, so the buffered messages are obsolete.
            while self._queue:
                self._drop_oldest()
            self.dropped += 1
            self.signal_gap()
            self._drops.warn(len(self._queue), self.dropped)
        else:
            super()._on_full(item)
            if self._when_full == "drop_newest":
                self.signal_gap()
            elif self._queue[0] is not None:
                self._add_gap(self._queue.appendleft)

    def deliver(
        self,
        stored: StoredBundle,  # noqa: ARG002
        messages: Sequence[Message],
        now: float,  # noqa: ARG002
        last: int = 0,  # noqa: ARG002
        unreadable: Sequence[Range] = (),  # noqa: ARG002
    ) -> None:
        """Queue the matching messages of a bundle."""
        self.put_all(self._filter(messages))

    def on_chunk(self, stored: StoredBundle, now: float) -> None:
        """Do nothing: only ordered subscriptions track chunks."""

    def on_message_dropped(
        self, origin: NodeId, dropped: DroppedMessage[StoredBundle], now: float
    ) -> None:
        """Do nothing: only ordered subscriptions report a dropped large message."""


class OrderedSubscription(_Reader[Message | Gap]):
    """Like `Subscription`, but delivers each origin's messages in the order they were sent (FIFO).

    Out-of-order messages are held back for as long as `gap_timeout` and the buffer size allow.
    After that, iteration yields a `Gap` in place of the missing messages, and the held-back
    messages move to the buffer. Origins never block one another. After an origin restarts, its new
    messages follow its old ones, but its last messages before restarting may be lost with no `Gap`.

    Example::

        async with other.subscribe("orders", order="fifo") as orders:
            await node.broadcast(b"tea", "orders")
            item = await anext(orders)
            print("missing" if isinstance(item, Gap) else item.payload)

    Attributes:
        gaps: the number of gaps so far.
    """

    _item_size = staticmethod(_size_of)

    def __init__(
        self,
        end: Callable[[object], None],
        topic: str | tuple[str, ...] | None,
        own: bool,
        buffer: int,
        *,
        gap_timeout_s: float,
        quiet_s: float,
        when_full: WhenFull = "disconnect",
        buffer_bytes: int = MAX_SUBSCRIPTION_BYTES,
    ) -> None:
        super().__init__(end, topic, own, buffer, when_full, buffer_bytes)
        if when_full == "wait":
            # The store returns messages in the same order on every read. If the hold-back queue
            # were too small to reorder them, the same gap would recur each time.
            buffer = max(buffer, MAX_SUBSCRIPTION_MESSAGES)
            buffer_bytes = max(buffer_bytes, MAX_SUBSCRIPTION_BYTES)
        self._hold_back: HoldBackQueue[Message | MissingRange] = HoldBackQueue(
            gap_timeout_s=gap_timeout_s,
            quiet_s=quiet_s,
            max_items=buffer,
            max_bytes=buffer_bytes,
            size_of=self._item_size,
        )
        self._node_ids: dict[MemberKey, NodeId] = {}
        self.gaps = 0
        self._now = 0.0

    @property
    def held(self) -> int:
        """The number of out-of-order messages being held back."""
        return self._hold_back.held

    @property
    def late(self) -> int:
        """The number of messages, on any topic, that arrived too late to be delivered in order.

        A large message counts once per chunk.
        """
        return self._hold_back.late

    @property
    def is_waiting(self) -> bool:
        """Whether anything is held back, in which case `release_ready` must be called."""
        return self._hold_back.is_waiting

    def start_at(self, key: MemberKey, epoch: int, next_seq: int | None, now: float) -> None:
        """Set where delivery starts for the origin `key`; see `HoldBackQueue.start_at`."""
        self._hold_back.start_at(key, epoch, next_seq, now)

    def deliver(
        self,
        stored: StoredBundle,
        messages: Sequence[Message],
        now: float,
        last: int = 0,
        unreadable: Sequence[Range] = (),
    ) -> None:
        """Add a bundle's messages, and queue those that are now in order.

        A large message spans several bundles (chunks). `stored` is then its first chunk, and `last`
        is its last sequence number. Each `unreadable` range of sequence numbers becomes a gap.
        """
        bundle = stored.bundle
        matching: Sequence[Message | MissingRange] = self._filter(messages)
        if unreadable:
            gaps = [MissingRange(bundle.origin, bundle.epoch, *seqs) for seqs in unreadable]
            matching = sorted([*matching, *gaps], key=_first_seq)
        self._put_in_order(stored, last, matching, now)

    def _put_in_order(
        self, stored: StoredBundle, last: int, items: Sequence[Message | MissingRange], now: float
    ) -> None:
        bundle, self._now = stored.bundle, now
        self._node_ids[bundle.origin] = stored.origin
        in_order = self._hold_back.put(
            bundle.origin,
            bundle.epoch,
            bundle.first,
            max(last, bundle.last),
            items,
            now,
            bundle.previous,
        )
        self._enqueue(in_order)

    def on_chunk(self, stored: StoredBundle, now: float) -> None:
        """Restart the gap timeout because a chunk of a large message arrived."""
        bundle = stored.bundle
        self._hold_back.on_chunk(bundle.origin, bundle.epoch, bundle.chunk_range[0], now)

    def on_message_dropped(
        self, origin: NodeId, dropped: DroppedMessage[StoredBundle], now: float
    ) -> None:
        """Queue a gap in place of a large message that was dropped."""
        self._now = now
        origin_key, epoch, first, last = dropped.origin, dropped.epoch, dropped.first, dropped.last
        self._node_ids[origin_key] = origin
        missing: Sequence[Message | MissingRange] = [MissingRange(origin_key, epoch, first, last)]
        self._enqueue(self._hold_back.put(origin_key, epoch, first, last, missing, now))

    def remove_origin(self, origin: MemberKey) -> None:
        """Remove a departed origin as soon as it has nothing held back."""
        self._hold_back.remove_origin(origin)
        self._enqueue(())  # prunes `_node_ids`

    def release_ready(
        self, seen_through: SeenThrough, is_awaited: IsAwaited, now: float, *, has_baseline: bool
    ) -> None:
        """Queue the messages that no longer need to wait; see `HoldBackQueue.release_ready`."""
        self._now = now
        self._enqueue(
            self._hold_back.release_ready(seen_through, is_awaited, now, has_baseline=has_baseline)
        )

    def close(self) -> None:
        """Stop receiving messages.

        Buffered messages can still be read. So can held-back ones, unless the buffer overflowed.
        """
        if not self._closed:
            self._flush_held()
        super().close()

    def fail(self, error: str | PlumtreeError) -> None:
        """Close, and raise `error` once the buffered and held-back messages have been read."""
        if self.is_open:
            self._flush_held()
        super().fail(error)

    def _flush_held(self) -> None:
        """Queue all held-back messages, ignoring the limits because they are already in memory."""
        self._when_full = "wait"
        self._enqueue(self._hold_back.flush(self._now))

    def _enqueue(self, items: Iterable[Message | MissingRange]) -> None:
        self.put_all(
            [self._make_gap(item) if isinstance(item, MissingRange) else item for item in items]
        )
        while self._hold_back.removed:
            self._node_ids.pop(self._hold_back.removed.pop(), None)

    def _make_gap(self, missing: MissingRange) -> Gap:
        self.gaps += 1
        return Gap(self._node_ids[missing.origin], missing.epoch, missing.first, missing.last)


AnySubscription = Subscription | OrderedSubscription


def close_durable(subscription: AnySubscription) -> None:
    """Close a durable subscription, leaving its held-back messages in the store."""
    subscription._stop()
