"""Runs SCRIPT repeatedly, killing the process at each SQLite call in turn.

    python -m tests.rigs.store_crash <directory>

Each call in turn is the crash point. Each run is forked, because starting an interpreter
takes longer than the run. Prints a JSON object that maps each crash point, such as "7-before" or
"7-after", to the number of batches reported as committed. Each run leaves its files in a directory
of that name.
"""

import json
import os
import signal
import sqlite3
import sys
from functools import partial
from pathlib import Path

from tests.rigs.store import Driven, FaultyConnection, run_script, sqlite_store


class CrashingConnection(FaultyConnection):
    """Kills its process before or after call number `call`."""

    call = 0
    at = "before"
    count = 0


def crash_hook(when, statement):
    if when == "before":
        CrashingConnection.count += 1
    if CrashingConnection.count == CrashingConnection.call and when == CrashingConnection.at:
        os.kill(os.getpid(), signal.SIGKILL)


def run(directory, report_fd):
    """Run the whole script, writing one byte per committed batch to the descriptor `report_fd`."""
    CrashingConnection.hook = staticmethod(crash_hook)
    store = sqlite_store(directory, connect=partial(sqlite3.connect, factory=CrashingConnection))
    run_script(Driven(store), on_commit=lambda number: os.write(report_fd, bytes([number])))
    store.close()


def crash(directory, call, at):
    """Fork one run. Return whether it was killed, and how many commits it reported."""
    directory.mkdir()
    read_fd, report_fd = os.pipe()
    child = os.fork()
    if not child:
        try:
            os.close(read_fd)
            CrashingConnection.call, CrashingConnection.at = call, at
            run(directory, report_fd)
            os._exit(0)
        finally:
            os._exit(1)
    os.close(report_fd)
    numbers = b""
    while part := os.read(read_fd, 4_096):
        numbers += part
    os.close(read_fd)
    _, status = os.waitpid(child, 0)
    if os.WIFEXITED(status) and os.WEXITSTATUS(status):
        raise SystemExit(f"run {call} {at} failed")
    return os.WIFSIGNALED(status), max(numbers, default=0)


def main():
    directory = Path(sys.argv[1])
    commits, call, killed = {}, 0, True
    while killed:
        call += 1
        for at in ("before", "after"):
            name = f"{call}-{at}"
            killed, commits[name] = crash(directory / name, call, at)
    print(json.dumps(commits))


if __name__ == "__main__":
    main()
