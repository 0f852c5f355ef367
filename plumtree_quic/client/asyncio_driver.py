"""Runs the connection of an `AsyncClient` on an event loop."""

import asyncio
import contextlib
import math
from collections.abc import Awaitable, Callable, Coroutine
from typing import Any

from plumtree_quic.client.driver import Driver
from plumtree_quic.client.session import Link, Waiters


class AsyncioDriver(Driver):
    """A driver for the running event loop."""

    def __init__(self) -> None:
        super().__init__()
        self.loop = asyncio.get_running_loop()
        self._tasks: set[asyncio.Task[None]] = set()

    def now(self) -> float:
        """See `Driver`."""
        return self.loop.time()

    async def wait(self, waiters: Waiters, end_by: float) -> None:
        """See `Driver`."""
        woken = self.loop.create_future()

        def wake() -> None:
            if not woken.done() and not self.loop.is_closed():
                woken.set_result(None)

        timer = None if end_by == math.inf else self.loop.call_at(end_by, wake)
        waiters.add(wake)
        try:
            await woken
        finally:
            waiters.discard(wake)
            if timer is not None:
                timer.cancel()

    def execute(self, start: Callable[[], Coroutine[Any, Any, None]]) -> Awaitable[None]:
        """See `Driver`."""
        task = self.loop.create_task(start())
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        task.add_done_callback(lambda _: task.cancelled() or task.exception())
        return task

    def call_soon(self, function: Callable[[], object]) -> None:
        """See `Driver`."""
        if not self.is_inherited:
            with contextlib.suppress(RuntimeError):  # the loop is closed
                self.loop.call_soon_threadsafe(function)

    def log(self, write: Callable[[], object]) -> None:
        """See `Driver`."""
        write()

    def flush_soon(self, link: Link) -> None:
        """See `Driver`."""
        if not self.is_inherited and not self.loop.is_closed():
            self.loop.call_soon(self._flush, link)

    def _flush(self, link: Link, is_watched: bool = False) -> None:
        if link not in self.sockets:
            return
        self.flush(link)
        if link.outgoing:
            self.loop.add_writer(self.sockets[link].fileno(), self._flush, link, True)
        elif is_watched and link.is_open:
            self.loop.remove_writer(self.sockets[link].fileno())

    def connect(self, link: Link) -> None:
        """See `Driver`."""
        super().connect(link)
        self.loop.add_reader(self.sockets[link].fileno(), self._read, link)

    def _read(self, link: Link) -> None:
        if link in self.sockets:
            self.read(link)

    def disconnect(self, link: Link) -> None:
        """See `Driver`."""
        self.loop.remove_reader(self.sockets[link].fileno())
        self.loop.remove_writer(self.sockets[link].fileno())
        super().disconnect(link)
