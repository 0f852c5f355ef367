"""Calls the subscribers of a blocking `Client`, each in a thread of its own."""

import contextvars
import math
import sys
import time
from collections.abc import Awaitable
from functools import partial

from plumtree_quic.api.message import Message
from plumtree_quic.client import hosts
from plumtree_quic.client.hosts import Worker
from plumtree_quic.client.subscribers import Subscriber, error_of
from plumtree_quic.client.thread_connection import ThreadConnection
from plumtree_quic.client.thread_driver import Interrupted
from plumtree_quic.errors import PlumtreeError


class SubscriberThread:
    """Calls one function with each message, in a thread of its own."""

    def __init__(self, connection: ThreadConnection, subscriber: Subscriber) -> None:
        self._connection = connection
        self._subscriber = subscriber
        self._retry_at = -math.inf
        self._feed = subscriber.new_feed()
        self._worker = Worker(subscriber.name, self._step, connection.driver.wake_all)
        self._context = subscriber.context.copy()
        self._context.run(hosts.current_worker.set, self._worker)

    def start(self, *, can_raise: bool) -> None:
        """Start the thread, unless another one serves this subscriber.

        can_raise: whether to raise RuntimeError at the thread limit, instead of retrying later.
        """
        connection, worker = self._connection, self._worker
        if connection.subscribers.setdefault(self._subscriber, worker) is not worker:
            worker.stop()
            return
        # Now, so that the node subscribes before it handles the program's next call.
        connection.driver.call_soon(partial(connection.follow, self._feed))
        try:
            worker.start() if can_raise else worker.start_or_retry()
        except RuntimeError:
            worker.stop()
            connection.end_soon(self._feed)
            raise
        connection.keep_reading()

    def _step(self, worker: Worker) -> None:
        try:
            has_item, message = self._connection.driver.run(self._next(), worker.is_interrupted)
        except Interrupted:
            return
        except PlumtreeError as error:
            if not worker.is_interrupted():
                self._subscriber.report_end(error)
                self._feed = self._subscriber.new_feed()
                self._retry_at = time.monotonic() + hosts.RETRY_S
            return
        if has_item:
            self._context.copy().run(self._call, message)
        else:
            worker.stop()

    async def _next(self) -> tuple[bool, Message | None]:
        while time.monotonic() < self._retry_at:
            await self._connection.driver.wait(set(), self._retry_at)
        self._connection.follow(self._feed)
        return await self._connection.next(self._feed, math.inf)

    def _call(self, message: Message | None) -> None:
        if (work := self._subscriber.call(message)) is not None:
            self._subscriber.report(message, _run_async(work))


def _run_async(work: Awaitable[object]) -> BaseException | None:
    """Await `work` on a new event loop. Return what it raises."""
    import asyncio

    context = contextvars.copy_context()

    def run() -> BaseException | None:
        return context.run(asyncio.run, error_of(work))

    try:
        if hosts.has_greenlets() and "gevent" in sys.modules:
            # In a greenlet, the loop would count as running for all other greenlets.
            return sys.modules["gevent"].get_hub().threadpool.apply(run)  # type: ignore[no-any-return]
        return run()
    except BaseException as error:  # the function has cancelled its task, or stopped the loop
        return error
