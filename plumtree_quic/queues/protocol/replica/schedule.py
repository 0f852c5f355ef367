"""Chooses which of a replica's own messages starts next."""

from collections import deque
from collections.abc import Callable, Iterable, Sequence
from hashlib import blake2b
from typing import NamedTuple

import attrs

from plumtree_quic.concurrency.keyed_queue import KeyedQueue
from plumtree_quic.messages.groups import KEY_DIGEST_BYTES, MAX_CONCURRENCY, Running, Suspicion
from plumtree_quic.queues.protocol.replica.backlog import Backlog, Declined, Entry
from plumtree_quic.queues.protocol.replica.isolation import Isolation, patience_s
from plumtree_quic.queues.protocol.replica.slots import MAX_WAIT_S, Slots

_ANNOUNCED = (Suspicion.TAKEN_OVER, Suspicion.SUSPECT)
# How many keys can wait for other replicas before the search for a free key stops.
MAX_BLOCKED_KEYS = 1_000


def key_digest(entry: Entry) -> bytes:
    """Return the hash of a message's key. Keys can be guessed from it, so only readers get it."""
    if not entry.digest:
        entry.digest = blake2b(entry.key, digest_size=KEY_DIGEST_BYTES).digest()
    return entry.digest


def describe(entry: Entry, level: Suspicion = Suspicion.NONE, attempts: int = 0) -> Running:
    """Return a message's row in a report."""
    is_alone = level is Suspicion.SUSPECT
    is_taken_over = level in _ANNOUNCED
    return Running(key_digest(entry), entry.stream, entry.seq, is_taken_over, is_alone, attempts)


class Claim(NamedTuple):
    """A message may start once every replica has received the report with this `counter`."""

    counter: int
    level: Suspicion


@attrs.define(eq=False, repr=False)
class Schedule:
    """The messages that this replica owns or has borrowed, in order for each key.

    Attributes:
        running: the messages that have started, including those that wait for a retry.
        claims: the borrowed messages, and the taken-over ones that wait for their announcement.
        reserved: the borrowed retries that wait for a slot, with their levels and loan times.
        moving: this replica's own retries that wait for another one. See retries.py.
        has_lent: whether a message was lent for lack of a slot since a call last ended.
        awaited_counter: the newest report that must be delivered for work to continue.
        remote_keys: the digests of the keys that other replicas are running.
        predecessors: for each declined message, the earlier one of its key that the decliner runs.
        is_withheld: tells the messages that the replica has promised not to start. When one of them
            is next, `take` returns nothing and resets this, so that the promise can be withdrawn.
    """

    slots: Slots
    _isolation: Isolation
    running: dict[Entry, Suspicion] = attrs.field(factory=dict)
    claims: dict[Entry, Claim] = attrs.field(factory=dict)
    reserved: dict[Entry, tuple[Suspicion, float]] = attrs.field(factory=dict)
    moving: deque[Entry] = attrs.field(factory=deque)
    has_lent: bool = False
    awaited_counter: int = 0
    remote_keys: set[bytes] = attrs.field(factory=set)
    predecessors: dict[Entry, Entry] = attrs.field(factory=dict)
    is_withheld: Callable[[Entry], bool] | None = None
    _queue: KeyedQueue[Entry] = attrs.field(factory=KeyedQueue)
    # Messages that are next for their key, but could not start.
    _blocked: deque[Entry] = attrs.field(factory=deque)
    # Suspects that are next for their key. Other keys overtake them.
    _suspects: list[Entry] = attrs.field(factory=list)
    # The suspects that are running or claimed.
    _active_suspects: set[Entry] = attrs.field(factory=set)
    # Whether reports say that the suspect runs alone, and the first report since that changed.
    _is_alone: bool = False
    _alone_counter: int = 0
    # The lent messages that may be running elsewhere, by key digest.
    _lent: dict[bytes, Entry] = attrs.field(factory=dict)
    # The retries that have a slot, and the report that must announce each.
    _resuming: dict[Entry, int] = attrs.field(factory=dict)

    @property
    def waiting_count(self) -> int:
        """The number of messages that have not started."""
        count = len(self._queue) + len(self._blocked) + len(self._suspects) + len(self.claims)
        return count + len(self.moving)

    @property
    def is_full_of_suspects(self) -> bool:
        """See `Participant`."""
        return len(self._active_suspects) >= self.slots.concurrency

    def clear(self) -> None:
        """Remove the messages that have not started."""
        self._queue = KeyedQueue(entry.key for entry in self.running)
        self._blocked.clear()
        self._suspects.clear()
        self._lent.clear()
        for entry in self.claims:
            self._end_call(entry)
        self.claims.clear()
        self.reserved.clear()
        self.moving.clear()
        self.predecessors.clear()

    def add(self, entry: Entry) -> None:
        """Append a message, unless it is running."""
        if entry not in self.running:
            self._queue.add(entry.key, entry)

    def is_listed(self, entry: Entry) -> bool:
        """Whether a message is in `listing`."""
        return entry in self.running or entry in self.claims or entry in self.reserved

    def listing(self) -> Iterable[tuple[Entry, Suspicion]]:
        """Return the running and claimed messages. A suspect is listed as such only if alone."""
        levels = self.running | {entry: claim.level for entry, claim in self.claims.items()}
        if self.slots.resting:  # they are not in a call, so a crash casts no suspicion on them
            levels.update(dict.fromkeys(self.slots.resting, Suspicion.NONE))
        if self.reserved:
            levels.update(dict.fromkeys(self.reserved, Suspicion.NONE))
        if not self._is_alone:
            levels.update(dict.fromkeys(self._active_suspects, Suspicion.TAKEN_OVER))
        return levels.items()

    def take(
        self,
        backlog: Backlog,
        declined: Declined | None,
        delivered_counter: float,
        next_counter: int,
        now: float,
        *,
        is_complete: bool,
    ) -> Entry | None:
        """Start a message whose time is not after that of `declined`.

        Every replica has received the reports up to `delivered_counter`. `is_complete` is false
        while the backlog is being assigned.
        """
        while self.reserved and self.borrowable_count:
            reserved = next(iter(self.reserved))
            self._claim(reserved, self.reserved.pop(reserved)[0], next_counter, now)
        while self.claims and (entry := self._next_claim(delivered_counter)):
            level = self.claims.pop(entry).level
            if not entry.is_done:
                self.running[entry] = level
                return entry
            self._end_call(entry)
            self._queue.release(entry.key)
        while self.slots.free_count > 0:
            if self._suspects and self._isolation.may_start_suspect(now):
                self._recheck_suspects(backlog, declined)
            other = self.peek(backlog, declined)
            self.update_isolation(delivered_counter, next_counter, now)
            if (entry := self._choose(other, backlog, now, is_complete=is_complete)) is None:
                break
            if self.is_withheld is not None and self.is_withheld(entry):
                self.is_withheld = None
                self._blocked.appendleft(entry)
                break
            level = backlog.suspicion_of(entry)
            is_suspect = level is Suspicion.SUSPECT
            crash_count = backlog.crash_count(entry) if is_suspect else 0
            self._begin_call(entry, now, crash_count)
            if is_suspect:
                self._active_suspects.add(entry)
            if crash_count > 1:
                self._isolation.repeat_suspects.add(entry)
            if level not in _ANNOUNCED or next_counter <= delivered_counter:
                self.running[entry] = level
                self.update_isolation(delivered_counter, next_counter, now)
                return entry
            self.claims[entry] = Claim(self._await_announcement(level, next_counter), level)
        self.update_isolation(delivered_counter, next_counter, now)
        return None

    def _next_claim(self, delivered_counter: float) -> Entry | None:
        claims = self.claims.items()
        return next((each for each, claim in claims if claim.counter <= delivered_counter), None)

    def _begin_call(self, entry: Entry, now: float, crash_count: int = 0) -> None:
        self.slots.taken[entry] = now
        self._isolation.calls[entry] = now + patience_s(crash_count)

    def _await_announcement(self, level: Suspicion, next_counter: int) -> int:
        """Return the report that must be delivered before a call at this level, or 0."""
        if level not in _ANNOUNCED:
            return 0
        self.awaited_counter = next_counter
        return next_counter

    def _recheck_suspects(self, backlog: Backlog, declined: Declined | None) -> None:
        """Put back the suspects that were cleared, finished or blocked while they waited."""
        suspects = self._suspects
        self._suspects = []
        for each in suspects:
            is_suspect = backlog.suspicion_of(each) is Suspicion.SUSPECT
            is_due = is_suspect and not self._is_blocked(each, declined)
            (self._suspects if is_due else self._blocked).append(each)

    def peek(self, backlog: Backlog, declined: Declined | None = None) -> Entry | None:
        """Return the next message that is no suspect, and leave it at the front of `_blocked`."""
        while entry := self._next(declined):
            if entry.is_done or entry.is_asleep:
                self._queue.release(entry.key)
            elif entry.is_given_back:
                pass  # its key stays blocked, so that later messages cannot overtake it
            elif backlog.suspicion_of(entry) is Suspicion.SUSPECT:
                self._suspects.append(entry)
            else:
                self._blocked.appendleft(entry)
                break
        return entry

    def _choose(
        self, other: Entry | None, backlog: Backlog, now: float, *, is_complete: bool
    ) -> Entry | None:
        """Remove and return a suspect or `other`, whichever may start."""
        isolation = self._isolation
        if other is None and is_complete and not self.slots.due:
            isolation.held_since.pop(self, None)
        is_blocked = isolation.blocks(self)
        if self._suspects and not is_blocked and isolation.may_start_suspect(now):
            suspect = max(self._suspects, key=backlog.crash_count)
            self._suspects.remove(suspect)
            return suspect
        if other is None:
            return None
        if is_blocked or isolation.is_paused(now):
            isolation.held_since.setdefault(self, now)
            return None
        return self._blocked.popleft()

    def update_isolation(self, delivered_counter: float, next_counter: int, now: float) -> None:
        """Announce whether a suspect runs alone. Call this periodically, also if slots are full."""
        isolation = self._isolation
        has_suspects = self._suspects or self._active_suspects or isolation.suspect_counts
        if not (has_suspects or self._is_alone or isolation.alone):
            return
        startable_count = len(self._suspects) if self._suspects and self.slots.free_count > 0 else 0
        if count := len(self._active_suspects) + startable_count:
            isolation.suspect_counts[self] = count
        else:
            isolation.suspect_counts.pop(self, None)
        suspect = next(iter(self._active_suspects), None)
        is_alone = suspect is not None and isolation.is_alone(suspect, now)
        self._set_alone(next_counter, is_alone=is_alone)
        if is_alone:
            isolation.alone = self
        elif isolation.alone is self and self._alone_counter <= delivered_counter:
            isolation.alone = None

    def _set_alone(self, next_counter: int, *, is_alone: bool) -> None:
        if is_alone != self._is_alone:
            self._is_alone = is_alone
            self._alone_counter = self.awaited_counter = next_counter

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
        if declined and (entry.time_ms, entry.seq) > (declined.time_ms, declined.first):
            return True
        if (predecessor := self.predecessors.get(entry)) is not None:
            if not predecessor.is_done:
                return True
            del self.predecessors[entry]
        return bool(self.remote_keys) and key_digest(entry) in self.remote_keys

    def finish(self, entry: Entry, next_counter: int, now: float) -> None:
        """End a running message, so that the next one with its key can start."""
        self.slots.on_finished(entry, now)
        self.has_lent = False
        self._resuming.pop(entry, None)
        if entry in self.slots.taken:
            self._end_call(entry)
        if self.running.pop(entry) is Suspicion.SUSPECT:
            self._set_alone(next_counter, is_alone=False)
            self._isolation.on_suspect_finished(now)
        self._queue.release(entry.key)

    def _end_call(self, entry: Entry) -> None:
        del self.slots.taken[entry]
        del self._isolation.calls[entry]
        self._isolation.repeat_suspects.discard(entry)
        self._active_suspects.discard(entry)

    # --- retries (see slots.py) -------------------------------------------------------------------

    def rest(self, entry: Entry) -> bool:
        """Free a message's slot until its retry, if that is allowed. Its key stays taken."""
        if not self.slots.max_retrying or self.running[entry] is Suspicion.SUSPECT:
            return False
        self._end_call(entry)
        self.slots.resting.add(entry)
        self.has_lent = False
        return True

    def resume(self, delivered_counter: float, next_counter: int, now: float) -> list[Entry]:
        """Return the resting messages that may make their next attempt. Call this before `take`."""
        self.update_isolation(delivered_counter, next_counter, now)
        while self.slots.has_retry_to_start:
            if self._isolation.blocks(self) or self._isolation.is_paused(now):
                self._isolation.held_since.setdefault(self, now)
                break
            entry = self.slots.pop_due()
            self._begin_call(entry, now)
            self._resuming[entry] = self._await_announcement(self.running[entry], next_counter)
        resumed = [each for each, counter in self._resuming.items() if counter <= delivered_counter]
        for entry in resumed:
            del self._resuming[entry]
        return resumed

    # --- loans (see loans.py) ---------------------------------------------------------------------

    @property
    def lacks_slots(self) -> bool:
        """Whether messages may be waiting for a slot."""
        return self.slots.free_count <= 0 and bool(self._blocked or self._queue)

    @property
    def borrowable_count(self) -> int:
        """How many messages can be borrowed. It is 0 while a suspect needs the node to itself."""
        if self._isolation.suspect_counts or self._isolation.alone:
            return 0
        return max(0, self.slots.free_count)

    @property
    def retry_room(self) -> int:
        """Like `borrowable_count`, for retries. One for each slot can wait in `reserved`."""
        if self._isolation.suspect_counts or self._isolation.alone:
            return 0
        slots = self.slots
        # Replicas reject a report that lists more messages.
        limit = min(slots.concurrency, MAX_CONCURRENCY - slots.concurrency - slots.max_retrying)
        return max(0, self.borrowable_count + limit - len(self.reserved))

    def expire_reserved(self, now: float) -> bool:
        """Give up the borrowed retries that have had no slot in time. Return whether any had."""
        expired = [each for each, (_, at) in self.reserved.items() if now > at + MAX_WAIT_S]
        for entry in expired:
            del self.reserved[entry]
            self._queue.release(entry.key)
        return bool(expired)

    def requeue(self, entry: Entry) -> None:
        """Put a message that has just passed `finish` at the front of the queue."""
        if self._queue.take_key(entry.key):
            self._blocked.appendleft(entry)

    def pop(self) -> Entry:
        """Remove and return the message from `peek`. Pass it to `put_back` or `set_aside`."""
        return self._blocked.popleft()

    def put_back(self, entries: Sequence[Entry]) -> None:
        """Return messages to the front of the queue."""
        self._blocked.extendleft(reversed(entries))

    def set_aside(self, entry: Entry) -> None:
        """Keep a lent message out of the queue for as long as its key is in `remote_keys`."""
        digest = key_digest(entry)
        self._lent[digest] = entry
        self.remote_keys.add(digest)

    def set_remote_keys(self, digests: set[bytes]) -> None:
        """Replace `remote_keys`, and take back the lent messages that do not run elsewhere."""
        self.remote_keys = digests
        if not self._lent:
            return
        for digest in [each for each in reversed(self._lent) if each not in digests]:
            entry = self._lent.pop(digest)
            if entry.is_done:
                self._queue.release(entry.key)
            else:
                self._blocked.appendleft(entry)

    def borrow(self, entry: Entry, level: Suspicion, next_counter: int, now: float) -> bool:
        """Claim another replica's message. Return False if it is scheduled here already."""
        if not self._queue.take_key(entry.key):
            return False
        if self.borrowable_count:
            self._claim(entry, level, next_counter, now)
        else:
            self.reserved[entry] = level, now
        return True

    def _claim(self, entry: Entry, level: Suspicion, next_counter: int, now: float) -> None:
        self._begin_call(entry, now)
        self.claims[entry] = Claim(self._await_announcement(level, next_counter), level)
