"""Makes a virtual-time loop and its executor threads take turns, in a deterministic order.

A job's turn lasts until its next callback, which delivers its result or makes a call to the loop.
"""

import asyncio
import threading
from collections import deque
from collections.abc import Callable, Collection
from queue import Empty, SimpleQueue
from typing import TYPE_CHECKING, Any

import attrs

if TYPE_CHECKING:
    from plumtree_quic.testing.virtual_time import VirtualLoop


# How long, in real time, the loop waits for a thread before continuing without it. From then on,
# the order of that thread's callbacks is up to the OS scheduler.
SLOW_AFTER_S = 1.0
# That wait has this many steps, so that a pause of the whole process uses up only one of them.
WAIT_STEPS = 10
# A job that runs this long, in real time, is considered stuck.
STUCK_AFTER_S = 60.0


@attrs.define(eq=False)
class Job:
    """A function that runs in an executor thread.

    Attributes:
        label: the function's name.
        blocked_on: the event loop tasks that the function is waiting for.
        is_slow: if true, the loop waits for this job only when the loop is otherwise idle.
    """

    label: str
    blocked_on: set[asyncio.Task[Any]] = attrs.field(factory=set)
    is_done: bool = False
    is_slow: bool = False


@attrs.frozen
class _ThreadCallback:
    """A callback that a thread scheduled on the loop. `is_result` marks a job's completion."""

    handle: asyncio.Handle
    job: Job | None
    is_result: bool


class ThreadState(threading.local):
    """The job that this thread is running, and the loop that submitted the job."""

    loop: "VirtualLoop | None" = None
    job: Job | None = None


thread_state = ThreadState()


@attrs.define(eq=False)
class JobTracker:
    """Tracks one loop's executor jobs.

    Attributes:
        takes_turns: if false, the jobs of one loop iteration overlap with it and with each other.
        is_collecting: true while the loop waits for jobs.
    """

    takes_turns: bool
    is_collecting: bool = False
    # In order of submission.
    _jobs: dict[Job, None] = attrs.field(factory=dict)
    _callbacks: "SimpleQueue[_ThreadCallback]" = attrs.field(factory=SimpleQueue)
    # The callbacks that were taken from the queue and have not been collected yet, by job.
    _received: dict[Job | None, deque[_ThreadCallback]] = attrs.field(factory=dict)
    # Keeps a job from starting until `track` has registered it and obtained its future.
    _start_lock: threading.RLock = attrs.field(factory=threading.RLock)

    def track[T](self, job: Job, submit: Callable[[], "asyncio.Future[T]"]) -> "asyncio.Future[T]":
        """Register `job` and call `submit`, which must make a thread call this tracker's `run`."""
        with self._start_lock:
            future = submit()
            self._jobs[job] = None
        # Stop waiting for a job whose caller was canceled.
        future.add_done_callback(lambda _: self._jobs.pop(job, None))
        return future

    def run[T](self, loop: "VirtualLoop", job: Job, func: Callable[..., T], *args: Any) -> T:
        """Run a job's function. Called in the executor thread."""
        with self._start_lock:
            thread_state.loop = loop
            thread_state.job = job
        try:
            return func(*args)
        finally:
            # This thread's next callback will deliver the job's result.
            thread_state.loop = None
            job.is_done = True

    def put_callback(self, handle: asyncio.Handle) -> None:
        """Queue a callback from a thread."""
        job = thread_state.job
        self._callbacks.put(_ThreadCallback(handle, job, is_result=job is not None and job.is_done))

    def busy_jobs(self) -> list[Job]:
        """Return the running jobs, except those that are blocked on the loop."""
        return [job for job in self._jobs if not job.blocked_on]

    def give_turn(self, job: Job) -> None:
        """Block the loop until the next callback of a job that has just started or resumed."""
        # Beside a slow job, this one may have to wait for a free thread, or for that job.
        if self.takes_turns and job in self._jobs and not any(each.is_slow for each in self._jobs):
            self._wait_for([job])

    def collect(self, *, is_idle: bool) -> list[asyncio.Handle]:
        """Wait for a callback from each running job, and return the callbacks in job order.

        If `is_idle`, the loop has nothing else to do, so wait for slow jobs too.
        """
        if not self._jobs and not self._received and self._callbacks.empty():
            return []
        self._wait_for(self._jobs)
        if is_idle and not self._received and self.busy_jobs():
            self._receive(STUCK_AFTER_S)
        while not self._callbacks.empty():
            self._receive(0.0)
        # Take one callback per job, because only the OS scheduler decides if the next has arrived.
        callbacks = [self._take(job) for job in self._jobs if job in self._received]
        for untracked in [job for job in self._received if job not in self._jobs]:
            callbacks += self._received.pop(untracked)
        for callback in callbacks:
            if callback.job is not None and callback.is_result:
                self._jobs.pop(callback.job, None)
        return [callback.handle for callback in callbacks]

    def _wait_for(self, jobs: Collection[Job]) -> None:
        """Wait until each running job among `jobs` has a callback, or else mark it as slow."""
        running = {job for job in jobs if not (job.blocked_on or job.is_slow)}
        remaining_steps = WAIT_STEPS
        while (pending := running - self._received.keys()) and remaining_steps:
            if not self._receive(SLOW_AFTER_S / WAIT_STEPS):
                remaining_steps -= 1
        for job in pending:
            job.is_slow = True

    def _receive(self, timeout_s: float) -> bool:
        """Wait for a callback from any thread, and return whether there was one."""
        self.is_collecting = True
        try:
            callback = self._callbacks.get(timeout=timeout_s)
        except Empty:
            return False
        finally:
            self.is_collecting = False
        self._received.setdefault(callback.job, deque()).append(callback)
        return True

    def _take(self, job: Job) -> _ThreadCallback:
        callback = self._received[job].popleft()
        if not self._received[job]:
            del self._received[job]
        return callback
