"""Holds back a publisher's messages while a job store has earlier ones to send.

A barrier applies to one publisher, and its messages wait outside the schedule. Other publishers'
messages wait only while the barrier is fresh (see reservations.py), or while the group starts or
stops (rule 8 in replica.py). A replica also sets barriers for itself, at the messages that FIFO
order holds back, and for a joining replica (see horizon.py).

A delayed job can come before a barrier, and yet be due after the missing messages. It waits too,
unless it was due by the time that the last pending message before the barrier was published.

A message that a full backlog has left to its job store is overtaken by its own publisher's later
ones only in these cases:

- Nobody offers it for BARRIER_TIMEOUT_S, although there is room.
- The later ones clog the backlog first (rule 10 in replica.py).
- A joining replica fetches more messages than fit in half of its backlog.
- The replicas' limits differ.
"""

import heapq
from collections import defaultdict
from collections.abc import Callable

import attrs

from plumtree_quic.ids import MemberKey, NodeId
from plumtree_quic.messages.groups import MAX_REPORT_RANGES, Positions, Process
from plumtree_quic.queues.protocol.replica.backlog import Backlog, Declined, Entry, Parcel

# Long enough for a job store to notice that its replica has failed, and to turn to another.
BARRIER_TIMEOUT_S = 6.0
# How long a replica waits for declined messages that are behind a barrier. A job store sets
# one for a moment whenever it turns to a replica, but must not hold up other publishers for long.
MAX_DECLINED_WAIT_S = 2.0
# The rate at which that allowance returns while no barrier is in the way.
DECLINED_WAIT_REFILL = 0.1
# How long a barrier is fresh after it was set or moved. This outlasts a call that times out.
FRESH_S = 5.0
# A job store that is sending its messages moves its barrier within a few round trips.
MOVING_S = 2.0


@attrs.define(eq=False, repr=False)
class Barriers:
    """The barriers from job stores, by ID, and those that other replicas pass on, by process.

    See `Backlog` for `last_sent_before`.
    """

    _last_sent_before: Callable[[MemberKey, tuple[int, int]], int]
    _by_source: dict[NodeId | Process, tuple[float, Positions]] = attrs.field(factory=dict)
    # For each publisher, the (epoch, sequence number) of the first message that must wait.
    active: dict[MemberKey, tuple[int, int]] = attrs.field(factory=dict)
    # The publishers whose barriers are fresh, and until when.
    fresh_until: dict[MemberKey, float] = attrs.field(factory=dict)
    _parked: defaultdict[MemberKey, list[tuple[int, int, Entry]]] = attrs.field(
        factory=lambda: defaultdict(list)
    )
    # The delayed jobs that wait because of their due time, and not their position, with that time.
    _delayed: defaultdict[MemberKey, list[tuple[int, Process, int, Entry]]] = attrs.field(
        factory=lambda: defaultdict(list)
    )
    # Caches `_last_sent_before` until the next `update`.
    _complete_until: dict[MemberKey, int] = attrs.field(factory=dict)
    _checked_at: float = 0.0
    _is_held: bool = False
    _waited_s: float = 0.0

    def set(
        self, source: NodeId | Process, barriers: Positions, now: float, *, may_lift: bool = True
    ) -> bool:
        """Replace or add to the barriers of one source. Return whether they have changed."""
        _, previous = self._by_source.pop(source, (now, ()))
        if not may_lift:
            barriers = _as_positions(_earliest(previous + barriers))
        if barriers:
            self._by_source[source] = now, barriers
        return barriers != previous

    def supersede(self, origin: MemberKey, has_left: Callable[[Process], bool]) -> bool:
        """Lift a publisher's barriers from replicas that have left. Return whether it had any."""
        has_changed = False
        for source, (set_at, rows) in list(self._by_source.items()):
            if not isinstance(source, str) and has_left(source):
                others = tuple(row for row in rows if row[0][0] != origin)
                has_changed |= self.set(source, others, set_at)
        return has_changed

    def to_pass_on(self, own: Positions) -> Positions:
        """Return the job stores' barriers together with these, for another replica."""
        if not (self._by_source or own):
            return ()
        sources = self._by_source.items()
        rows = [row for source, (_, each) in sources if isinstance(source, str) for row in each]
        return _as_positions(_earliest((*rows, *own)))

    def park(self, entry: Entry) -> bool:
        """Keep a message until `update` returns it, if it must wait."""
        origin, epoch = entry.stream
        if self.holds(entry.stream, entry.seq):
            heapq.heappush(self._parked[origin], (epoch, entry.seq, entry))
        elif self.holds_delayed(entry):
            heapq.heappush(self._delayed[origin], (entry.time_ms, entry.stream, entry.seq, entry))
        else:
            return False
        return True

    def holds(self, stream: Process, seq: int) -> bool:
        """Whether a message must wait because of its position."""
        origin, epoch = stream
        return origin in self.active and (epoch, seq) >= self.active[origin]

    def holds_delayed(self, entry: Entry) -> bool:
        """Whether a job must wait because of its due time."""
        origin = entry.stream[0]
        if not (entry.is_delayed and origin in self.active):
            return False
        if origin not in self._complete_until:
            self._complete_until[origin] = self._last_sent_before(origin, self.active[origin])
        return entry.time_ms > self._complete_until[origin]

    def load_behind(self, backlog: Backlog) -> tuple[int, int]:
        """Return the number and size of the pending messages that must wait, at any replica."""
        parcels: list[Parcel] = []
        for (origin, epoch), state in backlog.streams.items() if self.active else ():
            if origin in self._delayed:
                parcels += filter(self._holds_part_of, state.parcels.snapshot())
            elif self.holds((origin, epoch), last := state.parcels.held.highest):
                barrier_epoch, seq = self.active[origin]
                parcels += state.parcels.between(seq if epoch == barrier_epoch else 1, last)
        return sum(len(each.entries) for each in parcels), sum(each.size for each in parcels)

    def _holds_part_of(self, parcel: Parcel) -> bool:
        if self.holds(parcel.stream, parcel.last):
            return True
        entries = parcel.entries.values() if parcel.has_delays else ()
        return any(self.holds_delayed(each) for each in entries if not each.is_asleep)

    def is_moving(self, now: float) -> bool:
        """Whether a job store is making progress."""
        return any(now < until - FRESH_S + MOVING_S for until in self.fresh_until.values())

    def may_wait_for(self, declined: Declined | None, now: float) -> bool:
        """Whether all publishers' later messages may wait for these. None ends the last wait."""
        rate = 1.0 if self._is_held else -DECLINED_WAIT_REFILL
        waited_s = self._waited_s + rate * max(0.0, now - self._checked_at)
        self._waited_s = min(MAX_DECLINED_WAIT_S, max(0.0, waited_s))
        self._checked_at = now
        self._is_held = declined is not None and self.holds(declined.stream, declined.last)
        return not self._is_held or self._waited_s < MAX_DECLINED_WAIT_S

    @property
    def parked_count(self) -> int:
        """The number of waiting messages, including those that are done by now."""
        return sum(map(len, self._parked.values())) + sum(map(len, self._delayed.values()))

    def clear_parked(self) -> None:
        """Forget the waiting messages, because all messages are assigned again."""
        self._parked.clear()
        self._delayed.clear()

    def update(self, now: float, *, has_room: bool) -> list[Entry]:
        """Return the messages to assign again. Without room, waiting would deadlock."""
        cutoff = now - BARRIER_TIMEOUT_S
        self._by_source = {key: each for key, each in self._by_source.items() if each[0] > cutoff}
        rows = tuple(row for _, each in self._by_source.values() for row in each)
        previous = self.active
        self.active = _earliest(rows) if has_room else {}
        self.fresh_until = {
            origin: until
            for origin, until in self.fresh_until.items()
            if until > now and origin in self.active
        }
        for origin, position in self.active.items():
            if position != previous.get(origin):
                self.fresh_until[origin] = now + FRESH_S
        released = []
        for origin, parked in list(self._parked.items()):
            while parked and not self.holds((origin, parked[0][0]), parked[0][1]):
                released.append(heapq.heappop(parked)[2])
            if not parked:
                del self._parked[origin]
        self._complete_until.clear()
        for origin, delayed in list(self._delayed.items()):
            while delayed and not self.holds_delayed(delayed[0][3]):
                released.append(heapq.heappop(delayed)[3])
            if not delayed:
                del self._delayed[origin]
        return released


def _earliest(barriers: Positions) -> dict[MemberKey, tuple[int, int]]:
    return {origin: (epoch, seq) for (origin, epoch), seq in sorted(barriers, reverse=True)}


def _as_positions(barriers: dict[MemberKey, tuple[int, int]]) -> Positions:
    rows = tuple(((origin, epoch), seq) for origin, (epoch, seq) in barriers.items())
    return rows[:MAX_REPORT_RANGES]
