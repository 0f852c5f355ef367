"""Routes requests by handler name: to any one member, with failover, or to all members."""

import asyncio
import contextlib
from collections.abc import Callable, Sequence
from math import inf
from random import Random

import attrs

from plumtree_quic.api.results import Reply
from plumtree_quic.concurrency.tasks import spawn
from plumtree_quic.errors import (
    HandlerBusy,
    LinkError,
    MessageTooLarge,
    NoHandler,
    NotAllowed,
    RemoteError,
    TimedOut,
)
from plumtree_quic.ids import NodeId
from plumtree_quic.messages.direct import RejectReason
from plumtree_quic.messages.signed import MemberState
from plumtree_quic.rpc.authorization import Authorization
from plumtree_quic.rpc.handlers import Handlers
from plumtree_quic.rpc.load_balancer import Balancer, MemberLoad
from plumtree_quic.rpc.requests import OutgoingRequest, Requests
from plumtree_quic.rpc.rerouting import Rerouter
from plumtree_quic.rpc.retry_gate import INITIAL_BACKOFF_S, MAX_BACKOFF_S, RetryGate
from plumtree_quic.rpc.transport import RpcTransport
from plumtree_quic.runtime.state import NodeState

# A request stops waiting for a place in a full queue when this share of its timeout is left.
GIVE_UP_SHARE = 0.1
# News of a new handler takes up to a second to spread, so poll this long before raising NoHandler.
NO_HANDLER_WAIT_S = 1.5
NO_HANDLER_POLL_S = 0.05
# Fail over to another member if connecting takes longer than this.
CONNECT_TIMEOUT_S = 2.0
# How long to cache the members that serve a handler. Scanning 1,000 members takes about 1 ms.
CACHE_TTL_S = 0.1
# Errors for which retrying the same member is pointless.
_NOT_RETRYABLE = (NoHandler, MessageTooLarge, NotAllowed)

# The members that the caller allows, or None for all. This node is eligible only if `own` is true.
_Among = tuple[NodeId, ...] | None


@attrs.define(eq=False, repr=False)
class Router:
    """Selects the members for `request_any` and `request_all`."""

    _state: NodeState
    _handlers: Handlers
    _requests: Requests
    _transport: RpcTransport
    _authorization: Authorization
    rng: Random = attrs.field(factory=Random)
    _balancer: Balancer = attrs.field(init=False)
    rerouter: Rerouter = attrs.field(init=False)
    # Keyed by the handler name and the scope of the requests.
    _gates: dict[tuple[str, object], RetryGate] = attrs.field(factory=dict)
    # (handler name, own) -> (the members that serve it, when this cache entry expires).
    _cache: dict[tuple[str, bool], tuple[Sequence[NodeId], float]] = attrs.field(factory=dict)

    def __attrs_post_init__(self) -> None:
        self._balancer = Balancer(self._transport.rtt_s, self.rng)
        self.rerouter = Rerouter(self._requests, self._balancer, self._servers_for, self.rng)

    async def request_any(
        self, request: OutgoingRequest, among: _Among, *, own: bool
    ) -> tuple[NodeId, bytes]:
        """See `Node.request_any`. Return the member that replied, and its reply."""
        loop = self._transport.loop
        now = loop.time()
        handler = request.handler
        deadline = now + request.timeout_s
        backoff_s = INITIAL_BACKOFF_S
        poll_until = inf
        errors: dict[NodeId, LinkError | MessageTooLarge | NotAllowed] = {}
        shed_by: NodeId | None = None
        if own and self._handlers.is_paused:
            own = not self._servers_of(handler, among, False, now)  # only as a last resort
        request.scope = among, own
        candidates = self._servers_of(handler, among, own, now)
        if not candidates:
            await self._wait_for_servers(handler, among, deadline, own=own)
        try:
            while True:
                if not candidates:
                    now = loop.time()
                    members = self._servers_of(handler, among, own, now)
                    candidates = [member for member in members if member not in errors]
                if shed_by is not None:
                    # A member that is no faster would waste a slot on it, and prolong the overload.
                    candidates = self._balancer.faster_than(deadline - now, candidates, handler)
                    if not candidates:
                        raise errors[shed_by]
                if candidates:
                    load = self._balancer.choose(candidates, handler, now)
                    candidates = ()
                    try:
                        reply = await self._call(load, request, now, deadline, CONNECT_TIMEOUT_S)
                        return load.member, reply
                    except (LinkError, MessageTooLarge, NotAllowed) as error:
                        if request.span is not None:
                            request.span.on_attempt_failed(load.member, error)
                        if request.rejection is RejectReason.RECALLED and request.destination:
                            now = loop.time()
                            candidates = (request.destination,)
                        else:
                            errors[load.member] = error
                        if request.rejection is RejectReason.SHED:
                            shed_by = load.member
                        request.rejection = None
                        request.destination = None
                        continue
                if all(isinstance(error, NoHandler) for error in errors.values()):
                    poll_until = min(poll_until, deadline, loop.time() + NO_HANDLER_WAIT_S)
                    if among != () and loop.time() + NO_HANDLER_POLL_S < poll_until:
                        await asyncio.sleep(NO_HANDLER_POLL_S)
                        errors.clear()
                        continue
                    raise self._no_handler_error(handler, among, own)
                if any(isinstance(error, HandlerBusy) for error in errors.values()):
                    gate = self._gate_for(request)
                    if not await gate.wait(deadline - GIVE_UP_SHARE * request.timeout_s):
                        raise min(errors.values(), key=_relevance)
                else:
                    is_final = all(isinstance(error, _NOT_RETRYABLE) for error in errors.values())
                    if is_final or loop.time() + backoff_s >= deadline:
                        raise min(errors.values(), key=_relevance)
                    await asyncio.sleep(backoff_s * self.rng.uniform(0.5, 1.0))
                    backoff_s = min(2 * backoff_s, MAX_BACKOFF_S)
                errors.clear()
        finally:
            del errors  # their tracebacks refer to this frame, and so to the payload

    async def request_all(
        self, request: OutgoingRequest, among: _Among, own: bool, on_reply: Callable[[Reply], None]
    ) -> None:
        """See `Node.request_all`."""
        loop = self._transport.loop
        deadline = loop.time() + request.timeout_s
        targets = among
        if targets is None:
            await self._wait_while_joining(lambda: False, deadline)  # until the join is complete
            # The cached list may have been built during the join, when some members were unknown.
            self._cache.pop((request.handler, own), None)
            targets = tuple(self._servers_of(request.handler, None, own, loop.time()))
        else:
            await self._wait_for_servers(request.handler, targets, deadline, own=own)

        async def ask(target: NodeId) -> None:
            on_reply(await self._call_capturing_errors(target, request, deadline))

        tasks = [spawn(ask(target)) for target in targets]
        try:
            await asyncio.gather(*tasks)
        finally:
            for task in tasks:
                task.cancel()

    async def _call_capturing_errors(
        self, target: NodeId, request: OutgoingRequest, deadline: float
    ) -> Reply:
        load = self._balancer.load_of(target, request.handler)
        now = self._transport.loop.time()
        request = attrs.evolve(request)  # each member's request has its own span
        call = self._call(load, request, now, deadline, inf)
        try:
            return Reply(target, None, await self._requests.observe(request, call))
        except (LinkError, MessageTooLarge, NotAllowed, RemoteError, TimedOut) as error:
            return Reply(target, error)

    async def _call(
        self,
        load: MemberLoad,
        request: OutgoingRequest,
        now: float,
        deadline: float,
        connect_timeout_s: float,
    ) -> bytes:
        """Call `load.member`, and record the outcome for the load balancer."""
        loop = self._transport.loop
        if not load.in_flight:
            load.waiting_since = now
        load.in_flight += 1
        load.handler.in_flight += 1
        try:
            reply = await self._requests.call(
                load.member, request, now, deadline, connect_timeout_s
            )
        except RemoteError:
            load.record_exception(now, loop.time())
            raise
        except LinkError, TimedOut:
            if request.rejection is RejectReason.RECALLED:
                load.record_recall(now, loop.time())
            else:
                load.record_failure(now, loop.time())
            raise
        except asyncio.CancelledError:
            canceled_at = loop.time()
            if self._requests.stats.is_late(request.handler, canceled_at - now):
                load.record_failure(now, canceled_at)
            else:
                load.record_cancellation(now, canceled_at)
            raise
        finally:
            load.in_flight -= 1
            load.handler.in_flight -= 1
            if request.is_queued:
                self.rerouter.forget(request)
            gate = self._gates and self._gates.get((request.handler, request.scope))
            if gate and request.rejection is not RejectReason.BUSY:
                gate.on_progress()
        load.record(now, loop.time())
        return reply

    def _gate_for(self, request: OutgoingRequest) -> RetryGate:
        key = request.handler, request.scope
        return self._gates.setdefault(key, RetryGate(lambda: self._gates.pop(key)))

    def close(self) -> None:
        """Wake the requests that wait to retry, and stop moving any. The node has stopped."""
        self.rerouter.close()
        for gate in self._gates.values():
            gate.close()

    def link_down(self, member: NodeId) -> None:
        """Discard the cached state for a disconnected member."""
        self._cache.clear()
        self._balancer.remove(member)

    def _servers_for(self, request: OutgoingRequest) -> Sequence[NodeId]:
        assert request.scope is not None
        return self._servers_of(request.handler, *request.scope, self._transport.loop.time())

    def _servers_of(self, handler: str, among: _Among, own: bool, now: float) -> Sequence[NodeId]:
        """Return the live members that have this handler and are authorized to serve it."""
        servers, expires_at = self._cache.get((handler, own), ((), 0.0))
        if among is not None:
            servers = [member for member in servers if member in among]
        if servers and now < expires_at:
            return servers
        may_serve = self._authorization.may_serve
        servers = [each for each in self._members_with(handler, own) if may_serve(each, handler)]
        if servers:
            self._cache[handler, own] = (servers, now + CACHE_TTL_S)
        return servers if among is None else [member for member in servers if member in among]

    def _members_with(self, handler: str, own: bool) -> list[NodeId]:
        """Return the live members that have this handler, whether authorized or not."""
        # Use the local handler names for this node, whose membership record may be out of date.
        local_id = self._state.node_id
        is_local = own and handler in self._handlers.names
        return [
            record.node_id
            for record, state in self._state.driver().members.members()
            if (is_local if record.node_id == local_id else record.has_handler(handler))
            and state in (MemberState.ALIVE, MemberState.SUSPECT)
        ]

    def _no_handler_error(self, handler: str, among: _Among, own: bool) -> NoHandler:
        scope = "no live member" if among is None else "none of these members"
        members = [
            each for each in self._members_with(handler, own) if among is None or each in among
        ]
        hint = self._authorization.no_handler_hint(handler, members)
        return NoHandler(f"{scope} has a handler {handler!r}{hint}")

    async def _wait_for_servers(
        self, handler: str, among: _Among, deadline: float, *, own: bool
    ) -> None:
        def has_servers() -> bool:
            return bool(self._servers_of(handler, among, own, self._transport.loop.time()))

        if not has_servers():
            await self._wait_while_joining(has_servers, deadline)

    async def _wait_while_joining(self, condition: Callable[[], bool], deadline: float) -> None:
        """Wait until `condition` is true, the node has finished joining, or `deadline` passes."""
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout_at(deadline):
                await self._transport.wait_while_joining(condition)


def _relevance(error: Exception) -> tuple[bool, bool]:
    """Order the errors of several members: a retryable one first, and NoHandler last."""
    return isinstance(error, _NOT_RETRYABLE), isinstance(error, NoHandler)
