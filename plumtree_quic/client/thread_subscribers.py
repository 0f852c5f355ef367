"""Runs the subscribers of a blocking `Client`, each in its own thread."""

import contextvars
import math
import sys
import time
from collections.abc import Awaitable
from functools import partial
from typing import cast

from plumtree_quic.api.message import Message
from plumtree_quic.client import workers
from plumtree_quic.client.subscribers import Subscriber
from plumtree_quic.client.thread_connection import ThreadConnection
from plumtree_quic.client.thread_driver import Interrupted
from plumtree_quic.client.workers import Worker
from plumtree_quic.concurrency.user_code import is_awaitable, log_subscriber_error
from plumtree_quic.errors import PlumtreeError


class SubscriberThread:
    """Runs one subscriber in a dedicated thread."""

    def __init__(self, connection: ThreadConnection, subscriber: Subscriber) -> None:
        self._connection = connection
        self._subscriber = subscriber
        self._retry_at = -math.inf
        self._queue = subscriber.new_queue()
        name = f"subscriber {subscriber.label}"
        self._worker = Worker(name, self._step, connection.driver.wake_all)
        self._context = subscriber.context.copy()
        self._context.run(workers.current_worker.set, self._worker)

    def start(self, *, can_raise: bool) -> None:
        """Start the thread, unless this subscriber already has one.

        If no thread can be created, raise RuntimeError if `can_raise`. Otherwise, retry later.
        """
        connection, worker = self._connection, self._worker
        if connection.subscriber_workers.setdefault(self._subscriber, worker) is not worker:
            worker.stop()
            return
        # Subscribe now, so that the node sees the subscription before the client's next call.
        connection.driver.call_soon(partial(connection.add_subscription, self._queue))
        try:
            if can_raise:
                worker.start()
            else:
                worker.start_or_defer()
        except RuntimeError:
            worker.stop()
            connection.close_subscription_soon(self._queue)
            raise
        connection.start_reader()

    def _step(self, worker: Worker) -> None:
        try:
            messages = self._connection.driver.run(self._next(), worker.is_interrupted)
        except Interrupted:
            return
        except PlumtreeError as error:
            if not worker.is_interrupted():
                self._subscriber.log_subscription_error(error)
                self._queue = self._subscriber.new_queue()
                self._retry_at = time.monotonic() + workers.RETRY_DELAY_S
            return
        if messages is not None:
            self._context.copy().run(self._call, messages[0] if messages else None)
        else:
            worker.stop()

    async def _next(self) -> list[Message] | None:
        while time.monotonic() < self._retry_at:
            await self._connection.driver.wait(set(), self._retry_at)
        self._connection.add_subscription(self._queue)
        return await self._connection.next_messages(self._queue, 1, math.inf)

    def _call(self, message: Message | None) -> None:
        """Call the subscriber, or `on_gap` if `message` is None (a gap), and log any error."""
        subscriber, error = self._subscriber, None
        try:
            if message is not None:
                result = subscriber.function(message)
            else:
                result = subscriber.on_gap() if subscriber.on_gap is not None else None
            if is_awaitable(result):
                error = _run_async(cast("Awaitable[object]", result))
        except BaseException as raised:
            error = raised
        if error is not None:
            log_subscriber_error(subscriber.label, message.topic if message else None, error)


def _run_async(awaitable: Awaitable[object]) -> BaseException | None:
    """Run `awaitable` on a new event loop, and return the exception that it raises, if any."""
    import asyncio

    context = contextvars.copy_context()

    async def capture_error() -> BaseException | None:
        try:
            await awaitable
        except BaseException as error:  # returned, so that SystemExit cannot stop the loop
            return error
        return None

    def run() -> BaseException | None:
        return context.run(asyncio.run, capture_error())

    if workers.has_greenlets() and "gevent" in sys.modules:
        # In a greenlet, the loop would appear to be running in all other greenlets too.
        return sys.modules["gevent"].get_hub().threadpool.apply(run)  # type: ignore[no-any-return]
    return run()
