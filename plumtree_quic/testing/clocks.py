"""Makes the standard library's clocks follow the virtual-time loop of the calling thread.

time-machine intercepts the wall clock in C, wherever it is read from. It leaves the monotonic
clocks and `sleep` alone, so those are replaced in the `time` module.
"""

import asyncio
import contextlib
import threading
import time
from collections.abc import Callable, Iterator
from typing import TYPE_CHECKING

from plumtree_quic.errors import ConfigError
from plumtree_quic.system import install_hint, use_real_clock
from plumtree_quic.testing.executor_jobs import thread_state

if TYPE_CHECKING:
    from plumtree_quic.testing.virtual_time import VirtualLoop

# Tests can run in several threads at once. The first patches the clocks, and the last undoes it.
_lock = threading.Lock()
_loops: "set[VirtualLoop]" = set()
_patches = contextlib.ExitStack()


@contextlib.contextmanager
def virtual_clocks(loop: "VirtualLoop") -> Iterator[None]:
    """Use the loop's clock in this thread and its executor jobs. Raises ConfigError."""
    with _lock:
        if not _loops:
            _patches.enter_context(_patch_clocks())
        _loops.add(loop)
    thread_state.loop = loop
    try:
        yield
    finally:
        thread_state.loop = None
        with _lock:
            _loops.remove(loop)
            if not _loops:
                _patches.close()


@contextlib.contextmanager
def _patch_clocks() -> Iterator[None]:
    try:
        import time_machine
    except ImportError:
        raise ConfigError(f"virtual time needs time-machine: {install_hint('testing')}")
    real = time_machine.escape_hatch
    replacements = {
        "monotonic": _per_thread(time.monotonic, lambda loop: loop.now),
        "monotonic_ns": _per_thread(time.monotonic_ns, lambda loop: int(loop.now * 1e9)),
        "perf_counter": _per_thread(time.perf_counter, lambda loop: loop.now),
        "perf_counter_ns": _per_thread(time.perf_counter_ns, lambda loop: int(loop.now * 1e9)),
        "sleep": _virtual_sleep(time.sleep),
    }
    originals = {name: getattr(time, name) for name in replacements}
    wall_ns = _per_thread(real.time.time_ns, lambda loop: int(loop.wall_time() * 1e9))
    with time_machine.travel(time.time()) as traveller:
        # Every wall clock reads this method. `shift` would move all threads to one test's time.
        traveller.time_ns = wall_ns  # type: ignore[method-assign]
        use_real_clock(real.datetime.datetime.now)
        vars(time).update(replacements)
        try:
            yield
        finally:
            vars(time).update(originals)
            use_real_clock(None)


def _per_thread[T](real: Callable[[], T], virtual: "Callable[[VirtualLoop], T]") -> Callable[[], T]:
    # A module that is first imported during one test can keep the result, and call it in another.
    return lambda: real() if (loop := thread_state.loop) is None else virtual(loop)


def _virtual_sleep(real_sleep: Callable[[float], None]) -> Callable[[float], None]:
    def sleep(seconds: float) -> None:
        if thread_state.loop is None:
            real_sleep(seconds)
        elif thread_state.job is None:
            real_sleep(min(seconds, 0))  # raises for an invalid duration
            thread_state.loop.now += seconds
        else:
            asyncio.run_coroutine_threadsafe(asyncio.sleep(seconds), thread_state.loop).result()

    return sleep
