"""Validates and calls user code: the handlers and subscribers that an application registers.

An `async def` runs on the node's event loop. Any other function runs in a thread, and if it returns
an awaitable (as a decorated `async def` does), that is awaited on the loop.

An exception refers to the frame that raised it, with its local variables, and through `f_back` to
the frames of all callers. Those can include the awaiting coroutines and the event loop's own
frames, which refer to the task. So a caller must delete its references to the exception
before it returns, and must not leave it in the task. Otherwise they form a cycle, and the failed
call's objects stay in memory until the next full garbage collection.
"""

import contextlib
import inspect
import logging
import weakref
from annotationlib import Format
from collections.abc import Awaitable, Callable
from contextvars import Context, ContextVar
from types import CoroutineType
from typing import Any, TypeGuard

from plumtree_quic.concurrency.interrupts import forward_signal
from plumtree_quic.errors import ConfigError, quote

logger = logging.getLogger("plumtree_quic")

CallOutcome = tuple[object, BaseException | None]
"""A function's (result, exception) pair."""

registered: weakref.WeakSet[object] = weakref.WeakSet()
"""The functions that have been registered, so that `typed` can tell that it came too late."""


class InterruptedBySignal(BaseException):
    """The outcome of a call that a signal has cut off. It is unfinished, but has not failed."""


class UserCall:
    """Identifies one call of a user function."""

    task_id = 0  # id() of the awaiting task; storing the task itself would create a cycle
    made_by: weakref.ref[Any] | None = None  # the task that has called a subscriber, in any thread
    deferred_cancels = 0  # how often the task was canceled while this step waited for its turn


current_call: ContextVar[UserCall | None] = ContextVar("current_call", default=None)
"""The user call that is running this code, or that spawned the current task."""
blocked_call: ContextVar[UserCall | None] = ContextVar("blocked_call", default=None)
"""The user call, if any, whose thread is blocked waiting for the current task to finish."""


def isolate(context: Context, made_by: object = None) -> Context:
    """Return a copy of `context` with a new `UserCall` as its `current_call`."""
    user_call = UserCall()
    if made_by is not None:
        user_call.made_by = weakref.ref(made_by)
    context = context.copy()
    context.run(current_call.set, user_call)
    return context


def call(context: Context, function: Callable[..., object], *arguments: object) -> CallOutcome:
    """Call `function` in a context from `isolate`.

    Exceptions are returned rather than raised, because a future cannot hold every exception type.
    """
    try:
        return context.run(function, *arguments), None
    except BaseException as error:
        return None, check_signal(error)


def check_signal(error: BaseException) -> BaseException:
    """Return what a user function raised, or `InterruptedBySignal` if it stops the program."""
    if not isinstance(error, SystemExit | KeyboardInterrupt | BaseExceptionGroup):
        return error
    return InterruptedBySignal() if forward_signal(error) else error


def is_awaitable(result: object) -> TypeGuard[Awaitable[Any]]:
    """Like `inspect.isawaitable`, with a fast path for coroutines, None and bytes."""
    if type(result) is CoroutineType:
        return True
    return result is not None and type(result) is not bytes and inspect.isawaitable(result)


def discard(result: object) -> None:
    """Close a coroutine that will never be awaited, to avoid Python's warning."""
    if inspect.iscoroutine(result):
        result.close()


def signature_of(function: Callable[..., object]) -> inspect.Signature:
    """Like `inspect.signature`, but an annotation may use a name that is not defined."""
    return inspect.signature(function, annotation_format=Format.FORWARDREF)


def check_function(label: str, function: object, *arguments: str) -> bool:
    """Validate a user function, and return whether it is an `async def`.

    Raises ConfigError, prefixed with `label`, unless it accepts one value per name in `arguments`.
    """
    if not callable(function):
        raise ConfigError(f"{label} is {quote(function)}: must be a function")
    callables = (function, getattr(function, "__call__", None))  # noqa: B004
    if any(inspect.isgeneratorfunction(fn) or inspect.isasyncgenfunction(fn) for fn in callables):
        raise ConfigError(f"{label} contains `yield`, so calling it does nothing: use `return`")
    try:
        signature_of(function).bind(*arguments)
    except TypeError:
        expected_arguments = f"one argument, {arguments[0]}" if arguments else "no arguments"
        raise ConfigError(f"{label}: {name_of(function)} must take {expected_arguments}")
    except ValueError:
        pass  # a C function without a signature
    with contextlib.suppress(TypeError):  # not every callable can be hashed and weakly referenced
        registered.add(function)
    return any(inspect.iscoroutinefunction(candidate) for candidate in callables)


def check_subscriber(function: object, on_gap: object) -> bool:
    """Validate a subscriber's functions, and return whether `function` is an `async def`."""
    is_async = check_function("subscriber", function, "message")
    if on_gap is not None:
        check_function("on_gap", on_gap)
    return is_async


def log_gap_error(label: str, error: BaseException) -> None:
    """Log an exception from a subscriber's `on_gap` callback."""
    extra = {"event": "subscriber.error"}
    logger.error("subscriber %s raised on a gap; continuing", label, exc_info=error, extra=extra)


def check_subscriber_decorator(owner: str, topic: object) -> None:
    """Raise ConfigError if `@node.subscriber` lacks parentheses. `owner` is "node" or "client"."""
    if callable(topic):
        raise ConfigError(
            f"write @{owner}.subscriber(topic), or @{owner}.subscriber() for all topics: without "
            "parentheses the function is passed as the topic"
        )


def check_handler_decorator(name: object) -> None:
    """Raise ConfigError if `@node.handler` lacks parentheses."""
    if callable(name):
        raise ConfigError(
            'write @node.handler("name"): without parentheses the function is passed as the name'
        )


def name_of(function: object) -> str:
    """Return the qualified name of `function`, for logs and errors."""
    function = getattr(function, "func", function)
    name = getattr(function, "__qualname__", type(function).__qualname__)
    module = getattr(function, "__module__", None)
    return f"{module}.{name}" if module else str(name)
