"""Manages the disk space of a SqliteStore, so that it can delete messages on a full volume.

Deleting rows needs space in the write-ahead log. The log can be reused only after a checkpoint, and
a checkpoint fails if it cannot extend the database. Three rules prevent this deadlock:

- New database pages are allocated before their transaction commits, so checkpoints need no space.
- The database grows only while the lock file holds a reserve, which is freed when space runs out.
- The log never shrinks below MIN_LOG_BYTES, because another program could take the freed space.
"""

import contextlib
import errno
import os
import sqlite3
from pathlib import Path

# Enough to log several of the largest bundles, and to write the state directory's other files.
RESERVE_BYTES = 1 << 20
# The log's share of the reserve. It holds FULL_CHECKPOINT_PAGES and one more bundle.
MIN_LOG_BYTES = RESERVE_BYTES // 2
# The log's length at which SQLite checkpoints it. The first is SQLite's default. The second applies
# on a full volume, where it keeps the log from using up the freed reserve.
CHECKPOINT_PAGES = 1_000
FULL_CHECKPOINT_PAGES = 64

# SQLite reports an exceeded quota, or no space for the log's index, as an I/O error.
_FULL_CODES = (sqlite3.SQLITE_FULL, sqlite3.SQLITE_IOERR_WRITE, sqlite3.SQLITE_IOERR_SHMSIZE)
# With O_APPEND, a write cannot overwrite a page, even if another process is checkpointing.
_APPEND_FLAGS = os.O_WRONLY | os.O_APPEND | os.O_NOFOLLOW | os.O_CLOEXEC


def is_disk_full(error: Exception) -> bool:
    """Return whether `error` may be due to a lack of space. If so, nothing was committed."""
    if isinstance(error, OSError):
        return error.errno in (errno.ENOSPC, errno.EDQUOT)
    return getattr(error, "sqlite_errorcode", None) in _FULL_CODES


class DiskSpace:
    """The space allocated to the database that `db` writes to, and the reserve in its lock file."""

    def __init__(self, db: sqlite3.Connection, path: Path, lock_fd: int) -> None:
        self._db = db
        self._lock_fd = lock_fd
        self._has_reserve = False
        self._page_bytes: int = db.execute("PRAGMA page_size").fetchone()[0]
        self._log_path = path.with_name(path.name + "-wal")
        self._db_fd = os.open(path, _APPEND_FLAGS)

    def close(self) -> None:
        """Close the file. Close all connections first, because this releases their POSIX locks."""
        os.close(self._db_fd)
        # SQLite has deleted the log. Keep its space for the next start.
        with contextlib.suppress(OSError):
            _extend(self._lock_fd, MIN_LOG_BYTES)

    def allocate(self, page_count: int) -> None:
        """Extend the database file to `page_count` pages. SQLite ignores pages beyond its data.

        Raises:
            OSError: there is no space for both the pages and the reserve.
        """
        try:
            if not self._has_reserve:
                _extend(self._lock_fd, RESERVE_BYTES)
            _extend(self._db_fd, page_count * self._page_bytes)
        except OSError:
            self._free_reserve()
            raise
        if not self._has_reserve:
            self._has_reserve = True
            self._db.execute(f"PRAGMA wal_autocheckpoint = {CHECKPOINT_PAGES}")

    def release(self) -> None:
        """Free the reserve and shrink the write-ahead log. Call this outside a transaction."""
        self._free_reserve()
        self._db.execute(f"PRAGMA wal_autocheckpoint = {FULL_CHECKPOINT_PAGES}")
        self.reset_log()

    def reset_log(self) -> None:
        """Checkpoint the write-ahead log and resize it to MIN_LOG_BYTES, as far as possible."""
        log_fd = os.open(self._log_path, _APPEND_FLAGS)
        try:
            mode = "TRUNCATE" if os.fstat(log_fd).st_size > MIN_LOG_BYTES else "RESTART"
            self._db.execute(f"PRAGMA wal_checkpoint({mode})")
            _extend(log_fd, MIN_LOG_BYTES)  # SQLite ignores the zeros, which fail its checksums
        except (sqlite3.Error, OSError) as error:
            if not is_disk_full(error):
                raise
        finally:
            os.close(log_fd)

    def _free_reserve(self) -> None:
        self._has_reserve = False
        os.ftruncate(self._lock_fd, 0)


def _extend(descriptor: int, size: int) -> None:
    """Append zeros up to `size` bytes. Unlike posix_fallocate, this also works on macOS."""
    missing = size - os.lseek(descriptor, 0, os.SEEK_END)
    while missing > 0:
        missing -= os.write(descriptor, bytes(min(missing, RESERVE_BYTES)))
