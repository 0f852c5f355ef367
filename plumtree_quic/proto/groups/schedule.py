"""Chooses which of a replica's own messages starts next."""

from collections.abc import Collection, Iterable
from hashlib import blake2b

import attrs

from plumtree_quic.concurrency.keyed_queue import KeyedQueue
from plumtree_quic.messages.groups import KEY_DIGEST_BYTES, Running
from plumtree_quic.proto.groups.backlog import Backlog, Entry


def _digest(key: bytes) -> bytes:
    return blake2b(key, digest_size=KEY_DIGEST_BYTES).digest()


@attrs.define(eq=False, repr=False)
class Schedule:
    """The messages that this replica owns, in order for each key.

    Attributes:
        running: the messages that have started, and whether each was taken over.
        claims: the taken-over messages that wait for their announcement, each with the counter of
            the first report that lists it.
    """

    _concurrency: int
    running: dict[Entry, bool] = attrs.field(factory=dict)
    claims: dict[Entry, int] = attrs.field(factory=dict)
    _queue: KeyedQueue[Entry] = attrs.field(factory=KeyedQueue)
    # Messages whose key is still running on its previous owner, and the digests of such keys.
    _blocked: list[Entry] = attrs.field(factory=list)
    _remote_keys: Collection[bytes] = ()

    @property
    def waiting_count(self) -> int:
        """The number of messages that have not started."""
        return len(self._queue) + len(self._blocked) + len(self.claims)

    def reset(self, entries: Iterable[Entry]) -> None:
        """Replace the messages that have not started."""
        self._queue = KeyedQueue(entry.key for entry in self.running)
        self.claims, self._blocked = {}, []
        for entry in sorted(entries, key=lambda entry: (entry.stream[1], entry.seq)):
            if entry not in self.running:
                self.add(entry)

    def add(self, entry: Entry) -> None:
        """Append a message."""
        self._queue.add(entry.key, entry)

    def set_remote(self, running: Iterable[Running]) -> None:
        """Set what the other replicas are running."""
        self._remote_keys = {each.key_digest for each in running}

    def listing(self) -> tuple[Running, ...]:
        """Return the running and claimed messages, for a report."""
        entries = self.running | dict.fromkeys(self.claims, True)
        return tuple(
            Running(_digest(entry.key), entry.stream, entry.seq, is_taken_over)
            for entry, is_taken_over in entries.items()
        )

    def take(self, backlog: Backlog, delivered_counter: float, next_counter: int) -> Entry | None:
        """Start a message. Every replica has received the reports up to `delivered_counter`."""
        while (claim := next(iter(self.claims), None)) and self.claims[claim] <= delivered_counter:
            del self.claims[claim]
            if self._start(claim, is_taken_over=True):
                return claim
        while len(self.running) + len(self.claims) < self._concurrency and (entry := self._next()):
            is_taken_over = not entry.is_done and backlog.is_taken_over(entry)
            if is_taken_over and next_counter > delivered_counter:
                self.claims[entry] = next_counter
            elif self._start(entry, is_taken_over=is_taken_over):
                return entry
        return None

    def _next(self) -> Entry | None:
        for entry in self._blocked:
            if _digest(entry.key) not in self._remote_keys:
                self._blocked.remove(entry)
                return entry
        while (item := self._queue.take()) is not None:
            if not self._remote_keys or _digest(item[1].key) not in self._remote_keys:
                return item[1]
            self._blocked.append(item[1])
        return None

    def _start(self, entry: Entry, *, is_taken_over: bool) -> bool:
        if entry.is_done:
            self._queue.release(entry.key)
        else:
            self.running[entry] = is_taken_over
        return not entry.is_done

    def finish(self, entry: Entry) -> None:
        """End a running message, so that the next one with its key can start."""
        del self.running[entry]
        self._queue.release(entry.key)
