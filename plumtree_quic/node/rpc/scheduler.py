"""Decides when a queued request starts, and tells callers about queues and free slots.

`shedding.py` explains which requests are shed, and `rerouting.py` how callers move theirs.
"""

import logging
import time
from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING

import attrs

from plumtree_quic import wire
from plumtree_quic.ids import NodeId
from plumtree_quic.messages.direct import Direct, DirectKind, RejectReason
from plumtree_quic.messages.link import Feature
from plumtree_quic.node.rpc.caller_queue import CallerQueue
from plumtree_quic.node.rpc.jobs import Handler, Job

if TYPE_CHECKING:
    from plumtree_quic.node.rpc.authorization import Authorization
    from plumtree_quic.node.rpc.transport import RpcTransport

logger = logging.getLogger("plumtree_quic")

NOTICE_S = 0.005
"""Tell the caller that a request is queued after this long. Moving it sooner would gain nothing."""


@attrs.define(eq=False, repr=False)
class Scheduler:
    """Manages the requests that could not start on arrival.

    Args:
        handlers, jobs, start, reject: those of `Handlers`.

    Attributes:
        is_paused: whether requests are queued instead of started. See `Handlers.pause`.
        is_leaving: whether new requests are rejected. See `Handlers.withdraw`.
    """

    _transport: "RpcTransport"
    _authorization: "Authorization"
    _handlers: Mapping[str, Handler]
    _jobs: Mapping[tuple[NodeId, int], Job]
    _start: Callable[[Job], None]
    _reject: Callable[[Job, RejectReason], None]
    is_paused: bool = False
    is_leaving: bool = False

    def start_or_queue(self, job: Job) -> None:
        """Start a request that has arrived in full, or queue it."""
        if self._can_start(job.handler, job.request.origin):
            self._start_delayed(job)
        else:
            if not job.handler.waiting.size:
                job.handler.queued_since = time.monotonic()
            self.enqueue(job, job.handler.waiting)

    def _can_start(self, handler: Handler, caller: NodeId) -> bool:
        return not self.is_paused and handler.has_slot_for(caller)

    def enqueue(self, job: Job, queue: CallerQueue[Job]) -> None:
        """Add a request to its handler's `waiting` or `arriving`."""
        job.move_to(queue)
        job.queue_timer = self._transport.loop.call_later(NOTICE_S, self._notify_queued, job)

    def _notify_queued(self, job: Job) -> None:
        caller = job.request.origin
        if not self._can_start(job.handler, caller):
            job.rtt_s = self._transport.rtt_s(caller)
            if self._transport.has_feature(caller, Feature.REROUTING):
                notice = Direct(DirectKind.QUEUED, job.seq, b"")
                self._transport.try_send(caller, notice)
        if job.queue is job.handler.waiting:
            self._shed_when_due(job)

    def _shed_when_due(self, job: Job, now: float = 0.0) -> None:
        """`now` is the time for which this call was scheduled, since a timer can fire early."""
        loop = self._transport.loop
        estimate = job.handler.service_times.estimate()
        due_at = job.deadline - estimate.shed_below_s(job.timeout_s, job.rtt_s)
        if due_at > max(now, loop.time()):
            job.queue_timer = loop.call_at(due_at, self._shed_when_due, job, due_at)
        else:
            self._shed(job)

    def _shed(self, job: Job) -> None:
        caller = job.request.origin
        extra = {"event": "handler.late", "peer": caller}
        logger.info("handler %s is overloaded; shedding a request", job.handler.label, extra=extra)
        knows_shed = self._transport.has_feature(caller, Feature.REROUTING)
        self._reject(job, RejectReason.SHED if knows_shed else RejectReason.BUSY)

    def start_waiting(self, handler: Handler) -> None:
        """Fill the free slots from the queue, and offer the rest to the callers that watch."""
        while handler.waiting.size and not handler.is_full and self._take_next(handler):
            pass
        if handler.watchers and not handler.is_full:
            self._report_free_slots(handler)

    def _take_next(self, handler: Handler) -> bool:
        """Start or shed one queued request. Return False if none may start."""
        now = self._transport.loop.time()
        estimate = handler.service_times.estimate()
        chosen = None
        for job in handler.waiting.in_turn(handler.has_slot_for):
            if job.deadline - now >= estimate.at_risk_below_s(job.timeout_s, job.rtt_s):
                chosen = job
                break
            chosen = chosen or job
        if chosen is None:
            return False
        if chosen.deadline - now < estimate.shed_below_s(chosen.timeout_s, chosen.rtt_s):
            self._shed(chosen)
        else:
            handler.waiting.end_turn(chosen.request.origin)
            self._start_delayed(chosen)
        return True

    def _start_delayed(self, job: Job) -> None:
        job.move_to(None)
        job.waited_s = time.monotonic() - job.arrived_at
        self._start(job)

    def on_recall(self, peer: NodeId, message: Direct) -> None:
        """Reject a request that its caller wants to move, unless it has started."""
        job = self._jobs.get((peer, message.seq))
        if job is not None and job.queue is not None:
            self._reject(job, RejectReason.RECALLED)

    def on_watch(self, peer: NodeId, message: Direct) -> None:
        """Handle a WATCH. It is never rejected: to its sender, silence means no free slot."""
        name = wire.read_call(message.payload).name
        handler = self._handlers.get(name)
        if handler is not None and self._authorization.may_answer(peer, name):
            handler.watchers[peer] = message.seq
            if self._can_start(handler, peer):
                self._report_free_slots(handler)

    def _report_free_slots(self, handler: Handler) -> None:
        free_slots = bytes((min(handler.concurrency - len(handler.running), 255),))
        for caller in list(handler.watchers):
            if self._can_start(handler, caller) and not self.is_leaving:
                reply = Direct(DirectKind.REPLY, handler.watchers.pop(caller), free_slots)
                self._transport.try_send(caller, reply, unless_full=True)
