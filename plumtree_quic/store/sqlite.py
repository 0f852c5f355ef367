"""A message store in an SQLite file, which survives a crash. It has the threads and the queues.

One thread writes. It takes everything that is queued, writes it in one transaction, and reports it
once it is safe. So a slow disk makes larger transactions, not a longer queue. Another thread reads,
with its own connection. The event loop's thread only fills the queues.
"""

import logging
import os
import queue
import sqlite3
import threading
import time
from collections.abc import Callable, Sequence
from contextlib import closing
from functools import partial
from pathlib import Path
from typing import Literal

import attrs

from plumtree_quic.concurrency.fork import was_open
from plumtree_quic.config.arguments import check_choice, check_count, check_path
from plumtree_quic.errors import StoreError, WireError
from plumtree_quic.ids import MemberKey, NodeId
from plumtree_quic.intervals import Intervals
from plumtree_quic.messages import Bundle, Range
from plumtree_quic.store.contract import (
    Committed,
    Decode,
    Kept,
    Page,
    ReaderState,
    Recovered,
    StreamKey,
    check_retention,
)
from plumtree_quic.store.names import check_new_key, split_key
from plumtree_quic.store.sqlite_schema import (
    MOVE_AWAY,
    Connect,
    Row,
    connect_reader,
    connect_writer,
    explain,
    is_damage,
    prepare,
    reason_of,
    reserve,
    unusable,
)
from plumtree_quic.store.sqlite_writer import Book, Limits, Operation, Outcome, Sizes, origin_of

__all__ = ["SqliteStore"]

logger = logging.getLogger("plumtree_quic")

# The time between two attempts to write while writing fails.
RETRY_S = 1.0
# The time between two equal lines in the log.
TELL_S = 60.0
# `close` tries to write for this long, and waits as long again for a disk that does not answer.
CLOSE_S = 5.0
STUCK_S = 5.0

_BY_STREAM = (
    f"SELECT {Row.COLUMNS}, node_id FROM bundles LEFT JOIN origins ON key = origin "  # noqa: S608
    "WHERE origin = :origin AND epoch = :epoch AND last >= :first AND first <= :last "
    # The bundle that holds `first` is the last one that begins at or before it.
    "AND first >= coalesce((SELECT max(first) FROM bundles "
    "WHERE origin = :origin AND epoch = :epoch AND first <= :first), :first) ORDER BY first"
)
_BY_ARRIVAL = (
    f"SELECT {Row.COLUMNS}, node_id FROM bundles LEFT JOIN origins ON key = origin "  # noqa: S608
    "WHERE at >= coalesce((SELECT max(at) FROM bundles WHERE at <= :at), :at) "
    "AND at + last - first >= :at ORDER BY at"
)


@attrs.define
class _Batch:
    """Operations to write, oldest first."""

    operations: list[Operation] = attrs.field(factory=list)
    number: int = 0
    puts: int = 0
    bytes: int = 0


@attrs.frozen
class _Read:
    """Something to read: a statement, its arguments, and the function for the answer."""

    statement: str
    arguments: dict[str, object]
    bytes_max: int
    done: Callable[[Page], None]


class _Seldom:
    """Limits the log lines about a lasting problem: one at once, then one every TELL_S seconds."""

    def __init__(self) -> None:
        self._told_at = float("-inf")

    def due(self) -> bool:
        now = time.monotonic()
        if now - self._told_at < TELL_S:
            return False
        self._told_at = now
        return True

    def over(self) -> None:
        self._told_at = float("-inf")


class SqliteStore:
    """A message store in a file, which survives the end of the process.

    Args:
        path: the file. Missing directories are made. SQLite keeps two files beside it, ``-wal`` and
            ``-shm``, and ``.lock`` excludes other nodes.
        retention_s: how many seconds after its broadcast a message expires. It may be deleted
            sooner if nodes with its sender's identity start about 1,000 more times.
        messages_max, bytes_max: above these the oldest bundles are deleted sooner.
        synchronous: "full": committed data survives a power failure, and each commit waits for the
            disk. "normal": it survives kill -9, but a power failure may lose the last commits. The
            file stays intact in both cases.
        connect: makes the connection that writes.
    """

    durable = True
    isolates_users = True

    def __init__(
        self,
        path: str | os.PathLike[str],
        *,
        retention_s: float = 300.0,
        messages_max: int = 100_000,
        bytes_max: int = 256 << 20,
        synchronous: Literal["full", "normal"] = "full",
        connect: Connect = sqlite3.connect,
    ) -> None:
        check_choice("synchronous", synchronous, ("full", "normal"))
        self.retention_s = check_retention(retention_s)
        self.failing = ""
        self.head = 1
        self.waiting_bytes = 0
        self._path = Path(check_path("path", path))
        self.messages_max = check_count("messages_max", messages_max, 0, "messages")
        self.bytes_max = check_count("bytes_max", bytes_max, 0, "bytes")
        self._limits = Limits(self.retention_s, self.messages_max, self.bytes_max)
        self._synchronous = synchronous
        self._connect = connect
        self._lock: int | None = None
        # The file's identity, and why the next start would reject it.
        self._inode = (0, 0)
        self._damage = ""
        # The readers as the callers know them. The book's copy is one commit behind.
        self._readers: dict[str, tuple[int, Intervals]] = {}
        self._unowned: set[str] = set()
        self._teller: (
            tuple[Callable[[Callable[[], None]], object], Callable[[Committed], None]] | None
        ) = None
        # Guards the next four fields and `waiting_bytes`, which all three threads change.
        self._changed = threading.Condition()
        self._batch = _Batch()
        self._number = 0
        self._waiting = 0
        self._close_by: float | None = None
        # Each is written by one thread, and read by `stats`.
        self._sizes = Sizes()
        self._evicted = self._unacked = self._corrupt = 0
        self._commits = self._commit_errors = self._read_errors = 0
        self._reads: queue.SimpleQueue[_Read | None] = queue.SimpleQueue()
        # The arrival numbers of damaged rows that were reported to the writer.
        self._condemned: set[int] = set()
        self._tell_failing, self._tell_corrupt = _Seldom(), _Seldom()
        self._tell_unreadable = _Seldom()

    @property
    def files(self) -> tuple[Path, ...]:
        """All files of this store, open or not."""
        return tuple(
            self._path.with_name(self._path.name + suffix)
            for suffix in ("", "-wal", "-shm", ".lock")
        )

    # --- life -----------------------------------------------------------------------------------

    def open(self, decode: Decode, now_ms: int) -> Recovered:
        """Lock the file for this process, check all of it, and start the threads.

        Raises:
            StoreError: the store cannot be used. The message names the file and the remedy.
        """
        if self._lock is not None:
            raise unusable(self._path, "it is open already", "give each node a store of its own")
        if was_open(self._path):
            # https://sqlite.org/howtocorrupt.html forbids connections that are carried across a
            # fork().
            raise unusable(
                self._path,
                "it was open in the process that forked this one, and SQLite may damage it here",
                "take another file, or start this process by `spawn` and not by `fork`",
            )
        lock = reserve(self._path, self.bytes_max)
        opened: list[sqlite3.Connection] = []
        try:
            db = connect_writer(self._path, self._synchronous, self._connect)
            opened.append(db)
            prepare(db, self._path)
            book = Book(db, self._path, self._limits)
            recovered, outcome = book.recover(now_ms)
            opened.append(connect_reader(self._path))
        except BaseException as error:
            for each in reversed(opened):
                each.close()
            os.close(lock)
            if isinstance(error, sqlite3.Error | OSError | UnicodeDecodeError):
                raise explain(self._path, error) from None
            raise
        self._lock = lock
        self._begin_anew()
        self.head = book.head
        self._readers = {
            name: (start, Intervals.of(acked.ranges()))
            for name, (start, acked) in book.readers.items()
        }
        self._unowned = book.unowned()
        self._count(outcome)
        self._writer = threading.Thread(
            target=self._supervise, args=(self._write, book, db), name="store-writer", daemon=True
        )
        self._reader = threading.Thread(
            target=self._supervise,
            args=(self._serve, opened[1], decode),
            name="store-reader",
            daemon=True,
        )
        try:
            self._reader.start()
            self._writer.start()
        except RuntimeError as error:
            # The process cannot start another thread. Nothing is queued yet.
            self._reads.put(None)
            if self._reader.ident is None:
                opened[1].close()
            else:
                self._reader.join()
            db.close()
            self._lock = None
            os.close(lock)
            raise unusable(self._path, f"it needs two threads: {error}", "allow more threads")
        return recovered

    def _begin_anew(self) -> None:
        """Reset the object after an earlier `close`. Both threads have ended."""
        self._batch, self._reads = _Batch(), queue.SimpleQueue()
        self._waiting = self.waiting_bytes = 0
        self._close_by = self._teller = None
        self._condemned.clear()
        self.failing = self._damage = ""
        self._inode = _inode(self._path)

    def attach(
        self,
        post: Callable[[Callable[[], None]], object],
        on_commit: Callable[[Committed], None],
    ) -> None:
        """Report each commit from now on."""
        self._teller = (post, on_commit)

    def close(self) -> None:
        """Write what waits, for at most CLOSE_S if writing fails, and release the file."""
        if self._lock is None:
            return
        lock, self._lock = self._lock, None
        with self._changed:
            self._close_by = time.monotonic() + CLOSE_S
            self._changed.notify_all()
        self._reads.put(None)
        self._reader.join(STUCK_S)
        self._writer.join(CLOSE_S + STUCK_S)
        if self._reader.is_alive() or self._writer.is_alive():
            # The threads may still write, so the lock stays.
            logger.error(
                "store %s: the disk does not answer; the file stays locked while this process runs",
                self._path,
                extra={"event": "store.stuck"},
            )
            return
        os.close(lock)

    # --- changes --------------------------------------------------------------------------------

    def put(
        self,
        bundle: Bundle,
        origin: NodeId,
        hop: int,
        now_ms: int,
        *,
        chain: Sequence[bytes] = (),
        history: bool = False,
    ) -> tuple[int, int]:
        """Queue a bundle."""
        at, self.head = self.head, self.head + bundle.count
        kept, certificates = Kept(at, bundle, hop, origin, history), tuple(chain)
        ticket = self._queue(lambda book: book.put(kept, certificates, now_ms), len(bundle.raw))
        return ticket, at

    def mark_joined(self) -> int:
        """Remember that this node is a member."""
        return self._queue(lambda book: book.mark_joined())

    def see(self, key: StreamKey, first: int, last: int) -> int:
        """Mark messages as seen."""
        return self._queue(lambda book: book.see(key, first, last))

    def set_floor(self, key: StreamKey, floor: Sequence[Range]) -> int:
        """Replace the floor."""
        ranges = tuple(floor)
        return self._queue(lambda book: book.set_floor(key, ranges))

    def forget(self, key: StreamKey) -> int:
        """Delete everything of a stream."""
        return self._queue(lambda book: book.forget(key))

    def acknowledge(self, name: str, first: int, last: int) -> int:
        """Note which messages a reader has processed."""
        start, acked = self._readers.get(name, (last + 1, Intervals()))
        if last >= start:
            acked.add(max(first, start), last)
        return self._queue(lambda book: book.acknowledge(name, first, last))

    def forget_reader(self, name: str) -> int:
        """Forget a reader."""
        self._readers.pop(name, None)
        self._unowned.discard(name)
        return self._queue(lambda book: book.forget_reader(name))

    def expire(self, now_ms: int) -> None:
        """Delete old bundles."""
        self._queue(lambda book: book.expire(now_ms))

    # --- queries --------------------------------------------------------------------------------

    def read(
        self,
        key: StreamKey,
        first: int,
        last: int,
        bytes_max: int,
        done: Callable[[Page], None],
    ) -> None:
        """Read bundles of one stream."""
        assert self._teller is not None, "attach comes first"
        arguments = {"origin": key[0], "epoch": key[1], "first": first, "last": last}
        self._reads.put(_Read(_BY_STREAM, arguments, bytes_max, done))

    def read_from(self, at: int, bytes_max: int, done: Callable[[Page], None]) -> None:
        """Read bundles in order of arrival."""
        assert self._teller is not None, "attach comes first"
        self._reads.put(_Read(_BY_ARRIVAL, {"at": at}, bytes_max, done))

    def reader(self, name: str, begin: int | None = None) -> ReaderState:
        """Return the position of a reader."""
        self._claim(name)
        known = self._readers.get(name)
        is_new = known is None
        if known is None:
            check_new_key(name, self._readers.keys() - self._unowned)
            start = begin or self.head
            known = self._readers[name] = (start, Intervals())
            self._queue(lambda book: book.begin_reader(name, start))
        start, acked = known
        return ReaderState(start, tuple(acked.ranges()), is_new)

    def _claim(self, key: str) -> None:
        """Give a name that an earlier release stored, and its position, to its first user."""
        _, name = split_key(key)
        if name in self._unowned:
            check_new_key(key, self._readers.keys() - self._unowned)
            self._unowned.remove(name)
            self._readers[key] = self._readers.pop(name)
            self._queue(lambda book: book.claim_reader(name, key))

    def stats(self) -> dict[str, int]:
        """Return counters and sizes of the committed data."""
        sizes = self._sizes
        return {
            "store_bundles": sizes.bundles,
            "store_messages": sizes.messages,
            "store_bytes": sizes.bytes,
            "store_evicted": self._evicted,
            "store_unacked_evicted": self._unacked,
            "store_commits": self._commits,
            "store_commit_errors": self._commit_errors,
            "store_read_errors": self._read_errors,
            "store_corrupt": self._corrupt,
            "store_waiting": self._waiting,
        }

    # --- between the threads --------------------------------------------------------------------

    def _queue(self, operation: Operation, raw_bytes: int = 0) -> int:
        """Queue an operation for the writer. Return its ticket. Any thread may call this."""
        with self._changed:
            self._number += 1
            batch = self._batch
            batch.operations.append(operation)
            batch.number = self._number
            batch.puts += raw_bytes > 0
            batch.bytes += raw_bytes
            self._waiting += 1
            self.waiting_bytes += raw_bytes
            self._changed.notify()
            return self._number

    def _post(self, function: Callable[[], None]) -> None:
        assert self._teller is not None, "attach comes first"
        try:
            self._teller[0](function)
        except RuntimeError:
            # The event loop ended before the store was closed, so nobody receives the report.
            logger.debug("store %s: the event loop has ended", self._path)
        except Exception:
            # An error in the caller's function is no reason to stop writing or reading.
            logger.exception("store %s: post failed", self._path, extra={"event": "store.error"})

    def _supervise(self, work: Callable[..., None], *args: object) -> None:
        """Run a thread's loop. If it crashes, the store fails, which health reports."""
        try:
            work(*args)
        except BaseException as error:
            self.failing = self._damage = (
                f"store {self._path} cannot be written: its thread "
                f"{threading.current_thread().name} crashed with {type(error).__name__}; "
                "restart the node"
            )
            logger.exception("%s", self.failing, extra={"event": "store.failing"})

    # --- the thread that writes -----------------------------------------------------------------

    def _write(self, book: Book, db: sqlite3.Connection) -> None:
        while (batch := self._next_batch()) is not None:
            if not self._commit(book, batch):
                break
        # SQLite can empty the write-ahead log only while nobody reads.
        self._reader.join(STUCK_S)
        try:
            db.execute("PRAGMA wal_checkpoint(TRUNCATE)")
        except sqlite3.Error:
            # The log stays beside the file, and the next start reads it.
            logger.debug("store %s: the log could not be emptied", self._path)
        db.close()

    def _next_batch(self) -> _Batch | None:
        """Wait for operations, and return all of them. Return None when the store is to end."""
        with self._changed:
            self._changed.wait_for(lambda: self._batch.operations or self._close_by is not None)
            batch, self._batch = self._batch, _Batch()
        return batch if batch.operations else None

    def _commit(self, book: Book, batch: _Batch) -> bool:
        """Try until the batch is written. Return False if there is no time left."""
        while True:
            is_closing = self._close_by is not None
            try:
                # Without this check SQLite would go on writing to a file that was deleted.
                if _inode(self._path) != self._inode:
                    raise StoreError("another file is in its place")
                outcome = book.apply(batch.operations, batch.number)
            except Exception as error:
                self._fail(error)
                if not self._wait_to_retry(is_closing):
                    self._give_up(batch)
                    return False
            else:
                self._succeed(batch, outcome)
                return True

    def _succeed(self, batch: _Batch, outcome: Outcome) -> None:
        self._count(outcome)
        self._commits += 1
        with self._changed:
            self._waiting -= len(batch.operations)
            self.waiting_bytes -= batch.bytes
        if self.failing != self._damage:
            self.failing = self._damage
            self._tell_failing.over()
            logger.warning(
                "store %s can be written again", self._path, extra={"event": "store.recovered"}
            )
        if self._teller is not None:
            on_commit = self._teller[1]
            committed = Committed(batch.number, outcome.evicted)
            self._post(partial(self._tell, on_commit, committed, outcome.closed))

    def _tell(
        self,
        on_commit: Callable[[Committed], None],
        committed: Committed,
        closed: tuple[tuple[str, int], ...],
    ) -> None:
        """Report a commit and the gaps that the book has closed, on the callers' thread."""
        for name, last in closed:
            if name in self._readers and last >= self._readers[name][0]:
                start, acked = self._readers[name]
                acked.add(start, last)
        on_commit(committed)

    def _count(self, outcome: Outcome) -> None:
        self._sizes = outcome.sizes
        self._evicted += outcome.messages_evicted
        self._unacked += outcome.unacked
        self._corrupt += outcome.corrupt
        if outcome.corrupt and self._tell_corrupt.due():
            logger.error(
                "store %s: damaged bundles were let go, %d so far; look after its disk",
                self._path,
                self._corrupt,
                extra={"event": "store.corrupt", "bundles": self._corrupt},
            )

    def _fail(self, error: Exception) -> None:
        self._commit_errors += 1
        waiting, reason = self._waiting, reason_of(error)
        self.failing = (
            f"store {self._path} cannot be written: {reason}; {waiting} changes wait and are "
            "tried again every second; look whether its disk is full or failing"
        )
        if self._tell_failing.due():
            # An error that does not come from the disk is a bug here, so log its traceback.
            ours = not isinstance(error, sqlite3.Error | OSError | StoreError)
            logger.error(
                "%s",
                self.failing,
                exc_info=error if ours else None,
                extra={"event": "store.failing", "reason": reason, "waiting": waiting},
            )

    def _wait_to_retry(self, is_closing: bool) -> bool:
        """Wait before the next attempt. Return False if the store is closing and has no time left.

        is_closing: `close` had been called before the failed attempt began.
        """
        with self._changed:
            if not is_closing:
                # A `close` in the meantime wants the next attempt at once.
                self._changed.wait_for(lambda: self._close_by is not None, RETRY_S)
                return True
            assert self._close_by is not None
            left = self._close_by - time.monotonic()
        if left <= 0:
            return False
        time.sleep(min(RETRY_S, left))
        return True

    def _give_up(self, batch: _Batch) -> None:
        with self._changed:
            puts = batch.puts + self._batch.puts
        logger.error(
            "store %s: closed with %d bundles that were not written: %s",
            self._path,
            puts,
            self.failing,
            extra={"event": "store.unwritten", "bundles": puts},
        )

    # --- the thread that reads ------------------------------------------------------------------

    def _serve(self, db: sqlite3.Connection, decode: Decode) -> None:
        while (wanted := self._reads.get()) is not None and self._close_by is None:
            try:
                page = self._read_page(db, decode, wanted)
            except Exception as error:
                self._read_errors += 1
                page, reason = Page((), more=True), reason_of(error)
                if is_damage(error):
                    # The next start would reject the file, so nothing that is written now is safe.
                    what = f"it is damaged: {reason}"
                    self.failing = self._damage = str(unusable(self._path, what, MOVE_AWAY))
                if self._tell_unreadable.due():
                    logger.error(
                        "store %s cannot be read: %s",
                        self._path,
                        reason,
                        exc_info=error if not isinstance(error, sqlite3.Error) else None,
                        extra={"event": "store.unreadable", "reason": reason},
                    )
            self._post(partial(wanted.done, page))
        db.close()

    def _read_page(self, db: sqlite3.Connection, decode: Decode, wanted: _Read) -> Page:
        kept: list[Kept] = []
        size = 0
        # Close the cursor even if it was not read to its end. Otherwise the log could never begin
        # again.
        with closing(db.execute(wanted.statement, wanted.arguments)) as rows:
            for *columns, node_id in rows:
                one = _restore(columns, node_id, decode)
                if one is None:
                    self._condemn(columns[0])
                    continue
                if kept and size + len(one.bundle.raw) > wanted.bytes_max:
                    return Page(tuple(kept), more=True)
                size += len(one.bundle.raw)
                kept.append(one)
        return Page(tuple(kept), more=False)

    def _condemn(self, at: int) -> None:
        """Let the writer delete a damaged row, once."""
        if at not in self._condemned:
            self._condemned.add(at)
            self._queue(lambda book: book.drop(at))


def _inode(path: Path) -> tuple[int, int]:
    status = path.stat()
    return (status.st_dev, status.st_ino)


def _restore(columns: Sequence[object], node_id: object, decode: Decode) -> Kept | None:
    """Return the bundle of a row; None if it is damaged."""
    row = Row.check(columns)
    if row is None:
        return None
    origin = origin_of(row.origin, node_id)
    if origin is None:
        return None
    try:
        bundle = decode(row.raw)
    except WireError:
        return None
    key = (MemberKey(row.origin), row.epoch)
    if (bundle.origin, bundle.epoch) != key or (bundle.first, bundle.last) != (row.first, row.last):
        return None
    return Kept(row.at, bundle, row.hop, origin, bool(row.history))
