"""Calls one subscriber of a `Node` or an `AsyncClient`, and isolates its failures.

An `async def` runs on the event loop, and a `def` in a dedicated thread. By default, the subscriber
gets one message at a time, without a task per message. With any `WorkOptions`, a `WorkerPool` makes
the calls instead. The `on_gap` callback, which signals that messages may have been missed, never
runs concurrently with the subscriber.
"""

import asyncio
import contextlib
import logging
import time
from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Awaitable, Callable
from contextvars import Context
from functools import partial
from typing import cast

from plumtree_quic.api.failures import Failures
from plumtree_quic.api.message import Gap, Message
from plumtree_quic.api.retries import Retrier
from plumtree_quic.api.subscribe import OnGap, SubscriberFunction
from plumtree_quic.api.work import WorkOptions
from plumtree_quic.api.worker_pool import WorkerPool
from plumtree_quic.concurrency.keyed_queue import KeyedQueue
from plumtree_quic.concurrency.stepping import Stepper
from plumtree_quic.concurrency.threads import DaemonThreadPool
from plumtree_quic.concurrency.user_code import (
    CallOutcome,
    call,
    check_subscriber,
    is_awaitable,
    isolate,
    log_subscriber_error,
    name_of,
)
from plumtree_quic.errors import RejectedPayload
from plumtree_quic.observe.callback_health import CallbackMonitor

logger = logging.getLogger("plumtree_quic")

# Messages are handed to the thread in batches, because switching threads costs as much as calling a
# fast subscriber many times.
MAX_BATCH = 256


class SubscriberRunner(ABC):
    """Passes `batch` to the subscriber, `function`. Raises ConfigError for an invalid callback.

    Attributes:
        label: names the subscriber in log messages.
        thread: runs both `function` and `on_gap`, so that they can share data safely. None if
            `function` is an `async def`.
        health: tracks recent errors and slow calls.
        lock: held while `function` or `on_gap` runs.
        gap_pending: set from when a gap is detected until `on_gap` is called.
        batch: the items to process. Anything but a `Message` marks a gap.
        context: the `contextvars` context of the call in progress, unless `pool` makes it.
        pool: None if the options are the defaults.
        queue: the messages that wait for `pool`.
        attempts: the context and start time of each call in `pool`, by task, oldest first.
        is_stopped: once true, no new call starts. Also read from `thread`.
    """

    def __init__(
        self,
        label: str,
        function: SubscriberFunction,
        on_gap: OnGap | None,
        work: WorkOptions,
        failures: Failures,
    ) -> None:
        is_async = check_subscriber(function, on_gap)
        self.label, self.function, self.on_gap, self.work = label, function, on_gap, work
        thread_name = f"subscriber {name_of(function)}"
        self.thread = None if is_async else DaemonThreadPool(work.concurrency, thread_name)
        self.health = CallbackMonitor(f"subscriber {label}")
        self.lock = asyncio.Lock()
        self.gap_pending = asyncio.Event()
        self.batch: deque[Message | Gap | None] = deque()
        self.context: Context | None = None
        self.is_stopped = False
        self.retrier = Retrier(label, work, self, failures, self.health)
        self.queue: KeyedQueue[Message] = KeyedQueue()
        self.attempts: dict[object, tuple[Context, float]] = {}
        self.pool: WorkerPool | None = None
        if work != WorkOptions():
            self.pool = WorkerPool(
                work.concurrency,
                self.queue.take,
                lambda: isolate(self.base_context),
                self.retrier.process,
                lambda key, _: self.queue.release(key),
            )
        self._failures = failures
        self._stopping = asyncio.Event()

    @property
    @abstractmethod
    def base_context(self) -> Context:
        """Each call runs in a copy of this `contextvars` context."""

    @abstractmethod
    def with_thread_ack(self, message: Message, loop: asyncio.AbstractEventLoop) -> Message:
        """Return `message` in a form that can be acknowledged from `thread`."""

    @abstractmethod
    async def publish(self, message: Message, topic: str, headers: dict[str, str]) -> None:
        """See `retries.Caller`."""

    def on_error(self) -> None:  # noqa: B027 - optional hook
        """Hook for subclasses, called when the subscriber or `on_gap` raises."""

    def stop(self) -> None:
        """Start no more calls, and no more retries."""
        self.is_stopped = True
        self._stopping.set()
        if self.pool is not None:
            self.pool.is_stopped = True
            self.pool.finished.wake()

    async def dispatch(self) -> None:
        """Process the next item (several in a thread), or pass it to `pool`."""
        next_item = self.batch[0]
        if not isinstance(next_item, Message):
            self.batch.popleft()
            self.gap_pending.set()
        if not isinstance(next_item, Message) or self.gap_pending.is_set():
            await self.call_on_gap()
            return
        async with self.lock:
            if self.pool is not None:
                await self._wait_for_queue(self.pool, self.work.read_ahead - 1)
            if self.is_stopped:
                return
            if self.pool is not None:
                self.batch.popleft()
                self.queue.add(self.key_of(next_item), next_item)
                self.pool.wake()
                return
            if self.thread is None:
                self.batch.popleft()
                self.health.started_at = time.monotonic()
                outcome, last_message = self._call(self.function, next_item), next_item
            else:
                loop = asyncio.get_running_loop()
                outcome, last_message = await loop.run_in_executor(
                    self.thread, self._process_batch, self.base_context, next_item, loop
                )
            await self._finish_call(outcome, last_message)

    async def call_on_gap(self) -> None:
        """Call `on_gap` if a gap is pending."""
        async with self.lock:
            if self.on_gap is None:
                self.gap_pending.clear()
            elif self.pool is None:
                await self._call_on_gap(self.on_gap)
            elif self.gap_pending.is_set():
                await self._wait_for_queue(self.pool, 0)
                self.pool.is_paused = True
                try:
                    await self.pool.join()
                    await self._call_on_gap(self.on_gap)
                finally:
                    self.pool.is_paused = False
                    self.pool.wake()

    async def _call_on_gap(self, on_gap: OnGap) -> None:
        if self.is_stopped or not self.gap_pending.is_set():
            return
        if self.thread is None:
            self.gap_pending.clear()
            outcome = self._call(on_gap)
        else:
            # This raises if the thread cannot start, in which case the gap stays pending.
            call_it = partial(self._call, on_gap, context=self.base_context)
            future = asyncio.get_running_loop().run_in_executor(self.thread, call_it)
            self.gap_pending.clear()
            outcome = await future
        await self._finish_call(outcome, None)

    def _call(
        self, function: Callable[..., object], *args: object, context: Context | None = None
    ) -> CallOutcome:
        """Call `function` and return (result, error). `self.context` stays set for an awaitable."""
        self.context = isolate(self.base_context if context is None else context)
        outcome = call(self.context, function, *args)
        if not is_awaitable(outcome[0]):
            self.context = None
        return outcome

    def _process_batch(
        self, context: Context, message: Message, loop: asyncio.AbstractEventLoop
    ) -> tuple[CallOutcome, Message]:
        """Process the batch in `thread`, and return the last outcome and its message.

        Stops early at a gap, an error or an awaitable result, which the event loop must handle.
        """
        outcome: CallOutcome = (None, None)
        while (
            self.batch
            and isinstance(self.batch[0], Message)
            and not (self.gap_pending.is_set() or self.is_stopped)
        ):
            message = cast(Message, self.batch.popleft())
            self.health.started_at = time.monotonic()
            outcome = self._call(
                self.function, self.with_thread_ack(message, loop), context=context
            )
            if outcome[1] is not None or self.context is not None:
                break
            self.health.record_success()
        return outcome, message

    async def _finish_call(self, outcome: CallOutcome, message: Message | None) -> None:
        """Await the result if it is awaitable, and log any error. Pass None for `on_gap`."""
        result, error = outcome
        if self.context is not None and is_awaitable(result):
            awaitable = cast("Awaitable[object]", result)
            _, error = await Stepper(awaitable, self.context, self._on_blocked)
        self.context = self.health.started_at = None
        task = asyncio.current_task()
        if task is not None and task.cancelling():
            await self._on_canceled(task, error)
        if error is None:
            if message is not None:
                self.health.record_success()
        elif isinstance(error, RejectedPayload) and message is not None:
            await self.retrier.give_up(message, error)
        else:
            self.on_error()
            self.health.record_error(error, time.monotonic())
            log_subscriber_error(self.label, None if message is None else message.topic, error)

    async def _on_canceled(self, task: asyncio.Task[object], error: BaseException | None) -> None:
        if isinstance(error, asyncio.CancelledError):
            if not self.is_stopped:
                logger.warning(
                    "a call to subscriber %s was cancelled externally",
                    self.label,
                    extra={"event": "subscriber.unfinished"},
                )
            raise error
        await _uncancel(task)

    # --- calls in the pool ------------------------------------------------------------------------

    def key_of(self, message: Message) -> bytes:
        """Return the message's ordering key."""
        key, error = self.work.key_of(message)
        if error is not None:
            self._failures.on_key_error(self.label, error)
        return key

    async def _wait_for_queue(self, pool: WorkerPool, max_length: int) -> None:
        while len(self.queue) > max_length and not self.is_stopped:
            await pool.finished.wait()

    async def attempt(self, message: Message) -> BaseException | None:
        """See `retries.Caller`."""
        context, task = isolate(self.base_context), asyncio.current_task()
        assert task is not None
        self.attempts[task] = context, time.monotonic()
        self._update_started_at()
        try:
            if self.thread is None:
                result, error = call(context, self.function, message)
            else:
                loop = task.get_loop()
                result, error = await loop.run_in_executor(
                    self.thread, call, context, self.function, self.with_thread_ack(message, loop)
                )
            if is_awaitable(result):
                awaitable = cast("Awaitable[object]", result)
                _, error = await Stepper(awaitable, context, self._on_blocked, task)
        except RuntimeError as no_thread:
            error = no_thread
        finally:
            del self.attempts[task]
            self._update_started_at()
        if task.cancelling():
            await self._on_canceled(task, error)
        if error is None:
            self.health.record_success()
        elif not isinstance(error, RejectedPayload):
            self.on_error()
        return error

    def _update_started_at(self) -> None:
        self.health.started_at = next((at for _, at in self.attempts.values()), None)

    async def pause(self, seconds: float) -> bool:
        """See `retries.Caller`."""
        with contextlib.suppress(TimeoutError):
            await asyncio.wait_for(self._stopping.wait(), seconds)
        return not self.is_stopped

    def _on_blocked(self, duration_s: float) -> None:
        self.health.record_blocked(duration_s, time.monotonic())
        logger.warning(
            "subscriber %s blocked the event loop for %.1f s; define it with `def` so that it runs "
            "in a thread",
            self.label,
            duration_s,
            extra={"event": "subscriber.blocking"},
        )


async def _uncancel(task: asyncio.Task[object]) -> None:
    """Clear stray cancellation requests, such as those left behind by Python 3.11's TaskGroup."""
    with contextlib.suppress(asyncio.CancelledError):
        await asyncio.sleep(0)
    while task.uncancel():
        pass
