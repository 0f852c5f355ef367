"""Decides when a queued request starts, and tells callers about queues and free slots.

`shedding.py` explains which requests are shed, and `rerouting.py` how callers move theirs.
"""

import logging
import time
from collections.abc import Callable, Iterator, Mapping
from math import inf
from typing import TYPE_CHECKING

import attrs

from plumtree_quic import wire
from plumtree_quic.ids import NodeId
from plumtree_quic.messages.direct import Direct, DirectKind, RejectReason
from plumtree_quic.rpc.handler_state import Handler, IncomingRequest
from plumtree_quic.rpc.shedding import UPLOAD_SHARE, longest_wait_s

if TYPE_CHECKING:
    from plumtree_quic.rpc.authorization import Authorization
    from plumtree_quic.rpc.transport import RpcTransport

logger = logging.getLogger("plumtree_quic")

REPORT_DELAY_S = 0.005
"""Tell the caller that a request is queued after this long. Moving it sooner would gain nothing."""


@attrs.define(eq=False, repr=False)
class Scheduler:
    """Manages the requests that could not start on arrival.

    Args:
        handlers, requests, start, reject: those of `Handlers`.

    Attributes:
        is_paused: whether requests are queued instead of started. See `Handlers.pause`.
        is_leaving: whether new requests are rejected. See `Handlers.withdraw`.
    """

    _transport: "RpcTransport"
    _authorization: "Authorization"
    _handlers: Mapping[str, Handler]
    _requests: Mapping[tuple[NodeId, int], IncomingRequest]
    _start: Callable[[IncomingRequest], None]
    _reject: Callable[[IncomingRequest, RejectReason], None]
    is_paused: bool = False
    is_leaving: bool = False

    def start_or_queue(self, incoming: IncomingRequest) -> None:
        """Start a request that has arrived in full, or queue it."""
        handler = incoming.handler
        if self._can_start(handler, incoming.request.origin):
            self._start_delayed(incoming)
            return
        now = time.monotonic()
        if not handler.waiting.size or handler.queued_since == inf:
            handler.queued_since = now
        handler.last_deadline = inf
        incoming.move_to(handler.waiting)
        # A move repeats the upload of a large request, so it must first have waited for as long.
        upload_s = now - incoming.arrived_at
        if incoming.deadline - self._transport.loop.time() < 2 * upload_s:
            self._schedule_shed(incoming)  # there is no time for that
            return
        delay_s = max(REPORT_DELAY_S, upload_s)
        incoming.queue_timer = self._transport.loop.call_later(
            delay_s, self._report_queued, incoming, upload_s
        )

    def _can_start(self, handler: Handler, caller: NodeId) -> bool:
        return not self.is_paused and handler.has_slot_for(caller)

    def _report_queued(self, incoming: IncomingRequest, upload_s: float) -> None:
        """Let the caller move the request, and reject it in time if no slot becomes free."""
        caller = incoming.request.origin
        loop = self._transport.loop
        has_time_to_move = loop.time() + upload_s < self._schedule_shed(incoming)
        if has_time_to_move:
            self._transport.try_send(caller, Direct(DirectKind.QUEUED, incoming.seq, b""))

    def queue_upload(self, incoming: IncomingRequest) -> None:
        """Queue a large request until it has arrived. Uploads begin in order, as memory permits."""
        assert incoming.transfer is not None
        incoming.move_to(incoming.handler.arriving)
        if not incoming.transfer.is_reserved:
            incoming.transfer.yields_at = (
                self._transport.loop.time() + UPLOAD_SHARE * incoming.timeout_s
            )
            self._schedule_shed(incoming)

    def _schedule_shed(self, incoming: IncomingRequest) -> float:
        """Shed a request if it is still queued when its time is up, and return that time."""
        caller = incoming.request.origin
        incoming.rtt_s = self._transport.rtt_s(caller)
        sheds_at = (
            incoming.deadline
            - incoming.timeout_s
            + longest_wait_s(incoming.timeout_s, incoming.rtt_s)
        )
        incoming.queue_timer = self._transport.loop.call_at(sheds_at, self._shed, incoming)
        return sheds_at

    def _shed(self, incoming: IncomingRequest) -> None:
        caller = incoming.request.origin
        logger.info(
            "handler %s shed a request that ran out of time in its queue",
            incoming.handler.label,
            extra={"event": "handler.late", "peer": caller},
        )
        self._reject(incoming, RejectReason.SHED)

    def start_waiting(self, handler: Handler) -> None:
        """Fill the free slots from the queue, and offer the rest to the callers that watch."""
        while handler.waiting.size and not handler.is_full and self._start_next(handler):
            pass
        if self.is_leaving and not handler.running:  # no quicker call can end anymore
            for incoming in list(filter(self._is_too_late, handler.waiting)):
                self._shed(incoming)
        if handler.watchers and not handler.is_full:
            self._report_free_slots(handler)

    def _start_next(self, handler: Handler) -> bool:
        """Start the first request that can finish, if any, and pass over those ahead of it."""
        if handler.last_deadline - self._transport.loop.time() < handler.history.quickest_s:
            return False
        chosen = None
        too_late = []
        for incoming in self._by_priority(handler):
            if not self._is_too_late(incoming):
                chosen = incoming
                break
            too_late.append(incoming)
        if len(too_late) == handler.waiting.size:
            handler.last_deadline = max(incoming.deadline for incoming in too_late)
            handler.queued_since = inf
        for incoming in too_late:
            self._pass_over(incoming)
        if chosen is None:
            return False
        handler.queued_since = min(handler.queued_since, time.monotonic())
        handler.waiting.end_turn(chosen.request.origin)
        self._start_delayed(chosen)
        return True

    def _pass_over(self, incoming: IncomingRequest) -> None:
        """Keep a late request queued for half of its remaining time.

        A call that starts now and takes longer than that would not show that the request fits.
        """
        if incoming.transfer is not None and not incoming.handler.is_warming_up:
            self._shed(incoming)  # it holds memory that the uploads of newer requests need
        elif not incoming.is_passed_over and incoming.queue_timer is not None:
            loop = self._transport.loop
            incoming.is_passed_over = True
            incoming.queue_timer.cancel()
            limit_s = longest_wait_s(incoming.timeout_s, incoming.rtt_s)
            left_s = limit_s - incoming.age_s(loop.time())
            incoming.queue_timer = loop.call_later(left_s / 2, self._reconsider, incoming)

    def _reconsider(self, incoming: IncomingRequest) -> None:
        incoming.is_passed_over = False
        if self._is_too_late(incoming):
            self._shed(incoming)
        else:
            self._schedule_shed(incoming)

    def shed_one_late(self, handler: Handler) -> bool:
        """Make room in a full queue, if it has a request that was passed over and is still late."""
        incoming = next((each for each in handler.waiting if each.is_passed_over), None)
        if incoming is None or not self._is_too_late(incoming):
            return False
        self._shed(incoming)
        return True

    def _by_priority(self, handler: Handler) -> Iterator[IncomingRequest]:
        """Yield the queued requests that may start, in the order in which they get a slot."""
        now = self._transport.loop.time()
        estimate = handler.history.estimate(now)
        at_risk = []
        for incoming in handler.waiting.in_turn(handler.has_slot_for):
            if estimate.is_at_risk(incoming.age_s(now), incoming.timeout_s, incoming.rtt_s):
                at_risk.append(incoming)
            else:
                yield incoming
        yield from sorted(at_risk, key=lambda incoming: incoming.deadline, reverse=True)

    def _is_too_late(self, incoming: IncomingRequest) -> bool:
        """Return whether a queued request cannot finish in time."""
        left_s = incoming.deadline - self._transport.loop.time()
        return incoming.handler.history.is_too_late(left_s, incoming.timeout_s)

    def _start_delayed(self, incoming: IncomingRequest) -> None:
        incoming.move_to(None)
        incoming.waited_s = time.monotonic() - incoming.arrived_at
        self._start(incoming)

    def on_recall(self, peer: NodeId, message: Direct) -> None:
        """Reject a request that its caller wants to move, unless it has started.

        One that was passed over stays with a handler that is warming up, whose next call may be
        quick. The caller asks only once, so any other would be stuck here until its deadline.
        """
        incoming = self._requests.get((peer, message.seq))
        if incoming is None or incoming.queue is None:
            return
        if not self._is_too_late(incoming):
            self._reject(incoming, RejectReason.RECALLED)
        elif not (incoming.is_passed_over and incoming.handler.is_warming_up):
            self._shed(incoming)  # the other member would start it, because it has a free slot

    def on_watch(self, peer: NodeId, message: Direct) -> None:
        """Handle a WATCH. It is never rejected: to its sender, silence means no free slot."""
        name = wire.read_call(message.payload).name
        handler = self._handlers.get(name)
        if handler is not None and self._authorization.may_answer(peer, name):
            handler.watchers[peer] = message.seq
            if self._can_start(handler, peer):
                self._report_free_slots(handler)

    def _report_free_slots(self, handler: Handler) -> None:
        free_slots = handler.concurrency - len(handler.running) - handler.arriving.size
        if free_slots <= 0 or self.is_leaving:
            return
        payload = bytes((min(free_slots, 255),))
        for caller in list(handler.watchers):
            if self._can_start(handler, caller):
                reply = Direct(DirectKind.REPLY, handler.watchers.pop(caller), payload)
                self._transport.try_send(caller, reply, unless_full=True)
