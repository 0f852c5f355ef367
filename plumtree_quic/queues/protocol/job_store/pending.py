"""A job store's pending jobs, and which of them sleep. See queues/protocol/replica/sleepers.py.

A sleeping job is kept like any other, but it is no backlog: it raises no alarm, is rarely asked
about, and cannot have crashed a replica. The times are not stored. A job store reads those of
delayed jobs from their headers, and hears those of retries from the replicas.
"""

import heapq
from collections.abc import Iterable, Iterator
from math import inf

from plumtree_quic.messages.groups import Process
from plumtree_quic.messages.job_stores import Progress
from plumtree_quic.messages.signed import Range
from plumtree_quic.queues.protocol.replica.sets import SeqSets
from plumtree_quic.queues.protocol.replica.sleepers import MAX_OUTDATED

Job = tuple[Process, int]


class PendingJobs(SeqSets[Process]):
    """Call `wake` to advance the time. Change the sets only with `add` and `remove`.

    Attributes:
        asleep, woken: the jobs whose time is yet to come, and has come, with that time in Unix ms.
    """

    def __init__(self) -> None:
        super().__init__()
        self.asleep: dict[Job, int] = {}
        self.woken: dict[Job, int] = {}
        self._now_ms = 0
        self._heap: list[tuple[int, Job]] = []  # outdated items stay until they reach the top
        self._retrying: SeqSets[Process] = SeqSets()
        # These two are maintained only while a job has a time.
        self._awake: SeqSets[Process] = SeqSets()
        self._untimed: SeqSets[Process] = SeqSets()

    @property
    def awake(self) -> SeqSets[Process]:
        """The jobs that can run now. Do not change the result."""
        return self._awake if self.asleep else self

    @property
    def untimed(self) -> SeqSets[Process]:
        """The jobs that have never slept. Do not change the result."""
        return self._untimed if self.asleep or self.woken else self

    @property
    def next_due_s(self) -> float:
        """The time from the last `wake` until the next job is due."""
        return (self._heap[0][0] - self._now_ms) / 1000 if self.asleep else inf

    @property
    def last_due_ms(self) -> int:
        """The latest time of any job, or 0."""
        return max((self.asleep or self.woken).values(), default=0)

    def due_ms(self, job: Job) -> int:
        """Return when a job is due, or 0 if it has never slept."""
        return self.asleep.get(job) or self.woken.get(job, 0)

    def add(self, key: Process, ranges: Iterable[Range]) -> None:
        """Add jobs. The new ones are awake."""
        if self.asleep or self.woken:
            ranges = self.missing(key, ranges)
            self._awake.add(key, ranges)
            self._untimed.add(key, ranges)
        super().add(key, ranges)

    def remove(self, key: Process, ranges: Iterable[Range]) -> None:
        """Remove jobs, with their times."""
        if self.asleep or self.woken:
            ranges = self.inside(key, ranges)
            for seq in _each(self._untimed.missing(key, ranges)):
                self.asleep.pop((key, seq), None)
                self.woken.pop((key, seq), None)
            for sets in (self._awake, self._untimed, self._retrying):
                sets.remove(key, ranges)
        super().remove(key, ranges)

    def delay(self, stream: Process, seq: int, due_ms: int) -> None:
        """Note the time in a job's header, unless it has a time already."""
        if self.untimed.inside(stream, [(seq, seq)]):
            self._set_time(stream, seq, due_ms)

    def note_retries(self, progress: Progress) -> bool:
        """Apply what a replica says about sleeping retries. Return whether that is news."""
        stream = progress.stream
        times = dict(progress.retries)
        has_news = False
        # A new replica does not know these times, and tries the jobs at once.
        for seq in _each(self._retrying.inside(stream, [(progress.first, progress.last)])):
            times.setdefault(seq, self._now_ms)
        for seq, due_ms in times.items():
            if due_ms != self.due_ms((stream, seq)) and self.inside(stream, [(seq, seq)]):
                self._set_time(stream, seq, due_ms)
                if due_ms > self._now_ms:
                    self._retrying[stream].add(seq, seq)
                has_news = True
        return has_news

    def _set_time(self, stream: Process, seq: int, due_ms: int) -> None:
        job = (stream, seq)
        span = [(seq, seq)]
        if not (self.asleep or self.woken):
            self._awake = self.clone()
            self._untimed = self.clone()
        self._untimed.remove(stream, span)
        if due_ms > self._now_ms:
            self.woken.pop(job, None)
            self.asleep[job] = due_ms
            self._awake.remove(stream, span)
            heapq.heappush(self._heap, (due_ms, job))
        else:
            self.asleep.pop(job, None)
            self.woken[job] = due_ms
            self._awake.add(stream, span)
            self._retrying.remove(stream, span)

    def wake(self, now_ms: int) -> list[Job]:
        """Wake and return the jobs whose time has come."""
        self._now_ms = now_ms
        if not self._heap:
            return []
        if len(self._heap) > 2 * len(self.asleep) + MAX_OUTDATED:
            self._heap = sorted((due_ms, job) for job, due_ms in self.asleep.items())
        due = []
        while self._heap:
            due_ms, job = self._heap[0]
            if self.asleep.get(job) == due_ms:
                if due_ms > now_ms:
                    break
                self._set_time(*job, due_ms)
                due.append(job)
            heapq.heappop(self._heap)
        return due


def _each(ranges: Iterable[Range]) -> Iterator[int]:
    return (seq for first, last in ranges for seq in range(first, last + 1))
