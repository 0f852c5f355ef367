"""Prepares one process to stand in for many: a virtual clock, and separate caches for each node.

This module must not import plumtree_quic, which binds the clocks and `lru_cache` on import.
"""

import asyncio
import functools
import gc
import os
import resource
import sys
from collections.abc import Callable
from contextvars import ContextVar
from typing import Any, NoReturn

from benchmarks.counts import Clock

# The virtual duration of a loop iteration, and so the one-way latency between two nodes.
ITERATION_S = 0.0005
# Collecting as often as a single node's process does would rescan every node's objects.
GC_THRESHOLD = 100_000

_lru_cache = functools.lru_cache
_caches: ContextVar[dict[Callable[..., Any], Callable[..., Any]]] = ContextVar("caches")


class SteppingClock(Clock):
    """A virtual clock that also advances while the loop is busy, so that no RTT is zero."""

    def select(self, timeout: float | None = None) -> list:
        ready = super().select(timeout)
        self.now += ITERATION_S
        return ready


clock = SteppingClock()


def use_new_caches() -> None:
    """Give empty caches to the current context, and to the tasks and callbacks that it starts."""
    _caches.set({})


def lru_cache_per_node(maxsize: Any = 128, typed: bool = False) -> Any:
    """Like `functools.lru_cache`, but plumtree_quic's functions get one cache per node.

    Unbounded caches (`functools.cache`) stay shared. They hold nothing that depends on a peer.
    """
    if callable(maxsize):
        return lru_cache_per_node()(maxsize)
    add_cache = _lru_cache(maxsize, typed)

    def decorate(function: Callable[..., Any]) -> Callable[..., Any]:
        module = getattr(function, "__module__", None) or ""
        if maxsize is None or not module.startswith("plumtree_quic."):
            return add_cache(function)

        @functools.wraps(function)
        def call(*args: Any, **kwargs: Any) -> Any:
            caches = _caches.get()
            if function not in caches:
                caches[function] = add_cache(function)
            return caches[function](*args, **kwargs)

        return call

    return decorate


def prepare() -> asyncio.AbstractEventLoop:
    """Patch this process, and return the event loop for the nodes."""
    if "plumtree_quic" in sys.modules:
        raise RuntimeError("plumtree_quic is already imported, so the nodes would share caches")
    clock.install()
    functools.lru_cache = lru_cache_per_node
    use_new_caches()
    gc.set_threshold(GC_THRESHOLD)
    _, max_files = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (max_files, max_files))
    return asyncio.SelectorEventLoop(clock)


def peak_memory_bytes() -> int:
    """Return the peak resident memory of this process (Linux only)."""
    return resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * 1024


def exit_now(status: int) -> NoReturn:
    """Exit without stopping the nodes or freeing their objects, which would take minutes."""
    sys.stdout.flush()
    sys.stderr.flush()
    os._exit(status)
