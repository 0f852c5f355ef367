"""Enforces a subscriber's `timeout` by canceling the task that runs the call.

asyncio is imported on first use, because a blocking client loads this module without needing it.
"""

from collections.abc import Awaitable, Callable
from typing import cast
lazy import asyncio

from plumtree_quic.api.message import Message
from plumtree_quic.concurrency.canceler import Canceler
from plumtree_quic.concurrency.user_code import current_call, name_of
from plumtree_quic.errors import GiveUp, TimedOut

# A canceled call is canceled again after this long, because its cleanup can hang on the same cause.
CLEANUP_TIMEOUT_S = 5.0


def _was_interrupted(cancel_count: int) -> bool:
    """Return whether a cancellation has reached the call, and not just found it ready to go on."""
    call = current_call.get() if cancel_count else None
    return cancel_count > (0 if call is None else call.deferred_cancels)


def with_timeout(
    function: Callable[[Message], object], timeout_s: float | None
) -> Callable[[Message], object]:
    """Wrap an `async def` so that it raises TimedOut after `timeout_s`, unless that is None.

    Unlike with `asyncio.timeout`, a call that swallows the cancellation fails too, because it has
    probably skipped some of its work.
    """
    if timeout_s is None:
        return function
    text = f"the call did not finish within its timeout of {timeout_s:g} s"

    async def call(message: Message) -> None:
        canceler = Canceler(repeat_s=CLEANUP_TIMEOUT_S)
        canceler.start(timeout_s)
        try:
            await cast("Awaitable[object]", function(message))
        except (Exception, asyncio.CancelledError, BaseExceptionGroup) as error:
            if not _was_interrupted(canceler.count) or isinstance(error, GiveUp):
                raise
            raise TimedOut(text) from error  # the cause shows where the call was waiting
        finally:
            canceler.close()
        if _was_interrupted(canceler.count):
            raise TimedOut(text)

    # Spans are named after the function. A partial has no name for `functools.wraps` to copy.
    call.__module__, _, call.__qualname__ = name_of(function).rpartition(".")
    return call
