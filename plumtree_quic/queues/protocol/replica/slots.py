"""Counts a replica's slots: it has at most `concurrency` calls, and `max_retrying` more messages.

With `max_retrying`, a message rests between its attempts, which frees its slot. Each resting
message beyond that limit keeps a slot from new messages, but not from due retries, which could
otherwise starve. A replica lends nothing until its slots are full, so resting also lets a broken
one keep more of its own messages.
"""

from math import inf

import attrs

from plumtree_quic.queues.protocol.replica.backlog import Entry

# How long a due retry waits for a slot of a replica that has not tried it. See retries.py.
MAX_WAIT_S = 10.0
# The same for a last attempt, which would otherwise run where the message has failed before.
LAST_WAIT_S = 60.0


@attrs.define(eq=False, repr=False)
class Slots:
    """The slots of one replica.

    Attributes:
        taken: since when each running or claimed message has had its slot, oldest first.
        resting: the running messages that wait for a retry, without a slot.
        due: those of them whose delay has passed, in that order.
        last_call_s: how long the message that finished last had its slot.
    """

    concurrency: int
    max_retrying: int = 0
    taken: dict[Entry, float] = attrs.field(factory=dict)
    resting: set[Entry] = attrs.field(factory=set)
    due: dict[Entry, None] = attrs.field(factory=dict)
    last_call_s: float = 0.0

    @property
    def free_count(self) -> int:
        """How many new messages may start. It can be negative."""
        excess = max(0, len(self.resting) - self.max_retrying) if self.resting else 0
        return self.concurrency - len(self.taken) - excess

    @property
    def has_retry_to_start(self) -> bool:
        """Whether a retry is due, and there is a slot for it."""
        return bool(self.due) and len(self.taken) < self.concurrency

    def is_slow(self, now: float) -> bool:
        """Whether no slot is free, and none has been taken for MAX_WAIT_S."""
        newest = next(reversed(self.taken.values()), -inf)
        return now > newest + MAX_WAIT_S and self.free_count <= 0

    def slow_at(self, duration_s: float) -> float:
        """Return when the oldest call reaches this duration, or -inf if the last one did."""
        if self.last_call_s >= duration_s:
            return -inf
        return next(iter(self.taken.values()), -inf) + duration_s

    def pop_due(self) -> Entry:
        """End the rest of the message whose retry has been due for longest, and return it."""
        entry = next(iter(self.due))
        del self.due[entry]
        self.resting.remove(entry)
        return entry

    def on_finished(self, entry: Entry, now: float) -> None:
        """Note that a message makes no more attempts here. A shutdown can end a resting one."""
        if entry in self.taken:
            self.last_call_s = now - self.taken[entry]
        else:
            self.resting.remove(entry)
            self.due.pop(entry, None)
