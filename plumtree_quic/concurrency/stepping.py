"""Awaits a call of a user function in its own context, and detects when it blocks the event loop.

A task for each call would do the former, but costs two iterations of the loop per message.
"""

import asyncio
import time
from collections.abc import Awaitable, Callable, Generator
from contextvars import Context
from types import CoroutineType
from typing import Any, cast

import attrs

from plumtree_quic.concurrency.user_code import Outcome, call, current_call

BLOCKED_S = 0.5
"""A shorter step may be that of a machine with too little CPU."""


@attrs.frozen
class Steps:
    """Awaits `work` in `context`, which is from `isolate`. The result is the outcome of `work`.

    blocked: gets the duration of each step, from one `await` to the next, that took too long.
    """

    _work: Awaitable[object]
    _context: Context
    _blocked: Callable[[float], None]

    def __await__(self) -> Generator[Any, Any, Outcome]:
        steps = self._work if isinstance(self._work, CoroutineType) else _await(self._work)
        run, this = self._context.run, self._context[current_call]
        assert this is not None
        this.task_id = id(asyncio.current_task())
        error: BaseException | None = None
        while True:
            began_at = time.monotonic()
            try:
                waits_for = run(steps.send, None) if error is None else run(steps.throw, error)
            except StopIteration as end:
                return end.value, None
            except BaseException as raised:
                return None, raised
            finally:
                took_s = time.monotonic() - began_at
                if took_s > BLOCKED_S:
                    self._blocked(took_s)
            error = None
            try:
                yield waits_for
            except GeneratorExit:
                run(steps.close)
                raise
            except BaseException as thrown:
                error = thrown


async def call_async(
    context: Context, blocked: Callable[[float], None], function: Callable[..., Any], *args: object
) -> Outcome:
    """Call `function` on the loop, and await its result with `Steps`."""
    work, error = call(context, function, *args)
    if error is not None:
        return None, error
    return await Steps(cast("Awaitable[object]", work), context, blocked)


async def _await(work: Awaitable[object]) -> object:
    return await work
