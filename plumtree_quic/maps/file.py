"""A shared map's files in the state directory.

Each has a header line with the format, its version and the SHA-256 of the body, followed by the
attributed entries as in wire/maps.py. They are not encrypted, even if the map is private.

Evicted tombstones have their own file, so that most changes need not write them again.
"""

import asyncio
import errno
import hashlib
import logging
from collections.abc import Callable
from functools import partial
from pathlib import Path

import attrs

from plumtree_quic.concurrency.threads import in_thread
from plumtree_quic.errors import StoreError, WireError
from plumtree_quic.maps.protocol.state import MapState
from plumtree_quic.maps.protocol.tables import EntryTable
from plumtree_quic.messages.maps import Attributions, MapEntry, MapItems
from plumtree_quic.runtime.state_dir import is_damage, read_file, write_atomically
from plumtree_quic.wire.map_encoder import MapEncoder
from plumtree_quic.wire.maps import read_attributed

logger = logging.getLogger("plumtree_quic")

# Well above a full map with all of its tombstones.
MAX_FILE_BYTES = 16 << 20
READ_RETRY_S = 1.0
_FORMAT = b"plumtree-quic map 1"


def _header(*body: bytes) -> bytes:
    digest = hashlib.sha256()
    for part in body:
        digest.update(part)
    return b"%b %b" % (_FORMAT, digest.hexdigest().encode())


def _read(path: Path) -> tuple[MapItems, Attributions] | None:
    """Return a file's entries, or None if it is missing or damaged. Raises OSError."""
    try:
        header, _, body = read_file(path, MAX_FILE_BYTES).partition(b"\n")
        if header != _header(body):
            raise WireError("it is damaged, or in an unknown format")
        return read_attributed(body)
    except FileNotFoundError:
        return None
    except (OSError, ValueError, WireError) as error:
        # ELOOP is a symbolic link, which is not followed, but may lead to an intact file.
        if isinstance(error, OSError) and (error.errno == errno.ELOOP or not is_damage(error)):
            error.filename = error.filename or str(path)
            raise
        aside = path.replace(path.with_name(f"{path.name}.damaged"))
        logger.warning(
            "cannot use %s: %s; moving it to %s and fetching the map again",
            *(path, error, aside.name),
            extra={"event": "map_file.damaged"},
        )
        return None


@attrs.define(eq=False, repr=False)
class _TableFile:
    """The file of one table. If it `is_optional`, an empty table has none."""

    path: Path
    table: EntryTable
    is_optional: bool = False
    saved_revision: int = -1
    _encoder: MapEncoder = attrs.field(factory=MapEncoder)

    def writer(self) -> Callable[[], None]:
        """Return a function with which another thread can save the table as it is now."""
        return partial(self._write, self.table.entries.copy(), self.table.attributions.copy())

    def _write(self, entries: dict[str, MapEntry], attributions: Attributions) -> None:
        if self.is_optional and not entries:
            self.path.unlink(missing_ok=True)
            return
        body = self._encoder.pack(entries, attributions)
        write_atomically(self.path, _header(*body) + b"\n", *body)


def _write_all(writers: dict[Path, Callable[[], None]]) -> str | None:
    for path, write in writers.items():
        try:
            write()
        except OSError as error:
            return f"cannot write {path}: {error.strerror}"
    return None


class MapFile:
    """Loads and saves one copy. `error` says why the last read or write failed."""

    def __init__(self, path: Path, state: MapState) -> None:
        self.error = ""
        self._state = state
        self._main = _TableFile(path, state)
        evicted_path = path.with_name(f"{path.name}.evicted")
        self._evicted = _TableFile(evicted_path, state.evicted, is_optional=True)
        # In this order, a crash between two writes leaves a newly evicted tombstone in both files.
        self._files = (self._evicted, self._main)
        self._writing: asyncio.Future[str | None] | None = None

    def load(self) -> bool:
        """Fill the copy, and return whether there was a usable file. Raises OSError."""
        if (main := _read(self._main.path)) is None:
            return False
        state = self._state
        items, attributions = main
        tombstones, evicted_attributions = _read(self._evicted.path) or ([], {})
        # Broadcasts may have arrived while a file was unreadable.
        is_empty = not state.entries
        newer = [(key, entry) for key, entry in items if entry >= (state.entry_of(key) or entry)]
        state.load(newer, attributions)
        main_revision = state.revision
        newer = [
            (key, entry)
            for key, entry in tombstones
            if entry.is_deleted and ((held := state.entry_of(key)) is None or entry > held)
        ]
        state.load_evicted(newer, evicted_attributions)
        if is_empty:
            self._main.saved_revision = main_revision
        if state.evicted.entries == dict(tombstones):
            self._evicted.saved_revision = state.evicted.revision
        return True

    async def load_with_retries(self) -> bool:
        """Call `load` until it succeeds. A file that cannot be read may well be intact."""
        while True:
            try:
                has_file = self.load()
            except OSError as error:
                problem = f"cannot read {error.filename}: {error.strerror}"
                self._report(problem, extra={"event": "map_file.unreadable"})
                await asyncio.sleep(READ_RETRY_S)
            else:
                self.error = ""
                return has_file

    def _report(self, error: str, extra: dict[str, str]) -> None:
        if not self.error:
            logger.error("%s", error, extra=extra)
        self.error = error

    @property
    def is_saved(self) -> bool:
        """Whether the files have the copy's current entries."""
        return not self._unsaved()

    def _unsaved(self) -> dict[_TableFile, int]:
        """Return the outdated files, and the revisions that they lack."""
        files = self._files
        return {
            each: each.table.revision for each in files if each.saved_revision < each.table.revision
        }

    def start_saving(self) -> asyncio.Future[str | None]:
        """Write the copy in a thread, or return the write that is already in progress."""
        if self._writing is None:
            revisions = self._unsaved()
            writers = {file.path: file.writer() for file in revisions}
            self._writing = in_thread(partial(_write_all, writers), "map-writer")
            self._writing.add_done_callback(partial(self._on_written, revisions))
        return self._writing

    def _on_written(
        self, revisions: dict[_TableFile, int], future: asyncio.Future[str | None]
    ) -> None:
        self._writing = None
        if future.cancelled():
            return
        if (problem := future.result()) is not None:
            self._report(problem, extra={"event": "map_file.unsaved"})
            return
        for file, revision in revisions.items():
            file.saved_revision = revision
        self.error = ""

    async def save(self) -> None:
        """Wait until the current entries are on disk. Raises StoreError."""
        revisions = self._unsaved()
        while any(file.saved_revision < revision for file, revision in revisions.items()):
            writing = self.start_saving()
            # Unlike `await`, this suspends even if the write is done, so that `_on_written` runs.
            await asyncio.wait([writing])
            if writing.result() is not None:
                raise StoreError(self.error)
