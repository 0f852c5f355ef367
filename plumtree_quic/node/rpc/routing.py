"""Asks a handler without saying whose: any member that has it, or all of them."""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Sequence
from math import inf
from random import Random

import attrs

from plumtree_quic.api.members import Member
from plumtree_quic.api.results import Reply
from plumtree_quic.errors import (
    LinkError,
    MessageTooLarge,
    NoHandler,
    NotAllowed,
    RemoteError,
    TimedOut,
)
from plumtree_quic.ids import NodeId
from plumtree_quic.messages import MemberState, Record
from plumtree_quic.node.rpc.authorization import Authorization
from plumtree_quic.node.rpc.load_balancer import Balance
from plumtree_quic.node.rpc.requests import Question, Requests
from plumtree_quic.node.rpc.transport import Post

# When no member has a free place, wait this long before the next round; then longer, up to a limit.
FIRST_PAUSE_S = 0.02
PAUSE_S_MAX = 1.0
# A new handler is known everywhere within a second. Look for one this long, and this often.
NO_HANDLER_WAIT_S = 1.5
NO_HANDLER_POLL_S = 0.05
# Another member can be asked instead of one that cannot be dialled.
LINK_WITHIN_S = 2.0
# To look through a thousand members takes about a millisecond, so not each request does it.
KNOWN_FOR_S = 0.1
# To ask the same member again would change nothing.
_FINAL = (NoHandler, MessageTooLarge, NotAllowed)

Who = Iterable[NodeId | str | Member]


@attrs.define(eq=False)
class Anybody:
    """The requests of one node to members that it chooses itself.

    Args:
        requests: asks a member.
        post: knows the links.
        authorization: decides who may receive a request.
        members: returns the records and states of all members.
        own_handlers: returns the names of this node's handlers, of which its record learns later.
        meet: waits, while the node joins, until a condition holds.

    Attributes:
        rng: chooses members.
    """

    _requests: Requests
    _post: Post
    _authorization: Authorization
    _members: Callable[[], Iterable[tuple[Record, MemberState]]]
    _own_handlers: Callable[[], Sequence[str]]
    _meet: Callable[[Callable[[], bool]], Awaitable[None]]
    rng: Random = attrs.field(factory=Random)
    _balance: Balance = attrs.field(init=False)
    # The members that have a handler, and when to look again.
    _known: dict[str, tuple[Sequence[NodeId], float]] = attrs.field(factory=dict)

    def __attrs_post_init__(self) -> None:
        self._balance = Balance(self._post.rtt_s, self.rng)

    async def one(
        self, question: Question, among: tuple[NodeId, ...] | None, *, own: bool
    ) -> tuple[NodeId, bytes]:
        """See `Node.request_any`. Return the member that answered, and its reply."""
        loop = asyncio.get_running_loop()
        end_by, pause_s = loop.time() + question.timeout_s, FIRST_PAUSE_S
        refused: dict[NodeId, LinkError | MessageTooLarge | NotAllowed] = {}
        await self._wait_for_members(question, among, end_by, own=own)
        give_up_at = inf
        while True:
            members = self._having(question.handler, among, own=own)
            others = [each for each in members if each not in refused] if refused else members
            if others:
                target = self._balance.choose(others, question.handler, loop.time())
                link_by = min(end_by, loop.time() + LINK_WITHIN_S)
                try:
                    return target, await self._ask(target, question, end_by, link_by)
                except (LinkError, MessageTooLarge, NotAllowed) as error:
                    refused[target] = error
                    continue
            if all(isinstance(each, NoHandler) for each in refused.values()):
                give_up_at = min(give_up_at, end_by, loop.time() + NO_HANDLER_WAIT_S)
                if among != () and loop.time() + NO_HANDLER_POLL_S < give_up_at:
                    await asyncio.sleep(NO_HANDLER_POLL_S)
                    refused.clear()
                    continue
                where = "no living member" if among is None else "none of these members"
                note = self._authorization.note_on(question.handler)
                raise NoHandler(f"{where} has a handler {question.handler!r}{note}")
            passing = [each for each in refused.values() if not isinstance(each, _FINAL)]
            if not passing:
                raise next(x for x in refused.values() if not isinstance(x, NoHandler))
            if loop.time() + pause_s >= end_by:
                raise passing[0]
            await asyncio.sleep(pause_s * self.rng.uniform(0.5, 1.0))
            pause_s = min(2 * pause_s, PAUSE_S_MAX)
            refused.clear()

    async def all(
        self, question: Question, among: tuple[NodeId, ...] | None, *, own: bool
    ) -> AsyncIterator[Reply]:
        """See `Node.request_all`."""
        end_by = asyncio.get_running_loop().time() + question.timeout_s
        targets = among
        if targets is None:
            await self._wait(lambda: False, end_by)
            # An earlier call may have known only some members.
            self._known.pop(question.handler, None)
            targets = tuple(self._having(question.handler, None, own=own))
        else:
            await self._wait_for_members(question, targets, end_by, own=own)
        tasks = [asyncio.create_task(self._reply(each, question, end_by)) for each in targets]
        try:
            for reply in asyncio.as_completed(tasks):
                yield await reply
        finally:
            for task in tasks:
                task.cancel()

    async def _reply(self, target: NodeId, question: Question, end_by: float) -> Reply:
        try:
            return Reply(target, None, await self._ask(target, question, end_by, end_by))
        except (LinkError, MessageTooLarge, NotAllowed, RemoteError, TimedOut) as error:
            return Reply(target, error)

    async def _ask(
        self, target: NodeId, question: Question, end_by: float, link_by: float
    ) -> bytes:
        loop = asyncio.get_running_loop()
        began_at = loop.time()
        took_s, has_failed = None, False
        self._balance.begin(target, question.handler)
        try:
            reply = await self._requests.ask(target, question, end_by, link_by)
            took_s = loop.time() - began_at
            return reply
        except (LinkError, RemoteError, TimedOut):
            took_s, has_failed = loop.time() - began_at, True
            raise
        finally:
            now = loop.time()
            self._balance.end(target, question.handler, took_s, now, failed=has_failed)

    def forget(self, member: NodeId) -> None:
        """The member has gone."""
        self._known.clear()
        self._balance.forget(member)

    def _having(self, handler: str, among: tuple[NodeId, ...] | None, *, own: bool) -> list[NodeId]:
        """Return the live members that have this handler, and may serve it."""
        now = asyncio.get_running_loop().time()
        known, until = self._known.get(handler, ((), 0.0))
        found = self._allowed(known, among, own=own) if now < until else []
        if not found:
            me = self._post.me
            known = [
                record.node_id
                for record, state in self._members()
                if handler in (self._own_handlers() if record.node_id == me else record.handlers)
                and state in (MemberState.ALIVE, MemberState.SUSPECT)
                and self._authorization.may_serve(record.node_id, handler)
            ]
            found = self._allowed(known, among, own=own)
            if known:
                self._known[handler] = (known, now + KNOWN_FOR_S)
        return found

    def _allowed(
        self, members: Iterable[NodeId], among: tuple[NodeId, ...] | None, *, own: bool
    ) -> list[NodeId]:
        return [
            each
            for each in members
            if (among is None or each in among) and (own or each != self._post.me)
        ]

    async def _wait_for_members(
        self, question: Question, among: tuple[NodeId, ...] | None, end_by: float, *, own: bool
    ) -> None:
        if not self._having(question.handler, among, own=own):
            await self._wait(lambda: bool(self._having(question.handler, among, own=own)), end_by)

    async def _wait(self, is_met: Callable[[], bool], end_by: float) -> None:
        """A node that joins does not know all members yet."""
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout_at(end_by):
                await self._meet(is_met)
