"""Threads for functions of the application. They never keep a process from ending.

At its end, the interpreter waits for every thread of a `ThreadPoolExecutor`. A function that never
returns would keep the process alive for ever.

Runs slow work on files in threads of its own.

The default executor of the event loop belongs to the application. If its work kept all threads
busy, a node could neither open its store nor close it.
"""

import asyncio
import contextlib
import threading
import time
from collections.abc import Callable
from concurrent.futures import Executor, Future
from functools import partial
from math import inf
from queue import Empty, SimpleQueue
from typing import Any, ParamSpec, TypeVar

_P = ParamSpec("_P")
_T = TypeVar("_T")


class Workers(Executor):
    """Runs functions in up to `threads_max` threads, which start when they are needed."""

    def __init__(self, threads_max: int, name: str) -> None:
        self._threads_max = threads_max
        self._name = name
        self._work: SimpleQueue[tuple[Future[Any], Callable[[], Any]] | None] = SimpleQueue()
        self._lock = threading.Lock()
        self._threads = 0
        # Calls that wait or run.
        self._calls = 0
        self._is_closed = False

    def submit(
        self, function: Callable[_P, _T], /, *args: _P.args, **options: _P.kwargs
    ) -> Future[_T]:
        """Call `function` in a thread.

        Raises:
            RuntimeError: there is no thread, and none can be started. A later call may succeed.
        """
        future: Future[_T] = Future()
        with self._lock:
            if self._is_closed:
                raise RuntimeError(f"the threads of {self._name} have ended")
            if self._threads <= self._calls and self._threads < self._threads_max:
                try:
                    threading.Thread(target=self._run, name=self._name, daemon=True).start()
                    self._threads += 1
                except RuntimeError:
                    if not self._threads:
                        raise
            self._calls += 1
            self._work.put((future, partial(function, *args, **options)))
        return future

    def _run(self) -> None:
        while (item := self._work.get()) is not None:
            future, call = item
            result, error = None, None
            is_wanted = future.set_running_or_notify_cancel()
            if is_wanted:
                try:
                    result = call()
                except BaseException as raised:
                    error = raised
            with self._lock:
                # Before the result is set: its receiver may have more work for this thread.
                self._calls -= 1
            if is_wanted:
                future.set_exception(error) if error is not None else future.set_result(result)
            # While the thread waits, it holds no argument and no result.
            del item, future, call, result, error
        # For the next thread.
        self._work.put(None)

    def shutdown(self, wait: bool = False, *, cancel_futures: bool = True) -> None:  # noqa: ARG002
        """Begin nothing more. Calls that run go on, and nobody waits for them."""
        with self._lock:
            self._is_closed = True
        with contextlib.suppress(Empty):
            while True:
                item = self._work.get_nowait()
                if item is not None:
                    item[0].cancel()
        self._work.put(None)


class _OneThread(Executor):
    """Runs one function in a new thread."""

    def __init__(self, name: str) -> None:
        self._name = name
        self.thread: threading.Thread | None = None

    def submit(self, fn: Callable[..., _T], /, *args: Any, **kwargs: Any) -> Future[_T]:
        result: Future[_T] = Future()
        result.set_running_or_notify_cancel()

        def run() -> None:
            try:
                result.set_result(fn(*args, **kwargs))
            except BaseException as error:
                result.set_exception(error)

        thread = threading.Thread(target=run, name=self._name)
        try:
            thread.start()
        except RuntimeError:  # Python 3.12 starts no threads at its end
            run()
        else:
            self.thread = thread
        return result


def in_thread(work: Callable[[], _T], name: str) -> asyncio.Future[_T]:
    """Run `work` in a new thread, and return its future result.

    The interpreter does not end before the thread. Unlike a thread pool, this also works while the
    interpreter ends: a program may leave its node to `atexit`.
    """
    executor = _OneThread(name)
    # Through the loop, so that one in virtual time lets its clock wait for the thread.
    future = asyncio.get_running_loop().run_in_executor(executor, work)
    if (thread := executor.thread) is not None:
        # The thread ends now, which takes no time, unless only the caller has given up.
        future.add_done_callback(lambda done: None if done.cancelled() else thread.join())
    return future


async def outlast(work: asyncio.Future[_T], timeout_s: float) -> bool:
    """Wait until `work` is done, at most `timeout_s` seconds. Return whether it is.

    Cancelling this call does not shorten it. It then raises CancelledError in the end.
    """
    cancelled: asyncio.CancelledError | None = None
    end_by = time.monotonic() + timeout_s
    while not work.done() and (left_s := end_by - time.monotonic()) > 0:
        try:
            await asyncio.wait([work], timeout=None if left_s == inf else left_s)
        except asyncio.CancelledError as error:
            cancelled = error
    if cancelled is not None:
        raise cancelled
    return work.done()
