"""Runs the connection of a blocking `Client` in the threads or greenlets that call it.

A caller runs its coroutine step by step under one lock, and waits without the lock. One waiting
caller polls the sockets for all; the others sleep until they are woken (leader/followers).
"""

import _socket
import _thread
import contextlib
import math
import select
import time
import types
from collections import deque
from collections.abc import Awaitable, Callable, Coroutine, Generator
from typing import Any, TypeVar

from plumtree_quic.client.driver import Driver
from plumtree_quic.client.session import Link, Waiters
from plumtree_quic.errors import LocalProtocolError, PlumtreeError

_T = TypeVar("_T")

# A signal handler can suspend the leader for any time, so followers also read at intervals: the
# handler itself, other callers with a deadline, and those without one.
_HANDLER_S, _FOLLOWER_S, _IDLE_S = 0.001, 0.05, 1.0


class Interrupted(Exception):
    """`ThreadDriver.run` has ended a call because its `is_interrupted` said so."""


class _Sleeper:
    """A caller that waits: the leader with `poll`, a follower on `lock`."""

    poll: "select.poll | None" = None
    alarm: _socket.socket
    lock: "_thread.LockType | None" = None
    is_woken = False

    def __init__(self, waiters: Waiters) -> None:
        self.waiters = waiters
        self.thread = _thread.get_ident()
        self.ready: dict[int, int] = {}

    def sleep(self, timeout_s: float) -> None:
        if self.lock is not None:
            self.lock.acquire(True, timeout_s)
        elif self.poll is not None:
            self.ready = dict(self.poll.poll(timeout_s * 1000))

    def __call__(self) -> None:
        """Wake it."""
        if self.is_woken:
            return
        self.is_woken = True
        if self.lock is not None:
            self.lock.release()
        else:
            with contextlib.suppress(BlockingIOError):
                self.alarm.send(b"\0")


class ThreadDriver(Driver):
    """A driver for any number of threads and greenlets, which has no thread of its own.

    It looks up `select.poll` and `_thread.allocate_lock` for each wait, so it cooperates with
    gevent whenever that patches them. No greenlet switches while it holds the native lock.
    """

    def __init__(self) -> None:
        super().__init__()
        self._lock: Any = _thread.RLock()
        self._leader: _Sleeper | None = None
        self._followers: dict[_Sleeper, None] = {}
        self._soon: deque[Callable[[], object]] = deque()
        self._logs: deque[Callable[[], object]] = deque()
        # Sockets that the leader may still poll. Their numbers must not be reused before it wakes.
        self._closing: list[_socket.socket] = []
        # A pair of sockets that wakes the leader.
        self._alarm: tuple[_socket.socket, ...] = ()
        self._has_changed = False

    @property
    def is_in_step(self) -> bool:
        """Whether the caller is a signal handler or finalizer that has interrupted a step."""
        return bool(self._lock._is_owned())

    def run(
        self, work: Coroutine[Any, Any, _T], is_interrupted: Callable[[], bool] | None = None
    ) -> _T:
        """Run `work` in this thread. An exception during a wait, like Ctrl-C, cancels it."""
        if self.is_inherited or self._lock._is_owned():
            work.close()
            raise self._unusable()
        sleeper = None
        try:
            while True:
                if self._logs and sleeper is not None:
                    with self._lock:
                        self._resume(sleeper)
                        self._settle()
                    self._write_logs()
                with self._lock:
                    try:
                        if sleeper is not None:
                            self._resume(sleeper)
                            self._read_all(sleeper)
                        waiters, end_by = work.send(None)
                    except StopIteration as done:
                        self._settle()
                        return done.value  # type: ignore[no-any-return]
                    except PlumtreeError:
                        raise
                    except BaseException:
                        self._reset()
                        raise
                    sleeper = _Sleeper(waiters)
                    timeout_s = self._suspend(sleeper, end_by)
                if is_interrupted is not None and is_interrupted():
                    raise Interrupted
                sleeper.sleep(timeout_s)
                if self.is_inherited:  # greenlets survive a fork
                    raise self._unusable()
        except BaseException:
            if not self.is_inherited:
                with self._lock:
                    if sleeper is not None:
                        self._resume(sleeper)
                    work.close()
                    self._settle()
            raise
        finally:
            if self._soon:
                self.call_soon(_do_nothing)
            self._write_logs()

    def _unusable(self) -> LocalProtocolError:
        if self.is_inherited:
            return LocalProtocolError("cannot use the parent's connection after fork()")
        return LocalProtocolError(
            "a signal handler cannot wait here: it has interrupted the client"
        )

    def _suspend(self, sleeper: _Sleeper, end_by: float) -> float:
        """Make the caller the leader or a follower. Return how long it may sleep."""
        leader = self._leader
        if leader is None:
            if not self._alarm:
                self._alarm = _socket.socketpair()
                for each in self._alarm:
                    each.setblocking(False)
            sleeper.poll, sleeper.alarm = select.poll(), self._alarm[1]
        else:
            sleeper.lock = _thread.allocate_lock()
            sleeper.lock.acquire()
            self._followers[sleeper] = None
        sleeper.waiters.add(sleeper)
        self._settle(will_lead=leader is None)
        longest_s = _IDLE_S
        if sleeper.poll is not None:
            self._leader = sleeper
            sleeper.poll.register(self._alarm[0].fileno(), select.POLLIN)
            for link, connection in self.sockets.items():
                events = select.POLLIN | select.POLLOUT if link.outgoing else select.POLLIN
                sleeper.poll.register(connection.fileno(), events)
        elif leader is not None and leader.thread == sleeper.thread:
            longest_s = _HANDLER_S
        elif end_by < math.inf:
            longest_s = min(_IDLE_S, _FOLLOWER_S * len(self._followers))
        # Logs are written between two waits, because their handlers may need the leader.
        return 0.0 if self._logs else max(0.0, min(longest_s, end_by - time.monotonic()))

    def _resume(self, sleeper: _Sleeper) -> None:
        sleeper.waiters.discard(sleeper)
        self._followers.pop(sleeper, None)
        if self._leader is sleeper:
            self._leader = None

    def _read_all(self, sleeper: _Sleeper) -> None:
        # Only the next leader may take a wakeup that is meant for it.
        if self._leader is None and self._alarm and self._alarm[0].fileno() in sleeper.ready:
            with contextlib.suppress(BlockingIOError):
                self._alarm[0].recv(4096)
        if sleeper.ready or not sleeper.is_woken:
            for link in tuple(self.sockets):
                self.read(link)

    def _settle(self, *, will_lead: bool = False) -> None:
        """End a step: send its output, and see that a leader polls for the callers that wait."""
        try:
            while self._soon:
                self._soon.popleft()()
            for link in tuple(self.sockets):
                if link.outgoing:
                    self.flush(link)
                    self._has_changed |= bool(link.outgoing)
        except BaseException:
            self._reset()
            raise
        if self._leader is None:
            if not self.sockets and not will_lead:
                self._closing += self._alarm
                self._alarm = ()
            while self._closing:
                self._closing.pop().close()
            if self._followers and not will_lead:
                next(iter(self._followers))()
        elif self._has_changed:
            self._leader()
        self._has_changed = False

    def _reset(self) -> None:
        """Close all links. An exception from a signal handler may have left them in any state."""
        for link in tuple(self.sockets):
            link.close("the client was interrupted", is_exact=False)

    def _write_logs(self) -> None:
        while self._logs:
            try:
                write = self._logs.popleft()
            except IndexError:  # another thread was faster
                return
            write()

    def wake_all(self) -> None:
        """Make all waiting callers check their `is_interrupted`."""

        def wake() -> None:
            self._has_changed = True
            for each in tuple(self._followers):
                each()

        self.call_soon(wake)

    def now(self) -> float:
        """See `Driver`."""
        return time.monotonic()

    @types.coroutine
    def wait(self, waiters: Waiters, end_by: float) -> Generator[Any, None, None]:
        """See `Driver`."""
        yield waiters, end_by

    def execute(self, start: Callable[[], Coroutine[Any, Any, None]]) -> Awaitable[None]:
        """See `Driver`. It blocks until the coroutine is done."""
        from plumtree_quic.api.message import AlreadyDone

        async def work() -> None:
            await start()

        self.run(work())
        return AlreadyDone()

    def call_soon(self, function: Callable[[], object]) -> None:
        """See `Driver`. The function runs at once, unless the caller has interrupted a step."""
        if self.is_inherited:
            return
        self._soon.append(function)
        if not self.is_in_step:
            with self._lock:
                self._settle()

    def log(self, write: Callable[[], object]) -> None:
        """See `Driver`."""
        self._logs.append(write)

    def flush_soon(self, link: Link) -> None:
        """See `Driver`. Every step ends with a flush."""

    def connect(self, link: Link) -> None:
        """See `Driver`."""
        self._has_changed = True
        super().connect(link)

    def disconnect(self, link: Link) -> None:
        """See `Driver`."""
        self._has_changed = True
        with contextlib.suppress(OSError):
            self.sockets[link].shutdown(_socket.SHUT_RDWR)
        self._closing.append(self.sockets.pop(link))

    def _all_sockets(self) -> list[_socket.socket]:
        return [*self.sockets.values(), *self._alarm, *self._closing]


def _do_nothing() -> None:
    pass
