"""Functions in threads, of which a loop in virtual time hears in the same order each time."""

import asyncio
import threading
from collections.abc import Callable
from queue import Empty, SimpleQueue
from typing import Any, TypeVar

import attrs

_T = TypeVar("_T")

# The real time that a thread may take before the loop goes on without it. After that, the order of
# what both do is that of the machine.
PATIENCE_S = 1.0
# The real time after which a function in a thread counts as stuck.
THREAD_S = 60.0


@attrs.define(eq=False)
class Work:
    """A function in a thread.

    said: its name. awaited: the tasks of the loop that it waits for. has_ended: it has returned.
    is_slow: the loop does not wait for it while there is something else to do.
    """

    said: str
    awaited: set[asyncio.Task[Any]] = attrs.field(factory=set)
    has_ended: bool = False
    is_slow: bool = False


@attrs.frozen
class _Call:
    """What a thread wants the loop to call. is_result: the work of the thread is over."""

    handle: asyncio.Handle
    work: Work | None
    is_result: bool


class Here(threading.local):
    """What this thread works on, and for which loop."""

    loop: asyncio.AbstractEventLoop | None = None
    work: Work | None = None


here = Here()


@attrs.define(eq=False)
class Works:
    """The threads of one loop.

    Attributes:
        waits: whether the loop waits in `take`.
    """

    waits: bool = False
    # In the order in which they began.
    _works: dict[Work, None] = attrs.field(factory=dict)
    _calls: "SimpleQueue[_Call]" = attrs.field(factory=SimpleQueue)
    # No function begins before the loop knows its future.
    _beginning: threading.RLock = attrs.field(factory=threading.RLock)

    def begin(self, work: Work, submit: Callable[[], "asyncio.Future[_T]"]) -> "asyncio.Future[_T]":
        """Let `submit` give the work to a thread, which calls `run`."""
        with self._beginning:
            future = submit()
            self._works[work] = None
        # Nobody waits for a function whose caller was cancelled.
        future.add_done_callback(lambda _: self._works.pop(work, None))
        return future

    def run(
        self, loop: asyncio.AbstractEventLoop, work: Work, func: Callable[..., _T], *args: Any
    ) -> _T:
        """Call the function, in its thread."""
        with self._beginning:
            here.loop, here.work = loop, work
        try:
            return func(*args)
        finally:
            # The next thing that this thread does is to tell the loop its result.
            here.loop, work.has_ended = None, True

    def note(self, handle: asyncio.Handle) -> None:
        """A thread wants the loop to call this."""
        work = here.work
        self._calls.put(_Call(handle, work, is_result=work is not None and work.has_ended))

    def busy(self) -> list[Work]:
        """Return what works now, without what waits for the loop."""
        return [each for each in self._works if not each.awaited]

    def take(self, *, is_idle: bool) -> list[asyncio.Handle]:
        """Wait until each thread that works has told the loop something, and return all of that.

        is_idle: the loop has nothing else to do, so also wait for slow ones.
        """
        order = {work: number for number, work in enumerate(self._works)}
        awaited: set[Work | None] = {each for each in self.busy() if not each.is_slow}
        calls: list[_Call] = []
        self.waits = True
        try:
            while awaited and (call := self._next(PATIENCE_S)):
                calls.append(call)
                awaited.discard(call.work)
            for each in awaited:
                if each is not None:
                    each.is_slow = True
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
