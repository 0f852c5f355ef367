"""The RPC server: runs named handlers with concurrency limits, queuing and deadlines.

A request whose handler ran gets exactly one response, unless the caller stops waiting first. In
that case an async handler is canceled. A thread cannot be canceled, so a plain `def` handler keeps
its concurrency slot until it returns. "Large" payloads exceed one frame and are sent in pieces.
"""

import asyncio
import contextlib
import logging
import time
from collections.abc import Awaitable, Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextvars import Context
from functools import partial
from typing import TYPE_CHECKING, Any

import attrs

from plumtree_quic import structs, wire
from plumtree_quic.api.failures import Failures
from plumtree_quic.api.request import CallerState, Request
from plumtree_quic.concurrency.expiry import ExpiryTimer
from plumtree_quic.concurrency.step_budget import StepBudget
from plumtree_quic.concurrency.stepping import Stepper
from plumtree_quic.concurrency.tasks import spawn
from plumtree_quic.concurrency.threads import DaemonThreadPool
from plumtree_quic.concurrency.user_code import (
    CallOutcome,
    InterruptedBySignal,
    UserCall,
    call,
    check_function,
    check_signal,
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
from plumtree_quic.messages.builtin_names import ImpliedName, is_builtin_name
from plumtree_quic.messages.direct import CallPayload, Direct, DirectKind, RejectReason
from plumtree_quic.observe.callback_health import CallbackMonitor, HealthIssue
from plumtree_quic.observe.calls import CallStats
from plumtree_quic.rpc.builtins import Builtin, Builtins
from plumtree_quic.rpc.handler_state import Handler, IncomingRequest
from plumtree_quic.rpc.scheduler import Scheduler
from plumtree_quic.runtime.replies import check_reply, encode_failure, new_reference

if TYPE_CHECKING:
    from plumtree_quic.api.spans import SpanFactory
    from plumtree_quic.rpc.authorization import Authorization
    from plumtree_quic.rpc.transport import RpcTransport

logger = logging.getLogger("plumtree_quic")

DEFAULT_CONCURRENCY = 100
MAX_WAITING = 1_000
"""The maximum number of queued requests per handler."""
MIN_UNSENT_BYTES = 64 << 20
"""The smallest `max_unsent_bytes` of a handler: ten frozen callers with the default settings."""
OVERDUE_S = 5.0
"""Report a handler that is still running this long after its caller stopped waiting."""

_CALL = DirectKind.CALL
_REPLY = DirectKind.REPLY

HandlerFunction = Callable[["Request"], bytes] | Callable[["Request"], Awaitable[bytes]]
"""A handler function, either a `def` or an `async def`."""


class _RequestDraft(Draft, Request):
    __slots__ = ()


@structs.define
class _Counters:
    requests_answered: int = 0
    requests_refused: int = 0
    requests_moved: int = 0
    requests_abandoned: int = 0
    handler_errors: int = 0
    handlers_overdue: int = 0


@attrs.define(eq=False, repr=False)
class Handlers:
    """A node's RPC handlers.

    Args:
        max_bytes: larger requests are rejected, and larger replies fail.
        advertise: publishes the handler names when they change.
        check_room: raises ConfigError if the names would not fit in the node's membership record.

    Attributes:
        context: each call runs in a copy of this `contextvars` context.
        budget: that of the node's event loop, once the node has started.
    """

    _max_bytes: int
    _transport: "RpcTransport"
    _authorization: "Authorization"
    _advertise: Callable[[tuple[str, ...]], None]
    _failures: Failures
    _spans: "SpanFactory | None" = None
    _check_room: Callable[[tuple[str, ...]], None] = lambda _: None
    context: Context = attrs.field(factory=Context)
    budget: StepBudget = attrs.field(factory=StepBudget)
    _is_closed: bool = False
    _handlers: dict[str, Handler] = attrs.field(factory=dict)
    # Requests whose callers are still waiting, keyed by (caller, sequence number).
    _requests: dict[tuple[NodeId, int], IncomingRequest] = attrs.field(factory=dict)
    _counters: _Counters = attrs.field(factory=_Counters)
    _timer: ExpiryTimer[tuple[NodeId, int], IncomingRequest] = attrs.field(init=False)
    _builtins: Builtins = attrs.field(init=False)
    scheduler: Scheduler = attrs.field(init=False)

    def __attrs_post_init__(self) -> None:
        self._timer = ExpiryTimer(self._requests, lambda incoming: incoming.deadline, self._expire)
        self._builtins = Builtins(self._transport, self._authorization.report_denied)
        self.scheduler = Scheduler(
            transport=self._transport,
            authorization=self._authorization,
            handlers=self._handlers,
            requests=self._requests,
            start=self._start,
            reject=self._reject,
        )

    @property
    def is_paused(self) -> bool:
        """Whether requests are queued instead of started. See `pause`."""
        return self.scheduler.is_paused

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
        self._handlers[name] = Handler(label, function, concurrency, threads, health, unsent_limit)

    def add_builtins(self, builtins: Mapping[str, Builtin]) -> None:
        """Register built-in handlers, all or none. Raises ConfigError if the names do not fit."""
        advice = "fewer maps and groups: one map can hold many key prefixes"
        attracts_work = any(each.attracts_work for each in builtins.values())
        self._advertise_with(list(builtins), advice, attracts_work=attracts_work)
        self._builtins.by_name.update(builtins)

    def add_unadvertised(self, name: str, builtin: Builtin) -> None:
        """Register a built-in handler that the member record does not list."""
        self._builtins.unadvertised[name] = builtin

    def _advertise_with(self, new: Sequence[str], advice: str, *, attracts_work: bool) -> None:
        def spelled_out(names: Iterable[str]) -> list[str]:
            return [each for each in names if not isinstance(each, ImpliedName)]

        names = spelled_out((*self._handlers, *self._builtins.by_name))
        if len(" ".join(names + spelled_out(new))) > wire.MAX_ALL_HANDLERS_BYTES:
            raise ConfigError(
                f"cannot add {new[0]!r}: the names of a node's handlers, shared maps and queue "
                f"groups are limited to {wire.MAX_ALL_HANDLERS_BYTES:,} bytes in total, and "
                f"{len(names)} names use {len(' '.join(names)):,}; use shorter names, or {advice}"
            )
        if not (self.scheduler.is_leaving or (self.scheduler.is_paused and attracts_work)):
            advertised = (*self._advertised_names(), *new)
            self._check_room(advertised)
            self._advertise(advertised)

    def _advertised_names(self) -> tuple[str, ...]:
        builtins = self._builtins.by_name
        if self.scheduler.is_paused:
            return tuple(name for name, builtin in builtins.items() if not builtin.attracts_work)
        return tuple(builtins) if self.scheduler.is_leaving else (*self._handlers, *builtins)

    def pause(self) -> None:
        """Hide the handlers and groups from other members, and queue direct requests."""
        self.scheduler.is_paused = True
        self._advertise(self._advertised_names())

    def resume(self) -> None:
        """Undo `pause`."""
        self.scheduler.is_paused = False
        for handler in self._handlers.values():
            self.scheduler.start_waiting(handler)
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

    def health_issues(self, now: float) -> list[HealthIssue]:
        """Return the handlers' health issues, for `Node.health`. Thread-safe."""
        issues = (handler.health_issue(now) for handler in list(self._handlers.values()))
        return list(filter(None, issues))

    # --- requests -------------------------------------------------------------------------------

    def on_call(self, peer: NodeId, message: Direct) -> None:
        """Handle a CALL or a LARGE_CALL."""
        if (peer, message.seq) in self._requests:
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
        elif self.scheduler.is_leaving and not self._is_nested_call(peer):
            self._send_rejection(peer, message.seq, RejectReason.LEAVING)
        elif handler is None:
            self._send_rejection(peer, message.seq, RejectReason.NO_HANDLER)
        elif (announced_size or len(call.payload)) > self._max_bytes:
            self._send_rejection(peer, message.seq, RejectReason.TOO_LARGE)
        elif not (announced_size or self.scheduler.is_paused) and handler.has_slot_for(peer):
            self._start(self._accept(handler, peer, message.seq, call))
        elif not self._make_room(handler, peer):
            handler.stats.failed["unanswered"] += 1
            handler.stats.latency.observe(0.0)
            self._send_rejection(peer, message.seq, RejectReason.BUSY)
        elif announced_size:
            self._receive_pieces(self._accept(handler, peer, message.seq, call), announced_size)
        else:
            self.scheduler.start_or_queue(self._accept(handler, peer, message.seq, call))

    def on_cancel(self, peer: NodeId, message: Direct) -> None:
        """Abandon a call whose caller canceled it or refused the reply."""
        if (incoming := self._requests.get((peer, message.seq))) is None:
            return
        if message.kind is DirectKind.REPLY_REFUSED:
            error_text = f"the reply exceeds the max_message_size of {peer}"
            self._record_error(incoming, MessageTooLarge(error_text))
        elif incoming.queue is not None or incoming.waited_s:
            now = self._transport.loop.time()
            incoming.handler.history.record_cancel(incoming.age_s(now), now)
        self._abandon(incoming)

    def _is_nested_call(self, peer: NodeId) -> bool:
        """Return whether the request comes from one of this node's own handlers or subscribers."""
        return (
            not self._is_closed
            and peer == self._transport.local_id
            and current_call.get() is not None
        )

    def link_down(self, peer: NodeId) -> None:
        """Abandon the requests from a disconnected peer, since no response can reach that peer."""
        for incoming in [each for (caller, _), each in self._requests.items() if caller == peer]:
            self._abandon(incoming)
        for handler in self._handlers.values():
            handler.watchers.pop(peer, None)

    def _send_rejection(self, peer: NodeId, seq: int, reason: RejectReason) -> None:
        if reason is RejectReason.RECALLED:
            self._counters.requests_moved += 1
        else:
            self._counters.requests_refused += 1
        self._transport.try_send(peer, Direct(DirectKind.REFUSAL, seq, wire.pack_refusal(reason)))

    def _accept(
        self, handler: Handler, peer: NodeId, seq: int, call: CallPayload
    ) -> IncomingRequest:
        now = time.monotonic()
        caller_state = CallerState()
        request: Any = _RequestDraft()
        request.payload = call.payload
        request.origin = peer
        request.handler = call.name
        request.headers = wire.read_headers(call.headers) if call.headers else {}
        request.deadline = now + call.timeout_s
        request._asker = caller_state
        request.__class__ = Request
        deadline = self._transport.loop.time() + call.timeout_s
        incoming = IncomingRequest(
            handler, seq, request, caller_state, deadline, call.timeout_s, now
        )
        self._requests[peer, seq] = incoming
        self._timer.add(deadline)
        if call.trace and self._spans is not None:
            incoming.span = self._spans.serve(call.trace, call.name, peer)
        return incoming

    def _make_room(self, handler: Handler, caller: NodeId) -> bool:
        """Return whether a request can be queued. A caller that has more loses its newest."""
        if handler.waiting.size + handler.arriving.size < MAX_WAITING:
            return True
        if self.scheduler.shed_one_late(handler):
            return True
        longest = max(handler.waiting.longest(), handler.arriving.longest(), key=len)
        if len(longest) <= len(handler.waiting.of(caller)) + len(handler.arriving.of(caller)) + 1:
            return False
        self._reject(longest[-1], RejectReason.BUSY)
        return True

    def _receive_pieces(self, incoming: IncomingRequest, size: int) -> None:
        caller = incoming.request.origin
        incoming.transfer = transfer = self._transport.receive_large(
            caller, False, incoming.seq, size
        )
        assert transfer is not None  # `on_call` has already ruled out a duplicate.
        self.scheduler.queue_upload(incoming)
        transfer.payload.add_done_callback(lambda payload: self._on_payload(incoming, payload))

    def _on_payload(self, incoming: IncomingRequest, future: asyncio.Future[bytes | None]) -> None:
        payload = future.result()
        if incoming.caller_state.is_gone:
            return
        incoming.move_to(None)
        if payload is None:
            self._reject(incoming, RejectReason.BUSY)
            return
        incoming.request = attrs.evolve(incoming.request, payload=payload)
        self.scheduler.start_or_queue(incoming)

    def _release_memory(self, incoming: IncomingRequest) -> None:
        if incoming.transfer is not None:
            self._transport.release(incoming.transfer)
            incoming.transfer = None

    def _start(self, incoming: IncomingRequest) -> None:
        if incoming.transfer is not None:
            self._release_memory(incoming)
        handler = incoming.handler
        context = isolate(self.context)
        if incoming.span is not None:
            context.run(incoming.span.make_current)
        if handler.threads is None:
            self._start_task(incoming, context, handler.function)
        else:
            loop = self._transport.loop
            try:
                incoming.future = thread = loop.run_in_executor(
                    handler.threads, call, context, handler.function, incoming.request
                )
            except RuntimeError as error:
                # No thread could be started, so the caller can retry or fail over.
                self._record_error(incoming, error)
                self._reject(incoming, RejectReason.BUSY)
                return
            thread.add_done_callback(partial(self._on_thread_done, incoming, context))
        handler.running.add(incoming)
        incoming.call = context[current_call]

    def _start_task(
        self, incoming: IncomingRequest, context: Context, function: Callable[[Request], Any]
    ) -> asyncio.Task[None]:
        incoming.future = task = spawn(
            self._run(incoming, context, function), loop=self._transport.loop
        )
        task.add_done_callback(self._on_canceled_before_start)
        return task

    async def _run(
        self, incoming: IncomingRequest, context: Context, function: Callable[[Request], Any]
    ) -> None:
        """Call an async handler and respond. A done callback would respond one iteration later."""
        assert isinstance(incoming.future, asyncio.Task)
        incoming.future.remove_done_callback(self._on_canceled_before_start)
        result, error = call(context, function, incoming.request)
        if error is None:
            awaitable: Any = result
            result, error = await Stepper(
                awaitable, context, incoming.handler.on_blocked, self.budget, incoming.future
            )
        self._on_outcome(incoming, result, error)
        del error  # its traceback can refer to this frame, and would keep the handler's alive

    def _on_canceled_before_start(self, task: asyncio.Future[Any]) -> None:
        running = (each for handler in self._handlers.values() for each in handler.running)
        incoming = next(each for each in running if each.future is task)
        self._on_outcome(incoming, None, asyncio.CancelledError())

    def _on_thread_done(
        self, incoming: IncomingRequest, context: Context, future: asyncio.Future[CallOutcome]
    ) -> None:
        result, error = (None, asyncio.CancelledError()) if future.cancelled() else future.result()
        if is_awaitable(result) and not incoming.caller_state.is_gone:
            task = self._start_task(incoming, context, lambda _: result)
            # Close the coroutine in case the task is canceled before it starts.
            task.add_done_callback(lambda _: discard(result))
        else:
            self._on_outcome(incoming, result, error)

    def _reject(self, incoming: IncomingRequest, reason: RejectReason) -> None:
        del self._requests[incoming.request.origin, incoming.seq]
        is_failure = reason is not RejectReason.RECALLED
        if is_failure:
            incoming.count_failure("unanswered")
        incoming.caller_state.is_gone = True
        incoming.move_to(None)
        self._release_memory(incoming)
        self._send_rejection(incoming.request.origin, incoming.seq, reason)
        if incoming.span is not None and is_failure:
            incoming.span.end(reason.name)
        elif incoming.span is not None:
            incoming.span.end()

    def _on_outcome(
        self, incoming: IncomingRequest, result: object, error: BaseException | None
    ) -> None:
        if type(result) is not bytes:
            discard(result)
        latency_s = time.monotonic() - incoming.arrived_at
        incoming.handler.stats.latency.observe(latency_s)
        duration_s = latency_s - incoming.waited_s
        incoming.handler.history.durations.append(duration_s)
        if incoming.caller_state.is_gone:
            if error is not None and not isinstance(error, asyncio.CancelledError):
                self._record_error(incoming, error)
            self._release_slot(incoming)
            return
        kind = _REPLY
        payload = b""
        is_large = False
        try:
            if error is None:
                payload = check_reply(result, self._max_bytes)
                is_remote = incoming.request.origin != self._transport.local_id
                is_large = len(payload) > wire.MAX_PAYLOAD_BYTES and is_remote
                incoming.handler.health.record_success()
                incoming.handler.history.record_success(duration_s, incoming.handler.concurrency)
        except BaseException as failure:
            error = check_signal(failure)
        if error is not None:
            # Includes a handler's own SystemExit: a caller must not be able to stop the node.
            kind = DirectKind.FAILURE
            payload = encode_failure(error, self._record_error(incoming, error))
            del error  # its traceback can refer to this frame
        caller = incoming.request.origin
        response = Direct(kind, incoming.seq, payload)
        if not is_large and self._transport.try_send(caller, response, unless_full=True):
            self._finish_answered(incoming)
        else:
            unsent_bytes = len(incoming.request.payload) + len(payload)
            incoming.handler.unsent.add(caller, incoming)
            incoming.handler.unsent_bytes += unsent_bytes
            incoming.future = spawn(self._respond_later(incoming, response, is_large=is_large))
            incoming.future.add_done_callback(
                lambda _: self._release_unsent(incoming, unsent_bytes)
            )
        self._release_slot(incoming)

    async def _respond_later(
        self, incoming: IncomingRequest, response: Direct, *, is_large: bool
    ) -> None:
        caller = incoming.request.origin
        with contextlib.suppress(PlumtreeError):
            await self._transport.wait_writable(caller)
            if is_large:
                await self._transport.send_large_reply(caller, incoming.seq, response.payload)
            else:
                self._transport.try_send(caller, response)
            self._finish_answered(incoming)

    def _finish_answered(self, incoming: IncomingRequest) -> None:
        del self._requests[incoming.request.origin, incoming.seq]
        self._counters.requests_answered += 1
        if incoming.span is not None:
            incoming.span.end()

    def _record_error(self, incoming: IncomingRequest, error: BaseException) -> str:
        """Count and log a failed call, and return its reference."""
        reference = new_reference()
        label = incoming.handler.label
        if incoming.span is not None:
            incoming.span.fail(error)
        if isinstance(error, RejectedPayload):
            incoming.count_failure("invalid")
            self._failures.on_invalid_payload(f"handler {label}", incoming.request.origin, error)
            return reference
        if isinstance(error, InterruptedBySignal):
            incoming.count_failure("unanswered")
            text = "a call to handler %s was interrupted by a signal (%s)"
            logger.warning(text, label, reference, extra={"event": "handler.unanswered"})
            return reference
        self._counters.handler_errors += 1
        incoming.count_failure("error")
        incoming.handler.stats.last_error = type(error).__name__
        incoming.handler.health.record_error(error, time.monotonic())
        extra = {"event": "handler.error", "peer": incoming.request.origin}
        with contextlib.nullcontext() if incoming.span is None else incoming.span.as_current():
            logger.error(
                "handler %s failed (%s); continuing", label, reference, exc_info=error, extra=extra
            )
        return reference

    def _release_slot(self, incoming: IncomingRequest) -> None:
        if incoming.overdue_timer is not None:
            incoming.overdue_timer.cancel()
            incoming.handler.overdue.discard(incoming)
        incoming.handler.running.remove(incoming)
        if incoming.handler.waiting.size or incoming.handler.watchers:
            self.scheduler.start_waiting(incoming.handler)

    def _release_unsent(self, incoming: IncomingRequest, size: int) -> None:
        incoming.handler.unsent.remove(incoming.request.origin, incoming)
        incoming.handler.unsent_bytes -= size
        self.scheduler.start_waiting(incoming.handler)

    # --- abandoned requests -----------------------------------------------------------------------

    def _expire(self, incoming: IncomingRequest) -> None:
        if incoming.queue is not incoming.handler.arriving:
            extra = {"event": "handler.late", "peer": incoming.request.origin}
            logger.info(
                "handler %s exceeded the caller's deadline", incoming.handler.label, extra=extra
            )
        self._abandon(incoming)

    def _abandon(self, incoming: IncomingRequest, *, cancel: bool = True) -> None:
        """Drop a request whose caller stopped waiting, and cancel its handler if possible."""
        del self._requests[incoming.request.origin, incoming.seq]
        self._counters.requests_abandoned += 1
        incoming.count_failure("unanswered")
        incoming.caller_state.is_gone = True
        self._release_memory(incoming)
        if incoming.span is not None:
            incoming.span.end("ABANDONED")
        incoming.move_to(None)
        if incoming in incoming.handler.running:
            loop = self._transport.loop
            incoming.overdue_timer = loop.call_later(OVERDUE_S, self._report_overdue, incoming)
        if cancel and isinstance(incoming.future, asyncio.Task):
            incoming.future.cancel()

    def _report_overdue(self, incoming: IncomingRequest) -> None:
        handler = incoming.handler
        handler.overdue.add(incoming)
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
        self.scheduler.is_leaving = True
        if self.scheduler.is_paused:
            self._reject_queued()  # they would otherwise start after the node has drained
        for handler in self._handlers.values():
            self.scheduler.start_waiting(handler)  # sheds the requests that were passed over
        if self._handlers:
            self._advertise(self._advertised_names())

    def calls(self) -> Iterator[UserCall | None]:
        """Yield the running and unanswered calls, and None for each large request still arriving.

        Queued requests are omitted: they wait for a call that is yielded, or for `resume`.
        """
        for handler in self._handlers.values():
            yield from (
                each.call for each in (*handler.running, *handler.unsent, *handler.arriving)
            )

    def reject_waiting(self) -> None:
        """Reject all queued and future requests, so that their callers can fail over."""
        self.scheduler.is_leaving = True
        self._is_closed = True
        self._reject_queued()

    def _reject_queued(self) -> None:
        for handler in self._handlers.values():
            for incoming in (*handler.waiting, *handler.arriving):
                self._reject(incoming, RejectReason.LEAVING)

    def close(self, exempt: Collection[UserCall] = ()) -> None:
        """End all requests and cancel their calls, except those in `exempt`."""
        self.reject_waiting()
        self._timer.cancel()
        for incoming in tuple(self._requests.values()):
            self._abandon(incoming, cancel=incoming.call not in exempt)
        for handler in self._handlers.values():
            if handler.threads is not None:
                handler.threads.shutdown()

    def log_unanswered(self, include: Callable[[UserCall | None], bool]) -> None:
        """Log the handlers whose callers are still waiting. `include` filters the calls."""
        if labels := [each.handler.label for each in self._requests.values() if include(each.call)]:
            logger.warning(
                "the node is stopping, and %d requests are still pending in these handlers: %s",
                len(labels),
                ", ".join(sorted(set(labels))),
                extra={"event": "handler.unanswered"},
            )

    def log_unfinished(self, include: Callable[[UserCall | None], bool]) -> None:
        """Log the handlers that are still running after the node has closed."""
        for handler in self._handlers.values():
            if any(include(each.call) for each in handler.running):
                logger.warning(
                    "handler %s had not returned when the node closed; the process may exit "
                    "before the handler does",
                    handler.label,
                    extra={"event": "handler.unfinished"},
                )
