"""Enforces a subscriber's `timeout` by canceling the task that runs the call.

asyncio is imported on first use, because a blocking client loads this module without needing it.
"""

from collections.abc import Awaitable, Callable
from typing import cast

from plumtree_quic.api.message import Message
from plumtree_quic.concurrency.user_code import name_of
from plumtree_quic.errors import GiveUp, TimedOut

# A canceled call is canceled again after this long, because its cleanup can hang on the same cause.
CLEANUP_TIMEOUT_S = 5.0


class _Canceler:
    """Cancels the current task after `timeout_s`, and keeps doing so until `close`."""

    def __init__(self, timeout_s: float) -> None:
        import asyncio

        task = asyncio.current_task()
        assert task is not None
        self.count = 0
        self._task = task
        self._timer = task.get_loop().call_later(timeout_s, self._cancel)

    def _cancel(self) -> None:
        self.count += 1
        self._task.cancel()
        self._timer = self._task.get_loop().call_later(CLEANUP_TIMEOUT_S, self._cancel)

    def close(self) -> None:
        """Withdraw these cancellation requests, but not those of a shutdown."""
        self._timer.cancel()
        for _ in range(self.count):
            self._task.uncancel()


def with_timeout(
    function: Callable[[Message], object], timeout_s: float | None
) -> Callable[[Message], object]:
    """Wrap an `async def` so that it raises TimedOut after `timeout_s`, unless that is None.

    Unlike with `asyncio.timeout`, a call that swallows the cancellation fails too, because it has
    probably skipped some of its work.
    """
    if timeout_s is None:
        return function
    import asyncio

    text = f"the call did not finish within its timeout of {timeout_s:g} s"

    async def call(message: Message) -> None:
        canceler = _Canceler(timeout_s)
        try:
            await cast("Awaitable[object]", function(message))
        except (Exception, asyncio.CancelledError, BaseExceptionGroup) as error:
            if not canceler.count or isinstance(error, GiveUp):
                raise
            raise TimedOut(text) from error  # the cause shows where the call was waiting
        finally:
            canceler.close()
        if canceler.count:
            raise TimedOut(text)

    # Spans are named after the function. A partial has no name for `functools.wraps` to copy.
    call.__module__, _, call.__qualname__ = name_of(function).rpartition(".")
    return call
