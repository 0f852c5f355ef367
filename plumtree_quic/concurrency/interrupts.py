"""Lets a signal stop the program while a user function is running.

Python runs a signal handler on top of whichever code the main thread is executing, so its exception
can come out of a subscriber or handler, whose exceptions are otherwise contained.
"""

import asyncio
import inspect
import signal
import threading
import traceback
from functools import partial
from types import CodeType, FrameType

_LOOP_FRAMES = ("BaseEventLoop._run_once", "uvloop.loop.Loop.run_forever")


def forward_signal(error: BaseException) -> bool:
    """If a signal caused `error`, raise it from the event loop's next iteration, and return True.

    From there it stops the loop just as it would have done between two calls.
    """
    if isinstance(error, BaseExceptionGroup):  # anyio's task groups wrap every exception
        return any(map(forward_signal, error.exceptions))
    frames = [frame for frame, _ in traceback.walk_tb(error.__traceback__)]
    if not _is_from_signal(error, frames):
        return False
    # In a child task, it has stopped the loop already. A second stop would abort the shutdown.
    if (future := _find_future(error, frames)) is not None:
        return isinstance(future, asyncio.Task)  # any other future has it from an executor
    # A TaskGroup does not keep its child, but the traceback then includes the loop's own frames.
    if not any(frame.f_code.co_qualname in _LOOP_FRAMES for frame in frames):
        asyncio.get_running_loop().call_soon(_raise, error)
    return True


def _raise(error: BaseException) -> None:
    raise error


def _find_future(error: BaseException, frames: list[FrameType]) -> object:
    """Return the future from which the call got `error`, or None."""
    for value in [value for frame in frames for value in frame.f_locals.values()]:
        # `isinstance` would evaluate lazy proxies, and `exception()` would silence other errors.
        if issubclass(type(value), asyncio.Future) and value._exception is error:
            return value
    return None


def _is_from_signal(error: BaseException, frames: list[FrameType]) -> bool:
    # A thread pool's result can be ready before it is awaited, which leaves no future to find.
    is_from_pool = any(frame.f_code.co_qualname == "_WorkItem.run" for frame in frames)
    if is_from_pool or threading.current_thread() is not threading.main_thread():
        return False
    if isinstance(error, SystemExit):
        return any(_is_signal_handler(frame, frames) for frame in frames[1:])
    return isinstance(error, KeyboardInterrupt)


def _is_signal_handler(frame: FrameType, frames: list[FrameType]) -> bool:
    """Recognize a handler by two of three signs, because each can be missing or misleading.

    It can uninstall itself, overwrite or delete an argument, or be called as a plain function.
    """
    is_installed = any(frame.f_code is _code_of(signal.getsignal(each)) for each in signal.Signals)
    names, varargs, _, variables = inspect.getargvalues(frame)
    if any(name not in variables for name in (*names, varargs) if name):  # `del signum, frame`
        return is_installed
    arguments = [variables[name] for name in names]
    if varargs and type(variables[varargs]) is tuple:
        arguments += variables[varargs]
    has_frame = any(type(each) is FrameType and each in frames for each in arguments)
    has_signum = any(type(each) is int and 0 < each < signal.NSIG for each in arguments)
    return is_installed + has_frame + has_signum >= 2


def _code_of(handler: object) -> CodeType | None:
    if isinstance(handler, partial):
        return _code_of(handler.func)
    return getattr(handler, "__code__", None) or getattr(type(handler).__call__, "__code__", None)
