"""Calls functions of a program with each message, for as long as its client is open."""

import asyncio
import inspect
import logging
import os
import threading
import time
from collections.abc import Callable, Coroutine, Sequence
from math import inf
from typing import TYPE_CHECKING, Any

import attrs

from plumtree_quic.client.connection import Connection
from plumtree_quic.client.feed import Feed, OnGap, Paused, ThreadFeed
from plumtree_quic.client.thread import workers
from plumtree_quic.errors import PlumtreeError
from plumtree_quic.node.functions import check_function, name_of
from plumtree_quic.node.loop_thread import running_loop
from plumtree_quic.node.readers.wanted import Wanted
from plumtree_quic.node.workers import Workers

if TYPE_CHECKING:
    from plumtree_quic.client.blocking import Client
    from plumtree_quic.node.readers.message import Message

logger = logging.getLogger("plumtree_quic")

# A node that refuses the subscription is asked again after this time.
_AGAIN_S = 1.0
# An `async def` that never waits lets the event loop go on after this time.
_TURN_S = 0.01
# A thread gets so many messages at once, because a switch to it takes as long as many short calls.
_SOME = 256
# The log says so often that a function gets no messages.
_TELL_EVERY_S = 60.0


@attrs.define(eq=False)
class Subscriber:
    """A registered function.

    wanted: the arguments of its subscription. is_async: whether it is an `async def`.
    """

    wanted: Wanted
    function: Callable[..., object]
    on_gap: OnGap | None
    name: str
    is_async: bool
    _told_at: float = attrs.field(default=-inf, init=False)

    @classmethod
    def read(
        cls, topic: object, function: object, on_gap: OnGap | None, **options: Any
    ) -> "Subscriber":
        """Check the arguments of `subscriber`. Raises ConfigError."""
        wanted = Wanted.read(topic=topic, **options)
        is_async = check_function("subscriber", function, "message")
        if on_gap is not None:
            check_function("on_gap", on_gap)
        assert callable(function)
        return cls(wanted, function, on_gap, name_of(function), is_async)

    def call(self, message: "Message | None") -> object:
        """Call the function, or `on_gap` for None. Return what an `async def` has still to do."""
        try:
            if message is not None:
                result = self.function(message)
            else:
                result = self.on_gap() if self.on_gap is not None else None
            return result if inspect.isawaitable(result) else None
        except BaseException as error:
            self.report(message, error)
            return None

    def call_all(
        self,
        messages: "Sequence[Message | None]",
        is_over: threading.Event,
        loop: asyncio.AbstractEventLoop,
    ) -> None:
        """Call a `def` with each of them, until `is_over` is set.

        loop: runs acknowledgements, and `on_gap` if that is an `async def`.
        """

        def wait(work: Coroutine[Any, Any, None]) -> None:
            asyncio.run_coroutine_threadsafe(work, loop).result()

        for message in messages:
            if is_over.is_set():
                return
            if (work := self.call(self.for_thread(message, wait, loop))) is not None:
                wait(self.finish(message, work))

    def for_thread(
        self,
        message: "Message | None",
        wait: Callable[[Coroutine[Any, Any, None]], object],
        loop: asyncio.AbstractEventLoop | None = None,
    ) -> "Message | None":
        """Return the message with an `ack` that a thread can call.

        wait: runs a coroutine on the client's event loop, and returns when it is done. loop: that
        loop, if code of the program runs on it, too.
        """
        if message is None or not self.wanted.name:
            return message
        from plumtree_quic.node.readers.message import with_blocking_ack

        return with_blocking_ack(message, wait, lambda: loop is not None and running_loop() is loop)

    async def finish(self, message: "Message | None", work: Any) -> None:
        """Await what `call` has returned."""
        try:
            await work
        except asyncio.CancelledError as error:
            task = asyncio.current_task()
            if task is not None and task.cancelling():
                raise
            self.report(message, error)
        except BaseException as error:
            self.report(message, error)

    def report(self, message: "Message | None", error: BaseException) -> None:
        """Log what the function has raised."""
        logger.error(
            "subscriber %s failed at %s and goes on",
            self.name,
            "a gap" if message is None else f"a message of topic {message.topic!r}",
            exc_info=error,
            extra={"event": "subscriber.error"},
        )

    def report_end(self, error: PlumtreeError) -> None:
        """Log why the node has ended the subscription, or refuses it."""
        now = time.monotonic()
        if now - self._told_at < _TELL_EVERY_S:
            return
        self._told_at = now
        logger.warning(
            "subscriber %s gets no messages at the moment, and tries again: %s",
            self.name,
            error,
            extra={"event": "subscriber.behind"},
        )


class Subscribers:
    """The functions of one `AsyncClient`."""

    def __init__(self) -> None:
        self._all: list[Subscriber] = []
        self._tasks: dict[Subscriber, asyncio.Task[None]] = {}

    def add(self, subscriber: Subscriber) -> None:
        """Register a function. `begin` begins to call it."""
        self._all.append(subscriber)

    def begin(self, connection: Connection) -> None:
        """Begin to call all functions, on the running event loop."""
        loop = asyncio.get_running_loop()
        for each in self._all:
            task = self._tasks.get(each)
            if task is None or task.done() or task.get_loop() is not loop:
                self._tasks[each] = loop.create_task(_serve(connection, each, self._is_wanted))

    def _is_wanted(self, subscriber: Subscriber) -> bool:
        """Whether this task is to go on. `end` cannot cancel the one that has called it."""
        return self._tasks.get(subscriber) is asyncio.current_task()

    async def end(self) -> None:
        """Call no function any more."""
        loop, caller = asyncio.get_running_loop(), asyncio.current_task()
        tasks = [each for each in self._tasks.values() if each.get_loop() is loop]
        self._tasks.clear()
        for task in tasks:
            if task is not caller:
                task.cancel()
        if others := [each for each in tasks if each is not caller]:
            await asyncio.wait(others)


async def _serve(
    connection: Connection, subscriber: Subscriber, is_wanted: Callable[[Subscriber], bool]
) -> None:
    """Call one function until its task is cancelled, or the client closed."""
    thread = None if subscriber.is_async else Workers(1, f"subscriber {subscriber.name}")
    wanted, is_over = subscriber.wanted, threading.Event()
    try:
        while True:
            goes_on = subscriber.on_gap is not None
            feed = Feed(wanted, goes_on=goes_on, begins_with_gap=True)
            connection.follow(feed)
            try:
                await _read(feed, subscriber, thread, is_over, is_wanted)
                return
            except StopAsyncIteration:
                return
            except PlumtreeError as error:
                subscriber.report_end(error)
            finally:
                connection.end(feed)
            wanted = feed.wanted
            await asyncio.sleep(_AGAIN_S)
    finally:
        is_over.set()
        if thread is not None:
            thread.shutdown()


async def _read(
    feed: Feed,
    subscriber: Subscriber,
    thread: Workers | None,
    is_over: threading.Event,
    is_wanted: Callable[[Subscriber], bool],
) -> None:
    """Call the function with each message of a feed, while it is wanted. Raises what ends the
    feed.
    """
    loop = asyncio.get_running_loop()
    turn_ends_at = time.monotonic() + _TURN_S
    while True:
        message = await feed.next()
        if thread is not None:
            some = [message]
            while feed.pending and len(some) < _SOME:
                some.append(await feed.next())
            await loop.run_in_executor(thread, subscriber.call_all, some, is_over, loop)
            continue
        if (work := subscriber.call(message)) is not None:
            await subscriber.finish(message, work)
            if not is_wanted(subscriber):
                return
        if time.monotonic() >= turn_ends_at:
            await asyncio.sleep(0)
            turn_ends_at = time.monotonic() + _TURN_S


class SubscriberThread:
    """Calls one function of a `Client`, in a thread that ends for each fork and then goes on."""

    def __init__(self, client: "Client", subscriber: Subscriber) -> None:
        self._client = client
        self._subscriber = subscriber
        self._wanted = subscriber.wanted
        self._feed: ThreadFeed | None = None
        self._process = 0
        self._is_paused = threading.Event()
        self._thread: threading.Thread | None = None
        workers.add(self)
        self.resume()

    def resume(self) -> None:
        """Go on in a new thread."""
        before, process = self._thread, os.getpid()
        if self._process != process:
            # What the parent had not read stays with it.
            self._drop_feed()
            self._process = process
        self._is_paused.clear()
        if self._feed is not None:
            self._feed.pause(is_paused=False)
        name = f"subscriber {self._subscriber.name}"
        self._thread = threading.Thread(target=self._run, args=(before,), name=name, daemon=True)
        self._thread.start()

    def pause(self) -> None:
        """Let the thread end soon."""
        self._is_paused.set()
        if self._feed is not None:
            self._feed.pause(is_paused=True)

    def join(self, timeout_s: float) -> None:
        """Wait for the end of the thread."""
        thread = self._thread
        if thread is None or thread is threading.current_thread():
            return
        thread.join(timeout_s)
        if thread.is_alive():
            logger.warning(
                "subscriber %s still works on a message; the process forks, or the client closes",
                self._subscriber.name,
                extra={"event": "subscriber.unfinished"},
            )

    def _run(self, before: threading.Thread | None) -> None:
        """Call the function until `pause`, or until the client is closed.

        before: an earlier thread, which may still be in the function.
        """
        if before is not None:
            before.join()
        try:
            while threading.current_thread() is self._thread:
                try:
                    self._read()
                except PlumtreeError as error:
                    if self._feed is not None:
                        self._client.parts()[1].connection.end_soon(self._feed)
                    self._drop_feed()
                    self._subscriber.report_end(error)
                    self._is_paused.wait(_AGAIN_S)
        except Paused:
            return
        except StopIteration:
            workers.discard(self)

    def _read(self) -> None:
        """Call the function with the next message."""
        if self._is_paused.is_set():
            raise Paused
        thread, client = self._client.parts()
        if self._feed is None:
            goes_on = self._subscriber.on_gap is not None
            feed = ThreadFeed(self._wanted, goes_on=goes_on, begins_with_gap=True)
            thread.wait(_follow(client.connection, feed))
            self._feed = feed
            return
        message = self._subscriber.for_thread(self._feed.get(), thread.wait)
        work = self._subscriber.call(message)
        if work is not None:
            asyncio.run(self._subscriber.finish(message, work))

    def _drop_feed(self) -> None:
        """Let the next message come from a new subscription."""
        if self._feed is not None:
            self._wanted, self._feed = self._feed.wanted, None


async def _follow(connection: Connection, feed: Feed) -> None:
    connection.follow(feed)
