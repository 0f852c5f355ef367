"""The blocking client's worker threads, and how they survive a fork.

A `Worker` runs a subscriber or reads the socket. All workers pause before a fork or exit, and a
forked child starts its own. Gunicorn, gevent and uWSGI each need special handling; their worker
processes are unrelated to `Worker`.
"""

import _thread
import atexit

# Pre-fork hooks run in reverse order of registration. Import this module first, so that `_pause`
# runs before `concurrent.futures` locks all thread pools in its own hook.
import concurrent.futures.thread  # noqa: F401
import contextlib
import logging
import os
import sys
import threading
import time
import traceback
from collections.abc import Callable, Collection, Coroutine
from contextvars import ContextVar
from types import BuiltinFunctionType, ModuleType
from typing import Any

# Its hooks must unblock the signals before ours start threads, which inherit the signal mask.
import plumtree_quic.concurrency.fork  # noqa: F401
from plumtree_quic.concurrency.signals import exit_if_interrupted
from plumtree_quic.errors import ConfigError

logger = logging.getLogger("plumtree_quic")

JOIN_TIMEOUT_S = 5.0
"""How long a running subscriber may delay a fork, `close`, or process exit."""
RETRY_DELAY_S = 1.0
"""The delay before retrying a failed subscription or thread."""

after_fork_hooks: set[Callable[[], object]] = set()
"""Callbacks that start each client's subscribers in a forked child."""
exit_hooks: set[Callable[[], object]] = set()
"""Callbacks that hand over the backlogs of each client's subscribers when the process exits."""
unstarted_workers: set["Worker"] = set()
"""Workers whose thread failed to start. Every client call retries them."""

current_worker: ContextVar["Worker | None"] = ContextVar("current_worker", default=None)
"""The worker that the current code is running in."""

_workers: set["Worker"] = set()
# Each `Worker` (or other thread's ID) that is forking or exiting. Any entry pauses all workers.
_pause_requesters: set[object] = set()
_pid = os.getpid()
_is_uwsgi_worker = False


class _Thread(threading.Thread):
    def _delete(self) -> None:
        # The thread's ident changes if gevent patched the process after the thread started.
        with contextlib.suppress(KeyError):
            super()._delete()  # type: ignore[misc]


class Worker:
    """Calls `step` repeatedly in a daemon thread until `stop`.

    The thread exits before a fork and is restarted afterward, so the child inherits no lock held by
    a subscriber, and Python does not warn about forking a multithreaded process.

    Args:
        step: receives this worker, and must return promptly once `is_interrupted` is true.
        wake: wakes a blocked `step` so that it checks `is_interrupted`.

    Attributes:
        suspended: work that `step` has set aside for a fork. It is resumed even after `stop`.
    """

    def __init__(
        self, name: str, step: Callable[["Worker"], None], wake: Callable[[], None]
    ) -> None:
        self.name = name
        self.suspended: Coroutine[None, None, object] | None = None
        self._step = step
        self._wake = wake
        self._thread: threading.Thread | None = None
        # Holds one token while no thread is running; `start` pops it atomically. This replaces a
        # lock, which a fork or a signal handler could leave held.
        self._idle_token = [True]
        _workers.add(self)

    def is_interrupted(self) -> bool:
        """Return whether the thread must exit."""
        return bool(_pause_requesters) or self not in _workers

    def is_stopped(self) -> bool:
        """Return whether the thread must exit for good, rather than for a fork."""
        return self not in _workers

    def _should_run(self) -> bool:
        return self.suspended is not None if self.is_stopped() else not _pause_requesters

    def start(self) -> None:
        """Start the thread if it is not running. Raises RuntimeError at the thread limit."""
        if not self._should_run() or is_uwsgi_loading():
            return
        try:
            self._idle_token.pop()
        except IndexError:
            return
        try:
            self._thread = _Thread(target=self._run, name=self.name, daemon=True)
            self._thread.start()
        except RuntimeError:
            self._idle_token.append(True)
            raise

    def start_or_defer(self) -> None:
        """Start the thread. On failure, log the error and retry on the next client call."""
        try:
            self.start()
        except RuntimeError as error:
            if self not in unstarted_workers:
                unstarted_workers.add(self)
                text = "cannot start the thread of %s: %s; retrying on the next client call"
                logger.error(text, self.name, error, extra={"event": "client.error"})
        else:
            unstarted_workers.discard(self)

    def stop(self) -> None:
        """Stop the thread after its current step."""
        _workers.discard(self)
        self._wake()
        self.start_or_defer()  # only if it has suspended work

    def _run(self) -> None:
        current_worker.set(self)
        try:
            while self._should_run():
                try:
                    self._step(self)
                except BaseException:
                    if not self.is_interrupted():
                        text = "%s failed; restarting it"
                        logger.exception(text, self.name, extra={"event": "client.error"})
                        time.sleep(RETRY_DELAY_S)
        finally:
            self._idle_token.append(True)
        self.start_or_defer()  # restart if the fork finished while this thread was exiting


def retry_unstarted() -> None:
    """Retry starting the workers whose thread failed to start."""
    for worker in tuple(unstarted_workers):
        worker.start_or_defer()


def join(workers: Collection[Worker]) -> None:
    """Wait up to JOIN_TIMEOUT_S for interrupted workers to exit.

    Skips the calling worker and any that are forking or exiting, to avoid a deadlock.
    """
    deadline = time.monotonic() + JOIN_TIMEOUT_S
    for worker in workers:
        worker._wake()
    for worker in workers:
        # Poll, because `Thread.join` cannot wait for a native thread after gevent's patching.
        can_wait = worker is not current_worker.get()
        while can_wait and not worker._idle_token and worker not in _pause_requesters:
            if time.monotonic() >= deadline:
                text = "%s did not finish in time; continuing without it"
                logger.warning(text, worker.name, extra={"event": "subscriber.unfinished"})
                break
            time.sleep(0.001)
        if worker._idle_token and worker._thread is not None and not has_greenlets():
            with contextlib.suppress(RuntimeError):  # the thread never started
                worker._thread.join(max(0.0, deadline - time.monotonic()))


def has_greenlets() -> bool:
    """Whether gevent or eventlet has replaced threads with greenlets."""
    return not isinstance(_thread.start_new_thread, BuiltinFunctionType)


def lock_to_wait_on() -> _thread.LockType:
    """Return a new lock that is already held. Call this under the lock of `ThreadIO`.

    Under gevent, a thread creates its hub when it first blocks. Two native threads that do so at
    once deadlock on an import lock, so the hub is created here, by one thread at a time.
    """
    if has_greenlets() and "gevent" in sys.modules:
        sys.modules["gevent"].get_hub()
    lock = _thread.allocate_lock()
    lock.acquire()
    return lock


# --- fork and exit ------------------------------------------------------------------------------


def _pause() -> None:
    _pause_requesters.add(current_worker.get() or _thread.get_ident())
    join(tuple(_workers))


def _stop_at_exit() -> None:
    """Stop the workers for good, and hand over the messages that they have not finished."""
    stopping = tuple(_workers)
    _pause_requesters.add(_thread.get_ident())
    for worker in stopping:
        worker.stop()
    join(stopping)
    for callback in tuple(exit_hooks):
        callback()


def _call_after_fork(function: Callable[[], object]) -> None:
    if has_greenlets():
        # Starting a thread switches greenlets, which is unsafe until gevent's fork has completed.
        _thread.start_new_thread(function, ())
    else:
        function()


def _resume() -> None:
    _pause_requesters.discard(current_worker.get() or _thread.get_ident())
    for worker in tuple(_workers):
        _call_after_fork(worker.start_or_defer)


@exit_if_interrupted()
def reset_after_fork() -> None:
    """In a newly forked child, forget the parent's threads and start the subscribers."""
    global _pid
    if _pid != os.getpid():
        _pid = os.getpid()
        _workers.clear()
        _pause_requesters.clear()
        unstarted_workers.clear()
        _start_subscribers()


def _start_subscribers() -> None:
    for callback in tuple(after_fork_hooks):
        _call_after_fork(callback)


def is_gunicorn_preloading() -> bool:
    """Whether gunicorn's master is importing the application (`--preload`)."""
    return any(
        frame.f_code.co_name == "setup" and frame.f_globals.get("__name__") == "gunicorn.arbiter"
        for frame, _ in traceback.walk_stack(sys._getframe())
    )


# --- uWSGI, which forks without running Python's hooks ------------------------------------------


def _uwsgi() -> Any:
    """Return the module that uWSGI provides to its applications, or None."""
    module = sys.modules.get("uwsgi")
    return module if hasattr(module, "worker_id") else None


def is_uwsgi_loading() -> bool:
    """Whether uWSGI has yet to fork. Its workers would hang if a thread were running then."""
    uwsgi = _uwsgi()
    if uwsgi is None or _is_uwsgi_worker:
        return False
    return not (uwsgi.worker_id() or uwsgi.mule_id() or uwsgi.i_am_the_spooler())


def check_thread_support() -> None:
    """Raise ConfigError if the server would never run a subscriber's thread."""
    uwsgi = _uwsgi()
    if uwsgi is not None and not getattr(uwsgi, "has_threads", False) and not has_greenlets():
        raise ConfigError(
            "a subscriber needs a thread, but this uWSGI does not run threads: start it with "
            "--enable-threads (enable-threads = true)"
        )


class _UwsgiModule(ModuleType):
    """Makes our post-fork hook run after any `uwsgi.post_fork_hook` that the application sets."""

    def __setattr__(self, name: str, value: Any) -> None:
        def hook() -> None:
            global _is_uwsgi_worker
            _is_uwsgi_worker = True
            try:
                if value is not None:
                    value()
            finally:
                # Without --master, the process that loaded the application becomes a worker.
                reset_after_fork()
                _resume()
                _start_subscribers()

        super().__setattr__(name, hook if name == "post_fork_hook" else value)


if is_uwsgi_loading():
    _uwsgi().__class__ = _UwsgiModule
    _uwsgi().post_fork_hook = getattr(_uwsgi(), "post_fork_hook", None)
os.register_at_fork(before=_pause, after_in_parent=_resume, after_in_child=reset_after_fork)
atexit.register(_stop_at_exit)
