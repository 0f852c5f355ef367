"""The tables in which a SqliteStore records its readers' topics, and which bundles are overdue.

An overdue bundle (see overdue.py) stays in `bundles`, so a release that lacks these tables simply
evicts it, and reports the loss. Such a release may also change a reader or a stream. The rows here
are therefore valid only for the reader's start, or the stream's checksum, that they were made for.
"""

import logging
import sqlite3

from plumtree_quic.ids import MemberKey
from plumtree_quic.store.contract import StreamKey
from plumtree_quic.store.interest import Interest, Readers
from plumtree_quic.store.overdue import Overdue
from plumtree_quic.store.sqlite_schema import checksum, safe_checksum

logger = logging.getLogger("plumtree_quic")


class OverdueTables:
    """Loads and saves an `Overdue`. This code runs on the writer thread.

    Attributes:
        forgotten: the streams that the node has forgotten. Their rows stay in `streams` for as long
            as they have bundles, because every release requires that.
    """

    def __init__(self, db: sqlite3.Connection, overdue: Overdue) -> None:
        self._db = db
        self._overdue = overdue
        self.forgotten: set[StreamKey] = set()
        self._saved_end = 1
        self._saved_lost: dict[str, int] = {}

    def delete_stale(self) -> None:
        """Delete the rows that another release has outdated. Call this in a transaction."""
        self._db.execute(
            "DELETE FROM interests WHERE (name, start) NOT IN (SELECT name, start FROM readers)"
        )
        self._db.execute("DELETE FROM last_lost WHERE name NOT IN (SELECT name FROM interests)")
        self._db.execute(
            "DELETE FROM forgotten_streams"
            " WHERE (origin, epoch, stream_crc) NOT IN (SELECT origin, epoch, crc FROM streams)"
        )

    def load(self, head: int) -> None:
        """Read all but the totals."""
        db = self._db
        overdue = self._overdue
        interests = {}
        query = "SELECT name, start, CAST(topics AS BLOB), crc FROM interests"
        for name, start, topics, crc in db.execute(query).fetchall():
            if crc == safe_checksum(name, start, topics):
                interests[name.decode()] = Interest.decode(topics)
            else:
                logger.error(
                    "the stored topics of durable subscription %r are damaged, so it keeps all "
                    "topics until it opens again; check the disk",
                    name,
                    extra={"event": "store.corrupt"},
                )
                interests[name.decode()] = Interest(("**",), ("**",))
        overdue.interests = interests
        self._saved_lost = {
            name.decode(): offset
            for name, offset, crc in db.execute("SELECT name, at, crc FROM last_lost").fetchall()
            if crc == safe_checksum(name, offset)
        }
        # The event loop reads this dictionary, so it is never replaced or emptied.
        for name in overdue.last_lost.keys() - self._saved_lost.keys():
            del overdue.last_lost[name]
        overdue.last_lost.update(self._saved_lost)
        self._saved_end = overdue.end = self.read_end(head)
        rows = db.execute("SELECT origin, epoch FROM forgotten_streams")
        self.forgotten = {(MemberKey(origin), epoch) for origin, epoch in rows}

    def read_end(self, head: int) -> int:
        """Return `Overdue.end`, or 1 if it is corrupt: the bundles then just expire once more."""
        end, crc = self._db.execute("SELECT at, crc FROM overdue_end").fetchone() or (1, None)
        return min(int(end), head) if crc == safe_checksum(end) else 1

    def put_interest(self, name: str, readers: Readers, interest: Interest) -> None:
        """Save a reader's topics."""
        self._overdue.interests[name] = interest
        fields = (name.encode(), readers[name][0], interest.encoded)
        row = (*fields, checksum(*fields))
        self._db.execute("INSERT OR REPLACE INTO interests VALUES (?, ?, ?, ?)", row)

    def delete_reader(self, name: str) -> None:
        """Delete a reader's topics and losses."""
        self._overdue.forget_reader(name)
        self._saved_lost.pop(name, None)
        self._db.execute("DELETE FROM interests WHERE name = ?", (name.encode(),))
        self._db.execute("DELETE FROM last_lost WHERE name = ?", (name.encode(),))

    def mark_forgotten(self, key: StreamKey) -> None:
        """Record a forgotten stream. Its row in `streams` must be up to date."""
        self.forgotten.add(key)
        self._db.execute(
            "INSERT OR REPLACE INTO forgotten_streams"
            " SELECT origin, epoch, crc FROM streams WHERE origin = ? AND epoch = ?",
            key,
        )

    def unmark_forgotten(self, key: StreamKey) -> None:
        """Undo `mark_forgotten`."""
        self.forgotten.remove(key)
        self._db.execute("DELETE FROM forgotten_streams WHERE origin = ? AND epoch = ?", key)

    def flush(self) -> None:
        """Save the offsets that have changed."""
        overdue = self._overdue
        if overdue.end != self._saved_end:
            self._saved_end = overdue.end
            row = (overdue.end, checksum(overdue.end))
            self._db.execute("INSERT OR REPLACE INTO overdue_end VALUES (1, ?, ?)", row)
        for name, offset in overdue.last_lost.items() - self._saved_lost.items():
            self._saved_lost[name] = offset
            columns = (name.encode(), offset, checksum(name.encode(), offset))
            self._db.execute("INSERT OR REPLACE INTO last_lost VALUES (?, ?, ?)", columns)
