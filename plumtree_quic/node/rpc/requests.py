"""The RPC client: sends a request to one member's handler and waits for the response.

A request or reply that is too large for one frame is transferred in pieces.
"""

import asyncio

import attrs

from plumtree_quic import wire
from plumtree_quic.config.arguments import (
    NegativeTimeout,
    check_bytes,
    check_timeout,
    invalid_argument,
)
from plumtree_quic.errors import (
    HandlerBusy,
    LinkError,
    MessageTooLarge,
    NoHandler,
    NotAllowed,
    PlumtreeError,
    RemoteError,
    ReplyLost,
    TimedOut,
)
from plumtree_quic.ids import NodeId
from plumtree_quic.messages.direct import Direct, DirectKind, RejectReason
from plumtree_quic.messages.link import Feature
from plumtree_quic.node.rpc.authorization import Authorization
from plumtree_quic.node.rpc.goaway import GoAway
from plumtree_quic.node.rpc.pending import PendingReplies, fail
from plumtree_quic.node.rpc.transport import RpcTransport

_LEAVING_REFUSAL = wire.pack_refusal(RejectReason.LEAVING)


@attrs.frozen
class OutgoingRequest:
    """A validated request, with its headers already encoded."""

    handler: str
    payload: bytes
    headers: bytes = attrs.field(repr=False)
    timeout_s: float


@attrs.define(eq=False)
class Requests:
    """Sends a node's requests to handlers. `max_bytes` limits the size of requests and replies."""

    _max_bytes: int
    _transport: RpcTransport
    _authorization: Authorization
    _goaway: GoAway
    _pending: PendingReplies

    def prepare(
        self, payload: object, handler: object, headers: object, timeout: object
    ) -> OutgoingRequest:
        """Validate the arguments of a request. See `Node.request` for errors."""
        valid_range = f"seconds above 0, at most {wire.MAX_CALL_SECONDS}"
        timeout_s = check_timeout(timeout)
        if timeout_s is None or timeout_s > wire.MAX_CALL_SECONDS:
            raise invalid_argument("timeout", timeout, valid_range)
        if not timeout_s:
            raise NegativeTimeout(f"timeout={timeout}: must be {valid_range}")
        request = OutgoingRequest(
            wire.check_handler_name(handler),
            check_bytes("payload", payload),
            wire.pack_headers(headers),
            timeout_s,
        )
        self._transport.check_running()
        if len(request.payload) > self._max_bytes:
            raise MessageTooLarge(
                f"payload of {len(request.payload)} bytes exceeds max_message_size "
                f"({self._max_bytes}); split it, or raise the limit on every node"
            )
        return request

    async def request(self, target: NodeId, request: OutgoingRequest) -> bytes:
        """Call one member and return its reply. See `Node.request` for errors."""
        deadline = asyncio.get_running_loop().time() + request.timeout_s
        return await self.call(target, request, deadline, deadline)

    async def call(
        self, target: NodeId, request: OutgoingRequest, deadline: float, connect_deadline: float
    ) -> bytes:
        """Like `request`, with separate event loop deadlines for the reply and for connecting."""
        loop = asyncio.get_running_loop()
        label = f"handler {request.handler!r} of {target}"
        self._authorization.check_may_serve(target, request.handler)
        if not self._transport.is_ready(target):
            try:
                async with asyncio.timeout_at(connect_deadline):
                    await self._transport.connect(target)
            except TimeoutError:
                raise LinkError(f"{label} was not called: timed out waiting for a writable link")
            # The policy may have changed while waiting.
            self._authorization.check_may_serve(target, request.handler)
        if not self._transport.supports(target, DirectKind.CALL):
            if not self._transport.has_link(target):
                raise LinkError(f"{label} was not called: the link closed")
            raise NoHandler(f"{target} runs an older version, which does not support handlers")
        if self._goaway.is_draining(target):
            raise _rejection_error(RejectReason.LEAVING, label, 0)
        remaining_s = deadline - loop.time()
        if remaining_s <= 0:
            raise LinkError(f"{label} was not called: the deadline has passed")
        call = wire.CallPayload(request.handler, remaining_s, request.headers, request.payload)
        timeout_error = TimedOut(
            f"{label} did not reply within {request.timeout_s:g} s; it may have run"
        )
        if len(call.payload) > wire.MAX_PAYLOAD_BYTES and target != self._transport.local_id:
            response = await self._call_large(target, call, deadline, timeout_error)
        else:
            seq = self._transport.send(target, DirectKind.CALL, wire.pack_call(call))
            response = await self._wait_for_response(target, seq, deadline, timeout_error)
        reply_size = len(response.payload)
        if response.kind is DirectKind.REPLY and reply_size <= self._max_bytes:
            return response.payload
        if response.kind is DirectKind.FAILURE:
            raise RemoteError(target, *wire.read_failure(response.payload), request.handler)
        if response.kind in (DirectKind.REPLY, DirectKind.LARGE_REPLY):
            if response.kind is DirectKind.LARGE_REPLY:
                reply_size, _ = wire.read_large_announcement(response.payload)
            error_text = f"the reply of {reply_size} bytes exceeds the caller's max_message_size"
            raise RemoteError(target, MessageTooLarge.__name__, error_text, request.handler)
        raise _rejection_error(wire.read_refusal(response.payload), label, len(call.payload))

    async def _call_large(
        self, target: NodeId, call: wire.CallPayload, deadline: float, timeout_error: TimedOut
    ) -> Direct:
        if not self._transport.has_feature(target, Feature.PIECES):
            raise MessageTooLarge(
                f"payload of {len(call.payload)} bytes: {target} runs an older version, which "
                f"accepts at most {wire.MAX_PAYLOAD_BYTES}"
            )
        transfer = self._transport.offer_call(target, call)
        try:
            return await self._wait_for_response(target, transfer.seq, deadline, timeout_error)
        except TimedOut:
            if transfer.is_complete:
                raise
            raise LinkError(
                f"handler {call.name!r} of {target} did not run: only {transfer.next_offset} of "
                f"{len(call.payload)} bytes were sent"
            )
        finally:
            self._transport.stop_sending(transfer)

    async def _wait_for_response(
        self, target: NodeId, seq: int, deadline: float, timeout_error: TimedOut
    ) -> Direct:
        """Wait for the response to a request. Cancellation is propagated to the remote handler."""
        loop = asyncio.get_running_loop()
        response: asyncio.Future[Direct] = loop.create_future()
        timer = loop.call_at(deadline, fail, response, timeout_error)
        self._pending[target, seq] = response
        self._transport.lease_link(target)
        try:
            return await response
        except asyncio.CancelledError:
            self._transport.try_send(target, Direct(DirectKind.CANCEL, seq, b""))
            raise
        finally:
            timer.cancel()
            self._transport.release_link(target)
            del self._pending[target, seq]

    def on_response(self, peer: NodeId, response: Direct) -> None:
        """Complete the pending request that `response` belongs to."""
        future = self._pending.get((peer, response.seq))
        if future is None:
            return
        if response.kind is DirectKind.REFUSAL and response.payload == _LEAVING_REFUSAL:
            # Older releases send no GOAWAY, so this is the only sign that they are stopping.
            self._goaway.mark_draining(peer)
        if future.done():
            return
        is_large = response.kind is DirectKind.LARGE_REPLY
        if is_large and (peer, response.seq) not in self._pending.delegate_requests:
            self._receive_pieces(peer, response, future)
        else:
            future.set_result(response)

    def _receive_pieces(
        self, peer: NodeId, response: Direct, future: "asyncio.Future[Direct]"
    ) -> None:
        seq, (size, _) = response.seq, wire.read_large_announcement(response.payload)
        if size > self._max_bytes:
            self._transport.try_send(peer, Direct(DirectKind.REPLY_REFUSED, seq, b""))
            future.set_result(response)
            return
        transfer = self._transport.receive_large(peer, True, seq, size)
        if transfer is None:
            return

        def on_payload(payload_future: "asyncio.Future[bytes | None]") -> None:
            payload = payload_future.result()
            if payload is None:
                fail(future, ReplyLost(f"{peer} stopped sending its reply; its handler has run"))
            elif not future.done():
                future.set_result(Direct(DirectKind.REPLY, seq, payload))

        transfer.payload.add_done_callback(on_payload)
        future.add_done_callback(lambda _: self._transport.release(transfer))


def _rejection_error(reason: RejectReason, label: str, size: int) -> PlumtreeError:
    if reason is RejectReason.NO_HANDLER:
        return NoHandler(f"{label} does not exist")
    if reason is RejectReason.NOT_ALLOWED:
        return NotAllowed(f"{label} rejected the request: its policy does not allow this caller")
    if reason is RejectReason.BUSY:
        return HandlerBusy(f"{label} is busy (queue full): retry later or call another member")
    if reason is RejectReason.TOO_LARGE:
        return MessageTooLarge(
            f"payload of {size} bytes exceeds the remote max_message_size for {label}"
        )
    return LinkError(f"{label} did not run: the member is draining")
