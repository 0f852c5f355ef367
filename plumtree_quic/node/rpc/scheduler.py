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
from plumtree_quic.node.rpc.jobs import Handler, Job
from plumtree_quic.node.rpc.shedding import UPLOAD_SHARE, longest_wait_s

if TYPE_CHECKING:
    from plumtree_quic.node.rpc.authorization import Authorization
    from plumtree_quic.node.rpc.transport import RpcTransport

logger = logging.getLogger("plumtree_quic")

REPORT_DELAY_S = 0.005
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
        handler = job.handler
        if self._can_start(handler, job.request.origin):
            self._start_delayed(job)
            return
        now = time.monotonic()
        if not handler.waiting.size:
            handler.queued_since = now
        job.move_to(handler.waiting)
        # A move repeats the upload of a large request, so it must first have waited for as long.
        upload_s = now - job.arrived_at
        delay_s = max(REPORT_DELAY_S, upload_s)
        job.queue_timer = self._transport.loop.call_later(
            delay_s, self._report_queued, job, upload_s
        )

    def _can_start(self, handler: Handler, caller: NodeId) -> bool:
        return not self.is_paused and handler.has_slot_for(caller)

    def _report_queued(self, job: Job, upload_s: float) -> None:
        """Let the caller move the request, and reject it in time if no slot becomes free."""
        caller = job.request.origin
        loop = self._transport.loop
        job.rtt_s = self._transport.rtt_s(caller)
        sheds_at = job.deadline - job.timeout_s + longest_wait_s(job.timeout_s, job.rtt_s)
        job.queue_timer = loop.call_at(sheds_at, self._shed, job)
        has_time_to_move = loop.time() + upload_s < sheds_at
        if has_time_to_move and self._transport.has_feature(caller, Feature.REROUTING):
            self._transport.try_send(caller, Direct(DirectKind.QUEUED, job.seq, b""))

    def shed_stale_uploads(self, handler: Handler, caller: NodeId) -> None:
        """Make way for a caller's new large request. Uploads begin in order, as memory permits."""
        now = self._transport.loop.time()
        for job in list(handler.arriving.of(caller)):
            assert job.transfer is not None
            if not job.transfer.is_reserved and job.age_s(now) > UPLOAD_SHARE * job.timeout_s:
                self._shed(job)

    def _shed(self, job: Job) -> None:
        caller = job.request.origin
        logger.info(
            "handler %s shed a queued request that was unlikely to finish in time",
            job.handler.label,
            extra={"event": "handler.late", "peer": caller},
        )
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
        estimate = handler.history.estimate(now)
        chosen = None
        for job in handler.waiting.in_turn(handler.has_slot_for):
            waited_s = job.age_s(now)
            if estimate.is_late(waited_s, job.timeout_s, job.rtt_s):
                self._shed(job)
                return True
            if not estimate.is_at_risk(waited_s, job.timeout_s, job.rtt_s):
                chosen = job
                break
            chosen = chosen or job
        if chosen is None:
            return False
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
        if job is None or job.queue is None:
            return
        now = self._transport.loop.time()
        if job.handler.history.estimate(now).is_late(job.age_s(now), job.timeout_s, job.rtt_s):
            self._shed(job)  # the other member would start it, and waste its slot
        else:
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
        free_slots = handler.concurrency - len(handler.running) - handler.arriving.size
        if free_slots <= 0 or self.is_leaving:
            return
        payload = bytes((min(free_slots, 255),))
        for caller in list(handler.watchers):
            if self._can_start(handler, caller):
                reply = Direct(DirectKind.REPLY, handler.watchers.pop(caller), payload)
                self._transport.try_send(caller, reply, unless_full=True)
