"""Point-to-point messages and requests, received by the `Delegate` (application callbacks)."""

from math import inf

import attrs

from plumtree_quic import wire
from plumtree_quic.errors import (
    LocalProtocolError,
    MessageTooLarge,
    NoHandler,
    NotAllowed,
    RemoteError,
)
from plumtree_quic.ids import NodeId
from plumtree_quic.messages.direct import Direct, DirectKind, RejectReason
from plumtree_quic.rpc.authorization import DELEGATE, Authorization
from plumtree_quic.rpc.pending import PendingReplies, Response
from plumtree_quic.rpc.transport import RpcTransport
from plumtree_quic.runtime.callbacks import Callbacks


def check_size(payload: bytes, max_bytes: int) -> None:
    """Raise MessageTooLarge if `payload` does not fit in a direct message."""
    if len(payload) > max_bytes:
        is_frame_limit = max_bytes == wire.MAX_PAYLOAD_BYTES
        limit_name = "the frame size limit" if is_frame_limit else "max_message_size"
        raise MessageTooLarge(
            f"payload of {len(payload)} bytes exceeds {limit_name} ({max_bytes}); "
            "split it, because direct messages are not fragmented"
        )


@attrs.define(eq=False, repr=False)
class DirectMessages:
    """Sends and receives `on_direct` messages and `on_request` requests, one frame each."""

    _max_bytes: int
    _callbacks: Callbacks
    _transport: RpcTransport
    _authorization: Authorization
    _pending: PendingReplies

    async def send(self, target: NodeId, kind: DirectKind, payload: bytes) -> int:
        """Send `payload` when the link is writable; return its sequence number. See `Node.send`."""
        self._transport.check_running()
        check_size(payload, self._max_bytes)
        if target == self._transport.local_id:
            raise LocalProtocolError("a node cannot send a direct message to itself")
        self._authorization.check_may_serve(target, DELEGATE)
        await self._transport.connect(target)
        # The policy may have changed while waiting.
        self._authorization.check_may_serve(target, DELEGATE)
        seq = self._transport.send(target, kind, payload)
        if kind is DirectKind.MESSAGE:
            # No reply is pending, but the link stays open for a while after its last use.
            self._transport.lease_link(target).pending_requests -= 1
        return seq

    async def request(self, target: NodeId, payload: bytes) -> bytes:
        """Send a request and return its reply. See `Node.request` for errors."""
        seq = await self.send(target, DirectKind.REQUEST, payload)
        lease = self._transport.lease_link(target)
        future: Response = self._transport.loop.create_future()
        self._pending[target, seq] = future, inf, None  # `Node.request` applies the timeout
        self._pending.timer.add(inf)
        try:
            reply = await future
        finally:
            del self._pending[target, seq]
            lease.pending_requests -= 1
        assert reply is not None
        if reply.kind is DirectKind.REPLY:
            return reply.payload
        if reply.kind is DirectKind.FAILURE:
            raise RemoteError(target, *wire.read_failure(reply.payload))
        if reply.kind is DirectKind.LARGE_REPLY:
            raise RemoteError(target, MessageTooLarge.__name__, "the reply is too large")
        if wire.read_refusal(reply.payload) is RejectReason.NOT_ALLOWED:
            raise NotAllowed(
                f"the policy of {target} does not allow this node to call its delegate"
            )
        raise NoHandler(f"{target} does not accept requests: it has no Delegate.on_request")

    def receive(self, peer: NodeId, message: Direct) -> None:
        """Handle a MESSAGE or REQUEST that `peer` sent to this node."""
        if message.kind is DirectKind.MESSAGE:
            if self._authorization.reject_reason(peer, DELEGATE) is None:
                self._callbacks.call("on_direct", peer, message.payload)
        else:
            self._on_request(peer, message)

    def _on_request(self, peer: NodeId, request: Direct) -> None:
        reason = self._authorization.reject_reason(peer, DELEGATE)
        if reason is None and self._callbacks.has_on_request:
            kind, payload = self._callbacks.handle_request(peer, request.payload, self._max_bytes)
        else:
            kind = DirectKind.REFUSAL
            payload = wire.pack_refusal(reason or RejectReason.NO_HANDLER)
        self._transport.try_send(peer, Direct(kind, request.seq, payload))
