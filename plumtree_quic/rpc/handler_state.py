"""The state of the RPC server: its handlers, and the requests that they run or queue."""

import asyncio
import logging
import time
from collections.abc import Callable
from functools import partial
from math import inf
from typing import TYPE_CHECKING

import attrs

from plumtree_quic import structs
from plumtree_quic.api.request import CallerState, Request
from plumtree_quic.concurrency.threads import DaemonThreadPool
from plumtree_quic.concurrency.user_code import (
    CallOutcome,
    UserCall,
)
from plumtree_quic.ids import NodeId
from plumtree_quic.observe.callback_health import SATURATED_S, CallbackMonitor, HealthIssue
from plumtree_quic.observe.calls import HANDLER_REASONS, CallStats
from plumtree_quic.rpc.caller_queue import CallerQueue
from plumtree_quic.rpc.shedding import CallHistory

if TYPE_CHECKING:
    from plumtree_quic.api.spans import OpenSpan
    from plumtree_quic.driver.direct.piece_receiver import IncomingTransfer

logger = logging.getLogger("plumtree_quic")


@structs.define(eq=False)
class Handler:
    """A registered handler function and its requests.

    Attributes:
        label: the handler and function names, for logs.
        threads: the thread pool that runs a plain `def`; None for an `async def`.
        max_unsent_bytes: above this many `unsent_bytes`, each caller gets one slot at most.
        running: the requests that hold a concurrency slot.
        waiting: the requests queued for a slot.
        arriving: large requests whose pieces are still being received.
        unsent: finished requests whose responses wait for their callers to read.
        unsent_bytes: the size of those requests and responses.
        overdue: requests that are still running long after their caller stopped waiting.
        watchers: the callers that want to know of a free slot, and the `seq` of their WATCH.
        health: recent successes, errors and stalls.
        queued_since: when `waiting` became non-empty (monotonic), or inf if it is all too late.
        last_deadline: the latest deadline in `waiting` once it is all too late, and otherwise inf.
            It saves scanning that queue again after every call.
    """

    label: str
    function: Callable[[Request], object]
    concurrency: int
    threads: DaemonThreadPool | None
    health: CallbackMonitor
    max_unsent_bytes: int
    running: set["IncomingRequest"] = attrs.field(factory=set)
    waiting: CallerQueue["IncomingRequest"] = attrs.field(factory=CallerQueue)
    arriving: CallerQueue["IncomingRequest"] = attrs.field(factory=CallerQueue)
    unsent: CallerQueue["IncomingRequest"] = attrs.field(factory=CallerQueue)
    unsent_bytes: int = 0
    overdue: set["IncomingRequest"] = attrs.field(factory=set)
    watchers: dict[NodeId, int] = attrs.field(factory=dict)
    history: CallHistory = attrs.field(factory=CallHistory)
    queued_since: float = 0.0
    last_deadline: float = inf
    stats: CallStats = attrs.field(factory=partial(CallStats.zero, HANDLER_REASONS))

    @property
    def is_full(self) -> bool:
        """Whether every slot is taken."""
        return len(self.running) >= self.concurrency

    @property
    def is_warming_up(self) -> bool:
        """Whether calls are running, and at most one call per slot has succeeded so far."""
        return bool(self.running) and len(self.history.successful) <= self.concurrency

    def has_slot_for(self, caller: NodeId) -> bool:
        """Return whether a request can start. Unsent responses count against their caller only."""
        if not self.unsent.size:
            return len(self.running) < self.concurrency
        unsent_count = len(self.unsent.of(caller))
        if self.unsent_bytes > self.max_unsent_bytes and (
            unsent_count or any(each.request.origin == caller for each in self.running)
        ):
            return False
        return len(self.running) + unsent_count < self.concurrency

    def health_issue(self, now: float) -> HealthIssue | None:
        """Return the handler's current health issue, or None."""
        issue = self.health.check(now, is_overdue=bool(self.overdue))
        # Requests that wait only for their callers to read do not show a lack of slots.
        queued_count = self.waiting.size if self.is_full or not self.unsent.size else 0
        if queued_count and now - self.queued_since > SATURATED_S:
            issue = issue or HealthIssue(self.health.label)
            issue = attrs.evolve(issue, concurrency=self.concurrency, queued_requests=queued_count)
        return issue

    def on_blocked(self, elapsed_s: float) -> None:
        """Report a step of the function that blocked the event loop."""
        self.health.record_blocked(elapsed_s, time.monotonic())
        logger.warning(
            "handler %s blocked the event loop, and the whole node, for %.1f s: make it a plain "
            "`def`, which runs in a thread",
            self.label,
            elapsed_s,
            extra={"event": "handler.blocking"},
        )


@structs.define(eq=False)
class IncomingRequest:
    """One request, from its arrival until its response is sent.

    Attributes:
        deadline: when the caller stops waiting, in event loop time.
        waited_s: how long it was queued before it started.
        rtt_s: the round-trip time to the caller, once the request has had to wait.
        future: the running handler, and later the task that sends its response. None if queued.
        call: identifies this call of the handler function, once it has started.
        transfer: receives a large request, and reserves its memory until the handler starts.
        queue: the handler's `waiting` or `arriving`, while the request is in one of them.
        queue_timer: tells the caller that the request is in `waiting`, or sheds it.
        overdue_timer: reports a handler that keeps running after the request was abandoned.
        span: lasts until the request is answered, rejected or abandoned. None if it is not traced.
        has_failed: whether the handler's `stats` count it as failed.
        is_passed_over: whether `queue_timer` was brought forward, because it seemed too late.
    """

    handler: Handler
    seq: int
    request: Request
    caller_state: CallerState
    deadline: float
    timeout_s: float
    arrived_at: float
    waited_s: float = 0.0
    rtt_s: float = 0.0
    future: asyncio.Future[CallOutcome] | asyncio.Task[None] | None = None
    call: UserCall | None = None
    transfer: "IncomingTransfer | None" = None
    queue: CallerQueue["IncomingRequest"] | None = None
    queue_timer: asyncio.TimerHandle | None = None
    overdue_timer: asyncio.TimerHandle | None = None
    span: "OpenSpan | None" = None
    has_failed: bool = False
    is_passed_over: bool = False

    def age_s(self, now: float) -> float:
        """Return the time since the request arrived. `now` is in event loop time."""
        return now - self.deadline + self.timeout_s

    def count_failure(self, reason: str) -> None:
        """Count only the first reason: a handler can still raise after its caller has timed out."""
        if not self.has_failed:
            self.has_failed = True
            self.handler.stats.failed[reason] += 1
            if self.future is None:  # it never runs, so there will be no outcome to measure
                self.handler.stats.latency.observe(time.monotonic() - self.arrived_at)

    def move_to(self, queue: CallerQueue["IncomingRequest"] | None) -> None:
        """Leave the current queue, if any, and join `queue`."""
        if self.queue is not None:
            self.queue.remove(self.request.origin, self)
        if self.queue_timer is not None:
            self.queue_timer.cancel()
        if queue is not None:
            queue.add(self.request.origin, self)
        self.queue = queue
