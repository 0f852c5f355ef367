"""Leaves no process or temporary file behind, however a benchmark ends.

This module must not import plumtree_quic: some benchmarks first replace the clocks, or choose
another checkout.
"""

import contextlib
import os
import shutil
import signal
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path

# By default, these signals do not end a process.
HARMLESS = ("SIGCHLD", "SIGCONT", "SIGINFO", "SIGTSTP", "SIGTTIN", "SIGTTOU", "SIGURG", "SIGWINCH")
# These cannot be caught, or report a fault after which no Python code can run.
UNHANDLED = ("SIGKILL", "SIGSTOP", "SIGBUS", "SIGFPE", "SIGILL", "SIGSEGV")


@contextlib.contextmanager
def clean_exit(parent: Path | None = None) -> Iterator[Path]:
    """Wrap a whole program, and yield a directory for its own and its children's temporary files.

    At the end, or on a fatal signal, kill all child processes and delete the directory. The signal
    handler does that itself, because the code under test could catch or delay an exception.
    """
    directory = Path(tempfile.mkdtemp(prefix="bench-", dir=parent)).absolute()

    def clean_up() -> None:
        # Do not report the children that are killed here as failures.
        signal.signal(signal.SIGCHLD, signal.SIG_DFL)
        while children := _children_of(os.getpid()):
            _kill_trees(children)
            time.sleep(0.01)
        shutil.rmtree(directory, ignore_errors=True)

    def on_signal(number: int, _frame: object) -> None:
        clean_up()
        signal.signal(number, signal.SIG_DFL)
        signal.raise_signal(number)

    excluded = {getattr(signal, name, None) for name in HARMLESS + UNHANDLED}
    for number in signal.valid_signals() - excluded:
        if signal.getsignal(number) != signal.SIG_IGN:  # as under nohup
            signal.signal(number, on_signal)
    tempfile.tempdir = str(directory)
    os.environ["TMPDIR"] = str(directory)
    try:
        yield directory
    finally:
        clean_up()


def _children_of(pid: int) -> list[int]:
    """Return the live children of a process (Linux only)."""
    children = []
    for process in Path("/proc").glob("[0-9]*"):
        with contextlib.suppress(OSError):
            state, parent, *_ = (process / "stat").read_bytes().rpartition(b")")[2].split()
            if int(parent) != pid or state == b"Z":
                continue
            # The tracker deletes its parent's semaphores after the parent's exit, and then exits.
            if b"multiprocessing.resource_tracker" not in (process / "cmdline").read_bytes():
                children.append(int(process.name))
    return children


def _kill_trees(pids: list[int]) -> None:
    # A stopped process starts no further children, and logs no errors about its dying peers.
    _send(pids, signal.SIGSTOP)
    for pid in pids:
        _kill_trees(_children_of(pid))
    _send(pids, signal.SIGKILL)


def _send(pids: list[int], number: int) -> None:
    for pid in pids:
        with contextlib.suppress(ProcessLookupError):
            os.kill(pid, number)
