"""Tells whether waiting for a durable group would make room in its publisher's outbox.

It would if the group is working: it has a replica on another node, and in the last PROGRESS_S has
handled a job in the older half of this publisher's, or a job ahead of those. Newer jobs do not
count, because they can overtake a key that hangs. Any other group is hung, and loses its jobs.
"""

from math import inf

import attrs

# A group that has handled no job for this long counts as hung.
PROGRESS_S = 30.0
# A waiting call looks at the group much more often than this.
WAITING_S = 2.0


@attrs.define(eq=False, repr=False)
class Pace:
    """What a publisher knows of one group's progress.

    Attributes:
        progress_at: when the group last handled a job, or was given one while it was idle.
        waited_at: when a broadcast last waited for it.
        exempted_at: when it last filled the outbox with jobs that it may not delay.
        cycle_at: when a broadcast last went ahead because the group was waiting for the caller.
        waits_for: see `Answer`.
    """

    progress_at: float = -inf
    waited_at: float = -inf
    exempted_at: float = -inf
    cycle_at: float = -inf
    waits_for: tuple[str, ...] = ()
    _has_replicas: bool = False
    _may_be_restarting: bool = False

    def on_progress(self, at: float) -> None:
        """Note that the group has made progress, or has had no chance to."""
        self.progress_at = max(self.progress_at, at)

    def on_replicas(self, now: float, *, has_replicas: bool) -> None:
        """Note whether the group has replicas on other nodes.

        A wait that is under way outlasts the last of them, or a deploy during a burst would lose
        the rest of that burst.
        """
        is_awaited = now < self.waited_at + WAITING_S
        self._may_be_restarting = is_awaited and not has_replicas
        self._has_replicas = has_replicas
        self.waits_for = ()

    def is_progressing(self, now: float) -> bool:
        """Whether the group has handled a job recently."""
        return now < self.progress_at + PROGRESS_S

    def is_worth_waiting_for(self, now: float, *, has_pending: bool) -> bool:
        """Whether broadcasts wait for the group, instead of evicting its jobs."""
        if now < self.exempted_at + PROGRESS_S:
            return False
        if not has_pending:
            return self._has_replicas  # its newest jobs have yet to reach the ledger
        return (self._has_replicas or self._may_be_restarting) and self.is_progressing(now)

    def is_in_cycle(self, now: float) -> bool:
        """Whether some broadcasts have recently gone ahead without room."""
        return now < self.cycle_at + PROGRESS_S
