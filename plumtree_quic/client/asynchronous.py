"""AsyncClient: a program's way to the node of its host, for one event loop."""

import asyncio
import contextlib
import contextvars
import datetime
import logging
import os
from collections.abc import AsyncIterator, Callable, Collection, Iterable, Mapping
from types import TracebackType
from typing import TYPE_CHECKING, Literal, Self, TypeVar, overload

from plumtree_quic.api.subscribe import Wanted
from plumtree_quic.client import BUFFER, BUFFER_BYTES, calls, directory_of, hosts
from plumtree_quic.client.arguments import Payload, check_on_gap, seconds
from plumtree_quic.client.async_subscribers import SubscriberTask
from plumtree_quic.client.asyncio_driver import AsyncioDriver
from plumtree_quic.client.connection import Connection
from plumtree_quic.client.feed import Feed, OnGap
from plumtree_quic.client.frames import socket_of
from plumtree_quic.client.receipts import ClientReceipt
from plumtree_quic.client.subscribers import Subscriber
from plumtree_quic.client.subscriptions import AsyncSubscription
from plumtree_quic.concurrency.loop_thread import running_loop
from plumtree_quic.concurrency.user_code import check_decorated

if TYPE_CHECKING:
    from plumtree_quic.api.members import Member
    from plumtree_quic.api.message import Message
    from plumtree_quic.api.results import Reply
    from plumtree_quic.api.subscribe import WhenFull
    from plumtree_quic.ids import NodeId
    from plumtree_quic.observe.health import Health

logger = logging.getLogger("plumtree_quic")

# An event loop refers to its tasks weakly.
_keepers: dict[asyncio.Task[None], Connection] = {}

_T = TypeVar("_T")
_S = TypeVar("_S", bound="Callable[[Message], object]")


class AsyncClient:
    """A `Client` for asyncio, with the same arguments and errors. Use it in one loop at a time.

    It can be made at import. It calls functions of `subscriber` from its first use until `close`,
    which gives a running call 5 s and then cancels an `async def`. A subscription begins with its
    `async with`, or with the first read.

    Example::

        async with AsyncClient("run/shop") as shop:
            await shop.broadcast(b"one tea", "orders.new")
            print([member.node_id.name for member in await shop.members()])
    """

    def __init__(
        self, state_dir: str | os.PathLike[str] | None = None, *, timeout: float = 10.0
    ) -> None:
        self._timeout_s = seconds(timeout)
        self._directory = directory_of(state_dir)
        socket_of(self._directory)  # raises ConfigError
        self._loop: asyncio.AbstractEventLoop | None = None
        self._connection: Connection | None = None
        self._keeping: asyncio.Task[None] | None = None
        self._subscribers: list[Subscriber] = []
        self._tasks: dict[Subscriber, SubscriberTask] = {}

    async def __aenter__(self) -> Self:
        for each in self._subscribers:
            each.context = contextvars.copy_context()
        self._use()
        self._start_subscribers()
        return self

    async def __aexit__(
        self,
        exc_type: type[BaseException] | None,
        exc: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        await self.close()

    async def close(self) -> None:
        """End all subscriptions and the connection. The next call makes a new one."""
        connection, keeping, tasks, self._tasks = self._connection, self._keeping, self._tasks, {}
        if connection is None or keeping is None:
            return
        if not self._is_here():
            # Its event loop has ended, or runs in another thread.
            self._connection = None
            is_running = keeping.get_loop().is_running() or connection.driver.is_inherited
            connection.driver.call_soon(connection.abort) if is_running else connection.abort()
            return
        for each in tasks.values():
            each.stop()
        others = {each.task: key for key, each in tasks.items() if not each.is_caller}
        try:
            if others:
                for task in (await asyncio.wait(others, timeout=hosts.WORK_S))[1]:
                    text = "%s did not finish in time; cancelling it"
                    logger.info(text, others[task].name, extra={"event": "subscriber.unfinished"})
            await connection.close()
        finally:
            connection.abort()
            for task in others:
                task.cancel()
        await asyncio.wait([keeping, *others])

    @contextlib.asynccontextmanager
    async def lifespan(self, app: object) -> AsyncIterator[None]:  # noqa: ARG002
        """Use the client as long as a web application runs: ``FastAPI(lifespan=client.lifespan)``,
        or Starlette's. Litestar takes ``lifespan=[client.lifespan]``.
        """
        async with self:
            yield

    def _is_here(self) -> bool:
        """Whether the latest connection belongs to this process and event loop."""
        connection = self._connection
        is_ours = connection is not None and not connection.driver.is_inherited
        return is_ours and self._loop is running_loop()

    def _use(self) -> Connection:
        """Return the connection for the running event loop."""
        connection, is_here = self._connection, self._is_here()
        if connection is not None and is_here and connection.is_open:
            return connection
        # Only `asyncio.run` cancels the tasks of a loop that ends.
        for task, other in tuple(_keepers.items()):
            loop = task.get_loop()
            is_left = loop.is_closed() or (other is connection and not loop.is_running())
            if is_left and _keepers.pop(task, None) is not None and not other.driver.is_inherited:
                other.disconnect()
        driver = AsyncioDriver()
        connection = Connection(self._directory, self._timeout_s, driver, connection)
        self._connection, self._loop = connection, driver.loop
        self._keeping = driver.loop.create_task(_keep(connection), context=contextvars.Context())
        _keepers[self._keeping] = connection
        self._keeping.add_done_callback(lambda task: _keepers.pop(task, None))
        # `asyncio.run` cancels the task when it ends.
        self._keeping.add_done_callback(lambda _: connection.disconnect())
        if not is_here:
            self._tasks = {}
        if not is_here or self._tasks:
            self._start_subscribers()
        return connection

    def _start_subscribers(self) -> None:
        for each in self._subscribers:
            if each not in self._tasks or self._tasks[each].task.done():
                self._tasks[each] = SubscriberTask(each, self._use)

    async def _do(self, work: calls.Work[_T], timeout: float | None = None) -> _T:  # noqa: ASYNC109
        return await work(self._use(), self._timeout_s if timeout is None else seconds(timeout))

    # --- messages -------------------------------------------------------------------------------

    async def broadcast(
        self,
        payload: Payload,
        topic: str = "",
        *,
        headers: Mapping[str, str] | None = None,
        timeout: float | None = None,  # noqa: ASYNC109
        trace: str | None = None,
    ) -> ClientReceipt:
        """Send `payload` to every member. See `Node.broadcast`.

        For the node that the client uses it is an own message: `Node.subscribe` returns it there
        only with own=True. The node does not see the current span of this program, so pass `trace`.
        """
        sent = await self._do(calls.broadcast(payload, topic, headers, trace), timeout)
        return ClientReceipt(*sent)

    async def broadcast_many(
        self,
        payloads: Iterable[Payload],
        topic: str = "",
        *,
        headers: Mapping[str, str] | None = None,
        timeout: float | None = None,  # noqa: ASYNC109
        trace: str | None = None,
    ) -> ClientReceipt:
        """Send many messages of one topic, in this order. This costs less than many calls of
        `broadcast`.

        The size of all is checked before the first one is sent. If the call ends early, some of the
        first messages may be on their way; the error says what is known. The receipt has the id of
        the first message, and its `covered` waits for all. That raises LocalProtocolError if they
        took more than 1,024 calls to the node; a call has up to 64 KiB or 1,024 messages, or one
        larger message.
        """
        sent = await self._do(calls.broadcast_many(payloads, topic, headers, trace), timeout)
        return ClientReceipt(*sent)

    def subscribe(
        self,
        topic: str | Collection[str] | None = None,
        *,
        own: bool = False,
        buffer: int = BUFFER,
        buffer_bytes: int = BUFFER_BYTES,
        order: Literal["unordered", "fifo"] = "unordered",
        when_full: "WhenFull | None" = None,
        since: datetime.datetime | float | None = None,
        ack: Literal["auto", "manual"] = "auto",
        name: str = "default",
        on_gap: OnGap | None = None,
    ) -> AsyncSubscription:
        """Receive the messages of `topic`. The arguments are those of `Node.subscribe` without
        `gap_timeout`, but:

        own: also receive what this client broadcasts. Messages of others on the same node come in
        any case. Its earlier ones can come, too, with `since`, with ack="manual", or after the
        client has connected anew.

        buffer, buffer_bytes: they count in this program. The node holds 16,384 messages or 8 MiB
        for it, so a larger burst can lose messages. With a store, when_full="wait" prevents that if
        all subscriptions of the client have it. It ignores both arguments.

        order: with "fifo", `on_gap` is called in place of a `Gap`.

        when_full: with "wait", the subscription goes on if the store has deleted unread messages,
        as after a lost connection.

        since: it counts once, not again after a restart of the node.

        name: if several nodes share the state directory, each remembers its own names.

        on_gap: also called when a new connection follows a lost one. Without it, a lost connection
        is only logged.
        """
        check_on_gap(on_gap, in_thread=False)
        wanted = Wanted.read(
            topic=topic,
            own=own,
            buffer=buffer,
            buffer_bytes=buffer_bytes,
            order=order,
            when_full=when_full,
            since=since,
            ack=ack,
            name=name,
        )
        return AsyncSubscription(self._use, Feed(wanted, goes_on=on_gap is not None), on_gap)

    @overload
    def subscriber(
        self,
        topic: str | Collection[str] | None = None,
        *,
        own: bool = False,
        order: Literal["unordered", "fifo"] = "unordered",
        since: datetime.datetime | float | None = None,
        ack: Literal["auto", "manual"] = "auto",
        name: str = "default",
        on_gap: OnGap | None = None,
    ) -> Callable[[_S], _S]: ...

    @overload
    def subscriber(
        self,
        topic: str | Collection[str] | None,
        function: _S,
        *,
        own: bool = False,
        order: Literal["unordered", "fifo"] = "unordered",
        since: datetime.datetime | float | None = None,
        ack: Literal["auto", "manual"] = "auto",
        name: str = "default",
        on_gap: OnGap | None = None,
    ) -> _S: ...

    def subscriber(
        self,
        topic: str | Collection[str] | None = None,
        function: _S | None = None,
        *,
        own: bool = False,
        order: Literal["unordered", "fifo"] = "unordered",
        since: datetime.datetime | float | None = None,
        ack: Literal["auto", "manual"] = "auto",
        name: str = "default",
        on_gap: OnGap | None = None,
    ) -> _S | Callable[[_S], _S]:
        """Call this function with the messages of `topic`, one at a time.

        ::

            @client.subscriber("prices.*", own=True, on_gap=cache.clear)
            async def forget(message):
                cache.pop(message.payload, None)

        For a method, write `client.subscriber("prices.*", self.forget)`.

        It is called from the first use of the client on, or from the begin of its `async with` or
        `lifespan`, until `close`. An `async def` runs on the event loop, a `def` in a thread. What
        it raises is logged, and the next message follows. Each call gets its own copy of the
        context variables at `async with`, or at the registration if that comes later.

        own, order, since, ack, name: as for `subscribe`.

        on_gap: as for `subscribe`, and also called at the beginning.

        If the node refuses the subscription, the log says why, and the client tries again.
        """
        check_decorated("client", topic)
        options = {"own": own, "order": order, "since": since, "ack": ack, "name": name}

        def add(function: _S) -> _S:
            self._subscribers.append(Subscriber(topic, function, on_gap, **options))
            if self._is_here():
                self._use()
                self._start_subscribers()
            return function

        return add if function is None else add(function)

    # --- requests and queries -------------------------------------------------------------------

    async def request(
        self,
        node_id: "NodeId | str | Member",
        payload: Payload,
        timeout: float | None = None,  # noqa: ASYNC109
        *,
        handler: str = "",
        headers: Mapping[str, str] | None = None,
    ) -> bytes:
        """Ask one member, and return its reply. See `Node.request`."""
        return await self._do(calls.request(node_id, payload, handler, headers), timeout)

    async def request_any(
        self,
        payload: Payload,
        *,
        handler: str,
        among: "Iterable[NodeId | str | Member] | None" = None,
        timeout: float | None = None,  # noqa: ASYNC109
        headers: Mapping[str, str] | None = None,
    ) -> bytes:
        """Ask one living member that has `handler`, and return its reply. See `Node.request_any`.

        The node of this host may answer, too.
        """
        return await self._do(calls.request_any(payload, handler, among, headers), timeout)

    async def request_any_reply(
        self,
        payload: Payload,
        *,
        handler: str,
        among: "Iterable[NodeId | str | Member] | None" = None,
        timeout: float | None = None,  # noqa: ASYNC109
        headers: Mapping[str, str] | None = None,
    ) -> "Reply":
        """Like `request_any`, but return a `Reply`, whose `origin` is the member that answered."""
        return await self._do(calls.request_any_reply(payload, handler, among, headers), timeout)

    def request_all(
        self,
        payload: Payload,
        *,
        handler: str,
        among: "Iterable[NodeId | str | Member] | None" = None,
        timeout: float | None = None,
        headers: Mapping[str, str] | None = None,
    ) -> "AsyncIterator[Reply]":
        """Ask every living member that has `handler`, or all of `among`. See `Node.request_all`.

        ::

            async for reply in client.request_all(b"", handler="version"):
                print(reply.origin, reply.error or reply.payload)

        The node of this host may answer, too.
        """
        timeout_s = self._timeout_s if timeout is None else seconds(timeout)
        return self._replies(calls.Replies(payload, handler, among, headers), timeout_s)

    async def _replies(self, replies: calls.Replies, timeout_s: float) -> "AsyncIterator[Reply]":
        connection = self._use()
        try:
            while (reply := await replies.next(connection, timeout_s)) is not None:
                yield reply
        finally:
            replies.cancel()

    async def members(self, *, identity: "NodeId | str | None" = None) -> "list[Member]":
        """Return all members that the node knows. See `Node.members`."""
        return await self._do(calls.members(identity))

    async def health(self) -> "Health":
        """Return how the node judges itself. See `Node.health`."""
        return await self._do(calls.health())


async def _keep(connection: Connection) -> None:
    """Run `Connection.keep`, and restart it if it fails."""
    while connection.is_open:
        try:
            await connection.keep()
        except Exception:
            logger.exception("reconnecting failed; retrying", extra={"event": "client.error"})
            await asyncio.sleep(hosts.RETRY_S)
