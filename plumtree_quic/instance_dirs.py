"""Finds the instances that share a state directory, for nodes, clients and commands."""

import os
import re
import shlex
from pathlib import Path

MARKER_FILE = "outbox"
"""Present while an instance may have work; see queues/adoption/siblings.py."""
STORE_FILE = "messages.db"
"""Name of the SQLite file in the state directory."""
# The subdirectories that `StateDir.acquire` creates.
_INSTANCE_NAME = re.compile(r"(worker-)?[0-9]+")


def instance_directories(state_dir: Path, *, or_containing: tuple[str, ...] = ()) -> list[Path]:
    """Return `state_dir`, then the subdirectories of its instances, whether or not they run.

    Args:
        or_containing: also include a subdirectory with another name if it has one of these files.
    """
    try:
        paths = sorted(state_dir.iterdir())
    except OSError:
        paths = []  # using the directory itself reports the cause
    return [state_dir] + [
        path
        for path in paths
        if (_INSTANCE_NAME.fullmatch(path.name) and os.path.isdir(path))
        or any(os.path.lexists(path / name) for name in or_containing)
    ]


def may_have_work(directory: Path) -> bool:
    """Return whether an instance's outbox may hold jobs."""
    return os.path.lexists(directory / MARKER_FILE)


def has_store(state_dir: Path) -> bool:
    """Return whether a state directory or one of its instances has a store."""
    return any(os.path.lexists(each / STORE_FILE) for each in instance_directories(state_dir))


def start_advice(state_dir: Path) -> str:
    """Return how to start a node on a state directory, so that it delivers any jobs there."""
    command = f"plumtree-quic node --state-dir {shlex.quote(str(state_dir))}"
    if has_store(state_dir):
        command += " --set storage.enabled=true"
    return f"start one with `{command}` and its usual PLUMTREE_ variables, --config or flags"
