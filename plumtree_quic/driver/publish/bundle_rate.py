"""Spaces a busy publisher's bundles, so that its messages share them and no link exceeds a quota.

One relay may carry the bundles of all publishers, so they split one budget. That helps only if more
messages arrive during the delay. If the callers wait for each bundle instead, as a loop does with a
durable store, it would only slow them down. Such a publisher keeps to its own quota.
"""

from math import inf

from plumtree_quic.ids import MemberKey
from plumtree_quic.rates import SharedRate

# (rate, burst). Peers slow down a publisher above 2,000 per second (driver/auth/quota.py).
SHARED_BUNDLES_PER_S = (1_600.0, 10_000.0)
OWN_BUNDLES_PER_S = (1_900.0, 10_000.0)
# After this many delays in a row that gained no message, the shared budget is ignored for EXEMPT_S.
# A steady publisher gains one sooner, unless it exceeds its share by less than a sixteenth.
MAX_FUTILE_DELAYS = 16
EXEMPT_S = 1.0


class BundleRate:
    """The bundle rate of one publisher. Times are monotonic seconds.

    Attributes:
        ready_at: the earliest time for the next bundle that is not full.
    """

    def __init__(self) -> None:
        self.ready_at = -inf
        self._shared = SharedRate(*SHARED_BUNDLES_PER_S)
        self._own = SharedRate(*OWN_BUNDLES_PER_S)
        self._futile_delays = 0
        self._exempt_until = -inf

    def on_received(self, origin: MemberKey, now: float) -> None:
        """Count a new bundle of another publisher."""
        self._shared.record(origin, now)

    def on_delay_ended(self, gained_count: int, now: float) -> None:
        """Record how many messages have joined a batch while it was delayed."""
        self._futile_delays = 0 if gained_count else self._futile_delays + 1
        if self._futile_delays >= MAX_FUTILE_DELAYS:
            self._futile_delays = 0
            self._exempt_until = now + EXEMPT_S

    def on_sent(self, now: float) -> None:
        """Count a bundle of this publisher."""
        self._own.record_own(now)
        self._shared.record_own(now)
        is_exempt = now < self._exempt_until
        self.ready_at = max(self._own.ready_at, -inf if is_exempt else self._shared.ready_at)
