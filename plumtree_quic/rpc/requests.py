"""The RPC client: sends a request to one member's handler and waits for the response.

A request or reply that is too large for one frame is transferred in pieces.
"""

import asyncio
from collections.abc import Awaitable
from contextvars import ContextVar
from math import inf
from typing import TYPE_CHECKING

import attrs

from plumtree_quic import structs, wire
from plumtree_quic.config.arguments import (
    NegativeTimeout,
    check_bytes,
    check_timeout,
    invalid_argument,
)
from plumtree_quic.driver.direct.piece_sender import OutgoingTransfer
from plumtree_quic.errors import (
    HandlerBusy,
    LinkError,
    MessageTooLarge,
    NoHandler,
    NotAllowed,
    PlumtreeError,
    QueueTimeout,
    RemoteError,
    ReplyLost,
    TimedOut,
)
from plumtree_quic.ids import NodeId
from plumtree_quic.messages.builtin_names import is_builtin_name
from plumtree_quic.messages.direct import (
    CallPayload,
    Direct,
    DirectKind,
    RejectReason,
)
from plumtree_quic.rpc.authorization import Authorization
from plumtree_quic.rpc.goaway import GoAway
from plumtree_quic.rpc.pending import PendingReplies, Response, fail
from plumtree_quic.rpc.request_stats import RequestStats
from plumtree_quic.rpc.transport import RpcTransport

if TYPE_CHECKING:
    from plumtree_quic.api.spans import OpenSpan, SpanFactory

client_trace: ContextVar[bytes] = ContextVar("client_trace", default=b"")
"""The packed trace context of the local client whose request the current task is making."""

_LEAVING_REFUSAL = wire.pack_refusal(RejectReason.LEAVING)
_VALID_TIMEOUTS = f"seconds above 0, at most {wire.MAX_CALL_SECONDS}"
_CALL = DirectKind.CALL
_REPLY = DirectKind.REPLY


@structs.define(eq=False)
class OutgoingRequest:
    """A validated request, with its headers and trace context already encoded.

    Attributes:
        scope: the `among` and `own` of `request_any`, or None if only one member may serve it.
        is_queued: whether `Rerouter` is looking for a member with a free slot.
        destination: the member that it has found.
        rejection: the reason why the last attempt was rejected, if it was.
    """

    handler: str
    payload: bytes
    headers: bytes = attrs.field(repr=False)
    timeout_s: float
    trace: bytes = b""
    span: "OpenSpan | None" = None
    kind: DirectKind = _CALL
    scope: tuple[tuple[NodeId, ...] | None, bool] | None = None
    is_queued: bool = False
    destination: NodeId | None = None
    rejection: RejectReason | None = None


@attrs.define(eq=False, repr=False)
class Requests:
    """Sends a node's requests to handlers. `max_bytes` limits the size of requests and replies."""

    _max_bytes: int
    transport: RpcTransport
    _authorization: Authorization
    _goaway: GoAway
    _pending: PendingReplies
    _spans: "SpanFactory | None" = None
    stats: RequestStats = attrs.field(factory=RequestStats)

    def prepare(
        self, payload: object, handler: object, headers: object, timeout: object
    ) -> OutgoingRequest:
        """Validate the arguments of a request. See `Node.request` for errors."""
        timeout_s = check_timeout(timeout)
        if timeout_s is None or timeout_s > wire.MAX_CALL_SECONDS:
            raise invalid_argument("timeout", timeout, _VALID_TIMEOUTS)
        if not timeout_s:
            raise NegativeTimeout(f"timeout={timeout}: must be {_VALID_TIMEOUTS}")
        request = OutgoingRequest(
            wire.check_handler_name(handler),
            check_bytes("payload", payload),
            wire.pack_headers(headers),
            timeout_s,
            client_trace.get(),
        )
        if self._spans is not None and not request.trace:
            request.trace = self._spans.current()
        self.transport.check_running()
        if len(request.payload) > self._max_bytes:
            raise MessageTooLarge(
                f"payload of {len(request.payload)} bytes exceeds max_message_size "
                f"({self._max_bytes}); split it, or raise the limit on every node"
            )
        return request

    def observe[T](self, request: OutgoingRequest, sending: Awaitable[T]) -> Awaitable[T]:
        """Measure and trace `sending`, which makes all attempts of an application's request."""
        if request.trace and self._spans is not None:
            request.span = self._spans.request(request.trace, request.handler)
            request.trace = request.span.context
            sending = request.span.end_after(sending)
        return self.stats.measure(request.handler, sending)

    async def request(self, target: NodeId, request: OutgoingRequest) -> bytes:
        """Call one member and return its reply. See `Node.request` for errors."""
        now = self.transport.loop.time()
        return await self.call(target, request, now, now + request.timeout_s, inf)

    async def call(
        self,
        target: NodeId,
        request: OutgoingRequest,
        now: float,
        deadline: float,
        connect_timeout_s: float,
    ) -> bytes:
        """Like `request`, with a deadline in event loop time and a limit for connecting.

        Cancellation is propagated to the remote handler.
        """
        transport = self.transport
        loop = transport.loop
        handler = request.handler
        if request.span is not None:
            request.span.on_attempt(target, transport.address_of(target))
        self._authorization.check_may_serve(target, handler)
        if transport.ready_link(target) is None:
            await self._connect(target, handler, min(deadline, now + connect_timeout_s))
            now = loop.time()
            if transport.link(target) is None:
                raise LinkError(f"{_label(target, handler)} was not called: the link closed")
        if self._goaway.is_draining(target) and not is_builtin_name(handler):
            raise _rejection_error(RejectReason.LEAVING, _label(target, handler), 0)
        remaining_s = deadline - now
        if remaining_s <= 0:
            raise LinkError(f"{_label(target, handler)} was not called: the deadline has passed")

        call = CallPayload(handler, remaining_s, request.headers, request.payload)
        if request.trace:
            call.trace = request.trace
        if len(call.payload) > wire.MAX_PAYLOAD_BYTES and target != transport.local_id:
            transfer = transport.offer_call(target, call)
            seq = transfer.seq
        else:
            transfer = None
            seq = transport.send(target, request.kind, wire.pack_call(call))
        lease = transport.lease_link(target)
        future: Response = loop.create_future()
        self._pending[target, seq] = future, deadline, request
        self._pending.timer.add(deadline)
        try:
            response = await future
        except asyncio.CancelledError:
            transport.try_send(target, Direct(DirectKind.CANCEL, seq, b""))
            raise
        except ReplyLost:
            _check_fully_sent(transfer, call)
            raise
        finally:
            del self._pending[target, seq]
            del future  # its exception refers to this frame, and so to the payload
            lease.pending_requests -= 1
            if transfer is not None:
                transport.stop_sending(transfer)

        if response is None:
            _check_fully_sent(transfer, call)
            raise TimedOut(
                f"{_label(target, handler)} did not reply within {request.timeout_s:g} s; "
                "it may have run"
            )
        if response.kind is not _REPLY or (
            len(response.payload) > self._max_bytes and not is_builtin_name(handler)
        ):
            if response.kind is DirectKind.REFUSAL:
                request.rejection = wire.read_refusal(response.payload)
            raise _response_error(target, call, response)
        return response.payload

    async def _connect(self, target: NodeId, handler: str, deadline: float) -> None:
        try:
            async with asyncio.timeout_at(deadline):
                await self.transport.connect(target)
        except TimeoutError:
            label = _label(target, handler)
            raise LinkError(f"{label} was not called: timed out waiting for a writable link")
        # The policy may have changed while waiting.
        self._authorization.check_may_serve(target, handler)

    def pending_request(self, target: NodeId, seq: int) -> OutgoingRequest | None:
        """Return the request that was sent with `seq`, unless it has ended."""
        entry = self._pending.get((target, seq))
        return None if entry is None else entry[2]

    def on_response(self, peer: NodeId, response: Direct) -> None:
        """Complete the pending request that `response` belongs to."""
        entry = self._pending.get((peer, response.seq))
        if entry is None:
            return
        future, _, request = entry
        kind = response.kind
        is_large = False
        if kind is not _REPLY:
            if kind is DirectKind.REFUSAL and response.payload == _LEAVING_REFUSAL:
                # A stopping node sends no GOAWAY on a link that has opened since.
                self._goaway.mark_draining(peer)
            is_large = kind is DirectKind.LARGE_REPLY
        if future.done():
            return
        if is_large and request is not None:
            self._receive_pieces(peer, response, future)
        else:
            future.set_result(response)

    def _receive_pieces(self, peer: NodeId, response: Direct, future: Response) -> None:
        seq = response.seq
        size, _ = wire.read_large_announcement(response.payload)
        if size > self._max_bytes:
            self.transport.try_send(peer, Direct(DirectKind.REPLY_REFUSED, seq, b""))
            future.set_result(response)
            return
        transfer = self.transport.receive_large(peer, True, seq, size)
        if transfer is None:
            return

        def on_payload(payload_future: "asyncio.Future[bytes | None]") -> None:
            payload = payload_future.result()
            if payload is None:
                fail(future, ReplyLost(f"{peer} stopped sending its reply; its handler has run"))
            elif not future.done():
                future.set_result(Direct(DirectKind.REPLY, seq, payload))

        transfer.payload.add_done_callback(on_payload)
        future.add_done_callback(lambda _: self.transport.release(transfer))


def _label(target: NodeId, handler: str) -> str:
    return f"handler {handler!r} of {target}"


def _check_fully_sent(transfer: OutgoingTransfer | None, call: CallPayload) -> None:
    """Raise LinkError, which makes a retry safe, if a large call was sent only in part."""
    if transfer is not None and not transfer.is_complete:
        raise LinkError(
            f"{_label(transfer.peer, call.name)} did not run: only {transfer.next_offset} of "
            f"{len(call.payload)} bytes were sent"
        )


def _response_error(target: NodeId, call: CallPayload, response: Direct) -> PlumtreeError:
    """Return the error for any response other than a reply of acceptable size."""
    if response.kind is DirectKind.FAILURE:
        return RemoteError(target, *wire.read_failure(response.payload), call.name)
    if response.kind not in (DirectKind.REPLY, DirectKind.LARGE_REPLY):
        reason = wire.read_refusal(response.payload)
        return _rejection_error(reason, _label(target, call.name), len(call.payload))
    size = len(response.payload)
    if response.kind is DirectKind.LARGE_REPLY:
        size, _ = wire.read_large_announcement(response.payload)
    error_text = f"the reply of {size} bytes exceeds the caller's max_message_size"
    return RemoteError(target, MessageTooLarge.__name__, error_text, call.name)


def _rejection_error(reason: RejectReason, label: str, size: int) -> PlumtreeError:
    if reason is RejectReason.NO_HANDLER:
        return NoHandler(f"{label} does not exist")
    if reason is RejectReason.NOT_ALLOWED:
        return NotAllowed(f"{label} rejected the request: its policy does not allow this caller")
    if reason is RejectReason.BUSY:
        return HandlerBusy(f"{label} is busy (queue full): retry later or call another member")
    if reason is RejectReason.SHED:
        return QueueTimeout(f"{label} is busy, and the request timed out in its queue: retry later")
    if reason is RejectReason.RECALLED:
        return HandlerBusy(f"{label} is busy, and returned the request for another member")
    if reason is RejectReason.TOO_LARGE:
        return MessageTooLarge(
            f"payload of {size} bytes exceeds the remote max_message_size for {label}"
        )
    return LinkError(f"{label} did not run: the member is draining")
