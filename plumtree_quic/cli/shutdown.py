"""Ends a node process: gracefully after one signal, at once after a second, and always in time."""

import asyncio
import contextlib
import logging
import os
import signal
import threading
import time
from types import TracebackType
from typing import Self

from plumtree_quic.node import Node
from plumtree_quic.node.node import driver_of

# timeout(1) sends a signal to the process and then to its group. Within this time they count as
# one.
SAME_S = 0.25


class Ending:
    """The end of a process that runs one node. Use it as a context outside the event loop: it ends
    the process in time.
    """

    def __init__(self) -> None:
        self._timer: threading.Timer | None = None

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self,
        exc_type: type[BaseException] | None,
        exc: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        if self._timer is not None:
            self._timer.cancel()

    def watch_signals(self, node: Node, stop: asyncio.Event) -> None:
        """Set `stop` with the first signal. A second SIGTERM or SIGINT ends the process at once.

        A SIGTERM after `plumtree-quic leave` does not count as the second, because Kubernetes sends
        one. Nor does the end of a terminal.
        """
        first_at: float | None = None

        def end(number: int) -> None:
            nonlocal first_at
            now = time.monotonic()
            if first_at is None:
                first_at = now
            elif number != signal.SIGHUP and now - first_at >= SAME_S:
                driver = driver_of(node)
                unsent = driver.farewell.unsent() if driver is not None else 0
                _exit(f"ended at once, with {unsent} bytes unsent", 128 + number)
            stop.set()

        loop = asyncio.get_running_loop()
        for number in (signal.SIGTERM, signal.SIGINT, signal.SIGHUP):
            # A signal that is ignored from the start means `nohup`: the node must outlive its
            # terminal.
            if signal.getsignal(number) is not signal.SIG_IGN:
                loop.add_signal_handler(number, end, number)

    def begin(self, timeout_s: float) -> None:
        """End the process after `timeout_s`, whatever blocks it.

        The node itself needs less time. A disk that does not answer or a blocked event loop may
        need more.
        """
        text = f"ended after shutdown_timeout ({timeout_s:g} s), before all was written"
        self._timer = threading.Timer(timeout_s, _exit, (text, 1))
        self._timer.daemon = True
        self._timer.start()


def _exit(text: str, code: int) -> None:
    """End without leaving the cluster, which will detect a failure."""
    with contextlib.suppress(OSError):
        # Avoid sys.stderr and log handlers, whose locks may never be released.
        os.write(2, f"{_as_logged(text)}\n".encode())
    os._exit(code)


def _as_logged(text: str) -> str:
    """Return the line in the format of this process's log."""
    record = logging.makeLogRecord(
        {"levelno": logging.ERROR, "levelname": "ERROR", "msg": text, "event": "node.killed"}
    )
    handlers = logging.getLogger("plumtree_quic.cli.node").handlers
    return handlers[0].format(record) if handlers else text
