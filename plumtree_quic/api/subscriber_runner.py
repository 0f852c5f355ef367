"""Calls one subscriber of a `Node` or an `AsyncClient`, and isolates its failures.

An `async def` runs on the event loop, and a `def` in a dedicated thread. The subscriber gets one
message at a time. Its `on_gap` callback, which signals that messages may have been missed, never
runs concurrently with it.
"""

import asyncio
import contextlib
import logging
import time
from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Awaitable, Callable
from contextvars import Context
from typing import cast

from plumtree_quic.api.message import Gap, Message
from plumtree_quic.api.subscribe import OnGap, SubscriberFunction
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
        context: the `contextvars` context of the call in progress.
        is_stopped: once true, no new call starts. Also read from `thread`.
    """

    def __init__(self, label: str, function: SubscriberFunction, on_gap: OnGap | None) -> None:
        is_async = check_subscriber(function, on_gap)
        self.label, self.function, self.on_gap = label, function, on_gap
        self.thread = None if is_async else DaemonThreadPool(1, f"subscriber {name_of(function)}")
        self.health = CallbackMonitor(f"subscriber {label}")
        self.lock = asyncio.Lock()
        self.gap_pending = asyncio.Event()
        self.batch: deque[Message | Gap | None] = deque()
        self.context: Context | None = None
        self.is_stopped = False

    @abstractmethod
    def with_thread_ack(self, message: Message, loop: asyncio.AbstractEventLoop) -> Message:
        """Return `message` in a form that can be acknowledged from `thread`."""

    def on_error(self) -> None:  # noqa: B027 - optional hook
        """Hook for subclasses, called when the subscriber or `on_gap` raises."""

    async def dispatch(self, context: Context) -> None:
        """Process the next item (several in a thread), each in a copy of `context`."""
        next_item = self.batch[0]
        if not isinstance(next_item, Message):
            self.batch.popleft()
            self.gap_pending.set()
        if not isinstance(next_item, Message) or self.gap_pending.is_set():
            await self.call_on_gap(context)
            return
        async with self.lock:
            if self.is_stopped:
                return
            if self.thread is None:
                self.batch.popleft()
                self.health.started_at = time.monotonic()
                outcome, last_message = self._call(context, self.function, next_item), next_item
            else:
                loop = asyncio.get_running_loop()
                outcome, last_message = await loop.run_in_executor(
                    self.thread, self._process_batch, context, next_item, loop
                )
            await self._finish_call(outcome, last_message.topic)

    async def call_on_gap(self, context: Context) -> None:
        """Call `on_gap` if a gap is pending."""
        async with self.lock:
            if self.is_stopped or not self.gap_pending.is_set():
                return
            if self.on_gap is None:
                self.gap_pending.clear()
                return
            if self.thread is None:
                self.gap_pending.clear()
                outcome = self._call(context, self.on_gap)
            else:
                # This raises if the thread cannot start, in which case the gap stays pending.
                loop = asyncio.get_running_loop()
                future = loop.run_in_executor(self.thread, self._call, context, self.on_gap)
                self.gap_pending.clear()
                outcome = await future
            await self._finish_call(outcome, None)

    def _call(
        self, context: Context, function: Callable[..., object], *args: object
    ) -> CallOutcome:
        """Call `function` and return (result, error). `self.context` stays set for an awaitable."""
        self.context = isolate(context)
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
            outcome = self._call(context, self.function, self.with_thread_ack(message, loop))
            if outcome[1] is not None or self.context is not None:
                break
            self.health.record_success()
        return outcome, message

    async def _finish_call(self, outcome: CallOutcome, topic: str | None) -> None:
        """Await the result if it is awaitable, and log any error. `topic` is None for `on_gap`."""
        result, error = outcome
        if self.context is not None and is_awaitable(result):
            awaitable = cast("Awaitable[object]", result)
            _, error = await Stepper(awaitable, self.context, self._on_blocked)
        self.context = self.health.started_at = None
        task = asyncio.current_task()
        if task is not None and task.cancelling():
            if isinstance(error, asyncio.CancelledError):
                if not self.is_stopped:
                    logger.warning(
                        "a call to subscriber %s was cancelled externally",
                        self.label,
                        extra={"event": "subscriber.unfinished"},
                    )
                raise error
            await _uncancel(task)
        if error is not None:
            self.on_error()
            self.health.record_error(error, time.monotonic())
            log_subscriber_error(self.label, topic, error)
        elif topic is not None:
            self.health.record_success()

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
