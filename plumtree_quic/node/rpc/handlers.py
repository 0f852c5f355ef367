"""The RPC server: runs named handlers with concurrency limits, queuing and deadlines.

A request whose handler ran gets exactly one response, unless the caller stops waiting first. In
that case an async handler is canceled. A thread cannot be canceled, so a plain `def` handler keeps
its concurrency slot until it returns. "Large" payloads exceed one frame and are sent in pieces.
"""

import asyncio
import contextlib
import logging
import math
import time
from collections.abc import Awaitable, Callable, Collection, Iterator, Mapping, Sequence
from contextvars import Context
from functools import partial
from typing import TYPE_CHECKING, Any

import attrs

from plumtree_quic import wire
from plumtree_quic.api.failures import Failures
from plumtree_quic.concurrency.expiry import ExpiryTimer
from plumtree_quic.concurrency.stepping import Stepper
from plumtree_quic.concurrency.threads import DaemonThreadPool
from plumtree_quic.concurrency.user_code import (
    CallOutcome,
    UserCall,
    call,
    check_function,
    current_call,
    discard,
    is_awaitable,
    isolate,
    name_of,
)
from plumtree_quic.config.arguments import check_count
from plumtree_quic.errors import ConfigError, MessageTooLarge, PlumtreeError, RejectedPayload
from plumtree_quic.frozen import Draft
from plumtree_quic.ids import NodeId
from plumtree_quic.messages.direct import CallPayload, Direct, DirectKind, RejectReason
from plumtree_quic.messages.link import Feature
from plumtree_quic.node.callbacks import check_reply, encode_failure
from plumtree_quic.node.rpc.builtins import Builtin, Builtins
from plumtree_quic.node.rpc.caller_queue import CallerQueue
from plumtree_quic.node.rpc.shedding import ServiceTimes
from plumtree_quic.observe.callback_health import SATURATED_S, CallbackIssue, CallbackMonitor
from plumtree_quic.observe.calls import HANDLER_REASONS, CallStats
from plumtree_quic.wire.calls import is_builtin_name

if TYPE_CHECKING:
    from plumtree_quic.api.spans import OpenSpan, SpanFactory
    from plumtree_quic.driver.direct.piece_receiver import IncomingTransfer
    from plumtree_quic.node.rpc.authorization import Authorization
    from plumtree_quic.node.rpc.transport import RpcTransport

logger = logging.getLogger("plumtree_quic")

DEFAULT_CONCURRENCY = 100
MAX_WAITING = 1_000
"""The maximum number of queued requests per handler."""
MIN_UNSENT_BYTES = 64 << 20
"""The smallest `max_unsent_bytes` of a handler: ten frozen callers with the default settings."""
OVERDUE_S = 5.0
"""Report a handler that is still running this long after its caller stopped waiting."""
NOTICE_S = 0.005
"""Tell the caller that a request is queued after this long. Moving it sooner would gain nothing."""

_CALL = DirectKind.CALL
_REPLY = DirectKind.REPLY

HandlerFunction = Callable[["Request"], bytes] | Callable[["Request"], Awaitable[bytes]]
"""A handler function, either a `def` or an `async def`."""


class _CallerState:
    """Tracks whether the caller is still waiting. Also read from handler threads."""

    is_gone: bool = False


@attrs.frozen
class Request:
    """The argument passed to a handler. In unit tests, create one with `Request(b"coffee")`.

    Attributes:
        origin: the calling member. Any member may call a handler, unless the policy sets
            `private_handlers`.
        handler: the handler name that the caller used.
        headers: the caller's headers.
        deadline: the `time.monotonic()` value at which the caller stops waiting. It is later than
            the caller's own deadline by the request's transit time.

    Example::

        @other.handler("price")
        async def price(request):
            return b"4.20" if request.payload == b"coffee" else b"unknown"


        assert await price(Request(b"coffee")) == b"4.20"
        assert await node.request(other.id, b"coffee", handler="price") == b"4.20"
    """

    payload: bytes
    origin: NodeId = NodeId("spiffe://example.org/test")  # noqa: RUF009 - it is immutable
    handler: str = ""
    headers: Mapping[str, str] = attrs.field(factory=dict, hash=False, repr=False)
    deadline: float = math.inf
    # Tracks whether the caller is waiting. Named after the public constructor argument `asker`.
    _asker: _CallerState = attrs.field(factory=_CallerState, repr=False, eq=False)

    @property
    def time_left(self) -> float:
        """Seconds until the deadline, or 0.0 once the caller is known to have stopped waiting.

        A long-running `def` handler should check this and return early.
        """
        return 0.0 if self._asker.is_gone else max(0.0, self.deadline - time.monotonic())


class _RequestDraft(Draft, Request):
    __slots__ = ()


@attrs.define(eq=False)
class _Handler:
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
        queued_since: the monotonic time at which `waiting` became non-empty.
    """

    label: str
    function: Callable[[Request], object]
    concurrency: int
    threads: DaemonThreadPool | None
    health: CallbackMonitor
    max_unsent_bytes: int
    running: set["_Job"] = attrs.field(factory=set)
    waiting: CallerQueue["_Job"] = attrs.field(factory=CallerQueue)
    arriving: CallerQueue["_Job"] = attrs.field(factory=CallerQueue)
    unsent: CallerQueue["_Job"] = attrs.field(factory=CallerQueue)
    unsent_bytes: int = 0
    overdue: set["_Job"] = attrs.field(factory=set)
    watchers: dict[NodeId, int] = attrs.field(factory=dict)
    service_times: ServiceTimes = attrs.field(factory=ServiceTimes)
    queued_since: float = 0.0
    stats: CallStats = attrs.field(factory=partial(CallStats.zero, HANDLER_REASONS))

    @property
    def is_full(self) -> bool:
        return len(self.running) >= self.concurrency

    def has_slot_for(self, caller: NodeId) -> bool:
        """Return whether a request can start. Unsent responses count against their caller only."""
        if not self.unsent.size:
            return len(self.running) < self.concurrency
        unsent_count = len(self.unsent.of(caller))
        if self.unsent_bytes > self.max_unsent_bytes and (
            unsent_count or any(job.request.origin == caller for job in self.running)
        ):
            return False
        return len(self.running) + unsent_count < self.concurrency

    def health_issue(self, now: float) -> CallbackIssue | None:
        """Return the handler's current health issue, or None."""
        issue = self.health.check(now, is_overdue=bool(self.overdue))
        # Requests that wait only for their callers to read do not show a lack of slots.
        queued_count = self.waiting.size if self.is_full or not self.unsent.size else 0
        if queued_count and now - self.queued_since > SATURATED_S:
            issue = issue or CallbackIssue(self.health.label)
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


@attrs.define(eq=False)
class _Job:
    """One request, from its arrival until its response is sent.

    Attributes:
        deadline: when the caller stops waiting, in event loop time.
        waited_s: how long it was queued before it started.
        rtt_s: the round-trip time to the caller, once the request has been queued for NOTICE_S.
        future: the running handler, and later the task that sends its response. None if queued.
        call: identifies this call of the handler function, once it has started.
        transfer: receives a large request, and reserves its memory until the handler starts.
        queue: the handler's `waiting` or `arriving`, while the request is in one of them.
        queue_timer: tells the caller that the request is in that queue, and later sheds it.
        overdue_timer: reports a handler that keeps running after the request was abandoned.
        span: lasts until the request is answered, rejected or abandoned. None if it is not traced.
        has_failed: whether the handler's `stats` count it as failed.
    """

    handler: _Handler
    seq: int
    request: Request
    caller_state: _CallerState
    deadline: float
    timeout_s: float
    arrived_at: float
    waited_s: float = 0.0
    rtt_s: float = 0.0
    future: asyncio.Future[CallOutcome] | asyncio.Task[None] | None = None
    call: UserCall | None = None
    transfer: "IncomingTransfer | None" = None
    queue: CallerQueue["_Job"] | None = None
    queue_timer: asyncio.TimerHandle | None = None
    overdue_timer: asyncio.TimerHandle | None = None
    span: "OpenSpan | None" = None
    has_failed: bool = False

    def count_failure(self, reason: str) -> None:
        """Count only the first reason: a handler can still raise after its caller has timed out."""
        if not self.has_failed:
            self.has_failed = True
            self.handler.stats.failed[reason] += 1
            if self.future is None:  # it never runs, so there will be no outcome to measure
                self.handler.stats.latency.observe(time.monotonic() - self.arrived_at)

    def move_to(self, queue: CallerQueue["_Job"] | None) -> None:
        """Leave the current queue, if any, and join `queue`."""
        if self.queue is not None:
            self.queue.remove(self.request.origin, self)
        if self.queue_timer is not None:
            self.queue_timer.cancel()
        if queue is not None:
            queue.add(self.request.origin, self)
        self.queue = queue


@attrs.define
class _Counters:
    requests_answered: int = 0
    requests_refused: int = 0
    requests_abandoned: int = 0
    handler_errors: int = 0
    handlers_overdue: int = 0


@attrs.define(eq=False, repr=False)
class Handlers:
    """A node's RPC handlers.

    Args:
        max_bytes: larger requests are rejected, and larger replies fail.
        advertise: publishes the handler names when they change. Raises ConfigError if they do not
            fit in the node's membership record.

    Attributes:
        context: each call runs in a copy of this `contextvars` context.
        is_paused: whether requests are queued instead of started. See `pause`.
    """

    _max_bytes: int
    _transport: "RpcTransport"
    _authorization: "Authorization"
    _advertise: Callable[[tuple[str, ...]], None]
    _failures: Failures
    _spans: "SpanFactory | None" = None
    context: Context = attrs.field(factory=Context)
    is_paused: bool = False
    _is_leaving: bool = False
    _is_closed: bool = False
    _handlers: dict[str, _Handler] = attrs.field(factory=dict)
    # Requests whose callers are still waiting, keyed by (caller, sequence number).
    _jobs: dict[tuple[NodeId, int], _Job] = attrs.field(factory=dict)
    _counters: _Counters = attrs.field(factory=_Counters)
    _timer: ExpiryTimer[tuple[NodeId, int], _Job] = attrs.field(init=False)
    _builtins: Builtins = attrs.field(init=False)

    def __attrs_post_init__(self) -> None:
        self._timer = ExpiryTimer(self._jobs, lambda job: job.deadline, self._expire)
        self._builtins = Builtins(self._transport)

    @property
    def names(self) -> tuple[str, ...]:
        """The handler names, in registration order."""
        return tuple(self._handlers)

    def add(self, name: str, function: HandlerFunction, concurrency: int) -> None:
        """Register a handler. See `Node.handler` for errors."""
        name = wire.check_handler_name(name)
        concurrency = check_count("concurrency", concurrency, 1, "concurrent request")
        is_async = check_function(f"handler {name!r}", function, "request")
        if name in self._handlers:
            label = self._handlers[name].label
            raise ConfigError(f"handler {name!r} is already registered: {label}")
        self._advertise_with(
            [name], "one handler that dispatches on request.headers", attracts_work=True
        )
        threads = None if is_async else DaemonThreadPool(concurrency, f"handler {name}")
        label = f"{name!r} ({name_of(function)})"
        health = CallbackMonitor(f"handler {label}")
        # One caller alone cannot exceed this, even with requests and replies of the maximum size.
        unsent_limit = max(MIN_UNSENT_BYTES, 2 * concurrency * self._max_bytes)
        self._handlers[name] = _Handler(label, function, concurrency, threads, health, unsent_limit)

    def add_builtins(self, builtins: Mapping[str, Builtin]) -> None:
        """Register built-in handlers, all or none. Raises ConfigError if the names do not fit."""
        advice = "fewer maps and groups: one map can hold many key prefixes"
        attracts_work = any(each.attracts_work for each in builtins.values())
        self._advertise_with(list(builtins), advice, attracts_work=attracts_work)
        self._builtins.by_name.update(builtins)

    def _advertise_with(self, new: Sequence[str], advice: str, *, attracts_work: bool) -> None:
        names = (*self._handlers, *self._builtins.by_name)
        if len(" ".join((*names, *new))) > wire.MAX_HANDLER_LIST_BYTES:
            raise ConfigError(
                f"cannot add {new[0]!r}: the names of a node's handlers, shared maps and queue "
                f"groups are limited to {wire.MAX_HANDLER_LIST_BYTES} bytes in total, and "
                f"{len(names)} names use {len(' '.join(names))}; use shorter names, or {advice}"
            )
        if not (self._is_leaving or (self.is_paused and attracts_work)):
            self._advertise((*self._advertised_names(), *new))

    def _advertised_names(self) -> tuple[str, ...]:
        builtins = self._builtins.by_name
        if self.is_paused:
            return tuple(name for name, builtin in builtins.items() if not builtin.attracts_work)
        return tuple(builtins) if self._is_leaving else (*self._handlers, *builtins)

    def pause(self) -> None:
        """Hide the handlers and groups from other members, and queue direct requests."""
        self.is_paused = True
        self._advertise(self._advertised_names())

    def resume(self) -> None:
        """Undo `pause`."""
        self.is_paused = False
        for handler in self._handlers.values():
            self._start_waiting(handler)
        self._advertise(self._advertised_names())

    def stats(self) -> dict[str, int]:
        """Return counters since startup, and the number of running and queued requests."""
        handlers = self._handlers.values()
        return {
            **attrs.asdict(self._counters),
            "handlers_running": sum(len(handler.running) for handler in handlers),
            "handlers_waiting": sum(handler.waiting.size for handler in handlers),
        }

    def stats_by_name(self) -> dict[str, CallStats]:
        """Return a snapshot of each handler's counters. Thread-safe."""
        handlers = self._handlers.copy().items()
        return {name: handler.stats.snapshot(handler.waiting.size) for name, handler in handlers}

    def health_issues(self, now: float) -> list[CallbackIssue]:
        """Return the handlers' health issues, for `Node.health`. Thread-safe."""
        issues = (handler.health_issue(now) for handler in list(self._handlers.values()))
        return list(filter(None, issues))

    # --- requests -------------------------------------------------------------------------------

    def on_call(self, peer: NodeId, message: Direct) -> None:
        """Handle a CALL or a LARGE_CALL."""
        if (peer, message.seq) in self._jobs:
            return  # Duplicate: a handler never runs twice for one request.
        if message.kind is _CALL:
            announced_size = 0
            call = message.call or wire.read_call(message.payload)
        else:
            announced_size, encoded_call = wire.read_large_announcement(message.payload)
            call = wire.read_call(encoded_call)
        handler = self._handlers.get(call.name)
        if handler is None and is_builtin_name(call.name):
            self._builtins.on_call(peer, message.seq, call, announced_size)
        elif (reason := self._authorization.reject_reason(peer, call.name)) is not None:
            self._send_rejection(peer, message.seq, reason)
        elif self._is_leaving and not self._is_nested_call(peer):
            self._send_rejection(peer, message.seq, RejectReason.LEAVING)
        elif handler is None:
            self._send_rejection(peer, message.seq, RejectReason.NO_HANDLER)
        elif (announced_size or len(call.payload)) > self._max_bytes:
            self._send_rejection(peer, message.seq, RejectReason.TOO_LARGE)
        elif not (announced_size or self.is_paused) and handler.has_slot_for(peer):
            self._start(self._accept(handler, peer, message.seq, call))
        elif not self._make_room(handler, peer):
            handler.stats.failed["unanswered"] += 1
            handler.stats.latency.observe(0.0)
            self._send_rejection(peer, message.seq, RejectReason.BUSY)
        elif announced_size:
            self._receive_pieces(self._accept(handler, peer, message.seq, call), announced_size)
        else:
            self._start_or_queue(self._accept(handler, peer, message.seq, call))

    def on_cancel(self, peer: NodeId, message: Direct) -> None:
        """Abandon a call whose caller canceled it or refused the reply."""
        if (job := self._jobs.get((peer, message.seq))) is None:
            return
        if message.kind is DirectKind.REPLY_REFUSED:
            error_text = f"the reply exceeds the max_message_size of {peer}"
            self._record_error(job, MessageTooLarge(error_text))
        self._abandon(job)

    def _is_nested_call(self, peer: NodeId) -> bool:
        """Return whether the request comes from one of this node's own handlers or subscribers."""
        return (
            not self._is_closed
            and peer == self._transport.local_id
            and current_call.get() is not None
        )

    def link_down(self, peer: NodeId) -> None:
        """Abandon the requests from a disconnected peer, since no response can reach that peer."""
        for job in [job for (caller, _), job in self._jobs.items() if caller == peer]:
            self._abandon(job)
        for handler in self._handlers.values():
            handler.watchers.pop(peer, None)

    def _send_rejection(self, peer: NodeId, seq: int, reason: RejectReason) -> None:
        self._counters.requests_refused += 1
        self._transport.try_send(peer, Direct(DirectKind.REFUSAL, seq, wire.pack_refusal(reason)))

    def _accept(self, handler: _Handler, peer: NodeId, seq: int, call: CallPayload) -> _Job:
        now = time.monotonic()
        caller_state = _CallerState()
        request: Any = _RequestDraft()
        request.payload = call.payload
        request.origin = peer
        request.handler = call.name
        request.headers = wire.read_headers(call.headers) if call.headers else {}
        request.deadline = now + call.timeout_s
        request._asker = caller_state
        request.__class__ = Request
        deadline = self._transport.loop.time() + call.timeout_s
        job = _Job(handler, seq, request, caller_state, deadline, call.timeout_s, now)
        self._jobs[peer, seq] = job
        self._timer.add(deadline)
        if call.trace and self._spans is not None:
            job.span = self._spans.serve(call.trace, call.name, peer)
        return job

    def _make_room(self, handler: _Handler, caller: NodeId) -> bool:
        """Return whether a request can be queued. A caller that has more loses its newest."""
        if handler.waiting.size + handler.arriving.size < MAX_WAITING:
            return True
        longest = max(handler.waiting.longest(), handler.arriving.longest(), key=len)
        if len(longest) <= len(handler.waiting.of(caller)) + len(handler.arriving.of(caller)) + 1:
            return False
        self._reject(longest[-1], RejectReason.BUSY)
        return True

    def _start_or_queue(self, job: _Job) -> None:
        if self._can_start(job.handler, job.request.origin):
            self._start_delayed(job)
        else:
            if not job.handler.waiting.size:
                job.handler.queued_since = time.monotonic()
            self._enqueue(job, job.handler.waiting)

    def _receive_pieces(self, job: _Job, size: int) -> None:
        caller = job.request.origin
        job.transfer = transfer = self._transport.receive_large(caller, False, job.seq, size)
        assert transfer is not None  # `on_call` has already ruled out a duplicate.
        self._enqueue(job, job.handler.arriving)
        transfer.payload.add_done_callback(lambda payload: self._on_payload(job, payload))

    def _on_payload(self, job: _Job, future: asyncio.Future[bytes | None]) -> None:
        payload = future.result()
        if job.caller_state.is_gone:
            return
        job.move_to(None)
        if payload is None:
            self._reject(job, RejectReason.BUSY)
            return
        job.request = attrs.evolve(job.request, payload=payload)
        self._start_or_queue(job)

    def _release_memory(self, job: _Job) -> None:
        if job.transfer is not None:
            self._transport.release(job.transfer)
            job.transfer = None

    def _start(self, job: _Job) -> None:
        if job.transfer is not None:
            self._release_memory(job)
        handler = job.handler
        context = isolate(self.context)
        if job.span is not None:
            context.run(job.span.make_current)
        if handler.threads is None:
            self._start_task(job, context, handler.function)
        else:
            loop = self._transport.loop
            try:
                job.future = thread = loop.run_in_executor(
                    handler.threads, call, context, handler.function, job.request
                )
            except RuntimeError as error:
                # No thread could be started, so the caller can retry or fail over.
                self._record_error(job, error)
                self._reject(job, RejectReason.BUSY)
                return
            thread.add_done_callback(partial(self._on_thread_done, job, context))
        handler.running.add(job)
        job.call = context[current_call]

    def _start_task(
        self, job: _Job, context: Context, function: Callable[[Request], Any]
    ) -> asyncio.Task[None]:
        job.future = task = self._transport.loop.create_task(self._run(job, context, function))
        task.add_done_callback(self._on_canceled_before_start)
        return task

    async def _run(self, job: _Job, context: Context, function: Callable[[Request], Any]) -> None:
        """Call an async handler and respond. A done callback would respond one iteration later."""
        if not isinstance(job.future, asyncio.Task):
            await asyncio.sleep(0)  # An eager task factory runs this before `_start_task` returns.
        assert job.future is not None
        job.future.remove_done_callback(self._on_canceled_before_start)
        result, error = call(context, function, job.request)
        if error is None:
            awaitable: Any = result
            result, error = await Stepper(awaitable, context, job.handler.on_blocked, job.future)
        self._on_outcome(job, result, error)
        del error  # its traceback can refer to this frame, and would keep the handler's alive

    def _on_canceled_before_start(self, task: asyncio.Future[Any]) -> None:
        jobs = (job for handler in self._handlers.values() for job in handler.running)
        job = next(job for job in jobs if job.future is task)
        self._on_outcome(job, None, asyncio.CancelledError())

    def _on_thread_done(
        self, job: _Job, context: Context, future: asyncio.Future[CallOutcome]
    ) -> None:
        result, error = (None, asyncio.CancelledError()) if future.cancelled() else future.result()
        if is_awaitable(result) and not job.caller_state.is_gone:
            task = self._start_task(job, context, lambda _: result)
            # Close the coroutine in case the task is canceled before it starts.
            task.add_done_callback(lambda _: discard(result))
        else:
            self._on_outcome(job, result, error)

    def _reject(self, job: _Job, reason: RejectReason) -> None:
        del self._jobs[job.request.origin, job.seq]
        is_failure = reason is not RejectReason.RECALLED
        if is_failure:
            job.count_failure("unanswered")
        job.caller_state.is_gone = True
        job.move_to(None)
        self._release_memory(job)
        self._send_rejection(job.request.origin, job.seq, reason)
        if job.span is not None and is_failure:
            job.span.end(reason.name)
        elif job.span is not None:
            job.span.end()

    def _on_outcome(self, job: _Job, result: object, error: BaseException | None) -> None:
        if type(result) is not bytes:
            discard(result)
        latency_s = time.monotonic() - job.arrived_at
        job.handler.stats.latency.observe(latency_s)
        job.handler.service_times.append(latency_s - job.waited_s)
        if job.caller_state.is_gone:
            if error is not None and not isinstance(error, asyncio.CancelledError):
                self._record_error(job, error)
            self._release_slot(job)
            return
        kind = _REPLY
        payload = b""
        is_large = False
        try:
            if error is None:
                payload = check_reply(result, self._max_bytes)
                size = len(payload)
                is_large = size > wire.MAX_PAYLOAD_BYTES and self._needs_pieces(job, size)
                job.handler.health.record_success()
        except BaseException as failure:
            error = failure
        if error is not None:
            # Includes SystemExit: a remote caller must not be able to stop the node.
            self._record_error(job, error)
            kind = DirectKind.FAILURE
            payload = encode_failure(error)
            del error  # its traceback can refer to this frame
        caller = job.request.origin
        response = Direct(kind, job.seq, payload)
        if not is_large and self._transport.try_send(caller, response, unless_full=True):
            self._finish_answered(job)
        else:
            unsent_bytes = len(job.request.payload) + len(payload)
            job.handler.unsent.add(caller, job)
            job.handler.unsent_bytes += unsent_bytes
            job.future = self._transport.loop.create_task(
                self._respond_later(job, response, is_large=is_large)
            )
            job.future.add_done_callback(lambda _: self._release_unsent(job, unsent_bytes))
        self._release_slot(job)

    async def _respond_later(self, job: _Job, response: Direct, *, is_large: bool) -> None:
        caller = job.request.origin
        with contextlib.suppress(PlumtreeError):
            await self._transport.wait_writable(caller)
            if is_large:
                await self._transport.send_large_reply(caller, job.seq, response.payload)
            else:
                self._transport.try_send(caller, response)
            self._finish_answered(job)

    def _needs_pieces(self, job: _Job, size: int) -> bool:
        """Return whether to send a large reply in pieces. Raises if the caller lacks support."""
        caller = job.request.origin
        if not self._transport.has_feature(caller, Feature.PIECES):
            raise MessageTooLarge(
                f"reply of {size} bytes is too large: {caller} runs an older version, which "
                f"accepts at most {wire.MAX_PAYLOAD_BYTES}"
            )
        return caller != self._transport.local_id

    def _finish_answered(self, job: _Job) -> None:
        del self._jobs[job.request.origin, job.seq]
        self._counters.requests_answered += 1
        if job.span is not None:
            job.span.end()

    def _record_error(self, job: _Job, error: BaseException) -> None:
        if job.span is not None:
            job.span.fail(error)
        if isinstance(error, RejectedPayload):
            job.count_failure("invalid")
            label = f"handler {job.handler.label}"
            self._failures.on_invalid_payload(label, job.request.origin, error)
            return
        self._counters.handler_errors += 1
        job.count_failure("error")
        job.handler.stats.last_error = type(error).__name__
        job.handler.health.record_error(error, time.monotonic())
        extra = {"event": "handler.error", "peer": job.request.origin}
        with contextlib.nullcontext() if job.span is None else job.span.as_current():
            logger.error(
                "handler %s failed; continuing", job.handler.label, exc_info=error, extra=extra
            )

    def _release_slot(self, job: _Job) -> None:
        if job.overdue_timer is not None:
            job.overdue_timer.cancel()
            job.handler.overdue.discard(job)
        job.handler.running.remove(job)
        if job.handler.waiting.size or job.handler.watchers:
            self._start_waiting(job.handler)

    def _release_unsent(self, job: _Job, size: int) -> None:
        job.handler.unsent.remove(job.request.origin, job)
        job.handler.unsent_bytes -= size
        self._start_waiting(job.handler)

    # --- queued requests (see shedding.py and rerouting.py) ---------------------------------------

    def _can_start(self, handler: _Handler, caller: NodeId) -> bool:
        return not self.is_paused and handler.has_slot_for(caller)

    def _enqueue(self, job: _Job, queue: CallerQueue[_Job]) -> None:
        job.move_to(queue)
        job.queue_timer = self._transport.loop.call_later(NOTICE_S, self._notify_queued, job)

    def _notify_queued(self, job: _Job) -> None:
        caller = job.request.origin
        if not self._can_start(job.handler, caller):
            job.rtt_s = self._transport.rtt_s(caller)
            if self._transport.has_feature(caller, Feature.REROUTING):
                notice = Direct(DirectKind.QUEUED, job.seq, b"")
                self._transport.try_send(caller, notice)
        if job.queue is job.handler.waiting:
            self._shed_when_due(job)

    def _shed_when_due(self, job: _Job, now: float = 0.0) -> None:
        """`now` is the time for which this call was scheduled, since a timer can fire early."""
        loop = self._transport.loop
        estimate = job.handler.service_times.estimate()
        due_at = job.deadline - estimate.shed_below_s(job.timeout_s, job.rtt_s)
        if due_at > max(now, loop.time()):
            job.queue_timer = loop.call_at(due_at, self._shed_when_due, job, due_at)
        else:
            self._shed(job)

    def _shed(self, job: _Job) -> None:
        caller = job.request.origin
        extra = {"event": "handler.late", "peer": caller}
        logger.info("handler %s is overloaded; shedding a request", job.handler.label, extra=extra)
        knows_shed = self._transport.has_feature(caller, Feature.REROUTING)
        self._reject(job, RejectReason.SHED if knows_shed else RejectReason.BUSY)

    def _start_waiting(self, handler: _Handler) -> None:
        while handler.waiting.size and not handler.is_full and self._take_next(handler):
            pass
        if handler.watchers and not handler.is_full:
            self._report_free_slots(handler)

    def _take_next(self, handler: _Handler) -> bool:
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

    def _start_delayed(self, job: _Job) -> None:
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

    def _report_free_slots(self, handler: _Handler) -> None:
        free_slots = bytes((min(handler.concurrency - len(handler.running), 255),))
        for caller in list(handler.watchers):
            if self._can_start(handler, caller) and not self._is_leaving:
                reply = Direct(_REPLY, handler.watchers.pop(caller), free_slots)
                self._transport.try_send(caller, reply, unless_full=True)

    # --- abandoned requests -----------------------------------------------------------------------

    def _expire(self, job: _Job) -> None:
        if job.queue is not job.handler.arriving:
            extra = {"event": "handler.late", "peer": job.request.origin}
            logger.info("handler %s exceeded the caller's deadline", job.handler.label, extra=extra)
        self._abandon(job)

    def _abandon(self, job: _Job, *, cancel: bool = True) -> None:
        """Drop a request whose caller stopped waiting, and cancel its handler if possible."""
        del self._jobs[job.request.origin, job.seq]
        self._counters.requests_abandoned += 1
        job.count_failure("unanswered")
        job.caller_state.is_gone = True
        self._release_memory(job)
        if job.span is not None:
            job.span.end("ABANDONED")
        job.move_to(None)
        if job in job.handler.running:
            loop = self._transport.loop
            job.overdue_timer = loop.call_later(OVERDUE_S, self._report_overdue, job)
        if cancel and isinstance(job.future, asyncio.Task):
            job.future.cancel()

    def _report_overdue(self, job: _Job) -> None:
        handler = job.handler
        handler.overdue.add(job)
        self._counters.handlers_overdue += 1
        logger.warning(
            "handler %s is still running %.0f s after its caller stopped waiting, and holds one of "
            "its %d slots: add timeouts to its blocking calls, or check request.time_left",
            handler.label,
            OVERDUE_S,
            handler.concurrency,
            extra={"event": "handler.overdue"},
        )

    # --- shutdown (see node/shutdown.py for the order) --------------------------------------------

    def withdraw(self) -> None:
        """Reject new requests, and stop advertising the handlers."""
        self._is_leaving = True
        if self.is_paused:
            self._reject_queued()  # they would otherwise start after the node has drained
        if self._handlers:
            self._advertise(self._advertised_names())

    def calls(self) -> Iterator[UserCall | None]:
        """Yield the running and unanswered calls, and None for each large request still arriving.

        Queued requests are omitted: they wait for a call that is yielded, or for `resume`.
        """
        for handler in self._handlers.values():
            yield from (job.call for job in (*handler.running, *handler.unsent, *handler.arriving))

    def reject_waiting(self) -> None:
        """Reject all queued and future requests, so that their callers can fail over."""
        self._is_leaving = True
        self._is_closed = True
        self._reject_queued()

    def _reject_queued(self) -> None:
        for handler in self._handlers.values():
            for job in (*handler.waiting, *handler.arriving):
                self._reject(job, RejectReason.LEAVING)

    def close(self, exempt: Collection[UserCall] = ()) -> None:
        """End all requests and cancel their calls, except those in `exempt`."""
        self.reject_waiting()
        self._timer.cancel()
        for job in tuple(self._jobs.values()):
            self._abandon(job, cancel=job.call not in exempt)
        for handler in self._handlers.values():
            if handler.threads is not None:
                handler.threads.shutdown()

    def log_unanswered(self, include: Callable[[UserCall | None], bool]) -> None:
        """Log the handlers whose callers are still waiting. `include` filters the calls."""
        if labels := [job.handler.label for job in self._jobs.values() if include(job.call)]:
            logger.warning(
                "the node is stopping, and %d requests are still pending in these handlers: %s",
                len(labels),
                ", ".join(sorted(set(labels))),
                extra={"event": "handler.unanswered"},
            )

    def log_unfinished(self, include: Callable[[UserCall | None], bool]) -> None:
        """Log the handlers that are still running after the node has closed."""
        for handler in self._handlers.values():
            if any(include(job.call) for job in handler.running):
                logger.warning(
                    "handler %s had not returned when the node closed; the process may exit "
                    "before the handler does",
                    handler.label,
                    extra={"event": "handler.unfinished"},
                )
