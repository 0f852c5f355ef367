"""Asks a handler of one member, and waits for its answer."""

import asyncio

import attrs

from plumtree_quic import wire
from plumtree_quic.config.arguments import TimeIsUp, check_bytes, check_timeout, refuse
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
from plumtree_quic.messages import Direct, DirectKind, Feature, Refusal
from plumtree_quic.node.rpc.authorization import Authorization
from plumtree_quic.node.rpc.goaway import GoAway
from plumtree_quic.node.rpc.transport import Post

_LEAVING = wire.pack_refusal(Refusal.LEAVING)


@attrs.frozen
class Question:
    """What an application asks, with its arguments checked.

    headers: packed.
    """

    handler: str
    payload: bytes
    headers: bytes = attrs.field(repr=False)
    timeout_s: float


@attrs.define(eq=False)
class Requests:
    """The requests of one node to handlers.

    Args:
        payload_bytes_max: longer payloads and replies are refused.
        post: sends the requests.
        authorization: decides who may receive a request.
        goaway: knows the peers that are stopping.
    """

    _payload_bytes_max: int
    _post: Post
    _authorization: Authorization
    _goaway: GoAway
    # Requests without an answer, by the member that was asked and the request's number.
    _waiting: dict[tuple[NodeId, int], asyncio.Future[Direct]] = attrs.field(factory=dict)

    def read(self, payload: object, handler: object, headers: object, timeout: object) -> Question:
        """Check what an application asks.

        Raises:
            ConfigError, MessageTooLarge, NodeClosed: as `Node.request`.
        """
        right = f"seconds above 0, at most {wire.CALL_SECONDS_MAX}"
        timeout_s = check_timeout(timeout)
        if timeout_s is None or timeout_s > wire.CALL_SECONDS_MAX:
            raise refuse("timeout", timeout, right)
        if not timeout_s:
            raise TimeIsUp(f"timeout={timeout}: must be {right}")
        question = Question(
            wire.check_handler_name(handler),
            check_bytes("payload", payload),
            wire.pack_headers(headers),
            timeout_s,
        )
        self._post.check_running()
        if len(question.payload) > self._payload_bytes_max:
            raise MessageTooLarge(
                f"payload of {len(question.payload)} bytes is above max_message_size "
                f"({self._payload_bytes_max}); split it, or raise the limit on every node"
            )
        return question

    async def request(self, target: NodeId, question: Question) -> bytes:
        """Ask one member, and return its reply.

        Raises:
            HandlerBusy, LinkError, MessageTooLarge, NoHandler, NodeClosed, NotAllowed, RemoteError,
                ReplyLost, TimedOut: as `Node.request`.
        """
        end_by = asyncio.get_running_loop().time() + question.timeout_s
        return await self.ask(target, question, end_by, end_by)

    async def ask(self, target: NodeId, question: Question, end_by: float, link_by: float) -> bytes:
        """Ask one member until `end_by`, if it has a link by `link_by` (both by the loop's clock).
        Raises as `request`.
        """
        loop = asyncio.get_running_loop()
        what = f"handler {question.handler!r} of {target}"
        self._authorization.check_server(target, question.handler)
        if not self._post.reaches(target):
            try:
                async with asyncio.timeout_at(link_by):
                    await self._post.reach(target)
            except TimeoutError:
                raise LinkError(f"{what} was not asked: no link to it had room in time")
            # The policy may have changed meanwhile.
            self._authorization.check_server(target, question.handler)
        if not self._post.speaks(target, DirectKind.CALL):
            if not self._post.has_link(target):
                raise LinkError(f"{what} was not asked: the link to it has ended")
            raise NoHandler(f"{target} runs an older version, which has no handlers")
        if self._goaway.is_draining(target):
            raise _refused(Refusal.LEAVING, what, 0)
        left_s = end_by - loop.time()
        if left_s <= 0:
            raise LinkError(f"{what} was not asked: the time is over")
        call = wire.Call(question.handler, left_s, question.headers, question.payload)
        late = TimedOut(f"{what} has not replied within {question.timeout_s:g} s; it may have run")
        if len(call.payload) > wire.PAYLOAD_BYTES_MAX and target != self._post.me:
            answer = await self._ask_large(target, call, end_by, late)
        else:
            seq = self._post.send(target, DirectKind.CALL, wire.pack_call(call))
            answer = await self._answer(target, seq, end_by, late)
        size = len(answer.payload)
        if answer.kind is DirectKind.REPLY and size <= self._payload_bytes_max:
            return answer.payload
        if answer.kind is DirectKind.FAILURE:
            raise RemoteError(target, *wire.read_failure(answer.payload), question.handler)
        if answer.kind in (DirectKind.REPLY, DirectKind.LARGE_REPLY):
            if answer.kind is DirectKind.LARGE_REPLY:
                size, _ = wire.read_large(answer.payload)
            text = f"the reply has {size} bytes, above max_message_size of the asker"
            raise RemoteError(target, MessageTooLarge.__name__, text, question.handler)
        raise _refused(wire.read_refusal(answer.payload), what, len(call.payload))

    async def _ask_large(
        self, target: NodeId, call: wire.Call, end_by: float, late: TimedOut
    ) -> Direct:
        """Send a call in pieces, and wait for its answer."""
        if not self._post.has_feature(target, Feature.PIECES):
            raise MessageTooLarge(
                f"payload of {len(call.payload)} bytes: {target} runs an older version, which "
                f"takes at most {wire.PAYLOAD_BYTES_MAX}"
            )
        sending = self._post.offer_call(target, call)
        try:
            return await self._answer(target, sending.seq, end_by, late)
        except TimedOut:
            if sending.has_left:
                raise
            raise LinkError(
                f"handler {call.name!r} of {target} has not started: only {sending.sent} of "
                f"{len(call.payload)} bytes had left"
            )
        finally:
            self._post.stop(sending)

    async def _answer(self, target: NodeId, seq: int, end_by: float, late: TimedOut) -> Direct:
        """Wait for the answer to a request. If that is cancelled, cancel the handler, too."""
        loop = asyncio.get_running_loop()
        answer: asyncio.Future[Direct] = loop.create_future()
        timer = loop.call_at(end_by, _fail, answer, late)
        self._waiting[target, seq] = answer
        self._post.keep_link(target)
        try:
            return await answer
        except asyncio.CancelledError:
            self._post.answer(target, Direct(DirectKind.CANCEL, seq, b""))
            raise
        finally:
            timer.cancel()
            self._post.release_link(target)
            del self._waiting[target, seq]

    # --- answers --------------------------------------------------------------------------------

    def take(self, peer: NodeId, answer: Direct) -> bool:
        """Take an answer. Return whether it answers a request to a handler."""
        waiting = self._waiting.get((peer, answer.seq))
        if waiting is None:
            return False
        if answer.kind is DirectKind.REFUSAL and answer.payload == _LEAVING:
            self._goaway.note_draining(peer)  # Older releases send no GOAWAY.
        if waiting.done():
            return True
        if answer.kind is DirectKind.LARGE_REPLY:
            self._collect(peer, answer, waiting)
        else:
            waiting.set_result(answer)
        return True

    def _collect(self, peer: NodeId, answer: Direct, waiting: "asyncio.Future[Direct]") -> None:
        """Ask for the pieces of a large reply."""
        seq, (size, _) = answer.seq, wire.read_large(answer.payload)
        if size > self._payload_bytes_max:
            self._post.answer(peer, Direct(DirectKind.REPLY_REFUSED, seq, b""))
            waiting.set_result(answer)
            return
        collecting = self._post.collect(peer, True, seq, size)
        if collecting is None:
            return

        def finish(arrived: "asyncio.Future[bytes | None]") -> None:
            payload = arrived.result()
            if payload is None:
                _fail(waiting, ReplyLost(f"{peer} stopped sending its reply; its handler has run"))
            elif not waiting.done():
                waiting.set_result(Direct(DirectKind.REPLY, seq, payload))

        collecting.payload.add_done_callback(finish)
        waiting.add_done_callback(lambda _: self._post.release(collecting))

    def member_gone(self, peer: NodeId) -> None:
        """The link to a member went down, or the member has failed: its answers are lost."""
        for (target, _), answer in self._waiting.items():
            if target == peer:
                text = f"{peer} went away before it replied; its handler may have run"
                _fail(answer, ReplyLost(text))

    def fail(self, error: PlumtreeError) -> None:
        """Let all requests that wait raise `error`: the node has ended."""
        for answer in self._waiting.values():
            _fail(answer, error)


def _fail(answer: "asyncio.Future[Direct]", error: PlumtreeError) -> None:
    if not answer.done():
        answer.set_exception(error)


def _refused(reason: Refusal, what: str, size: int) -> PlumtreeError:
    if reason is Refusal.NO_HANDLER:
        return NoHandler(f"{what} does not exist")
    if reason is Refusal.NOT_ALLOWED:
        return NotAllowed(f"{what} rejected the request: its policy does not let this node call it")
    if reason is Refusal.BUSY:
        return HandlerBusy(f"{what} has no place left: ask again later, or another member")
    if reason is Refusal.TOO_LARGE:
        return MessageTooLarge(f"payload of {size} bytes is above max_message_size there: {what}")
    return LinkError(f"{what} has not started: the member is draining")
