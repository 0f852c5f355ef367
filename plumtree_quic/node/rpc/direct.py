"""Sends messages and requests to the delegates of single members, and answers those that come."""

import asyncio
import logging

import attrs

from plumtree_quic import wire
from plumtree_quic.errors import (
    LocalProtocolError,
    MessageTooLarge,
    NoHandler,
    NotAllowed,
    PlumtreeError,
    RemoteError,
    ReplyLost,
)
from plumtree_quic.ids import NodeId
from plumtree_quic.messages import Direct, DirectKind, Refusal
from plumtree_quic.node.callbacks import Callbacks
from plumtree_quic.node.rpc.authorization import DELEGATE, Authorization
from plumtree_quic.node.rpc.transport import Post

logger = logging.getLogger("plumtree_quic")


class Unanswered(NoHandler, TimeoutError):
    """The member has no `Delegate.on_request`. Version 0.1 raised a TimeoutError in this case."""


def check_size(payload: bytes, bytes_max: int) -> None:
    """Raise MessageTooLarge for a payload that no direct message takes."""
    if len(payload) > bytes_max:
        is_frame = bytes_max == wire.PAYLOAD_BYTES_MAX
        what = "what one frame takes" if is_frame else "max_message_size"
        raise MessageTooLarge(
            f"payload of {len(payload)} bytes is above {what} ({bytes_max}); "
            "split it, for direct messages travel whole"
        )


@attrs.define(eq=False)
class DirectMessages:
    """What the delegates of two nodes send each other, for one node.

    Args:
        message_bytes_max: direct messages are not cut into pieces, so this is at most what one
            frame takes.
        callbacks: the application, which gets messages and answers requests.
        post: sends the messages.
        authorization: decides who may send and receive them.
    """

    _message_bytes_max: int
    _callbacks: Callbacks
    _post: Post
    _authorization: Authorization
    # Requests without a reply, by the member that was asked and the request's number.
    _requests: dict[tuple[NodeId, int], asyncio.Future[bytes]] = attrs.field(factory=dict)

    # --- out ------------------------------------------------------------------------------------

    async def send(self, target: NodeId, kind: DirectKind, payload: bytes) -> int:
        """Send `payload` when the link has room; return the number that the message got.

        Raises:
            LinkError, LocalProtocolError, MessageTooLarge, NodeClosed, NotAllowed: as `Node.send`.
        """
        self._post.check_running()
        check_size(payload, self._message_bytes_max)
        if target == self._post.me:
            raise LocalProtocolError("a node does not send to itself")
        self._authorization.check_server(target, DELEGATE)
        await self._post.reach(target)
        # The policy may have changed meanwhile.
        self._authorization.check_server(target, DELEGATE)
        return self._post.send(target, kind, payload)

    async def request(self, target: NodeId, payload: bytes) -> bytes:
        """Send a request and return its reply.

        Raises:
            RemoteError, LinkError, LocalProtocolError, MessageTooLarge, NodeClosed, NoHandler,
            NotAllowed, ReplyLost: as `Node.request`.
        """
        seq = await self.send(target, DirectKind.REQUEST, payload)
        reply: asyncio.Future[bytes] = asyncio.get_running_loop().create_future()
        self._requests[target, seq] = reply
        try:
            return await reply
        finally:
            del self._requests[target, seq]

    def member_gone(self, peer: NodeId) -> None:
        """The member has failed, or its link has ended: its replies are lost."""
        for (target, _), reply in self._requests.items():
            if target == peer and not reply.done():
                reply.set_exception(ReplyLost(f"{peer} went away before it replied"))

    def fail(self, error: PlumtreeError) -> None:
        """Let all requests that wait for a reply raise `error`: the node has ended."""
        for reply in self._requests.values():
            if not reply.done():
                reply.set_exception(error)

    # --- in -------------------------------------------------------------------------------------

    def receive(self, peer: NodeId, message: Direct) -> None:
        """Handle a message that `peer` sent to this node."""
        if message.kind is DirectKind.MESSAGE:
            if self._authorization.refusal(peer, DELEGATE) is None:
                self._callbacks.call("on_direct", peer, message.payload)
        elif message.kind is DirectKind.REQUEST:
            self._on_request(peer, message)
        else:
            self._on_reply(peer, message)

    def _on_request(self, peer: NodeId, request: Direct) -> None:
        reason = self._authorization.refusal(peer, DELEGATE)
        if reason is None and self._callbacks.answers:
            kind, payload = self._callbacks.answer(peer, request.payload, self._message_bytes_max)
        else:
            kind, payload = DirectKind.REFUSAL, wire.pack_refusal(reason or Refusal.NO_HANDLER)
        if self._post.speaks(peer, kind):
            self._post.answer(peer, Direct(kind, request.seq, payload))
        else:
            logger.warning(
                "%s waits in vain for a reply: it runs an older version and cannot be told",
                peer,
                extra={"event": "request.unanswered", "peer": peer},
            )

    def _on_reply(self, peer: NodeId, reply: Direct) -> None:
        waiting = self._requests.get((peer, reply.seq))
        if waiting is None or waiting.done():
            return
        if reply.kind is DirectKind.REPLY:
            waiting.set_result(reply.payload)
        elif reply.kind is DirectKind.REFUSAL:
            waiting.set_exception(
                NotAllowed(f"the policy of {peer} does not let this node call its delegate")
                if wire.read_refusal(reply.payload) is Refusal.NOT_ALLOWED
                else Unanswered(f"{peer} answers no requests: it has no Delegate.on_request")
            )
        else:
            waiting.set_exception(RemoteError(peer, *wire.read_failure(reply.payload)))
