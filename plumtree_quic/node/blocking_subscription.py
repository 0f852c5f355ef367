"""BlockingSubscription: reads a node's subscription from other threads."""

import asyncio
import contextlib
import functools
from collections.abc import (
    AsyncIterator,
    Callable,
    Coroutine,
    Iterator,
)
from types import TracebackType
from typing import (
    Any,
    Generic,
    Self,
    TypeVar,
    cast,
)

from plumtree_quic.api.batches import DEFAULT_BATCH_SIZE
from plumtree_quic.api.buffer import handling_gap
from plumtree_quic.api.message import Message, with_blocking_ack
from plumtree_quic.concurrency.fork import NotPicklable, is_disowned
from plumtree_quic.concurrency.loop_thread import (
    BlockingRunner,
    as_coroutine,
)
from plumtree_quic.concurrency.user_code import check_function
from plumtree_quic.config.arguments import check_timeout
from plumtree_quic.errors import ConfigError, NodeClosed, TimedOut
from plumtree_quic.node.pubsub.subscription import (
    AnySubscription,
    GapReached,
    disable_yielding,
    raise_on_gap,
)

_T = TypeVar("_T")
_Result = TypeVar("_Result")
_END: Any = object()  # marks the end of an iterator


class BlockingSubscription(NotPicklable, Generic[_T]):
    """A blocking subscription. Iterate over it with ``for message in subscription``.

    It ends when you exit its `with` block, call `close` or drop the last reference to it.
    `message.ack()` blocks until the acknowledgment has been written to the store.

    Example::

        def brew_all(orders: BlockingSubscription) -> None:
            for order in orders:
                print("brewing", order.payload)
    """

    def __init__(
        self,
        subscription: AnySubscription,
        wait: BlockingRunner,
        *,
        manual_ack: bool,
        on_gap: Callable[[], object] | None = None,
    ) -> None:
        self._subscription = subscription
        self._wait = wait
        self._manual_ack = manual_ack
        self._on_gap = on_gap

    @property
    def dropped(self) -> int:
        """The number of messages dropped because the buffer was full."""
        return self._subscription.dropped

    @property
    def pending(self) -> int:
        """The number of buffered messages, counting each `Gap` as one."""
        return self._subscription.pending

    def get(self, timeout: float | None = None) -> _T:
        """Return the next message or, with order="fifo", possibly a `Gap`.

        Raises:
            TimedOut: nothing arrived within `timeout` seconds.
            NodeClosed: the subscription has ended and its buffer is empty.
            LocalProtocolError: the subscription was closed because it was read too slowly.
            IdentityConflict: see `Node.run`.
        """
        item = self._receive(check_timeout(timeout))
        if item is _END:
            raise NodeClosed("this subscription has ended and has no unread messages")
        return item

    def batches(self, max_size: int = DEFAULT_BATCH_SIZE) -> Iterator[list[_T]]:
        """Iterate over lists of up to `max_size` messages. See `Subscription.batches`."""
        batches = self._subscription.batches(max_size)

        def read() -> list[_T]:
            batch = self._read(lambda: _next(batches))
            return [] if batch is _END else [self._with_blocking_ack(item) for item in batch]

        return iter(read, [])

    def close(self) -> None:
        """Unsubscribe. Messages that are already buffered can still be read."""
        self._wait(as_coroutine(self._subscription.close))

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self,
        exc_type: type[BaseException] | None,
        exc: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        if not is_disowned(self._subscription):
            self.close()

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> _T:
        item = self._receive(None)
        if item is _END:
            raise StopIteration
        return item

    def _receive(self, timeout_s: float | None) -> _T:
        return self._with_blocking_ack(self._read(lambda: self._next(timeout_s)))

    def _read(self, read: Callable[[], Coroutine[Any, Any, _Result]]) -> _Result:
        """Run `read` on the node's event loop, and `on_gap` in the calling thread."""
        while True:
            try:
                return self._wait(read())
            except GapReached:
                assert self._on_gap is not None
                with handling_gap(lambda: self._wait(as_coroutine(self._subscription.restore_gap))):
                    self._on_gap()

    def _with_blocking_ack(self, item: _T) -> _T:
        if self._manual_ack and isinstance(item, Message):
            return cast(_T, with_blocking_ack(item, self._wait))
        return item

    async def _next(self, timeout_s: float | None) -> Any:
        # Avoid asyncio.timeout if possible: reads must work after shutdown, without a loop.
        if timeout_s is None or self._subscription.pending or not self._subscription.is_open:
            return await _next(self._subscription)
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(timeout_s):
                return await _next(self._subscription)
        # Raise outside the block: chaining from the TimeoutError would create a reference cycle
        # that keeps this subscription alive.
        raise TimedOut(f"no message arrived within {timeout_s:g} s")


def subscribe_blocking(
    bound: "functools.partial[Any]", wait: BlockingRunner
) -> BlockingSubscription[Any]:
    """Run a call of `Node.subscribe` on the node's event loop, and wrap its result."""
    manual_ack = bound.keywords.get("ack") == "manual"
    on_gap = bound.keywords.get("on_gap")
    if on_gap is not None:
        if check_function("on_gap", on_gap):
            raise ConfigError("on_gap is an `async def`: a blocking subscription needs a `def`")
        # Run on_gap in the reading thread rather than on the loop, so that it can use the node.
        bound.keywords["on_gap"] = raise_on_gap
    subscription = wait(as_coroutine(bound))
    # The loop runs between reads anyway. During a yield, another thread could take the message
    # that a read has counted on, and leave it waiting without a timeout.
    disable_yielding(subscription)
    return BlockingSubscription(subscription, wait, manual_ack=manual_ack, on_gap=on_gap)


async def _next(items: AsyncIterator[Any]) -> Any:
    return await anext(items, _END)
