"""Runs the connection of an `AsyncClient` on an event loop."""

import asyncio
import contextlib
import math
from collections.abc import Awaitable, Callable, Coroutine
from contextvars import Context
from typing import Any

from plumtree_quic.client.protocol.session import Session, WaiterSet
from plumtree_quic.client.transport.client_io import ClientIO
from plumtree_quic.concurrency.loop_thread import wait_for
from plumtree_quic.concurrency.tasks import spawn


class AsyncioIO(ClientIO):
    """Performs a client's socket I/O on the running event loop."""

    def __init__(self) -> None:
        super().__init__()
        self.loop = asyncio.get_running_loop()
        self._tasks: set[asyncio.Task[None]] = set()
        self._is_checking = False

    def now(self) -> float:
        """Return the event loop's time."""
        return self.loop.time()

    async def wait(self, waiters: WaiterSet, deadline: float) -> None:
        """Wait until woken through `waiters`, or until `deadline`."""
        woken = self.loop.create_future()

        def wake() -> None:
            if not woken.done() and not self.loop.is_closed():
                woken.set_result(None)

        timer = None if deadline == math.inf else self.loop.call_at(deadline, wake)
        waiters[wake] = None
        try:
            await woken
        finally:
            waiters.pop(wake, None)
            if timer is not None:
                timer.cancel()

    def run[T](self, coroutine: Coroutine[Any, Any, T]) -> T:
        """Run `coroutine` on the event loop, and block this thread until it completes."""
        return wait_for(self.loop, coroutine)

    def execute(self, start: Callable[[], Coroutine[Any, Any, None]]) -> Awaitable[None]:
        """Run the coroutine returned by `start` in a new task."""
        task = spawn(start(), loop=self.loop)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        # Retrieve the exception, so that asyncio does not log it if the task is never awaited.
        task.add_done_callback(lambda _: task.cancelled() or task.exception())
        return task

    def call_soon(self, function: Callable[[], object]) -> None:
        """Schedule `function` on the event loop."""
        if not self.is_forked_copy:
            with contextlib.suppress(RuntimeError):  # the loop is closed
                self.loop.call_soon_threadsafe(function)

    def log(self, write: Callable[[], object]) -> None:
        """Call `write` immediately."""
        write()

    def flush_soon(self, session: Session) -> None:
        """Flush `session` on the next event loop iteration."""
        if not self.is_forked_copy and not self.loop.is_closed():
            self.loop.call_soon(self._flush, session)

    def _flush(self, session: Session, is_watching_writes: bool = False) -> None:
        if session not in self.sockets:
            return
        self.flush(session)
        if session.outgoing:
            self.loop.add_writer(self.sockets[session].fileno(), self._flush, session, True)
        elif is_watching_writes and session.is_open:
            self.loop.remove_writer(self.sockets[session].fileno())

    def connect(self, session: Session) -> None:
        """Open the session's socket and watch it for input."""
        super().connect(session)
        self.loop.add_reader(self.sockets[session].fileno(), self._read, session)
        if not self._is_checking:
            self._schedule_check()

    def _schedule_check(self) -> None:
        self._is_checking = bool(self.sockets)
        if self._is_checking:
            self.loop.call_at(self.next_check_at, self._check, context=Context())

    def _check(self) -> None:
        try:
            self.check_liveness()
        finally:
            self._schedule_check()

    def _read(self, session: Session) -> None:
        if session in self.sockets:
            self.read(session)

    def disconnect(self, session: Session) -> None:
        """Stop watching the session's socket and close it."""
        self.loop.remove_reader(self.sockets[session].fileno())
        self.loop.remove_writer(self.sockets[session].fileno())
        super().disconnect(session)
