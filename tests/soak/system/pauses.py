"""Freezes one process of a run, as SIGSTOP or a paused virtual machine does.

All processes share an event loop, so a context variable says to which one a callback belongs. The
callbacks of a paused process, including its application's, wait until it resumes. So do its
incoming packets.
"""

import asyncio
import contextlib
from contextvars import ContextVar, copy_context
from functools import partial
from types import SimpleNamespace
from unittest import mock

from plumtree_quic.driver.driver import make_driver
from plumtree_quic.testing.sim_transport import HANDSHAKE_TIMEOUT_S, Clock, _Process
from tests.rigs import inside

_owner = ContextVar("owner", default=None)


@contextlib.contextmanager
def owned_by(process):
    """Attribute the current task, and whatever it schedules, to a process."""
    token = _owner.set(process)
    try:
        yield
    finally:
        _owner.reset(token)


def _clock_of_current_owner(loop):
    context = copy_context()
    return Clock(
        SimpleNamespace(
            time=loop.time,
            create_future=loop.create_future,
            call_at=partial(loop.call_at, context=context),
            call_soon=partial(loop.call_soon, context=context),
            call_soon_threadsafe=partial(loop.call_soon_threadsafe, context=context),
        )
    )


class Pauses:
    """Pauses processes. Enter `installed` before the first node starts."""

    def __init__(self):
        self._loop = asyncio.get_running_loop()
        self._owners = {}  # by simulated process
        self._resumes_at = {}
        self._waiting = {}  # the handles that came due during each pause

    def is_paused(self, process):
        return process in self._resumes_at

    async def pause(self, process, duration_s):
        self._resumes_at[process] = self._loop.time() + duration_s
        self._waiting[process] = []
        try:
            await asyncio.sleep(duration_s)
        finally:
            self.resume(process)

    def resume(self, process):
        if self._resumes_at.pop(process, None) is not None:
            self._loop._ready.extend(self._waiting.pop(process))

    def add(self, process, node):
        """Make a node that has started pausable."""
        self._owners[inside.driver(node).endpoint.process] = process

    @contextlib.contextmanager
    def installed(self):
        world = self._loop.world
        world.clock = _clock_of_current_owner(self._loop)  # the network never pauses
        make_driver.set(partial(self._make_driver, make_driver.get()))
        with contextlib.ExitStack() as stack:
            for target, name, wrapper in (
                (asyncio.Handle, "_run", self._run),
                (_Process, "turn", self._turn),
                (_Process, "is_running", self._is_running),
                (_Process, "pause_remaining_s", self._pause_remaining_s),
                (type(world), "_complete_handshake", self._complete_handshake),
            ):
                method = _as_method(wrapper, getattr(target, name))
                stack.enter_context(mock.patch.object(target, name, method))
            yield

    def _make_driver(self, make, *arguments, **settings):
        with mock.patch.object(self._loop.world, "clock", _clock_of_current_owner(self._loop)):
            return make(*arguments, **settings)

    def _run(self, run, handle):
        waiting = self._waiting.get(handle._context.get(_owner))
        if waiting is None:
            run(handle)
        else:
            waiting.append(handle)

    def _turn(self, turn, simulated):
        process = self._owners.get(simulated)
        with owned_by(process):
            if self.is_paused(process):
                self._loop.call_soon(turn, simulated)
            else:
                turn(simulated)

    def _is_running(self, is_running, simulated):
        return is_running(simulated) and not self.is_paused(self._owners.get(simulated))

    def _pause_remaining_s(self, _, simulated):
        resumes_at = self._resumes_at.get(self._owners.get(simulated))
        return 0.0 if resumes_at is None else max(resumes_at - self._loop.time(), 0.001)

    def _complete_handshake(self, complete, world, dialer, listener, link, path):
        if dialer.pause_remaining_s() or listener.pause_remaining_s():
            world.clock.after(HANDSHAKE_TIMEOUT_S, world._fail_dial, dialer, link)
        else:
            complete(world, dialer, listener, link, path)


def _as_method(wrapper, original):
    return lambda *arguments: wrapper(original, *arguments)
