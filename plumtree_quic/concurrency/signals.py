"""Gives a forked child its own signal handling, without losing a signal around the fork.

A child inherits the event loop's handlers, which do nothing, and its wakeup descriptor, which
passes each signal on to the parent's loop. Python also discards the signals that a child catches
before its fork hooks run. So the forking thread blocks the signals that have a handler, and the
child unblocks them once it has replaced the loop's handlers. fork.py registers the hooks.
"""

import _signal  # type: ignore[import-not-found]
import contextlib
import os
import signal
from collections.abc import Iterator
from functools import partial
from typing import Any

_LOOP_PACKAGES = ("asyncio", "uvloop")

# While this library owns the main thread's event loop, the handlers from before that loop.
_handlers_for_children: dict[int, Any] = {}
# The signals that were blocked for the latest fork. `fork.setup_lock` guards it.
_blocked: set[int] = set()


@contextlib.contextmanager
def restored_in_children() -> Iterator[None]:
    """Enclose `asyncio.run`, so that children get the current handlers instead of the loop's."""
    _handlers_for_children.update(_handlers())
    try:
        yield
    finally:
        _handlers_for_children.clear()


def _handlers() -> dict[int, Any]:
    return {signum: signal.getsignal(signum) for signum in signal.valid_signals()}


def _belongs_to_loop(handler: object) -> bool:
    module = getattr(getattr(handler, "func", handler), "__module__", None)
    return str(module).partition(".")[0] in _LOOP_PACKAGES


def block() -> None:
    """Before a fork, block the signals that have a handler in this thread."""
    _blocked.clear()
    _blocked.update(
        {signum for signum, handler in _handlers().items() if callable(handler)}
        - signal.pthread_sigmask(signal.SIG_BLOCK, ())
    )
    signal.pthread_sigmask(signal.SIG_BLOCK, _blocked)


# Not a Python function, which a signal handler could interrupt before it has unblocked anything.
unblock = partial(_signal.pthread_sigmask, signal.SIG_UNBLOCK, _blocked)
"""After a fork, undo `block`."""


def restore_in_child() -> None:
    """Replace the loop's handlers, and then deliver the signals that have arrived so far."""
    if _handlers_for_children:
        signal.set_wakeup_fd(-1)
        for signum, handler in _handlers().items():
            if _belongs_to_loop(handler):
                previous = _handlers_for_children[signum]
                signal.signal(signum, signal.SIG_DFL if previous is None else previous)
        _handlers_for_children.clear()
    with exit_if_interrupted():
        unblock()


@contextlib.contextmanager
def exit_if_interrupted() -> Iterator[None]:
    """End the child if a signal handler asks for it. Python ignores what a fork hook raises."""
    try:
        yield
    except SystemExit as request:
        os._exit(request.code if isinstance(request.code, int) else int(request.code is not None))
    except KeyboardInterrupt:
        signal.signal(signal.SIGINT, signal.SIG_DFL)
        signal.raise_signal(signal.SIGINT)
