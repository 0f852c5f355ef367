"""Supervises background tasks, restarting any that crash or are cancelled from outside."""

import asyncio
import logging
import time
from collections.abc import Callable, Coroutine
from contextvars import Context, copy_context
from typing import Any

from plumtree_quic.concurrency.tasks import spawn
from plumtree_quic.observe.callback_health import CallbackMonitor, HealthIssue

logger = logging.getLogger("plumtree_quic")

RESTART_DELAY_S = 1.0
"""The delay before a restart, which gives a closing event loop time to cancel all its tasks."""


class SupervisedTask:
    """Runs `work` in a task, restarting it until it returns or `cancel` is called.

    Args:
        name: used in logs and health reports.
        work: called again after each crash, so it must keep its state elsewhere.
        context: each attempt runs in a copy of this context. Defaults to the current context.

    Attributes:
        task: the asyncio task of the current or most recent attempt.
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
        self._crash_monitor = CallbackMonitor(f"background task {name!r}")
        self._restart_timer: asyncio.TimerHandle | None = None
        self._is_cancelled = False
        self._skips_delay = False
        self._start()

    def cancel(self) -> None:
        """Cancel the task without restarting it."""
        self._is_cancelled = True
        self.task.cancel()
        if self._restart_timer is not None:
            self._restart_timer.cancel()
            self._restart_timer = None

    def skip_restart_delay(self) -> None:
        """From now on, restart a cancelled task immediately, because a shutdown is waiting."""
        self._skips_delay = True
        if self._restart_timer is not None:
            self._restart_timer.cancel()
            self._start()

    def health_issue(self, now: float) -> HealthIssue | None:
        """Return a health issue if the task keeps crashing, for `Node.health`."""
        return self._crash_monitor.check(now)

    def _start(self) -> None:
        self._restart_timer = None
        self.task = spawn(self._work(), name=self._name, context=self._context.copy())
        self.task.add_done_callback(self._on_done)

    def _on_done(self, task: asyncio.Task[None]) -> None:
        error = asyncio.CancelledError() if task.cancelled() else task.exception()
        if error is None or (self._is_cancelled and task.cancelled()):
            return
        self._crash_monitor.record_error(error, time.monotonic())
        extra = {"event": "node.error"}
        if task.cancelled():
            # Not an error: asyncio.run cancels all tasks on exit.
            logger.info("background task %r was cancelled; restarting", self._name, extra=extra)
        else:
            logger.error(
                "background task %r crashed; restarting", self._name, exc_info=error, extra=extra
            )
        if not self._is_cancelled:
            delay_s = 0.0 if self._skips_delay and task.cancelled() else RESTART_DELAY_S
            self._restart_timer = task.get_loop().call_later(delay_s, self._start)
