"""What an application reads: the messages of a bundle, and the gaps between them."""

from collections.abc import Awaitable, Callable, Coroutine, Generator, Mapping, Sequence
from typing import Any, NoReturn

import attrs

from plumtree_quic import wire
from plumtree_quic.errors import LocalProtocolError
from plumtree_quic.frozen import Draft
from plumtree_quic.ids import MessageId, NodeId
from plumtree_quic.messages import Bundle


def _packed(headers: Mapping[str, str] | bytes) -> bytes:
    return headers if isinstance(headers, bytes) else wire.pack_headers(headers)


@attrs.frozen
class Message:
    """One delivered message.

    origin: the node that broadcast it. epoch, seq: with `origin` they are the message's `id`.
    hops: how many links the message crossed; often 0 in `validate`. received_at: when it arrived,
    or was read again from the store (`time.monotonic`). redelivered: an earlier reader may have got
    this message without acknowledging it. trace: the W3C ``traceparent`` that its origin gave it,
    or None.

    Example::

        async with other.subscribe("orders") as orders:
            receipt = await node.broadcast(b"coffee", "orders", headers={"size": "big"})
            message = await anext(orders)
        print(message.payload, message.headers["size"])
    """

    origin: NodeId
    epoch: int
    seq: int
    topic: str
    payload: bytes
    hops: int
    received_at: float
    redelivered: bool = False
    trace: str | None = None
    _acknowledge: Callable[[], Awaitable[None]] | None = attrs.field(
        default=None, eq=False, repr=False
    )
    _headers: bytes = attrs.field(default=b"", converter=_packed, repr=False)

    def ack(self) -> Awaitable[None]:
        """Acknowledge this message, so that later subscriptions with ack="manual" and this name do
        not get it at this node.

        You need not await the result. With a durable store, await it to be certain that the
        acknowledgement survives a crash of the process.

        Raises:
            LocalProtocolError: the message did not come from a subscription with ack="manual" in
                this process. A subscription of a `Client` must still be open, and can acknowledge
                only the newest 16,384 messages that wait for it.
            NodeClosed: the node was shut down before the store had written the acknowledgement.
            LinkError, ReplyLost, TimedOut: a `Client` was closed or lost its node before that, or
                got no answer. The message may come again.
        """
        if self._acknowledge is None:
            raise LocalProtocolError(
                'nothing waits for ack() here: subscribe with ack="manual" to acknowledge messages'
            )
        return self._acknowledge()

    @property
    def headers(self) -> Mapping[str, str]:
        """The headers that its origin gave the message; {} without any."""
        return wire.read_headers(self._headers) if self._headers else {}

    @property
    def id(self) -> MessageId:
        """The unique name of the message."""
        return MessageId(self.origin, self.epoch, self.seq)

    def __reduce__(self) -> tuple[type["Message"], tuple[object, ...]]:
        """Pickle the message. `ack` works only in the process of its node."""
        values = [getattr(self, each.name) for each in attrs.fields(Message)]
        *values, acknowledge, headers = values
        # A process with release 0.1.0 can read a message without headers.
        more = (headers,) if headers else ()
        return Message, (*values, acknowledge and _acknowledge_elsewhere, *more)

    def __copy__(self) -> "Message":
        return self


@attrs.frozen
class Gap:
    """Messages `first` to `last` of (origin, epoch), of any topic, did not arrive in time for their
    place in the order. This subscription leaves them out.
    """

    origin: NodeId
    epoch: int
    first: int
    last: int


def _acknowledge_elsewhere() -> NoReturn:
    raise LocalProtocolError(
        "this message came from another process: acknowledge it there, where its node runs"
    )


class _Draft(Draft, Message):
    __slots__ = ()


def open_messages(bundle: Bundle, origin: NodeId, hops: int, received_at: float) -> list[Message]:
    """Return the messages of a bundle. Raises WireError when its body is malformed."""
    epoch, seq = bundle.epoch, bundle.first
    messages: list[Message] = []
    for topic, payload in wire.open_bundle(bundle):
        made: Any = _Draft()
        made.origin = origin
        made.epoch = epoch
        made.seq = seq
        made.topic = topic
        made.payload = payload
        made.hops = hops
        made.received_at = received_at
        made.redelivered = False
        made.trace = made._acknowledge = None
        made._headers = b""
        made.__class__ = Message
        messages.append(made)
        seq += 1
    annotate(messages, bundle)
    return messages


def with_ack(
    message: Message, acknowledge: Callable[[], Awaitable[None]], *, redelivered: bool
) -> Message:
    """Return a copy of this message whose `ack` calls `acknowledge`."""
    made: Any = _Draft()
    made.origin = message.origin
    made.epoch = message.epoch
    made.seq = message.seq
    made.topic = message.topic
    made.payload = message.payload
    made.hops = message.hops
    made.received_at = message.received_at
    made.redelivered = redelivered
    made.trace = message.trace
    made._headers = message._headers
    made._acknowledge = acknowledge
    made.__class__ = Message
    given: Message = made
    return given


class AlreadyDone:
    """What `Message.ack` returns in a thread: there is nothing left to await."""

    def __await__(self) -> Generator[Any, None, None]:
        yield from ()


def with_blocking_ack(
    message: Message,
    wait: Callable[[Coroutine[Any, Any, None]], object],
    is_on_loop: Callable[[], bool] = lambda: False,
) -> Message:
    """Return a copy of this message whose `ack` blocks until the acknowledgement is safe.

    wait: runs a coroutine on the loop of the message, and returns when it is done. is_on_loop:
    whether the caller runs on this loop, and so must not block.
    """

    async def acknowledge() -> None:
        await message.ack()

    def ack() -> Awaitable[None]:
        if is_on_loop():
            return message.ack()
        wait(acknowledge())
        return AlreadyDone()

    return with_ack(message, ack, redelivered=message.redelivered)


def annotate(messages: Sequence[Message], bundle: Bundle) -> None:
    """Add traces and headers to new messages of `bundle`, which nobody has seen yet."""
    extras = bundle.extras
    if extras.traces:
        traces = wire.traces_of(bundle)
        for each in messages:
            if each.seq in traces:
                object.__setattr__(each, "trace", wire.traceparent(traces[each.seq]))
    if extras.has_headers:
        headers = wire.headers_of(bundle)
        for each in messages:
            object.__setattr__(each, "_headers", headers.get(each.seq, b""))
