"""An event loop in a thread of its own that stands still while the process forks."""

import asyncio
import atexit
import os
import selectors
import threading
import time
import weakref
from collections.abc import Coroutine, Generator, Sequence
from concurrent.futures import CancelledError
from typing import Any, Protocol, TypeVar

from plumtree_quic.errors import LocalProtocolError, NodeClosed

_T = TypeVar("_T")

making = threading.Lock()
"""Held while a client makes its thread, and during a fork: no child inherits half of one."""

_threads: "weakref.WeakSet[ClientThread]" = weakref.WeakSet()
_ending: "set[ClientThread]" = set()
"""Threads that were stopped and still clean up. The interpreter must not end before them."""


class ClientThread:
    """Runs an event loop until `stop`.

    The thread ends before each fork of the process and begins anew after it, with the same loop. So
    calls of the parent are not disturbed, and the child inherits no lock that nobody holds.
    """

    def __init__(self) -> None:
        # What epoll waits for would belong to parent and child together.
        self._loop = asyncio.SelectorEventLoop(selectors.PollSelector())
        # A loop refers to its tasks weakly. Those of a client that nobody holds end with `stop`.
        self._tasks: set[asyncio.Task[Any]] = set()
        self._loop.set_task_factory(self._make_task)
        self._ends = self._is_abandoned = False
        self._begin()
        _threads.add(self)

    def _make_task(
        self,
        loop: asyncio.AbstractEventLoop,
        work: Coroutine[Any, Any, _T] | Generator[Any, None, _T],
        /,
        **options: Any,
    ) -> asyncio.Task[_T]:
        task = asyncio.Task(work, loop=loop, **options)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return task

    def _begin(self) -> None:
        self._thread = threading.Thread(target=self._run, name="plumtree-quic client", daemon=True)
        self._thread.start()

    def _run(self) -> None:
        self._loop.run_forever()
        if self._ends:
            while tasks := asyncio.all_tasks(self._loop):
                for task in tasks:
                    task.cancel()
                self._loop.run_until_complete(asyncio.wait(tasks))
            self._loop.close()
            _ending.discard(self)

    def wait(self, work: Coroutine[Any, Any, _T]) -> _T:
        """Run `work` on the loop, and return its result to this thread. Ctrl-C cancels `work`."""
        if self._is_abandoned:
            work.close()
            raise LocalProtocolError("this belongs to the process that forked this one")
        try:
            if self._ends:
                raise RuntimeError
            future = asyncio.run_coroutine_threadsafe(work, self._loop)
        except RuntimeError:
            work.close()
            raise NodeClosed("this client was closed")
        try:
            return future.result()
        except CancelledError:
            raise NodeClosed("this client was closed during the call")
        finally:
            future.cancel()  # does nothing but after Ctrl-C

    def stop(self) -> None:
        """Cancel what runs on the loop, and end the thread soon."""
        if self._is_abandoned or self._ends:
            return
        self._ends = True
        _threads.discard(self)
        _ending.add(self)
        self._loop.call_soon_threadsafe(self._loop.stop)

    def join(self) -> None:
        """Wait for the end of the thread."""
        self._thread.join()

    def pause(self) -> None:
        """End the thread, and keep the loop as it is."""
        self._loop.call_soon_threadsafe(self._loop.stop)
        self.join()

    def resume(self) -> None:
        """Go on after `pause`."""
        self._begin()

    def abandon(self) -> None:
        """End everything that the loop did, without running it, in a child of its process."""
        self._is_abandoned = True
        self._loop.set_exception_handler(lambda *_: None)
        for task in asyncio.all_tasks(self._loop):
            work = task.get_coro()
            if isinstance(work, Coroutine):
                work.close()


class Worker(Protocol):
    """A thread that calls functions of the program."""

    def pause(self) -> None:
        """Let the thread end soon."""

    def join(self, timeout_s: float) -> None:
        """Wait for the end of the thread."""

    def resume(self) -> None:
        """Go on in a new thread."""


workers: set[Worker] = set()
"""They end before each fork, and before the interpreter does."""

WORK_S = 5.0
"""A function of the program may hold up a fork, or the end of the process, for so long."""
_paused: list[ClientThread] = []
_paused_workers: list[Worker] = []


def _pause_all(some: Sequence[Worker]) -> None:
    """Give these workers no more messages, and WORK_S for those that they have."""
    end_by = time.monotonic() + WORK_S
    for each in some:
        each.pause()
    for each in some:
        each.join(max(0.0, end_by - time.monotonic()))


def close_workers(some: Sequence[Worker]) -> None:
    """Let these workers finish their messages, and end them for good."""
    workers.difference_update(some)
    _pause_all(some)


def _end_workers() -> None:
    """The loops still run, because a function may wait for one of them."""
    _paused_workers[:] = workers
    _pause_all(_paused_workers)


def _resume_workers() -> None:
    while _paused_workers:
        _paused_workers.pop().resume()


def _before_fork() -> None:
    _end_workers()
    making.acquire()
    _paused[:] = _threads
    for each in _paused:
        each.pause()


def _after_in_parent() -> None:
    while _paused:
        _paused.pop().resume()
    making.release()
    _resume_workers()


def _after_in_child() -> None:
    _threads.clear()
    _ending.clear()
    while _paused:
        _paused.pop().abandon()
    making.release()
    _resume_workers()


def _at_exit() -> None:
    _end_workers()
    for each in tuple(_threads):
        each.stop()
    for each in tuple(_ending):
        each.join()


atexit.register(_at_exit)
os.register_at_fork(
    before=_before_fork,
    after_in_parent=_after_in_parent,
    after_in_child=_after_in_child,
)
