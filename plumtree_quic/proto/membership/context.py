"""What the parts of one node's membership share: settings, member table, counters and one timer."""

from random import Random

import attrs

from plumtree_quic.config import PlumtreeConfig
from plumtree_quic.proto.membership.local_health import LocalHealth
from plumtree_quic.proto.membership.members import Members

RECHECKS_PER_S = 10


@attrs.define
class SwimCounters:
    """Counted since the node started; plain integers, cheap to read."""

    pings_sent: int = 0
    pings_received: int = 0
    pings_dropped: int = 0
    probes_failed: int = 0
    accusations_made: int = 0
    refutations: int = 0
    facts_relayed: int = 0
    facts_refused: int = 0
    records_refused: int = 0
    records_withheld: int = 0
    members_failed: int = 0
    links_failed: int = 0
    late_ms: int = 0
    slept_ms: int = 0


@attrs.define
class Timer:
    """The time of the earliest deadline that any part has set.

    A deadline that was put off or dropped still wakes the node, which then finds nothing to do.
    `Swim.settle_timers` removes such times now and then.

    wake_at: None if no part waits for anything. recheck_at: `wake_at` is not computed anew before.
    """

    wake_at: float | None = None
    recheck_at: float = float("-inf")

    def set(self, when: float) -> float:
        """Wake the node at `when` at the latest; return `when`."""
        if self.wake_at is None or when < self.wake_at:
            self.wake_at = when
        return when

    def needs_recheck(self, now: float) -> bool:
        """Whether to compute `wake_at` anew: at most 10 times a second, for it takes a while."""
        if now < self.recheck_at or self.wake_at is None or self.wake_at <= now:
            return False
        self.recheck_at = now + 1 / RECHECKS_PER_S
        return True


@attrs.frozen
class Shared:
    """Objects that every part of the membership uses."""

    table: Members
    config: PlumtreeConfig
    rng: Random
    health: LocalHealth
    counters: SwimCounters = attrs.field(factory=SwimCounters)
    timer: Timer = attrs.field(factory=Timer)
