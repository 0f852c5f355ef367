"""Keeps other publishers' messages from overtaking one that is briefly held back.

FIFO order holds back the first messages of a process while it looks for earlier ones, and a
job store sets a barrier whenever it turns to a replica. Meanwhile, each of these messages reserves
its key: later messages with that key wait outside the schedule, and then enter it in publishing
order. Reservations expire, so that one publisher's lost message cannot delay the others for long.
"""

import heapq
from collections.abc import Callable, Iterable, Iterator
from itertools import groupby
from operator import attrgetter

import attrs

from plumtree_quic import structs
from plumtree_quic.ids import MemberKey
from plumtree_quic.messages.groups import Positions, Process
from plumtree_quic.queues.protocol.replica.backlog import Entry, move_delayed

# Outlasts FIFO order's search for a publisher's earlier processes (RECONNECT_WINDOW_S), and the
# delay with which it then releases the messages.
MAX_RESERVATION_S = 5.5


@structs.define(eq=False)
class _Reservation:
    """One publisher's waiting messages, the last of them, and the earliest `time_ms` by key."""

    expires_at: float
    last: tuple[Process, int]
    waiting: list[tuple[Process, int]] = attrs.field(factory=list)
    keys: dict[bytes, int] = attrs.field(factory=dict)

    def add(self, entry: Entry) -> None:
        position = (entry.stream, entry.seq)
        self.last = max(self.last, position)
        self.waiting.append(position)
        self.keys[entry.key] = min(entry.time_ms, self.keys.get(entry.key, entry.time_ms))

    def is_over(self, is_waiting: Callable[[Process, int], bool], now: float) -> bool:
        # The last message does not stand for all, because another replica may have finished it.
        while self.waiting and not is_waiting(*self.waiting[-1]):
            self.waiting.pop()
        return now >= self.expires_at or not self.waiting


@attrs.define(eq=False, repr=False)
class Reservations:
    """Call `update` periodically, and whenever a waiting message may have been released."""

    active: dict[MemberKey, _Reservation] = attrs.field(factory=dict)
    # The number of messages that wait for a reserved key.
    parked_count: int = 0
    # The messages whose keys stay reserved after their publisher's active reservation has ended.
    _successors: dict[MemberKey, _Reservation] = attrs.field(factory=dict)
    # By key, each waiting message and the time of the last `update` before it was parked.
    _parked: dict[bytes, dict[Entry, float]] = attrs.field(factory=dict)
    _updated_at: float = 0.0

    @property
    def positions(self) -> Positions:
        """The last message of each reservation."""
        return tuple(each.last for each in self.active.values())

    def add(self, entry: Entry, expires_at: float) -> None:
        """Reserve a message's key until at least `expires_at`, or until it no longer waits."""
        origin = entry.stream[0]
        position = (entry.stream, entry.seq)
        reservation = self.active.setdefault(origin, _Reservation(expires_at, position))
        reservation.add(entry)
        if expires_at > reservation.expires_at:
            # The active one is not extended, because only its end releases overdue messages.
            successor = self._successors.setdefault(origin, _Reservation(expires_at, position))
            successor.expires_at = max(successor.expires_at, expires_at)
            successor.add(entry)

    def park(self, entry: Entry) -> bool:
        """Keep a message until `update` returns it, if it must wait."""
        return self._park(entry, self._updated_at)

    def _park(self, entry: Entry, since: float) -> bool:
        must_wait = entry.key in self._parked or self._is_reserved(entry.key, entry.time_ms)
        if must_wait:
            self._parked.setdefault(entry.key, {})[entry] = since
            self.parked_count += 1
        return must_wait

    def _is_reserved(self, key: bytes, time_ms: int) -> bool:
        return any(key in each.keys and each.keys[key] <= time_ms for each in self.active.values())

    def clear_parked(self) -> None:
        """Forget the waiting messages, because all messages are assigned again."""
        self._parked.clear()
        self.parked_count = 0

    def update(self, is_waiting: Callable[[Process, int], bool], now: float) -> list[Entry]:
        """End reservations, and return the messages that may start, in order."""
        self._updated_at = now
        ended = [origin for origin, each in self.active.items() if each.is_over(is_waiting, now)]
        if not ended:
            return []
        keys = dict.fromkeys(key for origin in ended for key in self.active.pop(origin).keys)
        for origin in ended:
            successor = self._successors.pop(origin, None)
            if successor is not None and not successor.is_over(is_waiting, now):
                self.active[origin] = successor
        # Overlapping reservations must not keep a message waiting indefinitely.
        cutoff = now - MAX_RESERVATION_S
        candidates: dict[Entry, float] = {}
        for key in keys:
            if (parked := self._parked.get(key)) is None:
                continue
            earliest = min(map(attrgetter("time_ms"), parked))
            if min(parked.values()) < cutoff or not self._is_reserved(key, earliest):
                candidates.update(self._parked.pop(key))
        self.parked_count -= len(candidates)
        released = []
        for entry in in_publishing_order(candidates):
            if candidates[entry] < cutoff or not self._park(entry, candidates[entry]):
                released.append(entry)
        return released


def in_publishing_order(entries: Iterable[Entry]) -> Iterator[Entry]:
    """Like `Backlog.in_publishing_order`, for some of its messages."""
    by_position = sorted(entries, key=attrgetter("stream", "seq"))
    by_origin = [list(each) for _, each in groupby(by_position, lambda entry: entry.stream[0])]
    return move_delayed(heapq.merge(*by_origin, key=attrgetter("sent_at")), by_position)
