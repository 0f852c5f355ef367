"""Moves a request of `request_any` from a busy member's queue to a member with a free slot.

A caller cannot see the load of other callers, so members tell it::

    caller -> A   CALL
    A -> caller   QUEUED     the call is waiting for a slot
    caller -> B   WATCH      sent to each member that could serve it
    B -> caller   REPLY      as soon as B has free slots, with their number
    caller -> A   RECALL     ignored if the call has started meanwhile; see `Scheduler.on_recall`
    A -> caller   REFUSAL    the handler never ran, so `Router` may send the call again
    caller -> B   CALL

The request keeps its place at A until then, and nothing is sent unless a request has to wait.
"""

import asyncio
from collections.abc import Callable, Iterator, Sequence
from contextvars import Context
from itertools import islice
from random import Random

import attrs

from plumtree_quic import structs
from plumtree_quic.concurrency.tasks import spawn
from plumtree_quic.errors import PlumtreeError
from plumtree_quic.ids import NodeId
from plumtree_quic.messages.direct import Direct, DirectKind
from plumtree_quic.rpc.load_balancer import Balancer
from plumtree_quic.rpc.requests import OutgoingRequest, Requests

WATCH_S = 1.0
"""The timeout of a WATCH. Its renewal also finds the members that have joined since."""
MAX_WATCHES = 32
"""The members that are watched at once for one handler. Each needs a link."""
# A member that is failing or slow has free slots for that reason. It gets only the requests that
# have waited this long.
AVOID_S = 1.0
# The time for a recalled request to be sent again, besides its round trip.
RESEND_S = 0.001


@structs.frozen
class _QueuedCall:
    """Where a request was queued, and when. It may have started since."""

    member: NodeId
    seq: int
    since: float


@structs.define(eq=False)
class _Backlog:
    """The queued requests for one handler, oldest first, and the tasks that watch its members."""

    calls: dict[OutgoingRequest, _QueuedCall] = attrs.field(factory=dict)
    watches: dict[NodeId, asyncio.Task[None]] = attrs.field(factory=dict)


@attrs.define(eq=False, repr=False)
class Rerouter:
    """Recalls queued requests. `servers_for` returns the members that may serve a request."""

    _requests: Requests
    _balancer: Balancer
    _servers_for: Callable[[OutgoingRequest], Sequence[NodeId]]
    _rng: Random
    _backlogs: dict[str, _Backlog] = attrs.field(factory=dict)

    def on_queued(self, member: NodeId, message: Direct) -> None:
        """Handle a QUEUED."""
        request = self._requests.pending_request(member, message.seq)
        if request is None or request.scope is None:
            return
        backlog = self._backlogs.setdefault(request.handler, _Backlog())
        backlog.calls[request] = _QueuedCall(
            member, message.seq, self._requests.transport.loop.time()
        )
        request.is_queued = True
        self._watch_servers(backlog, request)

    def forget(self, request: OutgoingRequest) -> None:
        """Stop looking for a slot for a queued request."""
        request.is_queued = False
        del self._backlogs[request.handler].calls[request]

    def close(self) -> None:
        """Stop watching, because the node has stopped."""
        for backlog in self._backlogs.values():
            for task in backlog.watches.values():
                task.cancel()

    def _watch_servers(self, backlog: _Backlog, request: OutgoingRequest) -> None:
        # The member that has the request is included, so that some WATCH is always due for renewal.
        servers = dict.fromkeys((backlog.calls[request].member, *self._servers_for(request)))
        members = [each for each in servers if each not in backlog.watches]
        count = min(len(members), MAX_WATCHES - len(backlog.watches))
        for member in self._rng.sample(members, count):
            watch = self._watch(member, request.handler)
            backlog.watches[member] = spawn(watch, context=Context())

    async def _watch(self, member: NodeId, handler: str) -> None:
        """Fill the member's free slots, until no request can use one or a WATCH expires."""
        backlog = self._backlogs[handler]
        try:
            while free_slots := await self._wait_for_slots(member, handler):
                requests = list(islice(self._movable_to(member, handler), free_slots))
                if not requests:
                    return
                resent_in_s = max(self._recall(request, member) for request in requests)
                requests.clear()  # or their payloads would be kept until the next free slot
                await asyncio.sleep(resent_in_s)
        finally:
            del backlog.watches[member]
        for request in {each.scope: each for each in backlog.calls}.values():
            self._watch_servers(backlog, request)

    async def _wait_for_slots(self, member: NodeId, handler: str) -> int:
        """Return the number of free slots, or 0 after WATCH_S."""
        loop = self._requests.transport.loop
        now = loop.time()
        watch = OutgoingRequest(handler, b"", b"", WATCH_S, kind=DirectKind.WATCH)
        try:
            reply = await self._requests.call(member, watch, now, now + WATCH_S, WATCH_S)
        except PlumtreeError:  # the member is busy, unreachable or draining
            reply = b""
        if not (free_slots := int.from_bytes(reply[:1])):
            await asyncio.sleep(now + WATCH_S - loop.time())
        return free_slots

    def _movable_to(self, member: NodeId, handler: str) -> Iterator[OutgoingRequest]:
        """Yield the newest requests first: they face the longest wait, and have not started."""
        now = self._requests.transport.loop.time()
        is_avoided = self._balancer.load_of(member, handler).is_unhealthy(now)
        for request, call in reversed(self._backlogs[handler].calls.items()):
            if (
                call.member != member
                and not (is_avoided and now - call.since < AVOID_S)
                and member in self._servers_for(request)
            ):
                yield request

    def _recall(self, request: OutgoingRequest, destination: NodeId) -> float:
        """Ask for a request back, and return the time until it will have been sent again."""
        call = self._backlogs[request.handler].calls[request]
        self.forget(request)
        request.destination = destination
        transport = self._requests.transport
        transport.try_send(call.member, Direct(DirectKind.RECALL, call.seq, b""))
        return transport.rtt_s(call.member) + RESEND_S
