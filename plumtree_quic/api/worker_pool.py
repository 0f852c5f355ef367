"""Processes the messages of one subscriber concurrently, each in its own task."""

import asyncio
import logging
from collections.abc import Callable, Coroutine
from contextvars import Context
from typing import Any

import attrs

from plumtree_quic.api.message import Message
from plumtree_quic.concurrency.waiters import Waiters

logger = logging.getLogger("plumtree_quic")


@attrs.define(eq=False, repr=False)
class WorkerPool:
    """Runs up to `concurrency` tasks. Call `wake` whenever `take` may have more.

    Args:
        take: returns the next message that may start and a token for it, or None.
        context: returns the `contextvars` context for a new task.
        process: returns whether it has handled the message.
        finish: receives the token and that result, which is False if the task was canceled.

    Attributes:
        tasks: the token of each running task.
        finished: woken when a task ends.
    """

    _concurrency: int
    take: Callable[[], tuple[Any, Message] | None]
    _context: Callable[[], Context]
    _process: Callable[[Message], Coroutine[Any, Any, bool]]
    finish: Callable[[Any, bool], None]
    tasks: dict[asyncio.Task[bool], Any] = attrs.field(factory=dict)
    finished: Waiters = attrs.field(factory=Waiters)
    is_paused: bool = False
    is_stopped: bool = False

    def wake(self) -> None:
        """Start as many messages as possible."""
        while len(self.tasks) < self._concurrency and not (self.is_paused or self.is_stopped):
            if (item := self.take()) is None:
                return
            # Bypass the loop's task factory: an eager one would call the subscriber right here.
            task = asyncio.Task(self._process(item[1]), context=self._context())
            self.tasks[task] = item[0]
            task.add_done_callback(self._on_done)

    async def join(self) -> None:
        """Wait until no task is running."""
        while self.tasks:
            await self.finished.wait()

    def _on_done(self, task: asyncio.Task[bool]) -> None:
        is_handled = not task.cancelled()
        if is_handled and (error := task.exception()) is not None:
            logger.error("a subscriber task crashed", exc_info=error, extra={"event": "node.error"})
        elif is_handled:
            is_handled = task.result()
        self.finish(self.tasks.pop(task), is_handled)
        self.finished.wake()
        self.wake()
