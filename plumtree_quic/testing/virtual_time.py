"""`run_in_virtual_time`: runs a test on an event loop whose clock jumps instead of waiting."""

import asyncio
import contextlib
import inspect
import random
import selectors
import threading
import time
from collections.abc import Callable, Coroutine, Iterator, Sequence
from concurrent.futures import Executor
from contextvars import Context
from functools import partial
from math import inf
from typing import Any, NoReturn, TypeVar

from plumtree_quic.concurrency.loop_thread import running_loop
from plumtree_quic.concurrency.user_code import name_of
from plumtree_quic.config.arguments import check_timeout, refuse
from plumtree_quic.driver.driver import make_driver
from plumtree_quic.errors import LocalProtocolError, TimedOut
from plumtree_quic.sim.faults import Weather
from plumtree_quic.testing.sim_transport import World
from plumtree_quic.testing.threads import THREAD_S, Work, Works, here

_T = TypeVar("_T")

# A turn of the loop takes this long, so that time also passes for a test that polls.
TURN_S = 1e-5
# A test that polls for so many turns waits for something that never comes.
TURNS_MAX = 1_000_000
# A test that was cancelled has so much virtual time to end its nodes.
END_WITHIN_S = 60.0
# That of a quiet local network.
WEATHER = Weather(latency_s=(0.0002, 0.0008), jitter_s=0.0001)
# What a clock that jumps would break.
_REFUSED = (
    "add_reader",
    "connect_read_pipe",
    "connect_write_pipe",
    "create_connection",
    "create_datagram_endpoint",
    "create_server",
    "create_unix_connection",
    "create_unix_server",
    "sock_accept",
    "sock_connect",
    "sock_recv",
    "sock_recvfrom",
    "subprocess_exec",
    "subprocess_shell",
)


class _Selector(selectors.DefaultSelector):
    """Waits for threads alone. Instead of any other wait, the clock jumps."""

    loop: "VirtualLoop"

    def select(self, timeout: float | None = None) -> list[tuple[selectors.SelectorKey, int]]:
        loop, ready = self.loop, super().select(0)
        is_idle = timeout != 0 and not ready
        if loop.hear_threads(is_idle=is_idle) or ready:
            return ready
        if is_idle and (busy := loop.works.busy()):
            said = ", ".join(each.said for each in busy)
            loop.give_up(f"{said} has not returned from its thread for {THREAD_S:g} real seconds")
        else:
            loop.pass_time(timeout)
        return ready


class VirtualLoop(asyncio.SelectorEventLoop):
    """An event loop with a clock of its own.

    Functions in threads take no virtual time: the clock stands still until they return, or until
    they wait for the loop.

    Attributes:
        now: the monotonic time.
        works: its threads.
        world: the simulated network of the nodes on this loop.
        main: the test.
        reason: why the test was cancelled; "" if it was not.
    """

    world: World
    main: asyncio.Task[Any] | None = None

    def __init__(self, timeout_s: float) -> None:
        self.now = 1_000.0
        self.reason = ""
        self._timeout_s = timeout_s
        self._ends_at = self.now + timeout_s
        self._turns = 0
        self.works = Works()
        self._thread = threading.get_ident()
        # The thread that has called the function which runs now.
        self._asking: Work | None = None
        selector = _Selector()
        selector.loop = self
        super().__init__(selector)
        for name in _REFUSED:
            setattr(self, name, partial(_refuse_io, name))

    def time(self) -> float:
        """Return the virtual time."""
        return self.now

    def pass_time(self, timeout: float | None) -> None:
        """Let the time pass for which the loop would wait."""
        if timeout == 0:
            self._turns += 1
            self.now += TURN_S
            if self._turns > TURNS_MAX:
                self.give_up("it looks again and again for something that never comes")
            return
        self._turns = 0
        if timeout is None:
            self.give_up("it waits, and nothing is left that could happen")
        elif self.now + timeout > self._ends_at:
            self.give_up(f"it still waits after {self._timeout_s:g} s of virtual time")
        else:
            self.now += timeout

    def give_up(self, reason: str) -> None:
        """Cancel the test, so that its traceback shows where it waits."""
        if self.reason or self.main is None:
            raise TimedOut(f"the test does not end: {reason}")
        self.reason = f"the test does not end: {reason}"
        self._ends_at, self._turns = self.now + END_WITHIN_S, 0
        self.main.cancel()

    # --- threads --------------------------------------------------------------------------------

    def hear_threads(self, *, is_idle: bool) -> bool:
        """Take over what threads want the loop to call. Return whether there was something."""
        calls = self.works.take(is_idle=is_idle)
        self._ready.extend(calls)  # type: ignore[attr-defined]
        return bool(calls)

    def run_in_executor(  # type: ignore[override]
        self, executor: Executor | None, func: Callable[..., _T], *args: Any
    ) -> "asyncio.Future[_T]":
        """As asyncio's. The clock stands still meanwhile."""
        work = Work(_name_work(func, args))
        run = partial(self.works.run, self, work, func)
        return self.works.begin(work, partial(super().run_in_executor, executor, run, *args))

    async def shutdown_default_executor(self, *timeout: Any) -> None:
        """As asyncio's."""
        ending = asyncio.ensure_future(super().shutdown_default_executor(*timeout))
        await self.works.begin(Work("the default executor", is_slow=True), lambda: ending)

    def call_soon_threadsafe(  # type: ignore[override]
        self, callback: Callable[..., object], *args: Any, context: Context | None = None
    ) -> asyncio.Handle:
        """As asyncio's. The thread counts as waiting for the tasks that `callback` makes."""
        if threading.get_ident() == self._thread and not self.works.waits:
            return super().call_soon_threadsafe(callback, *args, context=context)
        if self.is_closed():
            raise RuntimeError("Event loop is closed")
        if here.work is not None:
            callback = partial(self._call_for, here.work, callback)
        handle = asyncio.Handle(callback, args, self, context)
        self.works.note(handle)
        return handle

    def _call_for(self, work: Work, callback: Callable[..., object], *args: Any) -> None:
        self._asking = work
        try:
            callback(*args)
        finally:
            self._asking = None

    def create_task(self, *args: Any, **named: Any) -> asyncio.Task[Any]:
        """As asyncio's."""
        task = super().create_task(*args, **named)
        if self._asking is not None:
            self._asking.awaited.add(task)
            task.add_done_callback(self._asking.awaited.discard)
        return task


def _name_work(func: Callable[..., object], args: Sequence[object]) -> str:
    """Name the function of the application that a thread is to call."""
    for each in (*getattr(func, "args", ()), *args):
        if inspect.isroutine(each):
            return name_of(each)
        if said := getattr(each, "said", ""):  # a subscriber of a node
            return str(said)
    return name_of(func)


def _refuse_io(name: str, *_: object, **__: object) -> NoReturn:
    raise LocalProtocolError(
        f"{name}: sockets and processes do not know the virtual time: use asyncio.run for this test"
    )


def run_in_virtual_time(
    main: Coroutine[Any, Any, _T], *, seed: int = 0, timeout: float | None = 7200.0
) -> _T:
    """Run a test as asyncio.run does, on an event loop whose clock jumps instead of waiting.

    The same seed gives the same run, but for the date, the epochs in ids, and what threads do at
    the same time. Each `Node` that starts in `main` has a simulated network, also those of
    `cluster`; a `BlockingNode` cannot join them. A node with `instance` still binds its port, and
    needs a `listen` of its own. Certificates and cluster names are not simulated.
    `time.monotonic()`, `time.time()` and `time.sleep()` use the virtual time; `datetime.now()`,
    names imported from `time` before, and a `threading.Thread` of yours do not. The loop does not
    wait for such a thread: use `asyncio.to_thread`. `def` subscribers and handlers run in threads
    as always; what they compute takes no virtual time.

    seed: for the network, the nodes and the module `random`.
    timeout: for how many virtual seconds the loop may wait in all; None: no limit, so a test with
    nodes may never end.

    Raises:
        TimedOut: `main` awaits something that never comes, or awaits for longer than `timeout`. The
            traceback shows where. Or a thread works for 60 real seconds, or the loop turns a
            million times without waiting.
        LocalProtocolError: an event loop runs already, or `main` opens a socket or a process with
            asyncio.
    """
    if not asyncio.iscoroutine(main):
        raise refuse("main", main, "a coroutine, like test() of an `async def test`")
    try:
        if running_loop() is not None:
            raise LocalProtocolError(
                "run_in_virtual_time makes an event loop, and one runs here already: call it from "
                "a `def`"
            )
        if not isinstance(seed, int):
            raise refuse("seed", seed, "a whole number")
        timeout_s = check_timeout(timeout)
    except BaseException:
        main.close()
        raise
    loop, before = VirtualLoop(inf if timeout_s is None else timeout_s), random.getstate()
    random.seed(seed)
    try:
        with _clocks_of(loop), asyncio.Runner(loop_factory=lambda: loop) as runner:
            return _run(runner, loop, main, seed)
    finally:
        random.setstate(before)


def _run(runner: asyncio.Runner, loop: VirtualLoop, main: Coroutine[Any, Any, _T], seed: int) -> _T:
    async def test() -> _T:
        loop.main, loop.world = asyncio.current_task(), World(seed, WEATHER)
        make_driver.set(loop.world.make_driver)
        try:
            return await main
        finally:
            loop.main = None

    try:
        result = runner.run(test())
    except (Exception, asyncio.CancelledError) as error:
        if loop.reason:
            raise TimedOut(loop.reason) from error
        raise
    if loop.reason:
        raise TimedOut(loop.reason)
    return result


@contextlib.contextmanager
def _clocks_of(loop: VirtualLoop) -> Iterator[None]:
    """Let the module `time` tell this thread the time of `loop`, and the threads that it starts."""
    # A whole second, so that rounding is the same in each run.
    ahead_s = int(time.time()) - loop.now
    sleep = time.sleep

    def clock(real: Callable[[], _T], virtual: Callable[[], _T]) -> Callable[[], _T]:
        return lambda: real() if here.loop is None else virtual()

    def sleep_virtually(seconds: float) -> None:
        if here.loop is None:
            sleep(seconds)
        elif here.work is None:
            sleep(min(seconds, 0))  # raises for what is no time
            loop.now += seconds
        else:
            asyncio.run_coroutine_threadsafe(asyncio.sleep(seconds), loop).result()

    clocks: dict[str, Any] = {
        "monotonic": clock(time.monotonic, loop.time),
        "monotonic_ns": clock(time.monotonic_ns, lambda: int(loop.now * 1e9)),
        "perf_counter": clock(time.perf_counter, loop.time),
        "time": clock(time.time, lambda: loop.now + ahead_s),
        "time_ns": clock(time.time_ns, lambda: int((loop.now + ahead_s) * 1e9)),
        "sleep": sleep_virtually,
    }
    before = {name: getattr(time, name) for name in clocks}
    here.loop = loop
    vars(time).update(clocks)
    try:
        yield
    finally:
        vars(time).update(before)
        here.loop = None
