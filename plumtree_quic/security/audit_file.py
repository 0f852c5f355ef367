"""Appends lines to the security log's file, and rotates it."""

import contextlib
import fcntl
import os
from pathlib import Path

MAX_FILE_BYTES = 16 << 20
_FLAGS = os.O_WRONLY | os.O_APPEND | os.O_CREAT
_MODE = 0o600


def create(path: Path) -> None:
    """Create the file unless it exists. Raises OSError if it cannot be written."""
    os.close(os.open(path, _FLAGS, _MODE))


def append(path: Path, line: bytes) -> None:
    """Append a whole line or raise OSError. The file is reopened, so logrotate may move it."""
    while True:
        # This runs on the event loop, so it must not block on a pipe.
        descriptor = os.open(path, _FLAGS | os.O_NONBLOCK, _MODE)
        try:
            size = os.fstat(descriptor).st_size
            if not size or size + len(line) <= MAX_FILE_BYTES:
                _write_whole(descriptor, line)
                return
            _rotate(descriptor, path)
        finally:
            os.close(descriptor)


def _rotate(descriptor: int, path: Path) -> None:
    # Processes may share the file. A second rotation would replace the backup with an empty file.
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        raise
    except OSError:
        pass  # Some network file systems have no locks.
    backup = path.with_name(path.name + ".1")
    with contextlib.suppress(FileNotFoundError):
        if os.path.samestat(os.fstat(descriptor), path.stat()):
            # Renaming a file onto a hard link to itself does nothing, so `append` would never end.
            backup.unlink(missing_ok=True)
            path.replace(backup)


def _write_whole(descriptor: int, line: bytes) -> None:
    written = os.write(descriptor, line)
    try:
        while written < len(line):
            written += os.write(descriptor, line[written:])
    except OSError:
        # The fragment would corrupt the next record too.
        with contextlib.suppress(OSError):
            os.ftruncate(descriptor, os.fstat(descriptor).st_size - written)
        raise
