"""Checks and calls the functions that an application registers: handlers and subscribers.

An `async def` runs on the node's loop, any other function in a thread. If that returns an
awaitable, as a decorated `async def` does, the loop awaits it.
"""

import inspect
from collections.abc import Callable
from contextvars import Context, ContextVar

from plumtree_quic.errors import ConfigError, quote

Outcome = tuple[object, BaseException | None]
"""What a function has returned, or the exception that it has raised."""


class Call:
    """Identifies one call of a user function.

    Attributes:
        task_id: the id() of the task that awaits it. A reference would make a cycle.
    """

    task_id = 0


current_call: ContextVar[Call | None] = ContextVar("current_call", default=None)
"""The call that runs this code, or that has started the task which does."""
blocked_call: ContextVar[Call | None] = ContextVar("blocked_call", default=None)
"""The call whose thread waits for this task."""


def isolate(context: Context) -> Context:
    """Return a copy of `context` for one call."""
    context = context.copy()
    context.run(current_call.set, Call())
    return context


def call(context: Context, function: Callable[..., object], *arguments: object) -> Outcome:
    """Call `function` in a context from `isolate`. A future cannot hold every exception, so this
    returns it.
    """
    try:
        return context.run(function, *arguments), None
    except BaseException as error:
        return None, error


def is_awaitable(result: object) -> bool:
    """As `inspect.isawaitable`, and quick for the usual results."""
    return result is not None and type(result) is not bytes and inspect.isawaitable(result)


def discard(result: object) -> None:
    """Close a coroutine that will never be awaited, so that Python does not warn of it."""
    if inspect.iscoroutine(result):
        result.close()


def check_function(said: str, function: object, *arguments: str) -> bool:
    """Return whether `function` is an `async def`.

    said: what it is to the node, for the error. arguments: the names of what it will be given.

    Raises:
        ConfigError: the node cannot call it.
    """
    if not callable(function):
        raise ConfigError(f"{said} is {quote(function)}: must be a function")
    bodies = (function, getattr(function, "__call__", None))  # noqa: B004 - looked at
    if any(
        inspect.isgeneratorfunction(each) or inspect.isasyncgenfunction(each) for each in bodies
    ):
        raise ConfigError(f"{said} has a `yield`, so calling it does nothing: use `return`")
    try:
        inspect.signature(function).bind(*arguments)
    except TypeError:
        wanted = f"one argument, {arguments[0]}" if arguments else "no arguments"
        raise ConfigError(f"{said}: {name_of(function)} must take {wanted}")
    except ValueError:
        pass  # written in C, and says nothing of its arguments
    return any(inspect.iscoroutinefunction(each) for each in bodies)


def check_decorated(owner: str, topic: object) -> None:
    """Raise ConfigError for `@node.subscriber` without parentheses. owner: "node" or "client"."""
    if callable(topic):
        raise ConfigError(
            f"write @{owner}.subscriber(topic), or @{owner}.subscriber() for all topics: without "
            "parentheses it gets the function as its topic"
        )


def check_handler_decorated(name: object) -> None:
    """Raise ConfigError for `@node.handler` without parentheses."""
    if callable(name):
        raise ConfigError(
            'write @node.handler("name"): without parentheses it gets the function as its name'
        )


def name_of(function: object) -> str:
    """Return the name by which a programmer finds `function`."""
    function = getattr(function, "func", function)
    name = getattr(function, "__qualname__", type(function).__qualname__)
    module = getattr(function, "__module__", None)
    return f"{module}.{name}" if module else str(name)
