"""Process shutdown: graceful on the first signal, forced on the second or after a timeout."""

import asyncio
import contextlib
import logging
import os
import signal
import threading
import time
from typing import Self

from plumtree_quic.concurrency.signals import restored_in_children
from plumtree_quic.node import Node
from plumtree_quic.node.node import runtime_of

# Signals that arrive within this interval count as one, because timeout(1) signals both the process
# and its process group.
SIGNAL_DEBOUNCE_S = 0.25


class SignalHandler:
    """Handles signals and enforces the shutdown deadline.

    Use it as a context manager around `asyncio.run`, so that the deadline also covers loop cleanup.
    """

    def __init__(self) -> None:
        self._timer: threading.Timer | None = None
        self._exit_stack = contextlib.ExitStack()

    def __enter__(self) -> Self:
        self._exit_stack.enter_context(restored_in_children())
        return self

    def __exit__(self, *_: object) -> None:
        self._exit_stack.close()
        if self._timer is not None:
            self._timer.cancel()

    def watch_signals(self, node: Node, stop_event: asyncio.Event) -> None:
        """Set `stop_event` on the first signal, and exit immediately on a second SIGTERM or SIGINT.

        `plumtree-quic leave` does not count as the first signal: Kubernetes sends SIGTERM after
        running that command, which must not force an exit. SIGHUP never forces an exit.
        """
        first_signal_at: float | None = None

        def on_signal(signum: int) -> None:
            nonlocal first_signal_at
            now = time.monotonic()
            if first_signal_at is None:
                first_signal_at = now
            elif signum != signal.SIGHUP and now - first_signal_at >= SIGNAL_DEBOUNCE_S:
                driver = runtime_of(node).state.started_driver
                unsent_bytes = driver.drain.unsent_bytes() if driver is not None else 0
                _force_exit(f"forced exit with {unsent_bytes} bytes unsent", 128 + signum)
            stop_event.set()

        loop = asyncio.get_running_loop()
        for signum in (signal.SIGTERM, signal.SIGINT, signal.SIGHUP):
            # Leave ignored signals alone: under `nohup` the node must outlive its terminal.
            if signal.getsignal(signum) is not signal.SIG_IGN:
                loop.add_signal_handler(signum, on_signal, signum)

    def start_deadline(self, timeout_s: float) -> None:
        """Force the process to exit after `timeout_s`.

        The node normally stops sooner. This guards against a hung disk or a blocked event loop.
        """
        text = f"forced exit after shutdown_timeout ({timeout_s:g} s) with writes still pending"
        self._timer = threading.Timer(timeout_s, _force_exit, (text, 1))
        self._timer.daemon = True
        self._timer.start()


def _force_exit(text: str, exit_code: int) -> None:
    """Exit without leaving the cluster. Peers will detect this as a failure."""
    with contextlib.suppress(OSError):
        # Bypass sys.stderr and the log handlers: a stuck thread may be holding their locks.
        os.write(2, f"{_format_log_line(text)}\n".encode())
    os._exit(exit_code)


def _format_log_line(text: str) -> str:
    record = logging.makeLogRecord(
        {"levelno": logging.ERROR, "levelname": "ERROR", "msg": text, "event": "node.killed"}
    )
    handlers = logging.getLogger("plumtree_quic.cli.node").handlers
    return handlers[0].format(record) if handlers else text
