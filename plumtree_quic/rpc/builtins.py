"""Built-in handlers: the requests that queue groups and shared maps send to their peers.

Applications can neither register nor call them, because their names contain a colon. They run
inline, do their own authorization, and keep working while the node drains.
"""

import asyncio
from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, TypeAlias

import attrs

from plumtree_quic import structs, wire
from plumtree_quic.errors import WireError
from plumtree_quic.ids import NodeId
from plumtree_quic.messages.direct import MAX_BUILTIN_BYTES, Direct, DirectKind, RejectReason

if TYPE_CHECKING:
    from plumtree_quic.rpc.transport import RpcTransport

Reply: TypeAlias = "bytes | asyncio.Future[bytes | None] | None"


@structs.frozen
class Builtin:
    """A built-in handler.

    Attributes:
        allows: whether a member may call it. This is checked before a large payload is accepted.
        respond: returns a reply that fits in one frame, or None to make the caller retry later.
            It raises WireError if the request is malformed. If it returns a future of these
            values instead, it must limit their number.
        attracts_work: whether members that see its name expect this node to run application code.
        denial_reason: what the security log says if `allows` is false.
        has_empty_reply: whether its replies are empty. It then runs even if the send buffer is
            full, because a refusal would take more room.
    """

    allows: Callable[[NodeId], bool]
    respond: Callable[[NodeId, bytes], Reply]
    attracts_work: bool = False
    denial_reason: str = "the caller may not call it"
    has_empty_reply: bool = False


@attrs.define(eq=False, repr=False)
class Builtins:
    """A node's built-in handlers, by name."""

    _transport: "RpcTransport"
    _report_denied: Callable[[NodeId, str, str], None]  # (caller, handler, reason)
    by_name: dict[str, Builtin] = attrs.field(factory=dict)
    unadvertised: dict[str, Builtin] = attrs.field(factory=dict)

    def on_call(self, peer: NodeId, seq: int, call: wire.CallPayload, announced_size: int) -> None:
        """Answer a call. `announced_size` is 0 unless its payload comes in pieces."""
        builtin = self.by_name.get(call.name) or self.unadvertised.get(call.name)
        transport = self._transport
        if builtin is None:
            self._reject(peer, seq, RejectReason.NO_HANDLER)
        elif not builtin.allows(peer):
            self._report_denied(peer, call.name, builtin.denial_reason)
            self._reject(peer, seq, RejectReason.NOT_ALLOWED)
        elif announced_size > MAX_BUILTIN_BYTES:
            self._reject(peer, seq, RejectReason.TOO_LARGE)
        elif not announced_size:
            self._respond(builtin, peer, seq, call.payload)
        elif (transfer := transport.receive_large(peer, False, seq, announced_size)) is not None:
            # A caller that has timed out sends no more pieces, and may need the memory for a retry.
            expiry = transport.loop.call_later(call.timeout_s, transport.release, transfer)

            def on_payload(future: "asyncio.Future[bytes | None]") -> None:
                expiry.cancel()
                transport.release(transfer)
                if (payload := future.result()) is not None and transport.link(peer) is not None:
                    self._respond(builtin, peer, seq, payload)

            transfer.payload.add_done_callback(on_payload)

    def _respond(self, builtin: Builtin, peer: NodeId, seq: int, payload: bytes) -> None:
        try:
            # A caller that does not read its replies must not be able to fill the send buffer.
            may_reply = builtin.has_empty_reply or self._transport.is_writable(peer)
            reply = builtin.respond(peer, payload) if may_reply else None
        except WireError:
            reply = None
        if isinstance(reply, asyncio.Future):
            reply.add_done_callback(partial(self._on_ready, peer, seq))
        else:
            self._reply(peer, seq, reply)

    def _on_ready(self, peer: NodeId, seq: int, reply: "asyncio.Future[bytes | None]") -> None:
        self._reply(peer, seq, None if reply.cancelled() else reply.result())

    def _reply(self, peer: NodeId, seq: int, reply: bytes | None) -> None:
        if reply is None:
            self._reject(peer, seq, RejectReason.BUSY)
        else:
            self._transport.try_send(peer, Direct(DirectKind.REPLY, seq, reply))

    def _reject(self, peer: NodeId, seq: int, reason: RejectReason) -> None:
        self._transport.try_send(peer, Direct(DirectKind.REFUSAL, seq, wire.pack_refusal(reason)))
