"""Runs a coroutine on an event loop whose clock jumps to the next timer instead of waiting."""

import asyncio
import contextvars
import selectors
from functools import partial

from plumtree_quic.driver.driver import Driver, make_driver

# The date at which `run_in_virtual_time` starts in this project's tests (June 2025).
START_TIME = 1_750_000_000.0


class _Selector(selectors.DefaultSelector):
    now = 1_000.0

    def select(self, timeout=None):
        ready = super().select(0)
        if not ready and timeout is None:
            raise AssertionError("deadlock: all tasks are waiting, and no timer is set")
        if not ready:
            self.now += timeout
        return ready


class _Loop(asyncio.SelectorEventLoop):
    def __init__(self):
        self._clock = _Selector()
        super().__init__(self._clock)

    def time(self):
        return self._clock.now


def run(coroutine):
    """Like `asyncio.run`. `coroutine` must not use threads or sockets."""
    context = contextvars.copy_context()
    # With any factory but the default one, a node starts without a thread.
    context.run(make_driver.set, partial(Driver))
    with asyncio.Runner(loop_factory=_Loop) as runner:
        return runner.run(coroutine, context=context)
