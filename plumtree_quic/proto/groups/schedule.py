"""Chooses which of a replica's own messages starts next."""

from collections import deque
from collections.abc import Callable, Iterable
from hashlib import blake2b
from typing import NamedTuple

import attrs

from plumtree_quic.concurrency.keyed_queue import KeyedQueue
from plumtree_quic.messages.groups import KEY_DIGEST_BYTES, Running, Suspicion
from plumtree_quic.proto.groups.backlog import Declined, Entry
from plumtree_quic.proto.groups.isolation import Isolation

_ANNOUNCED = (Suspicion.TAKEN_OVER, Suspicion.SUSPECT)
# How many keys can wait for other replicas before the search for a free key stops.
MAX_BLOCKED_KEYS = 1_000


def key_digest(entry: Entry) -> bytes:
    """Return the hash of a message's key. Keys can be guessed from it, so only readers get it."""
    return blake2b(entry.key, digest_size=KEY_DIGEST_BYTES).digest()


def describe(entry: Entry, level: Suspicion = Suspicion.NONE) -> Running:
    """Return a message's row in a report."""
    is_alone = level is Suspicion.SUSPECT
    return Running(key_digest(entry), entry.stream, entry.seq, level in _ANNOUNCED, is_alone)


class Claim(NamedTuple):
    """A message may start once every replica has received the report with this `counter`."""

    counter: int
    level: Suspicion


@attrs.define(eq=False, repr=False)
class Schedule:
    """The messages that this replica owns, in order for each key.

    Attributes:
        running: the messages that have started.
        claims: the taken-over messages that wait for their announcement.
        awaited_counter: the newest report that must be delivered for work to continue.
        remote_keys: the digests of the keys that other replicas are running.
        predecessors: for each declined message, the earlier one of its key that the decliner runs.
    """

    _concurrency: int
    _isolation: Isolation
    running: dict[Entry, Suspicion] = attrs.field(factory=dict)
    claims: dict[Entry, Claim] = attrs.field(factory=dict)
    awaited_counter: int = 0
    remote_keys: set[bytes] = attrs.field(factory=set)
    predecessors: dict[Entry, Entry] = attrs.field(factory=dict)
    _queue: KeyedQueue[Entry] = attrs.field(factory=KeyedQueue)
    # Messages that are next for their key, but could not start.
    _blocked: deque[Entry] = attrs.field(factory=deque)
    _paused_until_counter: int = 0

    @property
    def waiting_count(self) -> int:
        """The number of messages that have not started."""
        return len(self._queue) + len(self._blocked) + len(self.claims)

    def clear(self) -> None:
        """Remove the messages that have not started."""
        self._queue = KeyedQueue(entry.key for entry in self.running)
        self._blocked.clear()
        self.claims.clear()
        self.predecessors.clear()

    def add(self, entry: Entry) -> None:
        """Append a message, unless it is running."""
        if entry not in self.running:
            self._queue.add(entry.key, entry)

    def listing(self) -> Iterable[tuple[Entry, Suspicion]]:
        """Return the running and claimed messages."""
        return (self.running | {entry: claim.level for entry, claim in self.claims.items()}).items()

    def take(
        self,
        suspicion_of: Callable[[Entry], Suspicion],
        declined: Declined | None,
        delivered_counter: float,
        next_counter: int,
        now: float,
    ) -> Entry | None:
        """Start a message that was not published after `declined`.

        Every replica has received the reports up to `delivered_counter`.
        """
        if self._paused_until_counter > delivered_counter or self._isolation.excludes(self, now):
            return None
        while entry := next(iter(self.claims), None):
            if self.claims[entry].counter > delivered_counter:
                break
            level = self.claims.pop(entry).level
            if not entry.is_done:
                return self._start(entry, level, now)
            self._queue.release(entry.key)
        if not (self.running or self.claims):
            self._isolation.release(self)
        while self._has_capacity() and (entry := self._next(declined)):
            if entry.is_done:
                self._queue.release(entry.key)
                continue
            if entry.is_given_back:
                continue  # its key stays blocked, so that later messages cannot overtake it
            level = suspicion_of(entry)
            if level is Suspicion.SUSPECT and not self._isolate(now):
                self._blocked.appendleft(entry)
                break
            if level not in _ANNOUNCED or next_counter <= delivered_counter:
                return self._start(entry, level, now)
            self.claims[entry] = Claim(next_counter, level)
            self.awaited_counter = next_counter
        return None

    def _isolate(self, now: float) -> bool:
        """Return whether a suspect would run alone. Other groups pause once this one is idle."""
        if self.running or self.claims:
            return False
        self._isolation.acquire(self, now)
        return not self._isolation.must_wait(now)

    def _start(self, entry: Entry, level: Suspicion, now: float) -> Entry:
        self.running[entry] = level
        self._isolation.started_at[entry] = now
        return entry

    def _has_capacity(self) -> bool:
        count = len(self.running) + len(self.claims)
        if count == 1 and any(level is Suspicion.SUSPECT for _, level in self.listing()):
            return False
        return count < self._concurrency

    def _next(self, declined: Declined | None) -> Entry | None:
        for entry in self._blocked:
            if not self._is_blocked(entry, declined):
                self._blocked.remove(entry)
                return entry
        while len(self._blocked) < MAX_BLOCKED_KEYS + len(self.remote_keys):
            if (item := self._queue.take()) is None:
                break
            if not self._is_blocked(item[1], declined):
                return item[1]
            self._blocked.append(item[1])
        return None

    def _is_blocked(self, entry: Entry, declined: Declined | None) -> bool:
        if declined and (entry.sent_at, entry.seq) > (declined.sent_at, declined.first):
            return True
        if (predecessor := self.predecessors.get(entry)) is not None:
            if not predecessor.is_done:
                return True
            del self.predecessors[entry]
        return bool(self.remote_keys) and key_digest(entry) in self.remote_keys

    def finish(self, entry: Entry, next_counter: int) -> None:
        """End a running message, so that the next one with its key can start."""
        del self._isolation.started_at[entry]
        if self.running.pop(entry) is Suspicion.SUSPECT:
            # If the next call killed the process before this was reported, the suspect would be
            # blamed.
            self._paused_until_counter = self.awaited_counter = next_counter
        self._queue.release(entry.key)
