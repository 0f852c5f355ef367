"""Runs each subscriber of an `AsyncClient` in a background task that reads its subscription."""

import asyncio
import contextvars
import logging
import math
import time
from collections.abc import Awaitable, Callable
from functools import partial

from plumtree_quic.api.failures import Failures
from plumtree_quic.api.message import Message, with_blocking_ack
from plumtree_quic.api.retries import DEAD_LETTER_TIMEOUT_S
from plumtree_quic.api.subscriber_runner import MAX_BATCH, SubscriberRunner, Task
from plumtree_quic.client import calls
from plumtree_quic.client.protocol.reports import ReportSource
from plumtree_quic.client.subscribers.subscriber import Subscriber
from plumtree_quic.client.transport import workers
from plumtree_quic.client.transport.connection import Connection
from plumtree_quic.concurrency.loop_thread import running_loop, wait_for
from plumtree_quic.concurrency.stepping import Stepper
from plumtree_quic.concurrency.tasks import spawn
from plumtree_quic.concurrency.user_code import CallOutcome, InterruptedBySignal, discard
from plumtree_quic.errors import PlumtreeError

logger = logging.getLogger("plumtree_quic")

_current_subscriber: contextvars.ContextVar["SubscriberTask | None"] = contextvars.ContextVar(
    "subscriber", default=None
)


class SubscriberTask(SubscriberRunner):
    """Runs one subscriber on the current event loop until `stop` is called.

    `connect` returns the client's current connection.
    """

    def __init__(self, subscriber: Subscriber, connect: Callable[[], Connection]) -> None:
        super().__init__(
            subscriber.label,
            subscriber.function,
            subscriber.on_gap,
            subscriber.work,
            Failures(),
            subscriber.spans,
        )
        self._subscriber = subscriber
        self._connect = connect
        self._base_context = subscriber.context.copy()
        self._base_context.run(_current_subscriber.set, self)
        self._is_dispatching = False
        self._queue = subscriber.new_queue()
        self._report_source = ReportSource(
            self.label, self._failures.losses, self._describe_stuck, self._on_close
        )
        self._subscribe()
        self.task = spawn(self._supervise(), context=self._base_context.copy())

    def _subscribe(self) -> None:
        self._connection = self._connect()
        self._connection.reporter.sources.add(self._report_source)
        self._connection.add_subscription(self._queue)

    def _count_queued(self) -> int:
        return self.count_queued() + self._queue.buffer.pending

    def _describe_stuck(self) -> str:
        return self.describe_stuck(time.monotonic(), has_backlog=self._count_queued() > 0)

    def _on_close(self) -> None:
        started = {each.id: each for each in self.unfinished()}
        if self.is_caller:  # the calls of a subscriber that closes the client are not canceled
            self.retrier.keeps_unfinished = False
            running = {each.id for _, _, each in self.attempts.copy().values() if each}
            started = {key: each for key, each in started.items() if key not in running}
        self._subscriber.hand_over(
            self._connection,
            self._queue,
            self._failures,
            started=started.values(),
            taken=[message for message, _ in self.queue],
            following=[None, *self.batch] if self.gap_pending.is_set() else self.batch.copy(),
        )

    def stop(self) -> None:
        """Stop calling the subscriber. `task` ends once the calls in progress have returned."""
        self.retrier.keeps_unfinished = self._connection.can_park(self._queue)
        super().stop()
        if not self._is_dispatching:
            self.task.cancel()

    @property
    def base_context(self) -> contextvars.Context:
        """The context in which the subscriber was registered."""
        return self._base_context

    async def publish(self, message: Message, topic: str, headers: dict[str, str]) -> None:
        """See `retries.Caller`."""
        operation = calls.broadcast(message.payload, topic, headers, message.trace)
        with self._subscriber.span_around(operation):
            await operation(self._connection, DEAD_LETTER_TIMEOUT_S)

    @property
    def is_caller(self) -> bool:
        """Whether the calling code is running inside this subscriber."""
        return _current_subscriber.get() is self

    def with_thread_ack(self, message: Message, loop: asyncio.AbstractEventLoop) -> Message:
        """Return `message` with an `ack` that blocks until the node confirms the acknowledgment."""
        if message._acknowledge is None:
            return message
        return with_blocking_ack(
            message,
            partial(wait_for, loop),
            loop.call_soon_threadsafe,
            lambda: running_loop() is loop,
        )

    async def _supervise(self) -> None:
        try:
            while not self.is_stopped:
                try:
                    await self._step()
                    continue
                except PlumtreeError as error:
                    self._subscriber.log_subscription_error(error)
                    self._queue = self._subscriber.new_queue(self._queue)
                except Exception:
                    text = "subscriber %s failed; restarting it"
                    logger.exception(text, self.label, extra={"event": "client.error"})
                await asyncio.sleep(workers.RETRY_DELAY_S)
        finally:
            super().stop()
            try:
                await self.pool.join()  # acknowledgments need the subscription
            finally:
                for task in self.pool.tasks:
                    task.cancel()
                if not self.retrier.keeps_unfinished:  # otherwise `_on_close` needs it
                    self._connection.close_subscription(self._queue)
                if self.thread is not None:
                    self.thread.shutdown()

    async def _step(self) -> None:
        queue = self._queue
        batch = self.batch
        while not (batch or queue.pending or self.gap_pending.is_set()):
            if queue.check_closed():
                self.is_stopped = True
                return
            self._subscribe()
            await self._connection.wait_readable(queue, math.inf)
        # Take a durable (named) subscription's messages one at a time. The rest stay in the queue,
        # where they are discarded if the connection is lost, because the node will redeliver them.
        batch_size = 1 if self.thread is None or queue.options.name else MAX_BATCH
        while queue.pending and len(batch) < batch_size:
            batch.append(queue.pop())
        self._is_dispatching = True
        try:
            if batch:
                await self.dispatch()
            else:  # Retry `on_gap`: its thread failed to start last time.
                await self.call_on_gap()
        finally:
            self._is_dispatching = False

    async def _await(
        self, result: Awaitable[object], context: contextvars.Context, task: Task
    ) -> CallOutcome:
        """Give the call a task of its own, so that it cannot cancel the supervising task."""
        if task is not self.task:
            return await super()._await(result, context, task)
        outcomes: list[CallOutcome] = []  # not the task's result; see concurrency/user_code.py

        async def run() -> None:
            outcomes.append(await Stepper(result, context, self._on_blocked, self._budget))

        child = spawn(run())
        child.add_done_callback(lambda _: discard(result))  # in case it never started
        try:
            await asyncio.wait([child])
            return (None, asyncio.CancelledError()) if child.cancelled() else outcomes[0]
        except asyncio.CancelledError:
            if not (outcomes and isinstance(outcomes[0][1], InterruptedBySignal)):
                raise
            task.cancel()  # takes effect once the interruption has been logged
            return outcomes[0]
        finally:
            outcomes.clear()
            if child.cancel():
                child.add_done_callback(lambda _: outcomes.clear())
