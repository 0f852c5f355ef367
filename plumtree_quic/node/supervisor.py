"""Runs background tasks, and restarts those that crash or that foreign code cancels."""

import asyncio
import logging
import time
from collections.abc import Callable, Coroutine
from contextvars import Context, copy_context
from typing import Any

from plumtree_quic.node.observe.work import Trouble, Work

logger = logging.getLogger("plumtree_quic")

RESTART_S = 1.0
"""The delay of a restart. An event loop that cancels all tasks at its end is closed by then."""


class Supervised:
    """Runs `work` in a task until it returns, or until `cancel`.

    Args:
        name: for the log and for health.
        work: is called again after each crash, so it must keep its state elsewhere.
        context: each run gets a copy; by default of the current context.

    Attributes:
        task: the current or last run.
    """

    def __init__(
        self,
        name: str,
        work: Callable[[], Coroutine[Any, Any, None]],
        context: Context | None = None,
    ) -> None:
        self._name = name
        self._work = work
        self._context = copy_context() if context is None else context
        self._crashes = Work(f"the task of {name}")
        self._restart: asyncio.TimerHandle | None = None
        self._is_cancelled = False
        self._start()

    def cancel(self) -> None:
        """End the task for good."""
        self._is_cancelled = True
        self.task.cancel()
        if self._restart is not None:
            self._restart.cancel()

    def trouble(self, now: float) -> Trouble | None:
        """Report repeated crashes, for `Node.health`."""
        return self._crashes.look(now)

    def _start(self) -> None:
        loop = asyncio.get_running_loop()
        self.task = loop.create_task(self._work(), name=self._name, context=self._context.copy())
        self.task.add_done_callback(self._on_done)

    def _on_done(self, task: asyncio.Task[None]) -> None:
        if task.cancelled():
            restart = self._start_after_cancel
        elif (error := task.exception()) is not None:
            self._report(error)
            restart = self._start
        else:
            return
        if not self._is_cancelled:
            self._restart = task.get_loop().call_later(RESTART_S, restart)

    def _start_after_cancel(self) -> None:
        # Reported only now, because the end of the event loop is no error.
        self._report(asyncio.CancelledError("code outside the node cancelled this task"))
        self._start()

    def _report(self, error: BaseException) -> None:
        self._crashes.note_error(error, time.monotonic())
        logger.error(
            "the task of %s ended unexpectedly; restarting it",
            self._name,
            exc_info=error,
            extra={"event": "node.error"},
        )
