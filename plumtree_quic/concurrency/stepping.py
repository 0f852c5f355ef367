"""Drives a user coroutine in its own `contextvars` context, and measures each of its steps.

Creating a task per call would also isolate the context, but costs two loop iterations per message.
"""

import asyncio
import inspect
import time
from collections.abc import Awaitable, Callable, Coroutine, Generator
from contextvars import Context
from types import CoroutineType
from typing import Any, cast

import attrs

from plumtree_quic.concurrency.step_budget import BUDGET_S, CARRY_OVER_S, StepBudget
from plumtree_quic.concurrency.user_code import CallOutcome, call, check_signal, current_call

BLOCKING_THRESHOLD_S = 0.5
"""A step that takes longer counts as blocking the loop. A shorter one may be CPU contention."""


@attrs.define(eq=False, repr=False)
class Stepper:
    """Awaits `awaitable` in a context from `user_code.isolate`, and returns (result, exception).

    `on_blocked` is called with the duration of each step (from one `await` to the next) that
    exceeds BLOCKING_THRESHOLD_S. `task` is the awaiting task, if the caller has it at hand.
    Each step waits for its turn in `budget`.
    With `returns_signals`, the caller gets a signal's own exception, and must stop the program.
    """

    _awaitable: Awaitable[object]
    _context: Context
    _on_blocked: Callable[[float], None]
    _budget: StepBudget
    _task: asyncio.Task[Any] | None = None
    _returns_signals: bool = False

    def __await__(self) -> Generator[Any, Any, CallOutcome]:
        awaitable = self._awaitable
        coro = awaitable if type(awaitable) is CoroutineType else _await(awaitable)
        run = self._context.run
        user_call = self._context[current_call]
        task = self._task or asyncio.current_task()
        assert user_call is not None
        assert task is not None
        user_call.task_id = task_id = id(task)
        budget = self._budget
        error: BaseException | None = None
        while True:
            if (budget.waiting or budget.spent_s > BUDGET_S) and budget.task_id != task_id:
                try:
                    cancels = yield from _wait_for_turn(budget, coro).__await__()
                    user_call.deferred_cancels = len(cancels)
                except GeneratorExit:
                    run(coro.close)
                    raise
                except asyncio.CancelledError as canceled:
                    error = canceled
                cancelling = task.cancelling() - user_call.deferred_cancels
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
                budget.task_id = task_id
                budget.spent_s += elapsed_s
                if budget.spent_s > CARRY_OVER_S:
                    budget.schedule_renewal()
                    if elapsed_s > BLOCKING_THRESHOLD_S:
                        self._on_blocked(elapsed_s)
            if user_call.deferred_cancels:
                user_call.deferred_cancels = 0
                # A timeout has withdrawn its request if the step has left its block.
                if task.cancelling() > cancelling:
                    _cancel_again(task, cancels)
            try:
                yield yielded
            except GeneratorExit:
                run(coro.close)
                raise
            except BaseException as thrown:
                error = thrown


async def _wait_for_turn(budget: StepBudget, coro: Coroutine[Any, Any, object]) -> list[str]:
    """Wait until `coro` may take a step. Return the message of each cancellation meanwhile.

    What the call was waiting for has already happened, so a cancellation must come after the step.
    Otherwise, a timeout would fail a query that had finished in time. Only a call that has yet to
    start is canceled at once.
    """
    cancels = []
    try:
        while True:
            try:
                await budget.join(coro)
            except asyncio.CancelledError as canceled:
                if inspect.getcoroutinestate(coro) == inspect.CORO_CREATED:
                    raise
                cancels.append(str(canceled))
            if budget.has_turn(coro):
                return cancels
    finally:
        budget.leave(coro)


def _cancel_again(task: asyncio.Task[Any], messages: list[str]) -> None:
    """Deliver a deferred cancellation at the `await` that the running `task` is about to reach."""
    # anyio repeats its own cancellations in every iteration, unless the step has entered a shield.
    if owed := [message for message in messages if "cancel scope" not in message]:
        task.uncancel()
        task.cancel(owed[-1] or None)


async def call_main(context: Context, function: Callable[..., Any], *args: object) -> CallOutcome:
    """Call the program's main `function`, and await its result. Signals are returned too."""
    awaitable, error = call(context, function, *args)
    if error is not None:
        return None, error
    return await Stepper(
        cast("Awaitable[object]", awaitable),
        context,
        on_blocked=lambda _: None,
        budget=StepBudget(),  # of its own, so it never waits
        returns_signals=True,
    )


async def _await(awaitable: Awaitable[object]) -> object:
    return await awaitable
