"""Lets a signal stop the program while a user function is running.

Python runs a signal handler on top of whichever code the main thread is executing, so its exception
can come out of a subscriber or handler, whose exceptions are otherwise contained.
"""

import dis
import inspect
import signal
import sys
import threading
import traceback
from functools import partial
from types import CodeType, FrameType, TracebackType

_LOOP_FRAMES = ("BaseEventLoop._run_once", "uvloop.loop.Loop.run_forever")


def forward_signal(error: BaseException) -> bool:
    """If a signal caused `error`, raise it from the event loop's next iteration, and return True.

    From there it stops the loop just as it would have done between two calls.
    """
    if isinstance(error, BaseExceptionGroup):  # anyio's task groups wrap every exception
        return any(map(forward_signal, error.exceptions))
    asyncio = sys.modules.get("asyncio")  # a blocking client loads this module, but not asyncio
    if asyncio is None or (loop := asyncio._get_running_loop()) is None:
        return False
    frames = [frame for frame, _ in traceback.walk_tb(error.__traceback__)]
    if not _is_from_signal(error, frames):
        return False
    # In a child task, it has stopped the loop already. A second stop would abort the shutdown.
    if _has_ended_a_task(error.__traceback__):
        return True
    if (future := _find_future(error, frames, asyncio.Future)) is not None:
        return isinstance(future, asyncio.Task)  # any other future has it from an executor
    loop.call_soon(_raise, error)
    return True


def _raise(error: BaseException) -> None:
    raise error


def _has_ended_a_task(entry: TracebackType | None) -> bool:
    """Return whether a traceback shows that its exception comes from a task, which may be gone."""
    while entry is not None and entry.tb_next is not None:
        code = entry.tb_frame.f_code
        if code.co_qualname in _LOOP_FRAMES:  # `gather` and TaskGroup keep the whole traceback
            return True
        # A coroutine runs another by `await`. If it seems to call one, it called `Task.result`.
        shared_flags = code.co_flags & entry.tb_next.tb_frame.f_code.co_flags
        is_call = "CALL" in dis.opname[code.co_code[entry.tb_lasti]]
        if is_call and shared_flags & inspect.CO_COROUTINE:
            return True
        entry = entry.tb_next
    return False


def _find_future(error: BaseException, frames: list[FrameType], future_type: type) -> object:
    """Return the future from which the call got `error`, or None."""
    for value in [value for frame in frames for value in frame.f_locals.values()]:
        # `isinstance` would evaluate lazy proxies, and `exception()` would silence other errors.
        if issubclass(type(value), future_type) and value._exception is error:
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
    """Recognize a handler by its arguments, which include the frame that it has interrupted.

    That it is installed proves little: it can uninstall itself, or be called as a plain function.
    """
    is_installed = any(frame.f_code is _code_of(signal.getsignal(each)) for each in signal.Signals)
    names, varargs, _, variables = inspect.getargvalues(frame)
    arguments = [variables.get(name) for name in names]
    if varargs and type(variables.get(varargs)) is tuple:
        arguments += variables[varargs]
    if any(type(each) is FrameType and each in frames for each in arguments):
        has_signum = any(type(each) is int and 0 < each < signal.NSIG for each in arguments)
        return is_installed or has_signum
    # It may have overwritten or deleted that argument, which is never the first.
    return is_installed and any(
        each.opname in ("STORE_FAST", "DELETE_FAST") and each.argval in (*names[1:], varargs)
        for each in dis.get_instructions(frame.f_code)
    )


def _code_of(handler: object) -> CodeType | None:
    if isinstance(handler, partial):
        return _code_of(handler.func)
    return getattr(handler, "__code__", None) or getattr(type(handler).__call__, "__code__", None)
