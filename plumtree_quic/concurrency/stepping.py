"""Drives a user coroutine in its own `contextvars` context, and detects when it blocks the loop.

Creating a task per call would also isolate the context, but costs two loop iterations per message.
"""

import asyncio
import time
from collections.abc import Awaitable, Callable, Generator
from contextvars import Context
from types import CoroutineType
from typing import Any, cast

import attrs

from plumtree_quic.concurrency.user_code import CallOutcome, call, check_signal, current_call

BLOCKING_THRESHOLD_S = 0.5
"""A step that takes longer counts as blocking the loop. A shorter one may be CPU contention."""


@attrs.define(eq=False, repr=False)
class Stepper:
    """Awaits `awaitable` in a context from `user_code.isolate`, and returns (result, exception).

    `on_blocked` is called with the duration of each step (from one `await` to the next) that
    exceeds BLOCKING_THRESHOLD_S. `task` is the awaiting task, if the caller has it at hand.
    With `returns_signals`, the caller gets a signal's own exception, and must stop the program.
    """

    _awaitable: Awaitable[object]
    _context: Context
    _on_blocked: Callable[[float], None]
    _task: asyncio.Future[Any] | None = None
    _returns_signals: bool = False

    def __await__(self) -> Generator[Any, Any, CallOutcome]:
        awaitable = self._awaitable
        coro = awaitable if type(awaitable) is CoroutineType else _await(awaitable)
        run = self._context.run
        user_call = self._context[current_call]
        assert user_call is not None
        user_call.task_id = id(self._task or asyncio.current_task())
        error: BaseException | None = None
        while True:
            started_at = time.monotonic()
            try:
                yielded = run(coro.send, None) if error is None else run(coro.throw, error)
            except StopIteration as stop:
                return stop.value, None
            except BaseException as raised:
                return None, raised if self._returns_signals else check_signal(raised)
            finally:
                error = None  # its traceback may now refer to this frame; see user_code.py
                elapsed_s = time.monotonic() - started_at
                if elapsed_s > BLOCKING_THRESHOLD_S:
                    self._on_blocked(elapsed_s)
            try:
                yield yielded
            except GeneratorExit:
                run(coro.close)
                raise
            except BaseException as thrown:
                error = thrown


async def call_async(
    context: Context,
    on_blocked: Callable[[float], None],
    function: Callable[..., Any],
    *args: object,
) -> CallOutcome:
    """Call `function` on the event loop, and await its result. Signals are returned too."""
    awaitable, error = call(context, function, *args)
    if error is not None:
        return None, error
    return await Stepper(
        cast("Awaitable[object]", awaitable), context, on_blocked, returns_signals=True
    )


async def _await(awaitable: Awaitable[object]) -> object:
    return await awaitable
