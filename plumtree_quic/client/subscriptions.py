"""What a program reads: the messages that reach the node of its host."""

import inspect
import os
import time
from collections.abc import Callable
from types import TracebackType
from typing import TYPE_CHECKING, Self

from plumtree_quic.client.checks import seconds
from plumtree_quic.client.connection import Connection
from plumtree_quic.client.feed import Feed, OnGap, ThreadFeed
from plumtree_quic.errors import NodeClosed
from plumtree_quic.node.readers.wanted import Wanted

if TYPE_CHECKING:
    from plumtree_quic.client.blocking import Client
    from plumtree_quic.node.readers.message import Message


class AsyncSubscription:
    """The messages that reach the node of this host: ``async for message in subscription``.

    Use it with `async with`: inside the block, the node has the subscription, and no later message
    is missed. The subscription goes on when the node has restarted.
    """

    def __init__(self, connection: Connection, feed: Feed, on_gap: OnGap | None) -> None:
        self._connection = connection
        self._feed = feed
        self._on_gap = on_gap

    async def __aenter__(self) -> Self:
        await self._connection.begin(self._feed)
        return self

    async def __aexit__(
        self,
        exc_type: type[BaseException] | None,
        exc: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        self.close()

    def __del__(self) -> None:
        self._connection.end_soon(self._feed)

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> "Message":
        if not self._feed.pending:
            await self._connection.begin(self._feed)
        while (message := await self._feed.next()) is None:
            assert self._on_gap is not None
            done = self._on_gap()
            if inspect.isawaitable(done):
                await done
        return message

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
        self._connection.end(self._feed)


class ClientSubscription:
    """The messages that reach the node of this host: ``for message in subscription``.

    It goes on when the node has restarted. A forked child can read it, too, and gets the messages
    that come after its first call. It ends with its `with` block, with `close`, or when your
    program no longer holds it.
    """

    _feed: ThreadFeed

    def __init__(
        self, client: "Client", wanted: Wanted, on_gap: Callable[[], object] | None
    ) -> None:
        self._client = client
        self._wanted = wanted
        self._on_gap = on_gap
        self._process = 0
        # Differs from `client.closes` once this subscription or its client was closed.
        self._closes: int | None = client.closes
        self._begin()

    def _begin(self) -> None:
        """Subscribe, and once more in a forked child."""
        if self._process == os.getpid():
            return
        is_forked = self._process != 0
        # The parent reads older messages.
        wanted = self._feed.wanted if is_forked else self._wanted
        if is_forked and self._closes != self._client.closes:
            self._feed, self._process = ThreadFeed(wanted, goes_on=False), os.getpid()
            self._feed.end()
            return
        feed = ThreadFeed(wanted, goes_on=self._on_gap is not None, begins_with_gap=is_forked)
        thread, client = self._client.parts()
        reader = AsyncSubscription(client.connection, feed, None)
        thread.wait(reader.__aenter__())
        self._thread, self._reader, self._feed = thread, reader, feed
        self._process = os.getpid()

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
        message = self._next(None if timeout is None else seconds(timeout))
        if message is None:
            raise NodeClosed("this subscription has ended, and all its messages are read")
        return message

    def close(self) -> None:
        """Receive nothing more. The program can still read what is queued."""
        is_open, self._closes = self._closes == self._client.closes, None
        if is_open and self._process == os.getpid():
            self._thread.wait(_closed(self._reader))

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
        message = self._next(None)
        if message is None:
            raise StopIteration
        return message

    def _next(self, timeout_s: float | None) -> "Message | None":
        """Return the next message, or None at the end. `on_gap` runs in the thread that reads."""
        self._begin()
        end_by = None if timeout_s is None else time.monotonic() + timeout_s
        while True:
            try:
                message = self._feed.get(timeout_s, end_by)
            except StopIteration:
                return None
            if message is not None:
                if not self._wanted.name:
                    return message
                from plumtree_quic.node.readers.message import with_blocking_ack

                return with_blocking_ack(message, self._thread.wait)
            assert self._on_gap is not None
            self._on_gap()


async def _closed(reader: AsyncSubscription) -> None:
    reader.close()
