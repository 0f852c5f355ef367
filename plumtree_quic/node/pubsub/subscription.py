"""Subscriptions: queues of messages between a node and the application that iterates over them."""

import asyncio
import inspect
import logging
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from functools import cached_property
from types import TracebackType
from typing import Any, Generic, Self, TypeVar

from plumtree_quic.api.message import Gap, Message
from plumtree_quic.api.subscribe import (
    SUBSCRIPTION_BYTES_MAX,
    SUBSCRIPTION_MESSAGES_MAX,
    DropLog,
    OnGap,
    WhenFull,
)
from plumtree_quic.concurrency.fork import NotPicklable, is_disowned
from plumtree_quic.concurrency.waiters import Waiters
from plumtree_quic.config.patterns import PatternTree
from plumtree_quic.errors import LocalProtocolError, PlumtreeError
from plumtree_quic.ids import MemberKey, NodeId
from plumtree_quic.node.pubsub.chunks import Dropped
from plumtree_quic.node.pubsub.fifo import HoldBack, Hole, IsAwaited, SeenThrough
from plumtree_quic.store.contract import Kept

logger = logging.getLogger("plumtree_quic")

_T = TypeVar("_T")


class AtGap(Exception):
    """Messages may be missing at this place of a subscription."""


def raise_at_gap() -> None:
    """Raise AtGap in the task that reads. An `on_gap` for code that reads for somebody else."""
    raise AtGap


def _weight(item: object) -> int:
    """Return how many bytes of the buffer this takes."""
    return len(item.payload) if isinstance(item, Message) else 0


class _Reader(NotPicklable, Generic[_T]):
    """A queue that an application reads with `async for`.

    The node does not keep it alive, but `_waiters`, which refers to the tasks that wait. So a
    subscription ends by itself when the application has dropped it and no task waits for it.
    """

    def __init__(
        self,
        end: Callable[[object], None],
        topic: str | tuple[str, ...] | None,
        own: bool,
        buffer: int,
        when_full: WhenFull = "disconnect",
        buffer_bytes: int = SUBSCRIPTION_BYTES_MAX,
    ) -> None:
        self._end = end
        self._buffer = buffer
        self._buffer_bytes = buffer_bytes
        self._when_full = when_full
        self._drops = DropLog(topic)
        self.dropped = 0
        # None: messages may be missing at this place (`Subscription.on_gap`).
        self._queue: deque[Any] = deque()
        self._bytes = 0
        self._waiters = Waiters()
        self._overflowed = False
        self._closed = False
        self._error: str | PlumtreeError = ""
        self._on_dropped: Callable[[object], None] | None = None
        # Set if the store feeds this subscription: called when half of the buffer is free again.
        self.on_room: Callable[[], None] | None = None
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
        if self._on_dropped is not None and self.is_open:
            self._on_dropped(self)

    def attach(self, on_dropped: Callable[[object], None]) -> Waiters:
        """Return the tasks that wait here, for the node to keep alive.

        on_dropped: called when Python collects this subscription, on any thread.
        """
        self._on_dropped = on_dropped
        return self._waiters

    @property
    def pending(self) -> int:
        """How many messages, and gaps, are in the buffer."""
        return len(self._queue)

    def unread(self, since: float) -> float:
        """Return how full the buffer is, 0 to 1, if its oldest message came before `since`
        (monotonic seconds). Otherwise, and when messages were dropped, which is reported anyway, 0.
        """
        oldest = next((each for each in self._queue if isinstance(each, Message)), None)
        if oldest is None or oldest.received_at >= since or self.dropped:
            return 0.0
        return min(1.0, max(len(self._queue) / self._buffer, self._bytes / self._buffer_bytes))

    def close(self) -> None:
        """Receive nothing more. The application can still read what is queued."""
        self._stop()

    def _stop(self) -> None:
        self._closed = True
        self._end(self)
        self._waiters.wake()

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> _T:
        while not self._queue:
            if self._overflowed:
                raise LocalProtocolError(
                    f"this subscription fell more than {self._buffer} messages, or "
                    f"{self._buffer_bytes} bytes, behind and was ended; read faster or subscribe "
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
            # As `_weight` says, which would cost one more call for each message.
            self._bytes -= len(item.payload)
        elif item is None:
            await self._tell_gap()
            return await anext(self)
        if (
            self.on_room is not None
            and len(self._queue) * 2 <= self._buffer
            and self._bytes * 2 <= self._buffer_bytes
        ):
            self.on_room()
        return item

    async def _tell_gap(self) -> None:
        """Tell the application that messages may be missing here. Only `Subscription` does that."""

    def _push(self, item: _T) -> None:
        self._queue.append(item)
        self._bytes += _weight(item)

    def has_room(self, count: int, size: int = 0) -> bool:
        """Whether `count` messages of together `size` bytes fit. An empty buffer takes anything."""
        pending = self.pending
        return not pending or (
            pending + count <= self._buffer and self._bytes + size <= self._buffer_bytes
        )

    @property
    def is_fed(self) -> bool:
        """Whether this subscription reads from the store, and gets nothing as it arrives."""
        return self.on_room is not None

    @property
    def is_waiting(self) -> bool:
        """Whether messages are held back for missing ones, which may never come."""
        return False

    @property
    def is_open(self) -> bool:
        """Whether this subscription takes more messages."""
        return not (self._closed or self._overflowed or self._error)

    def fail(self, error: str | PlumtreeError) -> None:
        """End with this error when the application has read what is queued."""
        if self.is_open:
            self._error = error
            self._end(self)
            self._waiters.wake()

    @property
    def patterns(self) -> tuple[str, ...]:
        """The topics and patterns that this subscription takes."""
        if self.topic is None:
            return ("**",)
        return (self.topic,) if isinstance(self.topic, str) else self.topic

    @cached_property
    def _tree(self) -> PatternTree[bool]:
        tree: PatternTree[bool] = PatternTree()
        for pattern in self.patterns:
            tree.add(pattern, True)
        return tree

    def wants(self, topic: str) -> bool:
        """Whether this subscription takes messages of this topic."""
        return self.topic is None or bool(self._tree.find(topic))

    def _wanted(self, messages: Sequence[Message]) -> Sequence[Message]:
        if self.topic is None:
            return messages
        find = self._tree.find
        return [each for each in messages if find(each.topic)]

    @property
    def overflowed(self) -> bool:
        """Whether this subscription was ended because it fell too far behind."""
        return self._overflowed

    def put(self, item: _T) -> None:
        """Queue an item. If the buffer is full, do what `when_full` says."""
        if not self.is_open:
            return
        if self._when_full == "wait" or self.has_room(1, _weight(item)):
            self._push(item)
        else:
            self._on_full(item)
        self._waiters.wake()

    def put_all(self, items: Sequence[_T]) -> None:
        """Queue these items; at once if all fit."""
        if not (items and self.is_open):
            return
        count = len(self._queue) + len(items)
        size = self._bytes + sum([len(each.payload) for each in items if isinstance(each, Message)])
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
            self._end(self)
            logger.error(
                "a subscription fell %d messages behind and was ended",
                len(self._queue),
                extra={"event": "subscription.overflow", "topic": self.topic},
            )
            return
        if self._when_full == "drop_oldest":
            while not self.has_room(1, _weight(item)):
                self._drop_first()
            self._push(item)
        else:
            self.dropped += 1
        self._drops.tell(len(self._queue), self.dropped)

    def _drop_first(self) -> None:
        self._bytes -= _weight(self._queue.popleft())
        self.dropped += 1


class Subscription(_Reader[Message]):
    """The messages of some topics, or of all, as an async iterator.

    If the application reads too slowly, the iteration ends with a LocalProtocolError by default:
    see `when_full` of `Node.subscribe`.

    Example::

        async with other.subscribe("orders.*", when_full="drop_oldest") as newest:
            await node.broadcast(b"tea", "orders.new")
            print(await anext(newest), newest.dropped)

    Attributes:
        dropped: how many messages the subscription has dropped to go on with a full buffer.
    """

    on_gap: OnGap | None = None
    """Called by the iteration where messages may be missing. None in the queue stands for that."""
    _gaps = 0

    @property
    def pending(self) -> int:
        """How many messages are in the buffer."""
        return len(self._queue) - self._gaps

    def miss(self) -> None:
        """Messages may be missing here: behind those that wait, and before the next one."""
        if (
            self.on_gap is not None
            and self.is_open
            and not (self._queue and self._queue[-1] is None)
        ):
            self._add_gap(self._queue.append)

    def _add_gap(self, put: Callable[[Any], None]) -> None:
        put(None)
        self._gaps += 1
        self._waiters.wake()

    async def _tell_gap(self) -> None:
        self._gaps -= 1
        assert self.on_gap is not None
        try:
            result = self.on_gap()
            if inspect.isawaitable(result):
                await result
        except asyncio.CancelledError:
            # The application stopped to wait, as after a time-out. It has not read its data anew.
            self._add_gap(self._queue.appendleft)
            raise

    def _drop_first(self) -> None:
        if self._queue[0] is None:
            self._queue.popleft()
            self._gaps -= 1
        else:
            super()._drop_first()

    def _on_full(self, item: Message) -> None:
        if self.on_gap is None:
            super()._on_full(item)
        elif self._when_full == "disconnect":
            # All that waits is old news to an application that reads its data anew.
            while self._queue:
                self._drop_first()
            self.dropped += 1
            self.miss()
            self._drops.tell(len(self._queue), self.dropped)
        else:
            super()._on_full(item)
            if self._when_full == "drop_newest":
                self.miss()
            elif self._queue[0] is not None:
                self._add_gap(self._queue.appendleft)

    def take(
        self,
        kept: Kept,  # noqa: ARG002
        messages: Sequence[Message],
        now: float,  # noqa: ARG002
        last: int = 0,  # noqa: ARG002
    ) -> None:
        """Take the messages of a bundle."""
        self.put_all(self._wanted(messages))

    def note_progress(self, kept: Kept, now: float) -> None:
        """Ignore that a piece of a large message has come: no order depends on it here."""

    def lose(self, origin: NodeId, dropped: Dropped[Kept], now: float) -> None:
        """Ignore that a large message was given up: this subscription gets no gaps."""


class OrderedSubscription(_Reader[Message | Gap]):
    """As `Subscription`, with the messages of each origin in the order in which it sent them.

    Messages that come before their turn wait for missing ones as long as `gap_timeout` and the
    buffer allow. Then the iteration returns a `Gap` in the place of the missing ones. The messages
    that waited then count against the buffer. Origins do not wait for one another. When an origin
    was restarted, its new messages follow the old ones, of which the last may be missing without a
    `Gap`.

    Example::

        async with other.subscribe("orders", order="fifo") as orders:
            await node.broadcast(b"tea", "orders")
            item = await anext(orders)
            print("missing" if isinstance(item, Gap) else item.payload)

    Attributes:
        gaps: how many gaps there were so far.
    """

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
        buffer_bytes: int = SUBSCRIPTION_BYTES_MAX,
    ) -> None:
        super().__init__(end, topic, own, buffer, when_full, buffer_bytes)
        if when_full == "wait":
            # A message that is late in the store is late each time that the store is read. With a
            # small buffer it would be a gap every time.
            buffer = max(buffer, SUBSCRIPTION_MESSAGES_MAX)
            buffer_bytes = max(buffer_bytes, SUBSCRIPTION_BYTES_MAX)
        self._held: HoldBack[Message | Hole] = HoldBack(
            hold_s=gap_timeout_s,
            quiet_s=quiet_s,
            items_max=buffer,
            bytes_max=buffer_bytes,
            weigh=_weight,
        )
        self._names: dict[MemberKey, NodeId] = {}
        self.gaps = 0
        self._now = 0.0

    @property
    def held(self) -> int:
        """How many messages came before their turn and wait for others."""
        return self._held.held

    @property
    def late(self) -> int:
        """How many messages, of any topic, came too late for their place. A large one counts once
        for each of its pieces.
        """
        return self._held.late

    @property
    def is_waiting(self) -> bool:
        """Whether `settle` may have something to do."""
        return self._held.is_waiting

    def begin(self, key: MemberKey, epoch: int, next_seq: int | None, now: float) -> None:
        """Begin with message `next_seq` of (key, epoch); see `HoldBack.begin`."""
        self._held.begin(key, epoch, next_seq, now)

    def take(self, kept: Kept, messages: Sequence[Message], now: float, last: int = 0) -> None:
        """Take the messages of a bundle, and hand over what is next in order.

        last: if `kept` is the first piece of a large message, the number of the last piece.
        """
        bundle = kept.bundle
        self._now = now
        self._names[bundle.origin] = kept.origin
        wanted = self._wanted(messages)
        out = self._held.put(
            bundle.origin,
            bundle.epoch,
            bundle.first,
            max(last, bundle.last),
            wanted,
            now,
            bundle.previous,
        )
        self._hand_over(out)

    def note_progress(self, kept: Kept, now: float) -> None:
        """A piece of a large message has come: wait for the rest as long again."""
        bundle = kept.bundle
        self._held.note_progress(bundle.origin, bundle.epoch, bundle.run[0], now)

    def lose(self, origin: NodeId, dropped: Dropped[Kept], now: float) -> None:
        """A large message was given up: put a gap in its place."""
        self._now = now
        key, epoch, first, last = dropped.origin, dropped.epoch, dropped.first, dropped.last
        self._names[key] = origin
        hole: Sequence[Message | Hole] = [Hole(key, epoch, first, last)]
        self._hand_over(self._held.put(key, epoch, first, last, hole, now))

    def forget(self, origin: MemberKey) -> None:
        """Forget an origin that is gone, as soon as nothing of it is held back."""
        self._held.forget(origin)
        self._hand_over(())

    def settle(self, seen: SeenThrough, awaited: IsAwaited, now: float, *, whole: bool) -> None:
        """Hand over what needs to wait no longer; see `HoldBack.settle`."""
        self._now = now
        self._hand_over(self._held.settle(seen, awaited, now, whole=whole))

    def close(self) -> None:
        """Receive nothing more. The application can still read what is queued and, unless the
        buffer has overflowed, what was held back.
        """
        if not self._closed:
            self._hand_over_rest()
        super().close()

    def fail(self, error: str | PlumtreeError) -> None:
        """End with this error when the application has read what is queued or was held back."""
        if self.is_open:
            self._hand_over_rest()
        super().fail(error)

    def _hand_over_rest(self) -> None:
        """Queue all that is held back. It takes no more memory there, so it need not fit."""
        self._when_full = "wait"
        self._hand_over(self._held.flush(self._now))

    def _hand_over(self, items: Iterable[Message | Hole]) -> None:
        self.put_all([self._gap_of(each) if isinstance(each, Hole) else each for each in items])
        while self._held.forgotten:
            self._names.pop(self._held.forgotten.pop(), None)

    def _gap_of(self, hole: Hole) -> Gap:
        self.gaps += 1
        return Gap(self._names[hole.origin], hole.epoch, hole.first, hole.last)


Reader = Subscription | OrderedSubscription


def close_durable(reader: Reader) -> None:
    """Close a durable subscription. What it holds back for the order stays in the store."""
    reader._stop()
