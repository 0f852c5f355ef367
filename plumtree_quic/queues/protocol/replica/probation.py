"""Limits how much a replica borrows while its calls fail, like a circuit breaker.

A broken replica is quick, and would attract the backlog. Every kind of failure counts, because an
outdated schema looks like a run of invalid payloads. A replica that has recovered may have no
message of its own left to show that, so it borrows a single one now and then, as a probe.

Probation begins once calls have failed on MAX_FAILURES different messages in a row. The replica can
fill all of its slots before that. A function that swallows its errors is never noticed.
"""

from math import inf

import attrs

from plumtree_quic.messages.groups import Process

# How many different messages must fail, without a success in between.
MAX_FAILURES = 3
# How many calls in a row must fail before a replica leaves its last attempts to slow ones.
MAX_STREAK = 2
# The delay before a probe doubles with each one.
FIRST_DELAY_S = 5.0
MAX_DELAY_S = 60.0

Job = tuple[Process, int]


@attrs.define(eq=False, repr=False)
class Probation:
    """It needs no timer, because a replica looks for work after each sweep."""

    _failed: set[Job] = attrs.field(factory=set)
    _delay_s: float = FIRST_DELAY_S
    _probe_at: float = inf
    _probe: Job | None = None
    _streak: int = 0
    _streak_began_at: float = inf

    @property
    def is_active(self) -> bool:
        """Whether the replica borrows only probes."""
        return len(self._failed) >= MAX_FAILURES

    @property
    def is_failing(self) -> bool:
        """Whether its last calls have failed, even if they were for one message."""
        return self._streak >= MAX_STREAK

    def allowance(self, free_slots: int, now: float) -> int:
        """Return how many of its free slots the replica may fill with borrowed messages."""
        if not self.is_active:
            return free_slots
        return min(free_slots, 1) if now >= self._probe_at else 0

    def on_borrowed(self, job: Job, now: float) -> None:
        """Note a loan. A probe can hang or be canceled, so the next one does not wait for it."""
        if self.is_active:
            self._probe = job
            self._delay_s = min(MAX_DELAY_S, 2 * self._delay_s)
            self._probe_at = now + self._delay_s

    def on_attempt(self, job: Job, now: float, *, has_failed: bool, began_at: float = inf) -> None:
        """Note the outcome of a call. The success of one that began earlier ends no streak."""
        if has_failed:
            self._streak_began_at = self._streak_began_at if self._streak else now
            self._streak += 1
        elif began_at >= self._streak_began_at:
            self._streak = 0
        if not has_failed:
            self._failed.clear()
            self._delay_s = FIRST_DELAY_S
            self._probe = None
        elif not self.is_active:
            self._failed.add(job)
            self._probe_at = now + self._delay_s
        elif job == self._probe:
            self._probe = None  # its retries must not postpone the next probe
            self._probe_at = now + self._delay_s
