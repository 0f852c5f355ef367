"""The outbox of a SqliteStore: the format of its two tables, and the statements that use them.

Rows refer to no other table, and nothing about them is cached. So neither expiry nor a failed
transaction can invalidate them. outbox.py documents the interface.
"""

import sqlite3
import struct
import zlib
from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from functools import lru_cache
from pathlib import Path
from typing import Any, NamedTuple

from plumtree_quic.errors import WireError
from plumtree_quic.ids import NodeId
from plumtree_quic.intervals import Intervals
from plumtree_quic.messages.signed import Bundle, Range
from plumtree_quic.store.contract import Decode, StoredBundle, StreamKey
from plumtree_quic.store.outbox import OutboxContents, OutboxRow
from plumtree_quic.store.sqlite_schema import (
    checksum,
    damaged_error,
    inspect,
    pack_chain,
    table_names,
    unpack_chain,
)

# The casts keep a row with a corrupt column type from failing the whole query.
_CONTENT = "CAST(header AS BLOB), CAST(raw AS BLOB), CAST(crc AS INTEGER)"
_SELECT = (
    "SELECT id, CAST(origin AS BLOB), CAST(epoch AS INTEGER), CAST(first AS INTEGER), "  # noqa: S608
    f"{_CONTENT} FROM outbox "
)
SELECT_OUTBOX_RANGE = (
    _SELECT + "WHERE origin = :origin AND epoch = :epoch AND first <= :last "  # noqa: S608
    "AND first >= coalesce((SELECT max(first) FROM outbox "
    "WHERE origin = :origin AND epoch = :epoch AND first <= :first), :first) ORDER BY first"
)
"""Selects the bundles that begin in a range, and the one before, which may extend into it."""

_POSITION = struct.Struct(">QQ")  # epoch, first
# `header` begins with last, signed_at, and the range of the large message (or zeros). The rest is
# the same for many rows; see `_pack_source`.
_HEADER = struct.Struct(">QQQQ")

# Each statement releases the GIL, which is slow to reacquire while the event loop is busy, so
# a statement handles many rows or ranges. SQLite before 3.32 allows 999 parameters.
_ROW_COLUMNS = 6
_INSERT_BY_ROW_COUNT = {
    count: "INSERT OR REPLACE INTO outbox (origin, epoch, first, header, raw, crc) VALUES "  # noqa: S608
    + ", ".join(["(?, ?, ?, ?, ?, ?)"] * count)
    for count in (128, 16, 4, 1)
}
_SELECT_IDS_BY_RANGE_COUNT = {
    count: "SELECT id FROM (VALUES "  # noqa: S608
    + ", ".join(["(?, ?)"] * count)
    + ") CROSS JOIN outbox WHERE origin = ? AND epoch = ? AND first BETWEEN column1 AND column2"
    for count in (256, 16, 4, 1)
}

Columns = Sequence[Any]
"""The result of `_SELECT` for one row, which may be corrupt."""


class RowInsertion(NamedTuple):
    """A queued call of `put_outbox_row`."""

    bundle: Bundle
    origin: NodeId
    is_own: bool


class RowDeletion(NamedTuple):
    """A queued call of `forget_outbox_rows`."""

    key: StreamKey
    ranges: tuple[Range, ...]


class OutboxTables:
    """Writes to the outbox. Call `flush` before each commit, and `reset` after a rollback."""

    def __init__(self, db: sqlite3.Connection) -> None:
        self._db = db
        self._buffered_columns: list[object] = []

    def recover(self) -> tuple[OutboxContents, list[int]]:
        """Verify every row. Return the contents, and the IDs of the corrupt rows."""
        rows = []
        corrupt_ids = []
        shared_epoch = 0
        for columns in self._db.execute(_SELECT + "ORDER BY origin, epoch, first"):
            if not _is_intact(columns):
                corrupt_ids.append(columns[0])
                continue
            _, _, epoch, first, header, raw, _ = columns
            if epoch != shared_epoch:
                shared_epoch = epoch
            last, signed_at, large_first, large_last = _HEADER.unpack_from(header)
            origin, is_own, key_id, topic_key_ids = _unpack_source(header[_HEADER.size :])
            rows.append(
                OutboxRow(
                    origin=origin,
                    epoch=shared_epoch,
                    first=first,
                    last=first if last == first else last,  # saves an object
                    is_own=is_own,
                    size=len(raw),
                    signed_at=signed_at,
                    key_id=key_id,
                    topic_key_ids=topic_key_ids,
                    large=(large_first, large_last) if large_first else None,
                )
            )
        return OutboxContents(rows, self._read_values()), corrupt_ids

    def _read_values(self) -> dict[str, bytes]:
        values = {}
        for name, data, crc in self._db.execute(
            "SELECT CAST(name AS BLOB), CAST(data AS BLOB), CAST(crc AS INTEGER) FROM outbox_values"
        ):
            is_intact = crc == checksum(name, data)
            values[name.decode(errors="surrogateescape")] = data if is_intact else b""
        return values

    def insert(self, insertion: RowInsertion) -> None:
        """Buffer a row."""
        bundle, origin, is_own = insertion
        large = bundle.chunk_range if bundle.is_chunk else (0, 0)
        header = _HEADER.pack(bundle.last, bundle.signed_at, *large)
        header += _pack_source(origin, is_own, bundle.key_id, bundle.topic_key_ids)
        fields = (bundle.origin, bundle.epoch, bundle.first, header, bundle.raw)
        self._buffered_columns += (*fields, _row_checksum(*fields))

    def flush(self) -> None:
        """Write the buffered rows."""
        for statement, columns in _batches(
            _INSERT_BY_ROW_COUNT, self._buffered_columns, _ROW_COLUMNS
        ):
            self._db.execute(statement, columns)
        self.reset()

    def reset(self) -> None:
        """Discard the buffered rows."""
        self._buffered_columns.clear()

    def delete(self, deletion: RowDeletion) -> None:
        """Delete the rows that begin in some ranges."""
        self.flush()
        for select, arguments in _id_queries(deletion):
            self._db.execute(f"DELETE FROM outbox WHERE id IN ({select})", arguments)  # noqa: S608

    def find_deletable(self, queued: Sequence[object]) -> list[int]:
        """Return the IDs of the committed rows that are gone once the `queued` writes are applied.

        Deleting them early leaves the outcome the same, provided that the queue is applied whole.
        """
        ids: set[int] = set()
        inserted_later: defaultdict[StreamKey, Intervals] = defaultdict(Intervals)
        for write in reversed(queued):
            if isinstance(write, RowInsertion):
                bundle = write.bundle
                inserted_later[bundle.origin, bundle.epoch].add(bundle.first, bundle.last)
            elif isinstance(write, RowDeletion):
                spared = inserted_later[write.key]
                ranges = tuple(part for span in write.ranges for part in spared.missing(*span))
                for select, arguments in _id_queries(RowDeletion(write.key, ranges)):
                    ids.update(row_id for (row_id,) in self._db.execute(select, arguments))
        return sorted(ids)

    def delete_ids(self, ids: Sequence[int]) -> None:
        """Delete committed rows."""
        placeholders = ", ".join("?" * len(ids))
        self._db.execute(f"DELETE FROM outbox WHERE id IN ({placeholders})", ids)  # noqa: S608

    def delete_corrupt(self, columns: Columns) -> int:
        """Delete a row unless it was replaced since it was read. Return the number deleted."""
        statement = f"DELETE FROM outbox WHERE id = ? AND ({_CONTENT}) IS (?, ?, ?)"  # noqa: S608
        return self._db.execute(statement, (columns[0], *columns[-3:])).rowcount

    def put_value(self, name: str, data: bytes) -> None:
        """Store a value."""
        key = name.encode(errors="surrogateescape")
        columns = (key, data, checksum(key, data))
        self._db.execute("INSERT OR REPLACE INTO outbox_values VALUES (?, ?, ?)", columns)

    def delete_value(self, name: str) -> None:
        """Delete a value."""
        key = name.encode(errors="surrogateescape")
        self._db.execute("DELETE FROM outbox_values WHERE name = ?", (key,))


def read_unopened(path: Path) -> tuple[dict[str, bytes], OutboxContents]:
    """Return a store's ledgers and outbox, without modifying it. Raises StoreError."""
    with inspect(path) as db:
        tables = table_names(db)
        query = "SELECT CAST(name AS BLOB), CAST(data AS BLOB), CAST(crc AS INTEGER) FROM ledgers"
        rows = db.execute(query).fetchall() if "ledgers" in tables else []
        contents = OutboxContents((), {})
        corrupt_ids: list[int] = []
        if "outbox" in tables:
            contents, corrupt_ids = OutboxTables(db).recover()
    if corrupt_ids or any(crc != checksum(name, data) for name, data, crc in rows):
        raise damaged_error(path, "checksum mismatch")
    return {name.decode(): data for name, data, _ in rows}, contents


def peek_outbox(path: Path, max_bytes: int) -> OutboxContents:
    """Return the outbox that a node would recover, even if the store is open. Raises StoreError."""
    with inspect(path, max_bytes) as db:
        db.execute("BEGIN")  # the rows and the values must be from the same commit
        if "outbox" not in table_names(db):
            return OutboxContents((), {})
        return OutboxTables(db).recover()[0]


def decode_outbox_row(columns: Columns, decode: Decode) -> StoredBundle | None:
    """Decode a row, or return None if it is corrupt."""
    if not _is_intact(columns):
        return None
    _, _, _, _, header, raw, _ = columns
    try:
        bundle = decode(raw)
    except WireError:
        return None
    return StoredBundle(0, bundle, 0, _unpack_source(header[_HEADER.size :])[0])


def _row_checksum(origin: bytes, epoch: int, first: int, header: bytes, raw: bytes) -> int:
    return zlib.crc32(raw, zlib.crc32(origin + _POSITION.pack(epoch, first) + header))


def _is_intact(columns: Columns) -> bool:
    try:
        return bool(_row_checksum(*columns[1:-1]) == columns[-1])
    except TypeError, struct.error:
        return False


@lru_cache(maxsize=256)
def _pack_source(
    origin: NodeId, is_own: bool, key_id: bytes, topic_key_ids: tuple[bytes, ...]
) -> bytes:
    return pack_chain((origin.encode("ascii"), bytes([is_own]), key_id, *topic_key_ids))


@lru_cache(maxsize=256)
def _unpack_source(packed: bytes) -> tuple[NodeId, bool, bytes, tuple[bytes, ...]]:
    """Undo `_pack_source`. The cache makes rows share these objects."""
    origin, is_own, key_id, *topic_key_ids = unpack_chain(packed)
    return NodeId(origin.decode("ascii")), bool(is_own[0]), key_id, tuple(topic_key_ids)


def _id_queries(deletion: RowDeletion) -> Iterable[tuple[str, Sequence[object]]]:
    bounds = [bound for span in deletion.ranges for bound in span]
    for statement, arguments in _batches(_SELECT_IDS_BY_RANGE_COUNT, bounds, 2):
        yield statement, (*arguments, *deletion.key)


def _batches(
    statements: dict[int, str], arguments: Sequence[object], width: int
) -> Iterator[tuple[str, Sequence[object]]]:
    """Divide items of `width` arguments among the statements, which are keyed by item count."""
    start = 0
    for count, statement in statements.items():
        while (end := start + count * width) <= len(arguments):
            yield statement, arguments[start:end]
            start = end
