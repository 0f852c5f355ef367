"""Makes a virtual-time loop receive callbacks from executor threads in a deterministic order."""

import asyncio
import threading
from collections.abc import Callable
from queue import Empty, SimpleQueue
from typing import Any, TypeVar

import attrs

_T = TypeVar("_T")

# How long, in real time, the loop waits for a thread before continuing without it. From then on,
# the order is up to the OS scheduler.
PATIENCE_S = 1.0
# A job that runs this long, in real time, is considered stuck.
THREAD_S = 60.0


@attrs.define(eq=False)
class Work:
    """A function that runs in an executor thread.

    Attributes:
        label: the function's name.
        awaited: the event loop tasks that the function is blocked on.
        is_done: whether the function has returned.
        is_slow: whether the loop waits for the function only when it has nothing else to do.
    """

    said: str
    awaited: set[asyncio.Task[Any]] = attrs.field(factory=set)
    has_ended: bool = False
    is_slow: bool = False


@attrs.frozen
class _Call:
    """A callback that a thread scheduled on the loop. `is_result` marks a job's completion."""

    handle: asyncio.Handle
    work: Work | None
    is_result: bool


class Here(threading.local):
    """The job that this thread is running, and the loop that it belongs to."""

    loop: asyncio.AbstractEventLoop | None = None
    work: Work | None = None


here = Here()


@attrs.define(eq=False)
class Works:
    """Tracks one loop's executor jobs.

    Attributes:
        is_collecting: whether the loop is blocked in `collect`.
    """

    waits: bool = False
    # In order of submission.
    _works: dict[Work, None] = attrs.field(factory=dict)
    _calls: "SimpleQueue[_Call]" = attrs.field(factory=SimpleQueue)
    # Keeps a job from starting before the loop has its future.
    _beginning: threading.RLock = attrs.field(factory=threading.RLock)

    def begin(self, job: Work, submit: Callable[[], "asyncio.Future[_T]"]) -> "asyncio.Future[_T]":
        """Track a job, and call `submit` to hand it to a thread, which must call `run`."""
        with self._beginning:
            future = submit()
            self._works[job] = None
        # Stop waiting for a job whose caller was canceled.
        future.add_done_callback(lambda _: self._works.pop(job, None))
        return future

    def run(
        self, loop: asyncio.AbstractEventLoop, job: Work, func: Callable[..., _T], *args: Any
    ) -> _T:
        """Run a job's function. Called in the executor thread."""
        with self._beginning:
            here.loop, here.work = loop, job
        try:
            return func(*args)
        finally:
            # This thread's next callback will deliver the job's result.
            here.loop, job.has_ended = None, True

    def note(self, handle: asyncio.Handle) -> None:
        """Queue a callback from a thread."""
        job = here.work
        self._calls.put(_Call(handle, job, is_result=job is not None and job.has_ended))

    def busy(self) -> list[Work]:
        """Return the running jobs, except those that are blocked on the loop."""
        return [job for job in self._works if not job.awaited]

    def take(self, *, is_idle: bool) -> list[asyncio.Handle]:
        """Wait for a callback from each running job, and return the callbacks in job order.

        If `is_idle`, the loop has nothing else to do, so wait for slow jobs too.
        """
        order = {job: number for number, job in enumerate(self._works)}
        awaited: set[Work | None] = {
            pending_job for pending_job in self.busy() if not pending_job.is_slow
        }
        calls: list[_Call] = []
        self.waits = True
        try:
            while awaited and (call := self._next(PATIENCE_S)):
                calls.append(call)
                awaited.discard(call.work)
            for pending_job in awaited:
                if pending_job is not None:
                    pending_job.is_slow = True
            if is_idle and not calls and self.busy() and (call := self._next(THREAD_S)):
                calls.append(call)
        finally:
            self.waits = False
        while call := self._next(0.0):
            calls.append(call)
        for call in calls:
            if call.is_result:
                self._works.pop(call.work, None)  # type: ignore[arg-type]
        calls.sort(key=lambda call: order.get(call.work, len(order)))  # type: ignore[arg-type]
        return [call.handle for call in calls]

    def _next(self, timeout_s: float) -> "_Call | None":
        try:
            return self._calls.get(timeout=timeout_s) if timeout_s else self._calls.get_nowait()
        except Empty:
            return None
