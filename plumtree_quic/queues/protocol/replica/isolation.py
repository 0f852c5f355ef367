"""Shares a node's time between suspects, which should run alone, and its groups' other messages.

A crash ends the calls of every group, so all groups pause while any of them has a suspect to run.
Once a message has waited for MAX_PAUSE_S, they resume until no message waits, even if a suspect is
still running. That suspect cannot be blamed for a crash until it is alone again. If such a
crash happens, the suspect keeps the pause for longer the next time, or it might never be found.

A message that waits for a retry without a slot (`max_retrying`) does not become a suspect once its
replica has reported the wait.
"""

from collections.abc import Collection
from math import inf
from typing import Protocol

import attrs

# How long a suspect waits for another call. That call may be stuck, or be waiting for a group.
DRAIN_S = 60.0
# Leaves a suspect at least 40 s alone, and time to tell the other replicas within two minutes.
MAX_PAUSE_S = 100.0
# How long a backlog that never empties can delay the next suspect.
MAX_TURN_S = 300.0
# A suspect waits MAX_PAUSE_S for another one, times this for each crash that the other was in since
# it became a suspect. A poison message that takes long to crash is thus alone in the end.
PATIENCE_FACTOR = 4


class Participant(Protocol):
    """One of a node's groups."""

    @property
    def is_full_of_suspects(self) -> bool:
        """Whether suspects take all of its slots, so that ending a pause would not help it."""


@attrs.define(eq=False, repr=False)
class Isolation:
    """The state that the groups of one node share. A paused group tries again at its next sweep.

    Attributes:
        calls: for each running or claimed message of any group, until when a suspect waits for it.
        repeat_suspects: those of the calls that were already suspects in an earlier crash.
        suspect_counts: for each group that has any, its suspects that run or have a free slot.
        held_since: when a pause first delayed each group, until its queue is empty again.
        alone: the group whose replicas may believe that its suspect runs alone. Nothing else may
            start until they know better, or the suspect would be blamed for that call's crash.
        is_enabled: false once the node stops. A crash then makes no message poison.
    """

    calls: dict[object, float] = attrs.field(factory=dict)
    repeat_suspects: set[object] = attrs.field(factory=set)
    suspect_counts: dict[Participant, int] = attrs.field(factory=dict)
    held_since: dict[Participant, float] = attrs.field(factory=dict)
    alone: Participant | None = None
    is_enabled: bool = True
    # When the turn of the other messages ends, or has ended.
    _turn_ends_at: float = -inf

    def is_paused(self, now: float) -> bool:
        """Whether only suspects may start."""
        if not (self.suspect_counts and self.is_enabled):
            return False
        if not self._held():
            self._turn_ends_at = min(self._turn_ends_at, now)
        self._end_pause(MAX_PAUSE_S, now)
        return now >= self._turn_ends_at

    def blocks(self, group: Participant) -> bool:
        """Whether a group may start nothing, because a suspect is announced as running alone."""
        return self.alone is group or (self.alone is not None and self.is_enabled)

    def on_suspect_finished(self, now: float) -> None:
        """End the pause early if the next suspect would have too little time alone."""
        self._end_pause(DRAIN_S, now)

    def _held(self) -> Collection[float]:
        return [at for group, at in self.held_since.items() if not group.is_full_of_suspects]

    def _end_pause(self, after_s: float, now: float) -> None:
        if any(now < self.calls[each] for each in self.repeat_suspects):
            return
        if now >= max(self._turn_ends_at, min(self._held(), default=inf)) + after_s:
            self._turn_ends_at = now + MAX_TURN_S

    def may_start_suspect(self, now: float) -> bool:
        """Whether a suspect may start: alone, or beside calls that it has waited for in vain."""
        if not self.is_enabled:
            return True
        return self.is_paused(now) and all(now >= until for until in self.calls.values())

    def is_alone(self, suspect: object, now: float) -> bool:
        """Whether a running or claimed suspect is the node's only call, and can remain so."""
        if not (self.is_paused(now) and len(self.calls) == 1):
            return False
        return now < self.calls[suspect] or sum(self.suspect_counts.values()) == 1


def patience_s(crash_count: int) -> float:
    """Return how long a suspect waits for a message that this many crashes have made a suspect."""
    if not crash_count:
        return DRAIN_S
    exponent = min(crash_count - 1, 10)  # prevents an overflow
    return MAX_PAUSE_S * float(PATIENCE_FACTOR**exponent)
