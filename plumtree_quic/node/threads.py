"""Runs slow work on files in threads of its own.

The default executor of the event loop belongs to the application. If its work kept all threads
busy, a node could neither open its store nor close it.
"""

import asyncio
import threading
import time
from collections.abc import Callable
from concurrent.futures import Executor, Future
from math import inf
from typing import Any, TypeVar

_T = TypeVar("_T")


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
