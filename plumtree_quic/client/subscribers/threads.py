"""Runs the subscribers of a blocking `Client`, each in its own threads."""

import _thread
import contextlib
import contextvars
import math
import sys
import time
import types
from collections.abc import Awaitable, Callable, Coroutine, Generator, Hashable
from functools import partial

from plumtree_quic.api.failures import Failures
from plumtree_quic.api.message import Message
from plumtree_quic.api.retries import DEAD_LETTER_TIMEOUT_S, Pause, Retrier
from plumtree_quic.api.time_limit import with_timeout
from plumtree_quic.client import calls
from plumtree_quic.client.protocol.reports import ReportSource
from plumtree_quic.client.subscribers.subscriber import Subscriber
from plumtree_quic.client.transport import workers
from plumtree_quic.client.transport.thread_connection import ThreadConnection
from plumtree_quic.client.transport.thread_io import Interrupted
from plumtree_quic.client.transport.workers import Worker
from plumtree_quic.concurrency.keyed_queue import KeyedQueue
from plumtree_quic.concurrency.user_code import is_awaitable, log_gap_error
from plumtree_quic.errors import PlumtreeError
from plumtree_quic.ids import MessageId
from plumtree_quic.observe.callback_health import CallbackMonitor, describe_stuck_calls

_GAP = None  # the key and the item that stand for a call of `on_gap`
# Idle threads are woken explicitly, but gevent raises LoopExit if a thread waits with no timeout.
_IDLE_TIMEOUT_S = 30.0


class SubscriberThread:
    """Runs one subscriber in `concurrency` threads, which take turns reading its subscription.

    The threads share their state only inside coroutines, which `ThreadIO` runs under its lock.
    Idle threads block on locks of their own instead of in `ThreadIO`, whose callers all poll.
    """

    def __init__(self, connection: ThreadConnection, subscriber: Subscriber) -> None:
        self._connection = connection
        self._subscriber = subscriber
        self._invoke = with_timeout(subscriber.function, subscriber.work.timeout_s)
        if subscriber.spans is not None:
            self._invoke = subscriber.spans.wrap_subscriber(self._invoke, subscriber.work)
        self._retry_at = -math.inf
        self._queue = subscriber.new_queue()
        self._keyed: KeyedQueue[Message | None] = KeyedQueue()
        self._keys_in_use: dict[Worker, Hashable] = {}
        self._idle: dict[Worker, _thread.LockType] = {}
        # These two are changed without the lock of `ThreadIO`, each entry by its own worker.
        self._unfinished: dict[Worker, Message] = {}
        self._calls: dict[Worker, tuple[float, MessageId | None]] = {}
        self._is_reading = False
        self._has_gap = False
        self._failures = Failures()
        label = subscriber.label
        self._retrier = Retrier(
            label, subscriber.work, self, self._failures, CallbackMonitor(label)
        )
        self._contexts: dict[Worker, contextvars.Context] = {}
        for _ in range(subscriber.work.concurrency):
            worker = Worker(f"subscriber {label}", self._step, self._interrupt)
            self._contexts[worker] = subscriber.context.copy()
            self._contexts[worker].run(workers.current_worker.set, worker)

    def start(self, *, can_raise: bool) -> None:
        """Start the threads, unless this subscriber already has some.

        If no thread can be created, raise RuntimeError if `can_raise`. Otherwise, retry later.
        """
        connection = self._connection
        first, *others = self._contexts
        if connection.subscriber_workers.setdefault(self._subscriber, first) is not first:
            self._stop()
            return
        connection.subscriber_workers.update({worker: worker for worker in others})
        source = ReportSource(
            self._subscriber.label, self._failures.losses, self._describe_stuck, self._on_close
        )
        connection.io.call_soon(partial(connection.reporter.sources.add, source))
        # Subscribe now, so that the node sees the subscription before the client's next call.
        connection.io.call_soon(partial(connection.add_subscription, self._queue))
        try:
            if can_raise:
                first.start()
            else:
                first.start_or_defer()
        except RuntimeError:
            self._stop()
            connection.close_subscription_soon(self._queue)
            raise
        for worker in others:
            worker.start_or_defer()
        connection.start_reader()

    def _count_queued(self) -> int:
        return len(self._keyed) + self._queue.buffer.pending

    def _describe_stuck(self) -> str:
        calls = self._calls.copy().values()
        return describe_stuck_calls(calls, time.monotonic(), has_backlog=self._count_queued() > 0)

    def _on_close(self) -> None:
        caller = workers.current_worker.get()  # its call is not cut off
        self._subscriber.hand_over(
            self._connection,
            self._queue,
            self._failures,
            started=[each for worker, each in self._unfinished.copy().items() if worker != caller],
            taken=filter(None, self._keyed),
            following=[_GAP] if self._has_gap else [],
        )

    def _stop(self) -> None:
        for worker in self._contexts:
            worker.stop()

    def _interrupt(self) -> None:
        def wake_idle() -> None:
            while self._idle:
                self._wake_one()

        self._connection.io.call_soon(wake_idle)
        self._connection.io.wake_all()

    def _wake_one(self) -> None:
        if self._idle:
            _, lock = self._idle.popitem()
            lock.release()

    def _step(self, worker: Worker) -> None:
        if (work := worker.suspended) is not None:
            worker.suspended = None
            _advance(worker, work)
            return
        try:
            item = self._connection.io.run(self._next(worker), worker.is_interrupted)
        except Interrupted:
            return
        except PlumtreeError as error:
            if not worker.is_interrupted():
                self._subscriber.log_subscription_error(error)
            return
        if item is None:
            self._stop()
        elif not isinstance(item, tuple):
            if not worker.is_interrupted():
                item.acquire(timeout=_IDLE_TIMEOUT_S)
        elif (message := item[1]) is not _GAP:
            _advance(worker, self._process(worker, message))
        elif (on_gap := self._subscriber.on_gap) and (failure := self._call(on_gap)) is not None:
            log_gap_error(self._subscriber.label, failure)
            del failure  # see concurrency/user_code.py

    async def _process(self, worker: Worker, message: Message) -> None:
        self._unfinished[worker] = message
        is_left = False
        try:
            is_left = not await self._retrier.process(message)
        finally:
            if not is_left:
                del self._unfinished[worker]

    async def _next(
        self, worker: Worker
    ) -> "tuple[Hashable, Message | None] | _thread.LockType | None":
        """Return the next key and item, a lock to wait on, or None if the subscription closed."""
        self._idle.pop(worker, None)
        if worker in self._keys_in_use:
            self._keyed.release(key := self._keys_in_use.pop(worker))
            self._has_gap &= key is not _GAP
        while (item := self._keyed.take()) is None:
            is_full = len(self._keyed) >= self._subscriber.work.read_ahead
            if self._has_gap and self._keyed.is_idle:
                self._keyed.add(_GAP, _GAP)
            elif self._has_gap or self._is_reading or is_full:
                self._idle[worker] = workers.lock_to_wait_on()
                return self._idle[worker]
            elif not await self._read():
                return None
        self._keys_in_use[worker] = item[0]
        self._wake_one()  # it takes the next item, or takes over reading
        return item

    async def _read(self) -> bool:
        """Queue the subscription's next item. Return False if it is closed."""
        connection = self._connection
        self._is_reading = True
        try:
            while time.monotonic() < self._retry_at:
                await connection.io.wait({}, self._retry_at)
            connection.add_subscription(self._queue)
            messages = await connection.next_messages(self._queue, 1, math.inf)
        except PlumtreeError:
            self._queue = self._subscriber.new_queue(self._queue)
            self._retry_at = time.monotonic() + workers.RETRY_DELAY_S
            raise
        finally:
            self._is_reading = False
        if messages:
            key, error_type = self._subscriber.work.key_of(messages[0])
            if error_type is not None:
                label = self._subscriber.label
                connection.io.log(partial(self._failures.on_key_error, label, error_type))
            self._keyed.add(key, messages[0])
        self._has_gap = messages == []
        return messages is not None

    def _call(self, function: Callable[..., object], *arguments: Message) -> BaseException | None:
        """Call `function` in a new context, and return what it raised."""
        worker = _current_worker()
        context = self._contexts[worker].copy()
        self._calls[worker] = time.monotonic(), arguments[0].id if arguments else None
        try:
            result = context.run(function, *arguments)
            if is_awaitable(result):
                return context.run(_run_async, result)
        except BaseException as error:
            return error
        finally:
            del self._calls[worker]
        return None

    async def attempt(self, message: Message) -> BaseException | None:
        """See `retries.Caller`."""
        return self._call(self._invoke, message)

    async def pause(self, seconds: float) -> Pause:
        """See `retries.Caller`. Suspends for a fork, so that the thread can exit."""
        io = self._connection.io
        worker = _current_worker()
        until = time.monotonic() + seconds

        async def sleep() -> Pause:
            while time.monotonic() < until:
                await io.wait({}, until)
            return Pause.DUE

        while not worker.is_stopped():
            with contextlib.suppress(Interrupted):
                return io.run(sleep(), worker.is_interrupted)
            await _suspend()
        self._retrier.keeps_unfinished = self._connection.can_park(self._queue)
        return Pause.STOPPED

    async def publish(self, message: Message, topic: str, headers: dict[str, str]) -> None:
        """See `retries.Caller`."""
        operation = calls.broadcast(message.payload, topic, headers, message.trace)
        with self._subscriber.span_around(operation):
            self._connection.io.run(operation(self._connection, DEAD_LETTER_TIMEOUT_S))


@types.coroutine
def _suspend() -> Generator[None]:
    yield


def _advance(worker: Worker, work: Coroutine[None, None, object]) -> None:
    """Run `work` until it ends, or until it suspends for the worker's next step."""
    with contextlib.suppress(StopIteration):
        work.send(None)
        worker.suspended = work


def _current_worker() -> Worker:
    worker = workers.current_worker.get()
    assert worker is not None
    return worker


def _run_async(awaitable: Awaitable[object]) -> BaseException | None:
    """Run `awaitable` on a new event loop, and return the exception that it raises, if any."""
    import asyncio

    context = contextvars.copy_context()
    errors: list[BaseException] = []  # not the task's result; see concurrency/user_code.py

    async def capture_error() -> None:
        try:
            await awaitable
        except BaseException as error:  # caught, so that SystemExit cannot stop the loop
            errors.append(error)

    def run() -> None:
        context.run(asyncio.run, capture_error())

    if workers.has_greenlets() and "gevent" in sys.modules:
        # In a greenlet, the loop would appear to be running in all other greenlets too.
        sys.modules["gevent"].get_hub().threadpool.apply(run)
    else:
        run()
    return errors.pop() if errors else None
