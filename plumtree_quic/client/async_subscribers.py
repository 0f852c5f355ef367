"""Runs the subscribers of an `AsyncClient`: an `async def` in a task, a `def` in a thread."""

import asyncio
import contextvars
import logging
import math
from collections import deque
from collections.abc import Callable, Coroutine
from concurrent.futures import CancelledError
from typing import Any

from plumtree_quic.api.message import Message, with_blocking_ack
from plumtree_quic.client import hosts
from plumtree_quic.client.connection import Connection
from plumtree_quic.client.subscribers import Subscriber, capture_error
from plumtree_quic.concurrency.loop_thread import running_loop
from plumtree_quic.concurrency.threads import DaemonThreadPool
from plumtree_quic.errors import PlumtreeError

logger = logging.getLogger("plumtree_quic")

# Messages go to a thread in batches, because a thread switch costs as much as many short calls.
_BATCH_MAX = 256

_current_subscriber: contextvars.ContextVar["SubscriberTask | None"] = contextvars.ContextVar(
    "subscriber", default=None
)


class SubscriberTask:
    """Runs one subscriber on the current event loop until `stop` is called.

    `connect` returns the client's current connection.
    """

    def __init__(self, subscriber: Subscriber, connect: Callable[[], Connection]) -> None:
        self._subscriber = subscriber
        self._connect = connect
        self._loop = asyncio.get_running_loop()
        self._context = subscriber.context.copy()
        self._context.run(_current_subscriber.set, self)
        self._batch: deque[Message | None] = deque()
        self._is_stopped = self._is_calling = False
        self._feed = subscriber.new_feed()
        self._connection = connect()
        self._connection.add_feed(self._feed)
        self.task = self._loop.create_task(self._supervise(), context=self._context.copy())

    def stop(self) -> None:
        """Stop making new calls. `task` ends once the call in progress has returned."""
        self._is_stopped = True
        if not self._is_calling:
            self.task.cancel()

    @property
    def is_current(self) -> bool:
        """Whether the calling code is running inside this subscriber."""
        return _current_subscriber.get() is self

    async def _supervise(self) -> None:
        name = self._subscriber.name
        thread = None if self._subscriber.is_async else DaemonThreadPool(1, name)
        try:
            while not self._is_stopped:
                try:
                    await self._step(thread)
                    continue
                except PlumtreeError as error:
                    self._subscriber.log_subscription_error(error)
                    self._feed = self._subscriber.new_feed()
                except Exception:
                    logger.exception(
                        "%s failed; restarting it", name, extra={"event": "client.error"}
                    )
                    if thread is not None:
                        # The thread failed to start. `_batch` keeps its messages for the next one.
                        thread.shutdown()
                        thread = DaemonThreadPool(1, name)
                await asyncio.sleep(hosts.RETRY_DELAY_S)
        finally:
            self._is_stopped = True
            self._connection.close_feed(self._feed)
            if thread is not None:
                thread.shutdown()

    async def _step(self, thread: DaemonThreadPool | None) -> None:
        feed, batch = self._feed, self._batch
        while not batch and not feed.pending:
            if feed.check_closed():
                self._is_stopped = True
                return
            self._connection = self._connect()
            self._connection.add_feed(feed)
            await self._connection.wait_readable(feed, math.inf)
        self._is_calling = True
        try:
            if thread is None:
                await self._call_async(feed.pop())
            else:
                # Leave durable messages in the feed, which drops them if their session closes.
                size = 1 if feed.options.name else _BATCH_MAX
                while feed.pending and len(batch) < size:
                    batch.append(feed.pop())
                await self._loop.run_in_executor(thread, self._call_batch)
        finally:
            self._is_calling = False

    async def _call_async(self, message: Message | None) -> None:
        async def call() -> BaseException | None:
            return await capture_error(self._subscriber.call(message))

        # A task per call isolates the call's context variables and cancellations.
        task = self._loop.create_task(call(), context=self._context.copy())
        try:
            await asyncio.wait([task])
        finally:
            task.cancel()
        error = asyncio.CancelledError() if task.cancelled() else task.result()
        self._subscriber.log_error(message, error)

    def _call_batch(self) -> None:
        while self._batch and not self._is_stopped:
            self._context.copy().run(self._call_in_thread, self._batch.popleft())

    def _call_in_thread(self, message: Message | None) -> None:
        if message is not None and message._acknowledge is not None:
            message = with_blocking_ack(message, self._wait, lambda: running_loop() is self._loop)
        if (awaitable := self._subscriber.call(message)) is not None:
            try:
                self._subscriber.log_error(message, self._wait(capture_error(awaitable)))
            except CancelledError as error:  # the subscriber canceled its own task
                self._subscriber.log_error(message, error)

    def _wait(self, awaitable: Coroutine[Any, Any, Any]) -> Any:
        return asyncio.run_coroutine_threadsafe(awaitable, self._loop).result()
