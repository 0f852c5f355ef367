"""Client: a program's way to the node of its host, for every thread and without asyncio.

To import it costs next to nothing. What it needs is loaded when it is first used.
"""

import os
import weakref
from collections.abc import (
    AsyncIterator,
    Callable,
    Collection,
    Coroutine,
    Iterable,
    Iterator,
    Mapping,
)
from types import TracebackType
from typing import TYPE_CHECKING, Any, Literal, Self, TypeVar, overload

from plumtree_quic.client import BUFFER, BUFFER_BYTES, directory_of

if TYPE_CHECKING:
    import datetime

    from plumtree_quic.client.asynchronous import AsyncClient
    from plumtree_quic.client.checks import Payload
    from plumtree_quic.client.receipts import BlockingClientReceipt
    from plumtree_quic.client.subscribers import SubscriberThread
    from plumtree_quic.client.subscriptions import ClientSubscription
    from plumtree_quic.client.thread import ClientThread
    from plumtree_quic.ids import NodeId
    from plumtree_quic.node.observe.health import Health
    from plumtree_quic.node.readers.message import Message
    from plumtree_quic.node.readers.wanted import WhenFull
    from plumtree_quic.node.reply import Reply
    from plumtree_quic.node.views import Member

_T = TypeVar("_T")
_S = TypeVar("_S", bound="Callable[[Message], object]")


class Client:
    """Publish, subscribe and ask through a node of this host that has an `AdminServer` and a state
    directory, as `plumtree-quic node --state-dir DIR` has.

    It connects at its first use, and again after a restart of the node and after `fork()`. So it
    can be made at import, and every thread can use it. It can make requests, but not answer them.

    Example::

        client = Client("run/shop")
        receipt = client.broadcast(b"one coffee", "orders.new")
        print(receipt.id)

    Args:
        state_dir: the state directory of the node; by default PLUMTREE_STATE_DIR. If several nodes
            share it, the client uses one of them, and another one when that ends.
        timeout: for methods that are given none.

    Methods raise what those of `Node` raise, and:

        LinkError: no node took the call in time, or its socket is closed to this user; nothing was
            sent.
        ReplyLost: the connection to the node, or to the member that was asked, ended first. The
            call may have been carried out, or a part of it.
        TimedOut: no answer came in time. The call may have been carried out.
        NotAllowed: this user lacks the right to the call.
        LocalProtocolError: the client has 32 subscriptions already, or had a moment ago.
    """

    def __init__(
        self, state_dir: str | os.PathLike[str] | None = None, *, timeout: float = 10.0
    ) -> None:
        self._directory = directory_of(state_dir)
        self._timeout_s = timeout
        self._process = 0
        self._parts: tuple[ClientThread, AsyncClient] | None = None
        self._functions: list[SubscriberThread] = []
        # How often `close` was called: subscriptions that a child has inherited end by it.
        self.closes = 0

    def parts(self) -> "tuple[ClientThread, AsyncClient]":
        """Return the thread and the client that do the work in this process."""
        if self._parts is not None and self._process == os.getpid():
            return self._parts
        from plumtree_quic.client.asynchronous import AsyncClient
        from plumtree_quic.client.thread import ClientThread, making

        with making:
            if self._parts is None or self._process != os.getpid():
                client = AsyncClient(self._directory, timeout=self._timeout_s)
                thread = ClientThread()
                self._parts, self._process = (thread, client), os.getpid()
                weakref.finalize(self, thread.stop).atexit = False
            return self._parts

    def _do(self, work: "Callable[[AsyncClient], Coroutine[Any, Any, _T]]") -> _T:
        thread, client = self.parts()
        return thread.wait(work(client))

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self,
        exc_type: type[BaseException] | None,
        exc: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        self.close()

    def close(self) -> None:
        """End all subscriptions and the connection. The next call makes a new one.

        Functions of `subscriber` have 5 s to finish the message at which they are, and get no
        other.
        """
        from plumtree_quic.client.thread import close_workers

        functions, self._functions = self._functions, []
        close_workers(functions)
        self.closes += 1
        if self._process == os.getpid() and self._parts is not None:
            self._do(lambda client: client.close())

    # --- messages -------------------------------------------------------------------------------

    def broadcast(
        self,
        payload: "Payload",
        topic: str = "",
        *,
        headers: Mapping[str, str] | None = None,
        timeout: float | None = None,
        trace: str | None = None,
    ) -> "BlockingClientReceipt":
        """Send `payload` to every member. See `Node.broadcast`.

        For the node that the client uses it is an own message: `Node.subscribe` returns it there
        only with own=True. The node does not see the current span of this program, so pass `trace`.
        """
        from plumtree_quic.client.receipts import BlockingClientReceipt

        thread, client = self.parts()
        sent = client.broadcast(payload, topic, headers=headers, timeout=timeout, trace=trace)
        return BlockingClientReceipt(self, thread.wait(sent), thread)

    def broadcast_many(
        self,
        payloads: "Iterable[Payload]",
        topic: str = "",
        *,
        headers: Mapping[str, str] | None = None,
        timeout: float | None = None,
        trace: str | None = None,
    ) -> "BlockingClientReceipt":
        """Send many messages of one topic, in this order. This costs less than many calls of
        `broadcast`.

        The size of all is checked before the first one is sent. If the call ends early, some of the
        first messages may be on their way; the error says what is known. The receipt has the id of
        the first message, and its `covered` waits for all. That raises LocalProtocolError if they
        took more than 1,024 calls to the node; a call has up to 64 KiB or 1,024 messages, or one
        larger message.
        """
        from plumtree_quic.client.receipts import BlockingClientReceipt

        thread, client = self.parts()
        if isinstance(payloads, Iterator):
            payloads = list(payloads)  # a generator may need the caller's thread
        sent = client.broadcast_many(payloads, topic, headers=headers, timeout=timeout, trace=trace)
        return BlockingClientReceipt(self, thread.wait(sent), thread)

    def subscribe(
        self,
        topic: str | Collection[str] | None = None,
        *,
        own: bool = False,
        buffer: int = BUFFER,
        buffer_bytes: int = BUFFER_BYTES,
        order: Literal["unordered", "fifo"] = "unordered",
        when_full: "WhenFull | None" = None,
        since: "datetime.datetime | float | None" = None,
        ack: Literal["auto", "manual"] = "auto",
        name: str = "default",
        on_gap: Callable[[], object] | None = None,
    ) -> "ClientSubscription":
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

        on_gap: also called when a new connection follows a lost one, and in a forked child. Without
        it, a lost connection is only logged.
        """
        from plumtree_quic.client.checks import check_on_gap
        from plumtree_quic.client.subscriptions import ClientSubscription
        from plumtree_quic.node.readers.wanted import Wanted

        check_on_gap(on_gap, in_thread=True)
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
        return ClientSubscription(self, wanted, on_gap)

    @overload
    def subscriber(
        self,
        topic: str | Collection[str] | None = None,
        *,
        own: bool = False,
        order: Literal["unordered", "fifo"] = "unordered",
        since: "datetime.datetime | float | None" = None,
        ack: Literal["auto", "manual"] = "auto",
        name: str = "default",
        on_gap: Callable[[], object] | None = None,
    ) -> Callable[[_S], _S]: ...

    @overload
    def subscriber(
        self,
        topic: str | Collection[str] | None,
        function: _S,
        *,
        own: bool = False,
        order: Literal["unordered", "fifo"] = "unordered",
        since: "datetime.datetime | float | None" = None,
        ack: Literal["auto", "manual"] = "auto",
        name: str = "default",
        on_gap: Callable[[], object] | None = None,
    ) -> _S: ...

    def subscriber(
        self,
        topic: str | Collection[str] | None = None,
        function: _S | None = None,
        *,
        own: bool = False,
        order: Literal["unordered", "fifo"] = "unordered",
        since: "datetime.datetime | float | None" = None,
        ack: Literal["auto", "manual"] = "auto",
        name: str = "default",
        on_gap: Callable[[], object] | None = None,
    ) -> _S | Callable[[_S], _S]:
        """Subscribe to `topic` in the background, and call this function with each message until
        `close`.

        ::

            @client.subscriber("prices.*", own=True, on_gap=cache.clear)
            def forget(message):
                cache.pop(message.payload, None)

        For a method, write `client.subscriber("prices.*", self.forget)`.

        It runs in a thread of its own and gets one message at a time. What it raises is logged, and
        the next message follows. If the process forks, parent and child both call it; with
        ack="manual", a node gives its messages to one of them at a time. A fork waits up to 5 s for
        the function.

        own, order, since, ack, name: as for `subscribe`.

        on_gap: as for `subscribe`, and also called at the beginning.

        If the node refuses the subscription, the log says why, and the client tries again.
        """
        from plumtree_quic.client.subscribers import Subscriber, SubscriberThread
        from plumtree_quic.node.functions import check_decorated

        check_decorated("client", topic)
        options = {"own": own, "order": order, "since": since, "ack": ack, "name": name}

        def add(function: _S) -> _S:
            subscriber = Subscriber.read(topic, function, on_gap, **options)
            self._functions.append(SubscriberThread(self, subscriber))
            return function

        return add if function is None else add(function)

    # --- requests and queries -------------------------------------------------------------------

    def request(
        self,
        node_id: "NodeId | str",
        payload: "Payload",
        timeout: float | None = None,
        *,
        handler: str = "",
        headers: Mapping[str, str] | None = None,
    ) -> bytes:
        """Ask one member, and return its reply. See `Node.request`."""
        return self._do(
            lambda client: client.request(
                node_id, payload, timeout, handler=handler, headers=headers
            )
        )

    def request_any(
        self,
        payload: "Payload",
        *,
        handler: str,
        among: "Iterable[NodeId | str | Member] | None" = None,
        timeout: float | None = None,
        headers: Mapping[str, str] | None = None,
    ) -> bytes:
        """Ask one living member that has `handler`, and return its reply. See `Node.request_any`.

        The node of this host may answer, too.
        """
        return self._do(
            lambda client: client.request_any(
                payload, handler=handler, among=among, timeout=timeout, headers=headers
            )
        )

    def request_any_reply(
        self,
        payload: "Payload",
        *,
        handler: str,
        among: "Iterable[NodeId | str | Member] | None" = None,
        timeout: float | None = None,
        headers: Mapping[str, str] | None = None,
    ) -> "Reply":
        """Like `request_any`, but return a `Reply`, whose `origin` is the member that answered."""
        return self._do(
            lambda client: client.request_any_reply(
                payload, handler=handler, among=among, timeout=timeout, headers=headers
            )
        )

    def request_all(
        self,
        payload: "Payload",
        *,
        handler: str,
        among: "Iterable[NodeId | str | Member] | None" = None,
        timeout: float | None = None,
        headers: Mapping[str, str] | None = None,
    ) -> "Iterator[Reply]":
        """Ask every living member that has `handler`, or all of `among`. See `Node.request_all`.

        ::

            for reply in client.request_all(b"", handler="version"):
                print(reply.origin, reply.error or reply.payload)

        The node of this host may answer, too.
        """
        thread, client = self.parts()
        replies = client.request_all(
            payload, handler=handler, among=among, timeout=timeout, headers=headers
        )
        return self._replies(replies, thread)

    def _replies(
        self, replies: "AsyncIterator[Reply]", thread: "ClientThread"
    ) -> "Iterator[Reply]":
        try:
            while (reply := thread.wait(_next(replies))) is not None:
                yield reply
        finally:
            thread.wait(_close(replies))

    def members(self, *, identity: "NodeId | str | None" = None) -> "list[Member]":
        """Return all members that the node knows. See `Node.members`."""
        return self._do(lambda client: client.members(identity=identity))

    def health(self) -> "Health":
        """Return how the node judges itself. See `Node.health`."""
        return self._do(lambda client: client.health())


async def _next(replies: "AsyncIterator[Reply]") -> "Reply | None":
    return await anext(replies, None)


async def _close(replies: Any) -> None:
    await replies.aclose()
