"""Answers requests with the functions that the application has registered by name.

A request whose function has run ends with exactly one answer. It ends without one when its asker
stops waiting, and then an async function is cancelled. A thread cannot be cancelled, so a `def`
keeps its place until it returns.
"""

import asyncio
import contextlib
import logging
import math
import time
from collections import deque
from collections.abc import Awaitable, Callable, Collection, Iterator, Mapping
from contextvars import Context
from functools import partial
from typing import TYPE_CHECKING, Any

import attrs

from plumtree_quic import wire
from plumtree_quic.concurrency.stepping import call_async
from plumtree_quic.concurrency.threads import Workers
from plumtree_quic.concurrency.user_code import (
    Call,
    Outcome,
    call,
    check_function,
    current_call,
    discard,
    is_awaitable,
    isolate,
    name_of,
)
from plumtree_quic.config.arguments import check_count
from plumtree_quic.errors import ConfigError, MessageTooLarge, PlumtreeError
from plumtree_quic.ids import NodeId
from plumtree_quic.messages import Direct, DirectKind, Feature, Refusal
from plumtree_quic.node.callbacks import check_reply, failure_of
from plumtree_quic.observe.callback_health import CROWDED_S, Trouble, Work

if TYPE_CHECKING:
    from plumtree_quic.driver.direct.piece_receiver import Collecting
    from plumtree_quic.node.rpc.authorization import Authorization
    from plumtree_quic.node.rpc.transport import Post

logger = logging.getLogger("plumtree_quic")

CONCURRENCY = 100
WAITING_MAX = 1_000
"""How many requests may wait for one handler."""
OVERDUE_S = 5.0
"""A handler that runs for this long after its asker stopped waiting is reported."""

KINDS = (
    DirectKind.CALL,
    DirectKind.CANCEL,
    DirectKind.LARGE_CALL,
    DirectKind.REPLY_REFUSED,
)
"""The direct messages for `Handlers.receive`."""

Function = Callable[["Request"], bytes] | Callable[["Request"], Awaitable[bytes]]
"""What answers a request: a `def` or an `async def`."""


@attrs.define(eq=False)
class _Asker:
    """Whether somebody waits for the answer. Threads read it, too."""

    is_gone: bool = False


@attrs.frozen
class Request:
    """What a handler gets. `Request(b"coffee")` makes one for a unit test.

    payload: what the asker sent.
    origin: the member that asks. Every member may, unless the policy has `private_handlers`.
    handler, headers: as the asker passed them.
    deadline: the `time.monotonic()` at which the asker stops waiting, plus the time that the
    request took to get here.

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
    _asker: _Asker = attrs.field(factory=_Asker, repr=False, eq=False)

    @property
    def time_left(self) -> float:
        """Seconds until the deadline; 0.0 once this node knows that the asker has gone. A `def`
        that works for long can look at it, and stop.
        """
        return 0.0 if self._asker.is_gone else max(0.0, self.deadline - time.monotonic())


@attrs.define(eq=False)
class _Handler:
    """A registered function.

    Attributes:
        said: the handler's and the function's name, for the log.
        threads: None for an `async def`.
        running: the requests that have a place.
        waiting: those that wait for one, since `crowded_at` (monotonic seconds).
        arriving: large ones, of which pieces are missing.
        overdue: those that nobody waits for any more, and that go on.
        lately: how the function has worked.
    """

    said: str
    function: Callable[[Request], object]
    concurrency: int
    threads: Workers | None
    lately: Work
    running: set["_Job"] = attrs.field(factory=set)
    waiting: deque["_Job"] = attrs.field(factory=deque)
    arriving: set["_Job"] = attrs.field(factory=set)
    overdue: set["_Job"] = attrs.field(factory=set)
    crowded_at: float = 0.0

    @property
    def is_full(self) -> bool:
        """Whether another request has to wait."""
        return len(self.running) >= self.concurrency

    @property
    def is_crowded(self) -> bool:
        """Whether no other request may wait."""
        return len(self.waiting) + len(self.arriving) >= WAITING_MAX

    def trouble(self, now: float) -> Trouble | None:
        """Return what is wrong with the function, or None."""
        trouble = self.lately.look(now, is_overdue=bool(self.overdue))
        waiting = len(self.waiting)
        if waiting and now - self.crowded_at > CROWDED_S:
            trouble = trouble or Trouble(self.lately.said)
            trouble = attrs.evolve(trouble, places=self.concurrency, waiting=waiting)
        return trouble

    def call(self, context: Context, request: Request) -> asyncio.Future[Outcome]:
        """Begin to answer. Raises RuntimeError if no thread can be started."""
        if self.threads is None:
            return self.call_async(context, self.function, request)
        loop = asyncio.get_running_loop()
        return loop.run_in_executor(self.threads, call, context, self.function, request)

    def call_async(
        self, context: Context, function: Callable[..., Any], *args: object
    ) -> asyncio.Task[Outcome]:
        """Await the result of `function` in a task."""
        work = call_async(context, self._note_blocked, function, *args)
        return asyncio.get_running_loop().create_task(work)

    def _note_blocked(self, took_s: float) -> None:
        self.lately.note_blocked(took_s, time.monotonic())
        logger.warning(
            "handler %s blocked the event loop for %.1f s, and with it the whole node: write it as "
            "`def`, which runs in a thread",
            self.said,
            took_s,
            extra={"event": "handler.blocking"},
        )


@attrs.define(eq=False)
class _Job:
    """One request, from its arrival until its function has returned.

    Attributes:
        timer: ends the request at its deadline. Later it reports a function that goes on.
        work: the function; then the answer, while its link has no room. None: it has no place yet.
        call: the call of the function, once it has begun.
        collecting: the room that a large request takes until its function runs.
    """

    handler: _Handler
    seq: int
    request: Request
    asker: _Asker
    timer: asyncio.TimerHandle
    work: asyncio.Future[Outcome] | asyncio.Task[None] | None = None
    call: Call | None = None
    collecting: "Collecting | None" = None


@attrs.define
class _Counters:
    requests_answered: int = 0
    requests_refused: int = 0
    requests_abandoned: int = 0
    handler_errors: int = 0
    handlers_overdue: int = 0


@attrs.define(eq=False)
class Handlers:
    """The handlers of one node.

    Args:
        bytes_max: longer requests are refused, and longer replies fail.
        post: sends the answers.
        authorization: decides who may call a handler.
        tell: takes the names of all handlers when there is another one. Raises ConfigError if they
            cannot be told.

    Attributes:
        names: the names of all handlers.
        context: each call gets a copy of it.
    """

    _bytes_max: int
    _post: "Post"
    _authorization: "Authorization"
    _tell: Callable[[tuple[str, ...]], None]
    context: Context = attrs.field(factory=Context)
    _is_leaving: bool = False
    _is_closed: bool = False
    _handlers: dict[str, _Handler] = attrs.field(factory=dict)
    # Requests whose askers wait, by the member that asks and the request's number.
    _jobs: dict[tuple[NodeId, int], _Job] = attrs.field(factory=dict)
    _counters: _Counters = attrs.field(factory=_Counters)

    @property
    def names(self) -> tuple[str, ...]:
        """The names of all handlers, in the order in which they were registered."""
        return tuple(self._handlers)

    def add(self, name: str, function: Function, concurrency: int) -> None:
        """Register a function. Raises ConfigError as `Node.handler`."""
        name = wire.check_handler_name(name)
        concurrency = check_count("concurrency", concurrency, 1, "request at once")
        is_async = check_function(f"handler {name!r}", function, "request")
        if name in self._handlers:
            raise ConfigError(f"handler {name!r} exists already: {self._handlers[name].said}")
        if len(" ".join((*self._handlers, name))) > wire.HANDLERS_BYTES_MAX:
            raise ConfigError(
                f"handler {name!r}: the names of all handlers of a node take at most "
                f"{wire.HANDLERS_BYTES_MAX} bytes; use shorter names, or one handler that looks at "
                "request.headers"
            )
        if not self._is_leaving:
            self._tell((*self._handlers, name))
        threads = None if is_async else Workers(concurrency, f"handler {name}")
        said = f"{name!r} ({name_of(function)})"
        self._handlers[name] = _Handler(
            said, function, concurrency, threads, Work(f"handler {said}")
        )

    def stats(self) -> dict[str, int]:
        """Return counters since the start, and how many requests run and wait now."""
        handlers = self._handlers.values()
        return {
            **attrs.asdict(self._counters),
            "handlers_running": sum(len(each.running) for each in handlers),
            "handlers_waiting": sum(len(each.waiting) for each in handlers),
        }

    def troubles(self, now: float) -> list[Trouble]:
        """Return what is wrong with each function, for `Node.health`. Any thread may ask."""
        return [found for each in list(self._handlers.values()) if (found := each.trouble(now))]

    # --- requests -------------------------------------------------------------------------------

    def receive(self, peer: NodeId, message: Direct) -> None:
        """Begin to answer a CALL or a LARGE_CALL, or end one whose asker does not wait."""
        job, kind = self._jobs.get((peer, message.seq)), message.kind
        if kind is DirectKind.CANCEL or kind is DirectKind.REPLY_REFUSED:
            if job is not None:
                if kind is DirectKind.REPLY_REFUSED:
                    text = f"the reply is above max_message_size of {peer}"
                    self._note_error(job, MessageTooLarge(text))
                self._abandon(job)
            return
        if job is not None:
            return  # No handler runs twice for one request.
        size, packed = 0, message.payload
        if kind is DirectKind.LARGE_CALL:
            size, packed = wire.read_large(packed)
        call = wire.read_call(packed)
        handler = self._handlers.get(call.name)
        if (reason := self._authorization.refusal(peer, call.name)) is not None:
            self._refuse(peer, message.seq, reason)
        elif self._is_leaving and not self._is_part_of_running_work(peer):
            self._refuse(peer, message.seq, Refusal.LEAVING)
        elif handler is None:
            self._refuse(peer, message.seq, Refusal.NO_HANDLER)
        elif max(size, len(call.payload)) > self._bytes_max:
            self._refuse(peer, message.seq, Refusal.TOO_LARGE)
        elif (handler.is_full or size) and handler.is_crowded:
            self._refuse(peer, message.seq, Refusal.BUSY)
        else:
            self._take(handler, peer, message.seq, call, size)

    def _is_part_of_running_work(self, peer: NodeId) -> bool:
        """Whether a handler or a subscriber of this node has sent the current request."""
        return not self._is_closed and peer == self._post.me and current_call.get() is not None

    def link_down(self, peer: NodeId) -> None:
        """End the requests of a member that has gone: no answer can reach it."""
        for job in [each for (asker, _), each in self._jobs.items() if asker == peer]:
            self._abandon(job)

    def _refuse(self, peer: NodeId, seq: int, reason: Refusal) -> None:
        self._counters.requests_refused += 1
        self._post.answer(peer, Direct(DirectKind.REFUSAL, seq, wire.pack_refusal(reason)))

    def _take(self, handler: _Handler, peer: NodeId, seq: int, call: wire.Call, size: int) -> None:
        asker, headers = _Asker(), wire.read_headers(call.headers)
        deadline = time.monotonic() + call.left_s
        request = Request(call.payload, peer, call.name, headers, deadline, asker)
        timer = asyncio.get_running_loop().call_later(call.left_s, self._end_late, peer, seq)
        job = self._jobs[peer, seq] = _Job(handler, seq, request, asker, timer)
        if size:
            self._collect(job, size)
        else:
            self._place(job)

    def _place(self, job: _Job) -> None:
        """Answer a request when there is a place."""
        if job.handler.is_full:
            if not job.handler.waiting:
                job.handler.crowded_at = time.monotonic()
            job.handler.waiting.append(job)
        else:
            self._begin(job)

    def _collect(self, job: _Job, size: int) -> None:
        """Ask for the pieces of a large request."""
        job.collecting = collecting = self._post.collect(job.request.origin, False, job.seq, size)
        assert collecting is not None  # `receive` has found no other request of this number.
        job.handler.arriving.add(job)
        collecting.payload.add_done_callback(lambda payload: self._on_payload(job, payload))

    def _on_payload(self, job: _Job, arrived: asyncio.Future[bytes | None]) -> None:
        """All pieces have come, or no more will come."""
        payload = arrived.result()
        if job.asker.is_gone:
            return
        job.handler.arriving.remove(job)
        if payload is None:
            self._reject(job, Refusal.BUSY)
            return
        job.request = attrs.evolve(job.request, payload=payload)
        self._place(job)

    def _release(self, job: _Job) -> None:
        """Let another large request arrive."""
        if job.collecting is not None:
            self._post.release(job.collecting)
            job.collecting = None

    def _begin(self, job: _Job) -> None:
        if job.collecting is not None:
            self._release(job)
        context = isolate(self.context)
        try:
            work = job.handler.call(context, job.request)
        except RuntimeError as error:
            # The function has not run, so the caller can retry or fail over.
            self._note_error(job, error)
            self._reject(job, Refusal.BUSY)
            return
        job.handler.running.add(job)
        job.work, job.call = work, context[current_call]
        work.add_done_callback(partial(self._on_outcome, job, context))

    def _reject(self, job: _Job, reason: Refusal) -> None:
        """End a request whose function has not begun."""
        self._forget(job)
        job.asker.is_gone = True
        self._release(job)
        self._refuse(job.request.origin, job.seq, reason)

    def _on_outcome(self, job: _Job, context: Context, work: asyncio.Future[Outcome]) -> None:
        """The function has returned or raised."""
        result, error = (None, asyncio.CancelledError()) if work.cancelled() else work.result()
        if is_awaitable(result):
            if not (job.asker.is_gone or isinstance(work, asyncio.Task)):
                job.work = task = job.handler.call_async(context, lambda: result)
                task.add_done_callback(partial(self._on_outcome, job, context))
                task.add_done_callback(lambda _: discard(result))  # if it is cancelled at once
                return
            discard(result)
        if job.asker.is_gone:
            if error is not None and not isinstance(error, asyncio.CancelledError):
                self._note_error(job, error)
            self._free(job)
            return
        kind, payload, is_large = DirectKind.REPLY, b"", False
        try:
            if error is not None:
                raise error
            payload = check_reply(result, self._bytes_max)
            is_large = len(payload) > wire.PAYLOAD_BYTES_MAX and self._is_remote(job, len(payload))
            job.handler.lately.note_success()
        except BaseException as failure:
            # SystemExit, too: an asker must not end a node.
            self._note_error(job, failure)
            kind, payload = DirectKind.FAILURE, failure_of(failure)
        answer = Direct(kind, job.seq, payload)
        if not is_large and self._post.has_room(job.request.origin):
            self._answer(job, answer)
            self._free(job)
        else:
            # The request keeps its place, so that answers that wait are few.
            job.work = asyncio.get_running_loop().create_task(
                self._answer_later(job, answer, is_large=is_large)
            )
            job.work.add_done_callback(lambda _: self._free(job))

    async def _answer_later(self, job: _Job, answer: Direct, *, is_large: bool) -> None:
        with contextlib.suppress(PlumtreeError):
            await self._post.wait_for_room(job.request.origin)
            if is_large:
                await self._post.send_reply(job.request.origin, job.seq, answer.payload)
                self._note_answered(job)
            else:
                self._answer(job, answer)

    def _is_remote(self, job: _Job, size: int) -> bool:
        """Whether the reply has to travel. Raises MessageTooLarge if its asker takes no pieces."""
        asker = job.request.origin
        if not self._post.has_feature(asker, Feature.PIECES):
            raise MessageTooLarge(
                f"the reply has {size} bytes, and {asker} runs an older version, which takes at "
                f"most {wire.PAYLOAD_BYTES_MAX}"
            )
        return asker != self._post.me

    def _answer(self, job: _Job, answer: Direct) -> None:
        self._note_answered(job)
        self._post.answer(job.request.origin, answer)

    def _note_answered(self, job: _Job) -> None:
        self._forget(job)
        self._counters.requests_answered += 1

    def _note_error(self, job: _Job, error: BaseException) -> None:
        self._counters.handler_errors += 1
        job.handler.lately.note_error(error, time.monotonic())
        logger.error(
            "handler %s failed; the node goes on",
            job.handler.said,
            exc_info=error,
            extra={"event": "handler.error", "peer": job.request.origin},
        )

    def _free(self, job: _Job) -> None:
        """Give the place of a request to the next one."""
        job.timer.cancel()
        job.handler.running.remove(job)
        job.handler.overdue.discard(job)
        while job.handler.waiting and not job.handler.is_full:
            self._begin(job.handler.waiting.popleft())

    # --- requests without an asker --------------------------------------------------------------

    def _end_late(self, peer: NodeId, seq: int) -> None:
        job = self._jobs[peer, seq]
        if job not in job.handler.arriving:
            logger.info(
                "handler %s took longer than its asker waited",
                job.handler.said,
                extra={"event": "handler.late", "peer": peer},
            )
        self._abandon(job)

    def _abandon(self, job: _Job, *, cancel: bool = True) -> None:
        """The asker has stopped waiting: cancel what can be cancelled."""
        self._forget(job)
        self._counters.requests_abandoned += 1
        job.asker.is_gone = True
        self._release(job)
        if job in job.handler.arriving:
            job.handler.arriving.remove(job)
            return
        if job.work is None:
            job.handler.waiting.remove(job)
            return
        loop = asyncio.get_running_loop()
        job.timer = loop.call_later(OVERDUE_S, self._report_overdue, job)
        if cancel and isinstance(job.work, asyncio.Task):
            job.work.cancel()

    def _forget(self, job: _Job) -> None:
        """Nobody waits for an answer to this request any more."""
        job.timer.cancel()
        del self._jobs[job.request.origin, job.seq]

    def _report_overdue(self, job: _Job) -> None:
        handler = job.handler
        handler.overdue.add(job)
        self._counters.handlers_overdue += 1
        logger.warning(
            "handler %s still runs %.0f s after its asker stopped waiting, and keeps one of its %d "
            "places: give what it waits for a time-out, or look at request.time_left",
            handler.said,
            OVERDUE_S,
            handler.concurrency,
            extra={"event": "handler.overdue"},
        )

    # --- shutdown (the order is in shutdown.py) -------------------------------------------------

    def withdraw(self) -> None:
        """Reject new requests, and stop advertising the handlers."""
        self._is_leaving = True
        if self._handlers:
            self._tell(())

    def calls(self) -> Iterator[Call | None]:
        """Yield the calls that have not ended, and None for each request that is still arriving.

        Requests are queued only while calls run.
        """
        for handler in self._handlers.values():
            yield from (job.call for job in (*handler.running, *handler.arriving))

    def reject_waiting(self) -> None:
        """Start no more calls. The callers of queued requests can fail over."""
        self._is_leaving = self._is_closed = True
        for handler in self._handlers.values():
            jobs = (*handler.waiting, *handler.arriving)
            handler.waiting.clear()
            handler.arriving.clear()
            for job in jobs:
                self._reject(job, Refusal.LEAVING)

    def close(self, spared: Collection[Call] = ()) -> None:
        """End all requests, and cancel their calls except for `spared`."""
        self.reject_waiting()
        for job in tuple(self._jobs.values()):
            self._abandon(job, cancel=job.call not in spared)
        for handler in self._handlers.values():
            if handler.threads is not None:
                handler.threads.shutdown()

    def log_unanswered(self, counts: Callable[[Call | None], bool]) -> None:
        """Name the handlers whose callers still wait."""
        if late := [job.handler.said for job in self._jobs.values() if counts(job.call)]:
            logger.warning(
                "the node is stopping, and %d requests are still pending in handler %s",
                len(late),
                ", ".join(sorted(set(late))),
                extra={"event": "handler.unanswered"},
            )

    def log_unfinished(self, counts: Callable[[Call | None], bool]) -> None:
        """Name the handlers that outlive the node."""
        for handler in self._handlers.values():
            if any(counts(job.call) for job in handler.running):
                logger.warning(
                    "handler %s had not returned when the node closed; the process may exit "
                    "without it",
                    handler.said,
                    extra={"event": "handler.unfinished"},
                )
