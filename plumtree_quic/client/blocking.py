"""Client: a program's way to the node of its host, for every thread and without asyncio.

To import it costs next to nothing. What it needs is loaded when the first one is created.
"""

import os
import weakref
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from types import TracebackType
from typing import TYPE_CHECKING, Literal, Self, TypeVar, overload

from plumtree_quic.client import BUFFER, BUFFER_BYTES, directory_of, hosts
from plumtree_quic.client.arguments import Payload, check_on_gap, seconds

if TYPE_CHECKING:
    import datetime

    from plumtree_quic.api.members import Member
    from plumtree_quic.api.message import Message
    from plumtree_quic.api.results import Reply
    from plumtree_quic.api.subscribe import WhenFull
    from plumtree_quic.client.calls import Replies, Work
    from plumtree_quic.client.receipts import BlockingClientReceipt
    from plumtree_quic.client.subscribers import Subscriber
    from plumtree_quic.client.subscriptions import ClientSubscription
    from plumtree_quic.client.thread_connection import ThreadConnection
    from plumtree_quic.ids import NodeId
    from plumtree_quic.observe.health import Health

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
        from plumtree_quic.client import calls, receipts, thread_connection

        self._calls, self._receipt = calls, receipts.BlockingClientReceipt
        self._new_connection = thread_connection.ThreadConnection
        # By process id. `setdefault` needs no lock, which a fork or a signal could strand.
        self._connections: dict[int, ThreadConnection] = {}
        self._previous: ThreadConnection | None = None
        self._directory = directory_of(state_dir)
        self._timeout_s = timeout
        self._subscribers: list[Subscriber] = []
        self._spare: Client | None = None
        # How often `close` was called: subscriptions that a child has inherited end by it.
        self.closes = 0
        weakref.finalize(self, _abort, self._connections).atexit = False

    def _use(self) -> "ThreadConnection":
        """Return the connection of this process."""
        connection = self._connections.get(os.getpid()) or self._connect()
        if hosts.unstarted:
            hosts.retry_unstarted()
        if not connection.driver.is_in_step:
            return connection
        # A signal handler or finalizer has interrupted this thread while it used the connection.
        self._spare = self._spare or Client(self._directory, timeout=self._timeout_s)
        return self._spare._use()

    def _connect(self) -> "ThreadConnection":
        process = os.getpid()
        for other in [each for each in list(self._connections) if each != process]:
            if (inherited := self._connections.pop(other, None)) is not None:
                inherited.driver.disown()
        made = self._new_connection(self._directory, seconds(self._timeout_s), self._previous)
        connection = self._previous = self._connections.setdefault(process, made)
        hosts.check_process()
        return connection

    def _do(self, work: "Work[_T]", timeout: float | None = None) -> _T:
        connection = self._use()
        timeout_s = connection.timeout_s if timeout is None else seconds(timeout)
        return connection.driver.run(work(connection, timeout_s))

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

        A running call of a subscriber gets 5 s to finish, and can still publish and acknowledge.
        No further call starts. A subscriber or a signal handler can call this, too.
        """
        hosts.in_children.discard(self._start_subscribers)
        self._subscribers = []
        if (connection := self._connections.get(os.getpid())) is not None:
            workers, connection.subscribers = tuple(connection.subscribers.values()), {}
            for each in workers:
                each.stop()
            try:
                if not connection.driver.is_in_step:
                    hosts.join(workers)
                    connection.driver.run(connection.close())
            finally:
                if self._connections.get(os.getpid()) is connection:
                    self._connections.pop(os.getpid(), None)
                connection.driver.call_soon(connection.abort)
        self.closes += 1
        if self._spare is not None:
            self._spare.close()

    # --- messages -------------------------------------------------------------------------------

    def broadcast(
        self,
        payload: Payload,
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
        work = self._calls.broadcast(payload, topic, headers, trace)
        return self._receipt(self, self._do(work, timeout))

    def broadcast_many(
        self,
        payloads: Iterable[Payload],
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
        work = self._calls.broadcast_many(payloads, topic, headers, trace)
        return self._receipt(self, self._do(work, timeout))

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
        from plumtree_quic.api.subscribe import Wanted
        from plumtree_quic.client.subscriptions import ClientSubscription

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
        the next message follows. Each call gets its own copy of the context variables at the
        registration. If the process forks, parent and child both call it (under uWSGI, only the
        workers); with ack="manual", a node gives its messages to one of them at a time. A fork
        waits up to 5 s for the function.

        own, order, since, ack, name: as for `subscribe`.

        on_gap: as for `subscribe`, and also called at the beginning.

        If the node refuses the subscription, the log says why, and the client tries again.
        """
        from plumtree_quic.client.subscribers import Subscriber
        from plumtree_quic.concurrency.user_code import check_decorated

        check_decorated("client", topic)
        options = {"own": own, "order": order, "since": since, "ack": ack, "name": name}

        def add(function: _S) -> _S:
            subscriber = Subscriber(topic, function, on_gap, **options)
            hosts.check_threads()
            # The master would keep the name from its workers. Under gevent it processes nothing.
            if ack != "manual" or not hosts.is_gunicorn_preloading():
                self._start(subscriber, can_raise=True)
            self._subscribers.append(subscriber)
            hosts.in_children.add(self._start_subscribers)
            return function

        return add if function is None else add(function)

    def _start_subscribers(self) -> None:
        for each in tuple(self._subscribers):
            self._start(each, can_raise=False)

    def _start(self, subscriber: "Subscriber", *, can_raise: bool) -> None:
        from plumtree_quic.client.thread_subscribers import SubscriberThread

        connection = self._use()
        if not hosts.is_uwsgi_loading() and subscriber not in connection.subscribers:
            SubscriberThread(connection, subscriber).start(can_raise=can_raise)

    # --- requests and queries -------------------------------------------------------------------

    def request(
        self,
        node_id: "NodeId | str",
        payload: Payload,
        timeout: float | None = None,
        *,
        handler: str = "",
        headers: Mapping[str, str] | None = None,
    ) -> bytes:
        """Ask one member, and return its reply. See `Node.request`."""
        return self._do(self._calls.request(node_id, payload, handler, headers), timeout)

    def request_any(
        self,
        payload: Payload,
        *,
        handler: str,
        among: "Iterable[NodeId | str | Member] | None" = None,
        timeout: float | None = None,
        headers: Mapping[str, str] | None = None,
    ) -> bytes:
        """Ask one living member that has `handler`, and return its reply. See `Node.request_any`.

        The node of this host may answer, too.
        """
        return self._do(self._calls.request_any(payload, handler, among, headers), timeout)

    def request_any_reply(
        self,
        payload: Payload,
        *,
        handler: str,
        among: "Iterable[NodeId | str | Member] | None" = None,
        timeout: float | None = None,
        headers: Mapping[str, str] | None = None,
    ) -> "Reply":
        """Like `request_any`, but return a `Reply`, whose `origin` is the member that answered."""
        return self._do(self._calls.request_any_reply(payload, handler, among, headers), timeout)

    def request_all(
        self,
        payload: Payload,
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
        timeout_s = seconds(self._timeout_s if timeout is None else timeout)
        return self._replies(self._calls.Replies(payload, handler, among, headers), timeout_s)

    def _replies(self, replies: "Replies", timeout_s: float) -> "Iterator[Reply]":
        connection = self._use()
        try:
            while (reply := connection.driver.run(replies.next(connection, timeout_s))) is not None:
                yield reply
        finally:
            connection.driver.call_soon(replies.cancel)

    def members(self, *, identity: "NodeId | str | None" = None) -> "list[Member]":
        """Return all members that the node knows. See `Node.members`."""
        return self._do(self._calls.members(identity))

    def health(self) -> "Health":
        """Return how the node judges itself. See `Node.health`."""
        return self._do(self._calls.health())


def _abort(connections: "dict[int, ThreadConnection]") -> None:
    """Disconnect a client that was garbage collected."""
    for each in connections.values():
        each.driver.call_soon(each.abort)
