"""The jobs that wait for a time: delayed ones, and those between two attempts of `retry_for`.

Such a job is asleep (rule 14). It stays in every backlog and outbox, but has neither a slot nor its
key, and no report lists it. Each replica wakes it by its own wall clock, and rule 1 decides who
runs it, so replicas and job stores need not agree on the time.
"""

import heapq
from collections import Counter
from itertools import count
from math import inf
from typing import TYPE_CHECKING

import attrs

from plumtree_quic.messages.groups import Process
from plumtree_quic.queues.protocol.replica.sets import SeqSets

if TYPE_CHECKING:
    from plumtree_quic.queues.protocol.replica.backlog import Entry, Parcel

# Publishers refuse delayed jobs once sleeping ones use this share of the backlog.
REFUSE_SHARE = 1 / 8
# Beyond this share, a job fails instead of sleeping, so that those that are due always have room.
MAX_SHARE = 1 / 4
MIN_RETRY_MS = 500
MAX_RETRY_MS = 3_600_000
# The heap is rebuilt once its outdated items exceed the others by this number.
MAX_OUTDATED = 1_000


def next_attempt_ms(began_ms: int, now_ms: int, window_ms: int, jitter: float) -> int | None:
    """Return when to try a failed job again, or None. It waits for half to all of its age."""
    age_ms = now_ms - began_ms
    if age_ms >= window_ms:
        return None
    wait_ms = max(MIN_RETRY_MS, min(age_ms, MAX_RETRY_MS) * (1 - jitter / 2))
    return min(now_ms + int(wait_ms), began_ms + window_ms)


@attrs.define(eq=False, repr=False)
class Sleepers:
    """The sleeping jobs of one backlog.

    Attributes:
        entries: the jobs, and the parcel of each.
        size: the size of those parcels. One job keeps its whole parcel in memory.
        retrying: the jobs that have failed before. Job stores cannot read their times from a
            header.
    """

    entries: dict[Entry, Parcel] = attrs.field(factory=dict)
    size: int = 0
    retrying: SeqSets[Process] = attrs.field(factory=SeqSets)
    _counts: Counter[Parcel] = attrs.field(factory=Counter)
    # Outdated items stay until they reach the top.
    _heap: list[tuple[int, int, Entry]] = attrs.field(factory=list)
    _order: count[int] = attrs.field(factory=count)

    @property
    def next_ms(self) -> float:
        """When the first job is due, in Unix milliseconds."""
        return self._heap[0][0] if self._heap else inf

    def first_due(self, now_ms: float) -> Entry | None:
        """Return the earliest job, if its time has come."""
        return self._heap[0][2] if self.next_ms <= now_ms else None

    def add(self, entry: Entry, parcel: Parcel) -> None:
        """Let a job that is awake sleep until its `due_ms`."""
        entry.is_asleep = True
        self.entries[entry] = parcel
        if entry.attempts:
            self.retrying[entry.stream].add(entry.seq, entry.seq)
        if parcel not in self._counts:
            self.size += parcel.size
        self._counts[parcel] += 1
        heapq.heappush(self._heap, (entry.due_ms, next(self._order), entry))

    def remove(self, entry: Entry) -> None:
        """End a job's sleep."""
        entry.is_asleep = False
        parcel = self.entries.pop(entry)
        self.retrying.remove(entry.stream, [(entry.seq, entry.seq)])
        self._counts[parcel] -= 1
        if not self._counts[parcel]:
            del self._counts[parcel]
            self.size -= parcel.size
        if len(self._heap) > 2 * len(self.entries) + MAX_OUTDATED:
            self._heap = sorted(filter(_is_current, self._heap))
        while self._heap and not _is_current(self._heap[0]):
            heapq.heappop(self._heap)


def _is_current(item: tuple[int, int, Entry]) -> bool:
    due_ms, _, entry = item
    return entry.is_asleep and entry.due_ms == due_ms
