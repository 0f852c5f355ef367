"""A simulated disk: writes commit after a delay, and are lost if the node is killed first.

A `MemoryStore` stands in for the file. It holds the committed data and outlives the process.
"""

from collections.abc import Callable, Sequence
from random import Random
from typing import Any

from plumtree_quic.ids import NodeId
from plumtree_quic.messages.keys import StoredKey
from plumtree_quic.messages.signed import Bundle, Range
from plumtree_quic.sim.network import VirtualClock
from plumtree_quic.store.contract import Committed, Decode, Page, ReaderState, Recovered, StreamKey
from plumtree_quic.store.memory import MemoryStore

# The (minimum, maximum) latency of a commit and of a read.
COMMIT_LATENCY_S = (0.0005, 0.02)
READ_LATENCY_S = (0.0001, 0.005)


class Disk:
    """The message store of one process, from start to exit. See `MessageStore` for the interface.

    `saved` holds the committed data, including that from before a restart. Each write returns a
    ticket, an increasing number. `head` is the offset that the next message will get.
    """

    durable = True
    failing = ""

    def __init__(self, time: VirtualClock, rng: Random, saved: MemoryStore) -> None:
        self.retention_s = saved.retention_s
        self.head = saved.head
        self.waiting_bytes = 0
        self._time = time
        self._rng = rng
        self._saved = saved
        self._writes: list[Callable[[], object]] = []
        self._queued_bytes = 0
        self._is_committing = False
        self._is_open = True
        self._last_ticket = 0
        self._full_until = 0.0
        self._evicted: list[tuple[StreamKey, Range]] = []
        self._on_commit: Callable[[Committed], None] | None = None

    def __getattr__(self, name: str) -> Any:
        """Forward the rest of the interface without a delay. No scenario reads it after a crash."""
        return getattr(self._saved, name)

    # --- lifecycle --------------------------------------------------------------------------------

    def open(self, decode: Decode, now_ms: int) -> Recovered:
        """Return the state that earlier processes left behind."""
        self._saved.attach(lambda callback: callback(), self._on_evicted)
        recovered = self._saved.open(decode, now_ms)
        self._evicted.clear()
        return recovered

    def attach(
        self,
        post: Callable[[Callable[[], None]], object],  # noqa: ARG002
        on_commit: Callable[[Committed], None],
    ) -> None:
        """Register the callback for commits."""
        self._on_commit = on_commit

    def close(self) -> None:
        """Discard all uncommitted writes, as when the process exits."""
        self._is_open = False
        self._writes.clear()

    def fill(self, seconds: float, waiting_bytes: int = 0) -> None:
        """Simulate a full disk, which commits nothing for `seconds`.

        `waiting_bytes` is added to the write backlog, to simulate a burst of messages.
        """
        self._full_until = max(self._full_until, self._time.now + seconds)
        if waiting_bytes:
            self.waiting_bytes += waiting_bytes
            self._queued_bytes += waiting_bytes
            self._queue(lambda: None)

    def _on_evicted(self, commit: Committed) -> None:
        self._evicted += commit.evicted

    # --- writes -----------------------------------------------------------------------------------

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
        """Queue a bundle for the next commit. Return the ticket and its first message's offset."""
        offset = self.head
        self.head = self.head + bundle.count
        self.waiting_bytes += len(bundle.raw)
        self._queued_bytes += len(bundle.raw)
        ticket = self._queue(
            lambda: self._saved.put(bundle, origin, hop, now_ms, chain=chain, history=history)
        )
        return ticket, offset

    def put_key(self, key: StoredKey) -> int:
        """Queue the key of a private topic for the next commit."""
        return self._queue(lambda: self._saved.put_key(key))

    def forget_key(self, key_id: bytes) -> int:
        """Queue the deletion of a key for the next commit."""
        return self._queue(lambda: self._saved.forget_key(key_id))

    def mark_joined(self) -> int:
        """Queue a write that records that the node has joined a cluster."""
        return self._queue(self._saved.mark_joined)

    def see(self, key: StreamKey, first: int, last: int) -> int:
        """Queue a write that marks these messages as seen without storing them."""
        return self._queue(lambda: self._saved.see(key, first, last))

    def set_floor(self, key: StreamKey, floor: Sequence[Range]) -> int:
        """Queue a write of the stream's floor: the messages that predate this node's join."""
        return self._queue(lambda: self._saved.set_floor(key, floor))

    def forget(self, key: StreamKey) -> int:
        """Queue the deletion of a stream for the next commit."""
        return self._queue(lambda: self._saved.forget(key))

    def acknowledge(self, name: str, first: int, last: int) -> int:
        """Queue a consumer's acknowledgment for the next commit."""
        return self._queue(lambda: self._saved.acknowledge(name, first, last))

    def forget_reader(self, name: str) -> int:
        """Queue the deletion of a durable consumer for the next commit."""
        return self._queue(lambda: self._saved.forget_reader(name))

    def expire(self, now_ms: int) -> None:
        """Queue the expiry of old bundles for the next commit."""
        self._queue(lambda: self._saved.expire(now_ms))

    def _queue(self, write: Callable[[], object]) -> int:
        self._last_ticket += 1
        self._writes.append(write)
        self._start_commit()
        return self._last_ticket

    def _start_commit(self) -> None:
        if not self._is_committing and self._writes:
            self._is_committing = True
            writes = self._writes
            self._writes = []
            size = self._queued_bytes
            self._queued_bytes = 0
            wait_s = self._rng.uniform(*COMMIT_LATENCY_S)
            start_at = max(self._time.now, self._full_until)
            self._time.at(start_at + wait_s, self._commit, writes, size, self._last_ticket)

    def _commit(self, writes: list[Callable[[], object]], size: int, last_ticket: int) -> None:
        if not self._is_open:
            return
        for write in writes:
            write()
        self.waiting_bytes -= size
        evicted = tuple(self._evicted)
        self._evicted = []
        if self._on_commit is not None:
            self._on_commit(Committed(last_ticket, evicted))
        self._is_committing = False
        self._start_commit()

    # --- queries --------------------------------------------------------------------------------

    def read(
        self, key: StreamKey, first: int, last: int, bytes_max: int, done: Callable[[Page], None]
    ) -> None:
        """Read bundles of one stream, and call `done` after a delay."""
        self._schedule_read(lambda: self._saved.read(key, first, last, bytes_max, done))

    def read_from(self, at: int, bytes_max: int, done: Callable[[Page], None]) -> None:
        """Read bundles in arrival order from offset `at`, and call `done` after a delay."""
        self._schedule_read(lambda: self._saved.read_from(at, bytes_max, done))

    def _schedule_read(self, read: Callable[[], None]) -> None:
        self._time.after(
            self._rng.uniform(*READ_LATENCY_S), lambda: read() if self._is_open else None
        )

    def reader(self, name: str, begin: int | None = None) -> ReaderState:
        """Return a durable consumer's position. A new consumer is committed immediately."""
        return self._saved.reader(name, begin or self.head)

    def stats(self) -> dict[str, int]:
        """Return the counters and sizes of the committed data."""
        return self._saved.stats()
