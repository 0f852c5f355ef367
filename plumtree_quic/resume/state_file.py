"""The state directory's `resume` file, which has what peers forget if they all restart too.

The notices about durable groups let a publisher keep jobs for workers that have yet to return. The
time of the last stop lets a subscriber fetch the streams that have begun since. A node with a store
on disk needs neither, and writes no file. docs/internals/protocol.md has the format.
"""

import asyncio
import base64
import hashlib
import json
import logging
import time
from collections.abc import Iterator, Sequence
from functools import partial
from math import inf
from typing import NamedTuple, override

import attrs

from plumtree_quic.concurrency.threads import in_thread
from plumtree_quic.driver.clocks import wall_ms
from plumtree_quic.driver.driver import Driver
from plumtree_quic.errors import WireError
from plumtree_quic.ids import NodeId
from plumtree_quic.proto.broadcast.join.absences import MAX_ABSENCE_S
from plumtree_quic.queues.service import QueueService
from plumtree_quic.resume.readers import Readers
from plumtree_quic.runtime.feature import Feature, Startup, Tick
from plumtree_quic.runtime.state import NodeState
from plumtree_quic.runtime.state_dir import StateDir, read_file, write_atomically
lazy from plumtree_quic.messages.notices import Notice
lazy from plumtree_quic.wire.notices import pack_notice, read_notice

logger = logging.getLogger("plumtree_quic")

RESUME_FILE = "resume"
# Enough for a full table of notices of 5 kB. They usually have about 1 kB.
MAX_FILE_BYTES = 16 << 20
# The minimum interval between writes. Not tuned.
SAVE_INTERVAL_S = 5.0
_FORMAT = b"plumtree-quic resume 1"


class Saved(NamedTuple):
    """What the previous process has left. `stopped_ms` is 0 unless it has stopped gracefully."""

    stopped_ms: int = 0
    notices: "Sequence[Notice]" = ()


def read_saved(state_dir: StateDir, node_id: NodeId) -> Saved:
    """Read the file after `begin_epoch`, or log why it is unusable. This blocks."""
    path = state_dir.path / RESUME_FILE
    try:
        return _decode(read_file(path, MAX_FILE_BYTES), state_dir, node_id)
    except FileNotFoundError:
        pass
    except (OSError, ValueError, RecursionError, WireError) as error:
        extra = {"event": "resume.ignored", "reason": str(error)}
        logger.warning("ignoring %s: %s", path, error, extra=extra)
    return Saved()


def _header(body: bytes) -> bytes:
    return _FORMAT + b" " + hashlib.sha256(body).hexdigest().encode()


def _decode(content: bytes, state_dir: StateDir, node_id: NodeId) -> Saved:
    header, _, body = content.partition(b"\n")
    if not header.startswith(_FORMAT + b" "):
        raise ValueError("it is not a resume file in a supported format")
    if header != _header(body):
        raise ValueError("it is corrupt: checksum mismatch")
    first_line, *lines = body.split(b"\n")
    match json.loads(first_line):
        case {"cluster": cluster, "node": node, "epoch": int(epoch), "stopped_at": int(stopped_ms)}:
            pass
        case _:
            raise ValueError("it is corrupt: fields are missing")
    if cluster != list(state_dir.cluster_id):
        raise ValueError("cluster name or trust domain mismatch")
    # Every release saves its epoch when it starts, so any process in between has changed that.
    is_predecessor = epoch == state_dir.previous_epoch and node == str(node_id)
    notices = [read_notice(base64.b64decode(each)) for each in lines]
    return Saved(stopped_ms if is_predecessor else 0, notices)


def _encode(fields: dict[str, object], notices: Sequence[Notice]) -> bytes:
    lines = [json.dumps(fields).encode()]
    size = len(_header(b"")) + 1 + len(lines[0])
    for notice in notices:
        line = base64.b64encode(pack_notice(notice))
        if size + 1 + len(line) <= MAX_FILE_BYTES:
            size += 1 + len(line)
            lines.append(line)
    body = b"\n".join(lines)
    return _header(body) + b"\n" + body


@attrs.define(eq=False, repr=False)
class ResumeFile(Feature):
    """Applies the time of the last stop, and keeps the file up to date. Start it after the readers.

    Args:
        stopped_ms: see `Saved`.
        is_name_stable: see `Resumption`.

    Attributes:
        is_aborted: whether the node stops as in a crash, and so saves nothing more.
    """

    _state: NodeState
    _driver: Driver
    _queues: QueueService
    _readers: Readers
    _stopped_ms: int
    _is_name_stable: bool
    is_aborted: bool = False
    _state_dir: StateDir | None = None  # None if the node needs no file
    _is_owed_outage: bool = False
    _saved_notices: "list[Notice]" = attrs.field(factory=list)
    _save_at: float = -inf
    _saving: asyncio.Future[None] | None = None
    _has_failed: bool = False

    @override
    def start(self, startup: Startup) -> None:
        store = self._state.store
        if store is None or not store.durable:
            self._state_dir = self._state.slot.state_dir
        self._saved_notices = self._queues.current_notices()
        is_owed = any(reader.is_owed_outage for _, reader in self._readers)
        self._is_owed_outage = is_owed and self._is_name_stable
        is_recent = 0 <= wall_ms() - self._stopped_ms < 1000 * MAX_ABSENCE_S
        if self._is_owed_outage and self._stopped_ms and is_recent:
            self._driver.restarts.resume_after(self._stopped_ms)

    @override
    def due_ticks(self) -> Iterator[Tick]:
        is_idle = self._saving is None or self._saving.done()
        if is_idle and time.monotonic() >= self._save_at and self._has_new_notices():
            yield self._save

    def _has_new_notices(self) -> bool:
        return self._state_dir is not None and self._queues.current_notices() != self._saved_notices

    async def save_stop(self) -> None:
        """Write the file a last time, if the next process needs it. The links must be closed."""
        stopped_ms = wall_ms()
        if self._saving is not None:
            await asyncio.wait([self._saving])
        if not self.is_aborted and (self._is_owed_outage or self._has_new_notices()):
            self._save(stopped_ms if self._is_owed_outage else 0)
            if self._saving is not None:
                await asyncio.wait([self._saving])

    def _save(self, stopped_ms: int = 0) -> None:
        if (state_dir := self._state_dir) is None:
            return
        fields: dict[str, object] = {
            "cluster": state_dir.cluster_id,
            "node": str(self._state.node_id),
            "epoch": self._driver.epoch,
            "stopped_at": stopped_ms,
        }
        self._save_at = time.monotonic() + SAVE_INTERVAL_S
        write = partial(self._write, state_dir, fields, self._queues.current_notices())
        self._saving = in_thread(write, "resume-write")

    def _write(self, state_dir: StateDir, fields: dict[str, object], notices: list[Notice]) -> None:
        # A stop does not wait for the disk. The system flushes its cache before it reboots.
        is_synced = self._state.phase != "closed"
        try:
            content = _encode(fields, notices)
            write_atomically(state_dir.path / RESUME_FILE, content, is_synced=is_synced)
        except OSError as error:
            if not self._has_failed:
                extra = {"event": "resume.not_saved"}
                logger.warning(
                    "could not save the resume file in state_dir: %s", error, extra=extra
                )
            self._has_failed = True
        else:
            self._saved_notices = notices
            self._has_failed = False
