"""AsyncClient: a program's way to the node of its host, for one event loop."""

import asyncio
import base64
import contextlib
import datetime
import json
import os
from collections.abc import (
    AsyncIterator,
    Callable,
    Collection,
    Iterable,
    Mapping,
)
from functools import partial
from types import TracebackType
from typing import TYPE_CHECKING, Any, Literal, Self, TypeVar, overload

from plumtree_quic.client import BUFFER, BUFFER_BYTES, directory_of
from plumtree_quic.client.checks import (
    Payload,
    check_on_gap,
    headers_of,
    ids_of,
    payload_of,
    seconds,
    topic_of,
)
from plumtree_quic.client.connection import Connection
from plumtree_quic.client.feed import Feed, OnGap
from plumtree_quic.client.frames import Frame, read_error
from plumtree_quic.client.link import Link
from plumtree_quic.client.many import after_some, parts_of
from plumtree_quic.client.receipts import ClientReceipt
from plumtree_quic.client.subscriptions import AsyncSubscription
from plumtree_quic.errors import PlumtreeError
from plumtree_quic.ids import MessageId, NodeId

if TYPE_CHECKING:
    from plumtree_quic.client.subscribers import Subscribers
    from plumtree_quic.node.observe.health import Health
    from plumtree_quic.node.readers.message import Message
    from plumtree_quic.node.readers.wanted import WhenFull
    from plumtree_quic.node.receipt import Coverage
    from plumtree_quic.node.reply import Reply
    from plumtree_quic.node.views import Member

_S = TypeVar("_S", bound="Callable[[Message], object]")


class AsyncClient:
    """A `Client` for asyncio, with the same arguments and errors. Use it in one loop at a time.

    It can be made at import. It calls functions of `subscriber` from its first use until `close`,
    which cancels an `async def`, and does not wait for a `def`. A subscription begins with its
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
        self.connection = Connection(directory_of(state_dir), self._timeout_s, self._begin)
        self._subscribers: Subscribers | None = None

    async def __aenter__(self) -> Self:
        self.connection.use()
        self._begin()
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
        if self._subscribers is not None:
            await self._subscribers.end()
        await self.connection.close()

    @contextlib.asynccontextmanager
    async def lifespan(self, app: object) -> AsyncIterator[None]:  # noqa: ARG002
        """Use the client as long as a web application runs: ``FastAPI(lifespan=client.lifespan)``,
        or Starlette's. Litestar takes ``lifespan=[client.lifespan]``.
        """
        async with self:
            yield

    async def _call(
        self,
        fields: dict[str, Any],
        payload: Payload = b"",
        timeout: float | None = None,  # noqa: ASYNC109
    ) -> tuple[Link, int, Frame]:
        timeout_s = self._timeout_s if timeout is None else seconds(timeout)
        return await self.connection.call(fields, payload_of(payload), timeout_s)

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
        fields: dict[str, Any] = {"op": "publish", "topic": topic_of(topic)}
        if headers is not None:
            fields["headers"] = headers_of(headers)
        if trace is not None:
            fields["trace"] = trace
        link, number, (answer, _) = await self._call(fields, payload, timeout)
        name = MessageId(NodeId(answer["origin"]), answer["epoch"], answer["seq"])
        return ClientReceipt(name, [partial(_ask_who_has, link, [number])])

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
        from plumtree_quic.config.checks import check_payloads

        all_payloads = check_payloads(payloads)
        timeout_s = self._timeout_s if timeout is None else seconds(timeout)
        end_by = self.connection.use().time() + timeout_s
        (await self.connection.reach(end_by)).check_size(max(map(len, all_payloads)))
        fields: dict[str, Any] = {"op": "publish", "topic": topic_of(topic), "trace": trace}
        fields["headers"] = headers_of(headers)
        name, sent = None, 0
        numbers: dict[Link, list[int]] = {}
        for some in parts_of(all_payloads):
            left_s = max(0.0, end_by - self.connection.use().time())
            fields["sizes"] = [len(each) for each in some]
            try:
                call = self.connection.call(fields, b"".join(some), left_s)
                link, number, (answer, _) = await call
            except PlumtreeError as error:
                if not sent:
                    raise
                raise after_some(error, sent, len(all_payloads))
            sent += len(some)
            numbers.setdefault(link, []).append(number)
            name = name or MessageId(NodeId(answer["origin"]), answer["epoch"], answer["seq"])
        assert name is not None
        return ClientReceipt(name, [partial(_ask_who_has, *each) for each in numbers.items()])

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
        from plumtree_quic.node.readers.wanted import Wanted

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
        return AsyncSubscription(self.connection, Feed(wanted, goes_on=on_gap is not None), on_gap)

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
        it raises is logged, and the next message follows.

        own, order, since, ack, name: as for `subscribe`.

        on_gap: as for `subscribe`, and also called at the beginning.

        If the node refuses the subscription, the log says why, and the client tries again.
        """
        from plumtree_quic.client.subscribers import Subscriber, Subscribers
        from plumtree_quic.node.functions import check_decorated

        check_decorated("client", topic)
        options = {"own": own, "order": order, "since": since, "ack": ack, "name": name}

        def add(function: _S) -> _S:
            if self._subscribers is None:
                self._subscribers = Subscribers()
            self._subscribers.add(Subscriber.read(topic, function, on_gap, **options))
            if self.connection.is_used:
                self._begin()
            return function

        return add if function is None else add(function)

    def _begin(self) -> None:
        """Begin to call the subscribers, on the running event loop."""
        if self._subscribers is not None:
            self._subscribers.begin(self.connection)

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
        fields = {
            "op": "request",
            "node_id": getattr(node_id, "node_id", node_id),
            "handler": handler,
            "headers": headers_of(headers),
        }
        _, _, (_, reply) = await self._call(fields, payload, timeout)
        return reply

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
        fields = _to_handler("request_any", handler, among, headers)
        _, _, (_, reply) = await self._call(fields, payload, timeout)
        return reply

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
        from plumtree_quic.node.reply import Reply

        fields = _to_handler("request_any_reply", handler, among, headers)
        _, _, (about, reply) = await self._call(fields, payload, timeout)
        return Reply(NodeId(about["origin"]), None, reply)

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
        fields = _to_handler("request_all", handler, among, headers)
        return self._replies(fields, payload_of(payload), timeout_s)

    async def _replies(
        self, fields: dict[str, Any], payload: bytes, timeout_s: float
    ) -> "AsyncIterator[Reply]":
        replies: asyncio.Queue[list[Frame] | None] = asyncio.Queue()
        call = self.connection.call(fields, payload, timeout_s, replies.put_nowait)
        asking = asyncio.create_task(call)
        asking.add_done_callback(lambda _: replies.put_nowait(None))
        try:
            while (some := await replies.get()) is not None:
                for frame in some:
                    yield read_reply(*frame)
            await asking  # raises its error
        finally:
            asking.cancel()

    async def members(self, *, identity: "NodeId | str | None" = None) -> "list[Member]":
        """Return all members that the node knows. See `Node.members`."""
        from plumtree_quic.messages import MemberState
        from plumtree_quic.node.views import Member

        _, _, (_, found) = await self._call({"op": "members", "identity": identity})
        return [
            Member(
                node_id=NodeId(each["node_id"]),
                state=MemberState[each["state"].upper()],
                addresses=tuple(each["addresses"]),
                epoch=each["epoch"],
                incarnation=each["incarnation"],
                zone=each["zone"],
                meta=base64.b64decode(each["meta"]),
                handlers=tuple(each["handlers"]),
                policy_digest=each.get("policy_digest", ""),
            )
            for each in json.loads(found)
        ]

    async def health(self) -> "Health":
        """Return how the node judges itself. See `Node.health`."""
        from plumtree_quic.node.observe.health import Health, HealthStatus

        _, _, (answer, reasons) = await self._call({"op": "health"})
        return Health(HealthStatus(answer["status"]), tuple(json.loads(reasons)))


def _to_handler(
    op: str,
    handler: str,
    among: "Iterable[NodeId | str | Member] | None",
    headers: Mapping[str, str] | None,
) -> dict[str, Any]:
    """Return the fields of a request whose target the node chooses."""
    return {"op": op, "handler": handler, "among": ids_of(among), "headers": headers_of(headers)}


def read_reply(fields: dict[str, Any], payload: bytes) -> "Reply":
    """Return one member's reply."""
    from plumtree_quic.node.reply import Reply

    about = fields["reply"]
    error = None if about["error"] is None else read_error(about["error"])
    return Reply(NodeId(about["origin"]), error, payload)


async def _ask_who_has(
    link: Link, numbers: list[int], wanted: dict[str, Any], timeout_s: float
) -> "Coverage":
    """Ask the node which members have what the calls with these numbers have sent."""
    from plumtree_quic.node.receipt import Coverage

    calls = {"publish": numbers[0], "through": numbers[-1]}
    fields = {"op": "covered", "timeout": timeout_s, **calls, **wanted}
    _, (answer, missing) = await link.ask(fields, b"", link.now() + timeout_s)
    return Coverage(answer["count"], tuple(map(NodeId, json.loads(missing))))
