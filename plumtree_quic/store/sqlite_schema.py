"""The database file of a SqliteStore: its lock, its schema and versions, its rows and their
checksums.

SQLite detects pages that do not fit together and a torn write-ahead log, but no flipped bit in a
row. So each row has a checksum. It protects against faulty disks, not against people who can write
the file; these are kept out by mode 0600.
"""

import contextlib
import errno
import fcntl
import os
import re
import sqlite3
import stat
import struct
import zlib
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path

import attrs

from plumtree_quic import system
from plumtree_quic.errors import StoreError
from plumtree_quic.messages import Range

Connect = Callable[..., sqlite3.Connection]
"""A function that is called like sqlite3.connect."""

MOVE_AWAY = (
    "move it away, and the files beside it that end in -wal and -shm; "
    "the node then starts like one without a past"
)

# "PltQ": marks files of this program, in all versions.
APPLICATION_ID = 0x506C7451
PAGE_BYTES_MIN = 512
# Wait this long for others that read the file, such as a backup, before an operation fails.
BUSY_S = 1.0
# The size that the write-ahead log keeps when it begins again.
WAL_BYTES_MAX = 16 << 20
# Each file may have this size, or this multiple of the store's `bytes_max` if that is more. A file
# does not shrink when `bytes_max` is lowered, so the minimum is generous.
FILE_BYTES_MAX = 64 << 30
FILE_BYTES_FACTOR = 4
# SQLite opens all of these if they exist.
_SUFFIXES = ("", "-wal", "-shm", "-journal")


# --- schema -------------------------------------------------------------------------------------


def _create(db: sqlite3.Connection) -> None:
    """Make version 1 from an empty file."""
    for statement in (
        "CREATE TABLE bundles (at INTEGER PRIMARY KEY, origin BLOB NOT NULL, epoch INTEGER NOT NULL"
        ", first INTEGER NOT NULL, last INTEGER NOT NULL, hop INTEGER NOT NULL"
        ", history INTEGER NOT NULL, key_id BLOB NOT NULL, signed_at INTEGER NOT NULL"
        ", crc INTEGER NOT NULL"
        ", raw BLOB NOT NULL)",
        "CREATE INDEX bundles_by_stream ON bundles (origin, epoch, first)",
        "CREATE TABLE origins (key BLOB PRIMARY KEY, node_id BLOB NOT NULL) WITHOUT ROWID",
        "CREATE TABLE streams (origin BLOB NOT NULL, epoch INTEGER NOT NULL, seen BLOB NOT NULL"
        ", floor BLOB NOT NULL, crc INTEGER NOT NULL, PRIMARY KEY (origin, epoch))",
        "CREATE TABLE chains (key_id BLOB PRIMARY KEY, chain BLOB NOT NULL, crc INTEGER NOT NULL)",
        "CREATE TABLE readers (name BLOB PRIMARY KEY, start INTEGER NOT NULL, acked BLOB NOT NULL"
        ", crc INTEGER NOT NULL)",
        # applied: the last operation of this start that is in the file. joined: see Recovered.
        "CREATE TABLE meta (id INTEGER PRIMARY KEY CHECK (id = 1), head INTEGER NOT NULL"
        ", applied INTEGER NOT NULL, joined INTEGER NOT NULL, crc INTEGER NOT NULL)",
    ):
        db.execute(statement)
    db.execute("INSERT INTO meta VALUES (1, 1, 0, 0, ?)", (checksum(1, 0, 0),))


MIGRATIONS: list[Callable[[sqlite3.Connection], None]] = [_create]
"""Function n leads from version n to n + 1, within a transaction. The length is the current
version."""


def _mark_unowned_readers(db: sqlite3.Connection) -> None:
    """Record the readers of a file written before 0.3.0, when names had no owner.

    This is not a schema version, so that older releases still open the file after a rollback.
    """
    db.execute("CREATE TABLE IF NOT EXISTS unowned_readers AS SELECT name FROM readers")
    # Such a release may have forgotten some. The mark must not pass to a new reader of that name.
    db.execute("DELETE FROM unowned_readers WHERE name NOT IN (SELECT name FROM readers)")


# --- the file -----------------------------------------------------------------------------------


class StoreDamaged(StoreError):
    """Another start would fail, too."""


def unusable(path: Path, what: object, remedy: str) -> StoreError:
    """Return the error for an unusable store at `path`, with the remedy."""
    kind = StoreDamaged if remedy == MOVE_AWAY else StoreError
    return kind(f"store {path}: {what}; {remedy}")


def is_damage(error: Exception) -> bool:
    """Whether SQLite reports damage or another kind of file, and not one that is full, locked or
    missing.
    """
    # Errors that Python's own module raises have no code.
    code = getattr(error, "sqlite_errorcode", 0) & 0xFF
    return code in (sqlite3.SQLITE_CORRUPT, sqlite3.SQLITE_NOTADB)


def reason_of(error: Exception) -> str:
    """Return the message of an error, without the file content that SQLite quotes in some."""
    if isinstance(error, sqlite3.Error):
        return re.split(r"(?<=database schema) |(?<=decode to UTF-8) ", str(error))[0]
    return str(error)


def explain(path: Path, error: Exception) -> StoreError:
    """Return the error for a store that SQLite cannot open."""
    # SQLite's message may contain the name of a damaged table, and then cannot be decoded.
    if isinstance(error, UnicodeDecodeError) or is_damage(error):
        return unusable(path, f"it is damaged or no store: {reason_of(error)}", MOVE_AWAY)
    return unusable(
        path,
        f"it cannot be opened: {reason_of(error)}",
        "look whether its disk is full or failing, and who may write there; or " + MOVE_AWAY,
    )


def reserve(path: Path, bytes_max: int) -> int:
    """Take the file for this process alone, and create it with mode 0600 if there is none. Return
    the descriptor of the lock, to be closed at the end.

    Raises:
        StoreError: another process uses it, or file or directory cannot be written.
    """
    directory = path.parent
    try:
        missing = [each for each in (directory, *directory.parents) if not each.exists()]
        if missing:
            directory.mkdir(mode=0o700, parents=True, exist_ok=True)
            # Set the mode again, because the umask may have changed it.
            directory.chmod(0o700)
            for each in missing:
                _sync_directory(each.parent)
        lock = _open_private(path.with_name(path.name + ".lock"))
    except OSError as error:
        raise unusable(
            path,
            f"the directory {directory} cannot be used: {error.strerror or error}",
            "make it one that this user may write to, or choose another",
        )
    try:
        fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        # Touch the file only now: closing a file releases all locks that SQLite has on it in this
        # process.
        _check_files(path, bytes_max)
        _touch(path)
        for suffix in ("-wal", "-shm"):
            _restrict(path.with_name(path.name + suffix))
        _sync_directory(directory)
    except BlockingIOError:
        os.close(lock)
        raise unusable(
            path,
            "another process uses it",
            "end that one, or give each node a path of its own",
        )
    except OSError as error:
        os.close(lock)
        raise unusable(
            path,
            f"it cannot be used: {error.strerror or error}",
            "make it a regular file that this user may read and write, or " + MOVE_AWAY,
        )
    except StoreError:
        os.close(lock)
        raise
    return lock


def _check_files(path: Path, bytes_max: int) -> None:
    """Reject files that would block SQLite, such as a FIFO, or keep it reading for hours."""
    limit = max(FILE_BYTES_MAX, FILE_BYTES_FACTOR * bytes_max)
    for file in (path.with_name(path.name + suffix) for suffix in _SUFFIXES):
        try:
            info = file.stat()
        except FileNotFoundError:
            continue
        if not stat.S_ISREG(info.st_mode):
            raise OSError(errno.EINVAL, f"{file.name} is not a regular file")
        if info.st_size > limit:
            what = f"{file.name} is larger than the limit of {limit >> 30} GiB"
            raise unusable(path, what, "raise storage.max_bytes, or " + MOVE_AWAY)
        if file == path and 0 < info.st_size < PAGE_BYTES_MIN:
            # SQLite would take it for empty, and overwrite it.
            raise unusable(path, "it is no database", MOVE_AWAY)


def _open_private(path: Path) -> int:
    # Not blocking, because opening a FIFO would wait for its other end.
    flags = os.O_RDWR | os.O_CREAT | os.O_NOFOLLOW | os.O_NONBLOCK | os.O_CLOEXEC
    descriptor = os.open(path, flags, 0o600)
    try:
        if not stat.S_ISREG(os.fstat(descriptor).st_mode):
            raise OSError(errno.EINVAL, "not a regular file")
        # The file may have been copied here, or made with another umask.
        if stat.S_IMODE(os.fstat(descriptor).st_mode) != 0o600:
            os.fchmod(descriptor, 0o600)
    except OSError:
        os.close(descriptor)
        raise
    return descriptor


def _touch(path: Path) -> None:
    """Make the file if there is none."""
    os.close(_open_private(path))


def _restrict(path: Path) -> None:
    """Restrict the files that an earlier start has left beside it. SQLite gives new ones the mode
    of the database.
    """
    if path.exists():
        _touch(path)


def _sync_directory(directory: Path) -> None:
    descriptor = os.open(directory, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        system.sync(descriptor)
    finally:
        os.close(descriptor)


def connect_writer(path: Path, synchronous: str, connect: Connect) -> sqlite3.Connection:
    """Return the connection that writes. Its transactions begin and end explicitly."""
    # An absolute path, because SQLite gives some relative names another meaning.
    db = connect(
        str(path.absolute()), isolation_level=None, check_same_thread=False, timeout=BUSY_S
    )
    try:
        mode = db.execute("PRAGMA journal_mode = WAL").fetchone()[0]
        if mode != "wal":
            raise unusable(
                path,
                f"no write-ahead log is possible here (SQLite chose {mode!r})",
                "put it on a local file system",
            )
        db.execute(f"PRAGMA synchronous = {synchronous}")
        db.execute("PRAGMA fullfsync = ON")  # SQLite's equivalent of `system.sync`
        db.execute(f"PRAGMA journal_size_limit = {WAL_BYTES_MAX}")
        db.execute("PRAGMA cell_size_check = ON")
        db.execute("PRAGMA trusted_schema = OFF")
    except BaseException:
        db.close()
        raise
    return db


def connect_reader(path: Path) -> sqlite3.Connection:
    """Return a connection that only reads, and sees committed data."""
    return sqlite3.connect(
        path.absolute().as_uri() + "?mode=ro",
        uri=True,
        isolation_level=None,
        check_same_thread=False,
        timeout=BUSY_S,
    )


def prepare(db: sqlite3.Connection, path: Path) -> None:
    """Check the whole file, and migrate it to the current version.

    Raises:
        StoreError: the file belongs to another program or a newer version, or it is damaged.
        sqlite3.Error: it cannot be read or written.
    """
    version = _check(db, path)
    if version < len(MIGRATIONS):
        with transaction(db):
            for each in range(version, len(MIGRATIONS)):
                MIGRATIONS[each](db)
            db.execute(f"PRAGMA application_id = {APPLICATION_ID}")
            db.execute(f"PRAGMA user_version = {len(MIGRATIONS)}")
    _mark_unowned_readers(db)


def examine(path: Path, bytes_max: int = 0) -> None:
    """Check the file of a store that is not in use as `prepare` does, and change nothing.

    Raises:
        StoreError: a node would not start with it.
    """
    # After a crash, part of the data is in the write-ahead log. If there is none, let SQLite make
    # none.
    has_log = path.with_name(path.name + "-wal").exists()
    mode = "mode=ro" if has_log else "immutable=1"
    try:
        _check_files(path, bytes_max)
        address = f"{path.absolute().as_uri()}?{mode}"
        with contextlib.closing(sqlite3.connect(address, uri=True, timeout=BUSY_S)) as db:
            _check(db, path)
    except (sqlite3.Error, OSError, UnicodeDecodeError) as error:
        raise explain(path, error) from None


def _check(db: sqlite3.Connection, path: Path) -> int:
    """Check the whole file, and return its version."""
    version = _version(db, path)
    # Unlike quick_check, it compares the index with the table. Readers rely on the index.
    found = db.execute("PRAGMA integrity_check(1)").fetchone()[0]
    if found != "ok":
        raise unusable(path, f"it is damaged: {found}", MOVE_AWAY)
    return version


def _version(db: sqlite3.Connection, path: Path) -> int:
    version: int = db.execute("PRAGMA user_version").fetchone()[0]
    whose = db.execute("PRAGMA application_id").fetchone()[0]
    if whose != APPLICATION_ID:
        # A crash may leave a database without any table.
        if version or db.execute("SELECT count(*) FROM sqlite_master").fetchone()[0]:
            raise unusable(path, "it is a database of another program", "choose another path")
        return 0
    if version > len(MIGRATIONS):
        raise unusable(
            path,
            f"its schema is version {version}, and this program knows up to {len(MIGRATIONS)}",
            "run the program that wrote it, or " + MOVE_AWAY,
        )
    return version


@contextlib.contextmanager
def transaction(db: sqlite3.Connection) -> Iterator[None]:
    """Do everything within in one transaction."""
    db.execute("BEGIN IMMEDIATE")
    try:
        yield
        db.execute("COMMIT")
    except BaseException:
        # SQLite has already ended the transaction after some errors.
        with contextlib.suppress(sqlite3.Error):
            if db.in_transaction:
                db.execute("ROLLBACK")
        raise


# --- rows ---------------------------------------------------------------------------------------

_BUNDLE_HEAD = struct.Struct(">QQQQHHQHH")


def checksum(*fields: int | bytes) -> int:
    """Return the CRC-32 over fields. Raises TypeError for other types, as in a damaged row."""
    crc = 0
    for field in fields:
        if isinstance(field, bytes):
            crc = zlib.crc32(field, zlib.crc32(b"%d:" % len(field), crc))
        else:
            crc = zlib.crc32(b"%d;" % field, crc)
    return crc


@attrs.frozen
class Row:
    """A row of the table of bundles, in the order of its columns, without `crc`."""

    at: int
    origin: bytes
    epoch: int
    first: int
    last: int
    hop: int
    history: int
    key_id: bytes
    signed_at: int
    raw: bytes = attrs.field(repr=False)

    COLUMNS = "at, origin, epoch, first, last, hop, history, key_id, signed_at, raw, crc"

    @property
    def count(self) -> int:
        """The number of messages in it."""
        return self.last - self.first + 1

    def crc(self) -> int:
        """The checksum over all columns.

        Raises:
            TypeError, ValueError, struct.error: a column has the wrong type.
        """
        head = _BUNDLE_HEAD.pack(
            self.at,
            self.epoch,
            self.first,
            self.last,
            self.hop,
            self.history,
            self.signed_at,
            len(self.origin),
            len(self.key_id),
        )
        crc = zlib.crc32(self.key_id, zlib.crc32(self.origin, zlib.crc32(head)))
        return zlib.crc32(self.raw, crc)

    @classmethod
    def check(cls, columns: Sequence[object]) -> "Row | None":
        """Return the row with these COLUMNS, or None if it is damaged."""
        row = cls(*columns[:-1])  # type: ignore[arg-type]
        try:
            good = row.crc() == columns[-1] and 0 < row.first <= row.last
        except (TypeError, ValueError, struct.error):
            return None
        return row if good else None

    def values(self) -> tuple[object, ...]:
        """Return the values of COLUMNS."""
        return (
            self.at,
            self.origin,
            self.epoch,
            self.first,
            self.last,
            self.hop,
            self.history,
            self.key_id,
            self.signed_at,
            self.raw,
            self.crc(),
        )


# Each statement releases the interpreter's lock, and waits long for it while the loop is busy. So
# one statement inserts many rows.
_INSERTS = {
    size: f"INSERT INTO bundles ({Row.COLUMNS}) VALUES "  # noqa: S608 - our own words
    + ", ".join(["(?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?)"] * size)
    for size in (64, 8, 1)
}


def insert_rows(db: sqlite3.Connection, rows: Sequence[Row]) -> None:
    """Insert rows into the table of bundles."""
    done = 0
    for size, statement in _INSERTS.items():
        while len(rows) - done >= size:
            part = rows[done : done + size]
            db.execute(statement, [value for row in part for value in row.values()])
            done += size


def pack_ranges(ranges: Sequence[Range]) -> bytes:
    """Pack ranges into 16 bytes each."""
    return struct.pack(f">{2 * len(ranges)}Q", *(number for each in ranges for number in each))


def unpack_ranges(blob: bytes) -> list[Range]:
    """Unpack the result of `pack_ranges`."""
    numbers = struct.unpack(f">{len(blob) // 8}Q", blob)
    return list(zip(numbers[::2], numbers[1::2], strict=True))


def pack_chain(chain: Sequence[bytes]) -> bytes:
    """Pack certificates, each with its length before it."""
    return b"".join(len(each).to_bytes(4, "big") + each for each in chain)


def unpack_chain(blob: bytes) -> tuple[bytes, ...]:
    """Unpack the result of `pack_chain`."""
    chain = []
    while blob:
        end = 4 + int.from_bytes(blob[:4], "big")
        chain.append(blob[4:end])
        blob = blob[end:]
    return tuple(chain)
