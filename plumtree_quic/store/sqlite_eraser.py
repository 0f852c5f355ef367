"""Erases from a SqliteStore's files whatever it has deleted or overwritten.

Deleted data can remain in three places:

- Where the row was. SQLite zeroes that itself, because of `PRAGMA secure_delete`.
- In the write-ahead log, which holds old versions of pages.
- In the unused part of a page from which SQLite once moved the row, while rebalancing a b-tree.

The writer thread erases the last two, ERASE_DELAY_S after any change. It learns from the log which
pages need that. A store that was not erased when it closed, because of a crash or because an older
release wrote it, is scanned in full when it opens. A failure to erase never fails the store.
"""

import contextlib
import logging
import os
import sqlite3
import threading
import time
from collections.abc import Iterator
from math import inf
from pathlib import Path

from plumtree_quic import system
from plumtree_quic.store.sqlite_pages import DatabaseFile, LogFile
from plumtree_quic.store.sqlite_schema import redacted_message, transaction
from plumtree_quic.store.sqlite_space import MIN_LOG_BYTES

logger = logging.getLogger("plumtree_quic")

# The manual promises DEADLINE_S. The delay leaves time for retries and for the kernel's writeback.
ERASE_DELAY_S = 15.0
DEADLINE_S = 60.0
# Delay after an attempt that another process has blocked. After an error, it is ERASE_DELAY_S.
BLOCKED_RETRY_S = 1.0
# Delay after a step that had to wait for a read of our own.
STEP_INTERVAL_S = 0.02
# How long a read waits for the writer thread to take its step.
MAX_READ_PAUSE_S = 1.0

_OPEN_FLAGS = os.O_RDWR | os.O_NOFOLLOW | os.O_CLOEXEC


class _Blocked(Exception):
    """Another connection is using the write-ahead log."""


class Eraser:
    """Erases the files that `db` writes to. Only `reading` is for the reader thread."""

    def __init__(self, db: sqlite3.Connection, path: Path) -> None:
        self._db = db
        self._path = path
        page_bytes: int = db.execute("PRAGMA page_size").fetchone()[0]
        with contextlib.ExitStack() as stack:
            log_fd = os.open(path.with_name(path.name + "-wal"), _OPEN_FLAGS)
            stack.callback(os.close, log_fd)
            self._db_fd = os.open(path, _OPEN_FLAGS)
            stack.callback(os.close, self._db_fd)
            self._descriptors = stack.pop_all()
        self._file = DatabaseFile(self._db_fd, page_bytes)
        self._log = LogFile(log_fd, page_bytes)
        self._total_changes = db.total_changes
        self._due_at = inf
        self._warn_at = inf
        self._scans_next = False  # whether the next step scans the whole file
        self._has_missed_data = False  # whether the next start has to
        self._is_reading = False
        self._may_read = threading.Event()
        self._may_read.set()

    def close(self) -> None:
        """Close the files. Close all connections first, because this releases their POSIX locks."""
        self._descriptors.close()

    @property
    def timeout_s(self) -> float | None:
        """The time until `run` has work, or None if everything is erased."""
        if self._due_at == inf:
            return None
        return max(self._due_at - time.monotonic(), STEP_INTERVAL_S)

    def start(self, *, was_erased: bool) -> None:
        """Erase what earlier runs have left. Call this after recovery."""
        self.track_changes()
        self._scans_next = not was_erased
        self._attempt(may_wait=True)

    def finish(self) -> bool:
        """Erase before closing. Return whether the next start can skip its scan."""
        if self._due_at < inf:
            if self._warn_at < inf:  # no retry follows, so warn unless that has been done
                self._warn_at = -inf
            self._attempt(may_wait=True)
        system.sync(self._db_fd)
        return self._due_at == inf and not self._has_missed_data

    def track_changes(self) -> None:
        """Schedule the erasure of new changes. Call this after every transaction."""
        if self._db.total_changes == self._total_changes:
            return
        self._total_changes = self._db.total_changes
        if self._due_at == inf:
            self._due_at = time.monotonic() + ERASE_DELAY_S
            self._warn_at = time.monotonic() + DEADLINE_S
        try:
            self._log.read_commits()
        except OSError:
            self._has_missed_data = True

    def run(self) -> None:
        """Take a step if one is due, without waiting for any reader."""
        if time.monotonic() < self._due_at:
            return
        # Overlapping reads and writes could otherwise keep the log in use forever.
        self._may_read.clear()
        if self._is_reading:
            return
        try:
            self._attempt(may_wait=False)
        finally:
            self._may_read.set()

    @contextlib.contextmanager
    def reading(self) -> Iterator[None]:
        """Wrap a read. It first lets the writer thread take a step that the last read delayed."""
        if not self._may_read.wait(MAX_READ_PAUSE_S):
            self._may_read.set()
        self._is_reading = True
        try:
            yield
        finally:
            self._is_reading = False

    @contextlib.contextmanager
    def postponed(self) -> Iterator[None]:
        """Wrap a transaction that has no room to log zeroed pages. The next step zeroes them."""
        self._db.execute("PRAGMA secure_delete = FAST")
        try:
            yield
            self._scans_next = True
        finally:
            self._db.execute("PRAGMA secure_delete = ON")

    def _attempt(self, *, may_wait: bool) -> None:
        try:
            self._erase(may_wait=may_wait)
        except _Blocked:
            self._retry_after(BLOCKED_RETRY_S, "another process is using the file")
        except Exception as error:
            self._retry_after(ERASE_DELAY_S, redacted_message(error))
        else:
            self._due_at = inf

    def _retry_after(self, delay_s: float, reason: str) -> None:
        now = time.monotonic()
        self._due_at = now + delay_s
        if now >= self._warn_at:
            self._warn_at = inf
            logger.warning(
                "store %s: cannot erase deleted data: %s; it stays on disk until a retry or a "
                "restart succeeds",
                self._path,
                reason,
                extra={"event": "store.not_erased", "reason": reason},
            )

    def _erase(self, *, may_wait: bool) -> None:
        db = self._db
        log = self._log
        log.read_commits()
        (busy_timeout_ms,) = db.execute("PRAGMA busy_timeout").fetchone()
        if not may_wait:
            db.execute("PRAGMA busy_timeout = 0")
        try:
            self._restart_log()
            with transaction(db):  # keeps other processes from writing
                log.read_commits()
                if not log.holds_only_first_page():
                    raise _Blocked
                log.erase_tail(MIN_LOG_BYTES)
                # SQLite would write the erased bytes again from its cache.
                db.execute("PRAGMA shrink_memory")
                if self._scans_next:
                    self._scan()
                else:
                    self._file.erase_pages(sorted(log.stale_pages))
                log.stale_pages.clear()
        finally:
            db.execute(f"PRAGMA busy_timeout = {busy_timeout_ms}")

    def _scan(self) -> None:
        self._scans_next = False
        try:
            self._file.erase_all()
        except Exception:
            # Repeating it would hold up writes each time, so leave it to the next start.
            self._has_missed_data = True
            self._warn_at = -inf
            raise

    def _restart_log(self) -> None:
        """Checkpoint the log, and make SQLite start it over, which takes a write."""
        is_blocked, _, _ = self._db.execute("PRAGMA wal_checkpoint(RESTART)").fetchone()
        if is_blocked:
            raise _Blocked
        (version,) = self._db.execute("PRAGMA user_version").fetchone()
        self._db.execute(f"PRAGMA user_version = {version}")
