"""What a program reads: the messages that reach the node of its host."""

import inspect
import math
import os
import time
import weakref
from collections.abc import Callable
from types import TracebackType
from typing import TYPE_CHECKING, Protocol, Self

from plumtree_quic.api.subscribe import Wanted
from plumtree_quic.client.arguments import seconds
from plumtree_quic.client.connection import Connection
from plumtree_quic.client.feed import Feed, OnGap
from plumtree_quic.client.thread_connection import ThreadConnection
from plumtree_quic.errors import NodeClosed, TimedOut

if TYPE_CHECKING:
    from plumtree_quic.api.message import Message


class AsyncSubscription:
    """The messages that reach the node of this host: ``async for message in subscription``.

    Use it with `async with`: inside the block, the node has the subscription, and no later message
    is missed. The subscription goes on when the node has restarted.
    """

    def __init__(self, connect: Callable[[], Connection], feed: Feed, on_gap: OnGap | None) -> None:
        self._connect = connect
        self._connection: Connection | None = None
        self._feed = feed
        self._on_gap = on_gap

    async def __aenter__(self) -> Self:
        await self._begin()
        return self

    async def _begin(self) -> Connection:
        """Subscribe, and again if the client has moved to another event loop."""
        if (connection := self._connect()) is not self._connection:
            self._connection = connection
            weakref.finalize(self, connection.end_soon, self._feed).atexit = False
        await connection.begin(self._feed)
        return connection

    async def __aexit__(
        self,
        exc_type: type[BaseException] | None,
        exc: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        self.close()

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> "Message":
        feed = self._feed
        while True:
            while not feed.pending:
                if feed.is_over():
                    raise StopAsyncIteration
                await (await self._begin()).wait_for(feed, math.inf)
            if (message := feed.pop()) is not None:
                return message
            assert self._on_gap is not None
            if inspect.isawaitable(done := self._on_gap()):
                await done

    @property
    def dropped(self) -> int:
        """How many messages were dropped because the buffer was full."""
        return self._feed.dropped

    @property
    def pending(self) -> int:
        """How many messages are in the buffer."""
        return self._feed.pending

    def close(self) -> None:
        """Receive nothing more. The program can still read what is queued."""
        if self._connection is not None:
            self._connection.end(self._feed)
        self._feed.end()


class _Client(Protocol):
    closes: int

    def _use(self) -> ThreadConnection: ...


class ClientSubscription:
    """The messages that reach the node of this host: ``for message in subscription``.

    It goes on when the node has restarted. A forked child can read it, too, and gets the messages
    that come after its first call. It ends with its `with` block, with `close`, or when your
    program no longer holds it.
    """

    def __init__(
        self, client: _Client, wanted: Wanted, on_gap: Callable[[], object] | None
    ) -> None:
        self._client = client
        self._on_gap = on_gap
        # Differs from `client.closes` once this subscription or its client was closed.
        self._closes: int | None = client.closes
        self._begin(Feed(wanted, goes_on=on_gap is not None))

    def _begin(self, feed: Feed) -> None:
        connection = self._client._use()
        if self._closes == self._client.closes:
            connection.driver.run(connection.begin(feed))
            weakref.finalize(self, connection.end_soon, feed).atexit = False
            connection.keep_reading()
        else:
            feed.end()
        self._connection, self._feed, self._process = connection, feed, os.getpid()

    @property
    def dropped(self) -> int:
        """How many messages were dropped because the buffer was full."""
        return self._feed.dropped

    @property
    def pending(self) -> int:
        """How many messages are in the buffer."""
        return self._feed.pending

    def get(self, timeout: float | None = None) -> "Message":
        """Return the next message.

        Raises:
            TimedOut: none came within `timeout` seconds.
            NodeClosed: the subscription has ended, and all its messages are read.
            LocalProtocolError: it was ended because the program read too slowly.
        """
        message = self._next(math.inf if timeout is None else seconds(timeout))
        if message is None:
            raise NodeClosed("this subscription has ended, and all its messages are read")
        return message

    def close(self) -> None:
        """Receive nothing more. The program can still read what is queued."""
        self._closes = None
        if self._process == os.getpid():
            self._connection.end_soon(self._feed)

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self,
        exc_type: type[BaseException] | None,
        exc: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        self.close()

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> "Message":
        message = self._next(math.inf)
        if message is None:
            raise StopIteration
        return message

    def _next(self, timeout_s: float) -> "Message | None":
        """Return the next message, or None at the end. `on_gap` runs in the thread that reads."""
        if self._process != os.getpid():
            # The parent reads the older messages.
            goes_on = self._on_gap is not None
            self._begin(Feed(self._feed.wanted, goes_on=goes_on, begins_with_gap=True))
        end_by = time.monotonic() + timeout_s
        while True:
            has_item, message = self._connection.driver.run(
                self._connection.next(self._feed, end_by)
            )
            if not has_item and self._feed.is_open:
                raise TimedOut(f"no message came within {timeout_s:g} s")
            if not has_item or message is not None:
                return message
            assert self._on_gap is not None
            self._on_gap()
