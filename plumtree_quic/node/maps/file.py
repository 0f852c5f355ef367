"""A shared map's file in the state directory.

It has a header line with the format, its version and the SHA-256 of the body, followed by the
attributed entries as in wire/maps.py. It is not encrypted, even if the map is private.
"""

import asyncio
import errno
import hashlib
import logging
from functools import partial
from pathlib import Path

import attrs

from plumtree_quic.concurrency.threads import in_thread
from plumtree_quic.errors import StoreError, WireError
from plumtree_quic.messages.maps import Attributions, MapEntry
from plumtree_quic.node.state_dir import is_damage, read_file, write_atomically
from plumtree_quic.proto.maps.state import MapState
from plumtree_quic.wire.maps import MapEncoder, read_attributed

logger = logging.getLogger("plumtree_quic")

# Well above a full map with all of its tombstones.
MAX_FILE_BYTES = 16 << 20
READ_RETRY_S = 1.0
_FORMAT = b"plumtree-quic map 1"


def _header(body: bytes) -> bytes:
    return b"%b %b" % (_FORMAT, hashlib.sha256(body).hexdigest().encode())


def _write(
    path: Path, encoder: MapEncoder, entries: dict[str, MapEntry], attributions: Attributions
) -> OSError | None:
    body = encoder.pack(entries.items(), attributions)
    try:
        write_atomically(path, b"%b\n%b" % (_header(body), body))
    except OSError as error:
        return error
    return None


@attrs.define(eq=False, repr=False)
class MapFile:
    """Loads and saves one copy. `error` says why the last read or write failed."""

    _path: Path
    _state: MapState
    error: str = ""
    _encoder: MapEncoder = attrs.field(factory=MapEncoder)
    _saved_revision: int = -1
    _writing: asyncio.Future[OSError | None] | None = None

    def load(self) -> bool:
        """Fill the copy, and return whether there was a usable file. Raises OSError."""
        try:
            header, _, body = read_file(self._path, MAX_FILE_BYTES).partition(b"\n")
            if header != _header(body):
                raise WireError("it is damaged, or in an unknown format")
            items, attributions = read_attributed(body)
        except FileNotFoundError:
            return False
        except (OSError, ValueError, WireError) as error:
            # ELOOP is a symbolic link, which is not followed, but may lead to an intact file.
            if isinstance(error, OSError) and (error.errno == errno.ELOOP or not is_damage(error)):
                raise
            aside = self._path.replace(self._path.with_name(f"{self._path.name}.damaged"))
            logger.warning(
                "cannot use %s: %s; moving it to %s and fetching the map again",
                *(self._path, error, aside.name),
                extra={"event": "map_file.damaged"},
            )
            return False
        # Broadcasts may have arrived while the file was unreadable.
        held = self._state.entries.copy()
        newer = [(key, entry) for key, entry in items if entry >= held.get(key, entry)]
        self._state.load(newer, attributions)
        if not held:
            self._saved_revision = self._state.revision
        return True

    async def load_with_retries(self) -> bool:
        """Call `load` until it succeeds. A file that cannot be read may well be intact."""
        while True:
            try:
                has_file = self.load()
            except OSError as error:
                problem = f"cannot read {self._path}: {error.strerror}"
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
        """Whether the file has the copy's current entries."""
        return self._saved_revision >= self._state.revision

    def start_saving(self) -> asyncio.Future[OSError | None]:
        """Write the copy in a thread, or return the write that is already in progress."""
        if self._writing is None:
            entries = self._state.entries.copy()
            attributions = self._state.attributions.copy()
            write = partial(_write, self._path, self._encoder, entries, attributions)
            self._writing = in_thread(write, "map-writer")
            self._writing.add_done_callback(partial(self._on_written, self._state.revision))
        return self._writing

    def _on_written(self, revision: int, future: asyncio.Future[OSError | None]) -> None:
        self._writing = None
        if future.cancelled():
            return
        if (error := future.result()) is None:
            self._saved_revision = revision
            self.error = ""
            return
        problem = f"cannot write {self._path}: {error.strerror}"
        self._report(problem, extra={"event": "map_file.unsaved"})

    async def save(self) -> None:
        """Wait until the current entries are on disk. Raises StoreError."""
        revision = self._state.revision
        while self._saved_revision < revision:
            writing = self.start_saving()
            # Unlike `await`, this suspends even if the write is done, so that `_on_written` runs.
            await asyncio.wait([writing])
            if writing.result() is not None:
                raise StoreError(self.error)
