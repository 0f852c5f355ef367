"""Load shedding: decides which of a busy handler's queued requests are still worth starting.

Under overload, a plain FIFO queue grows until every request starts just before its deadline, so
the handler is always busy and answers nobody. A queued request therefore passes through three
stages, depending on how long the handler's recent calls took:

1. It has ample time, and is started in order.
2. It is at risk, and is started only if no request with ample time is waiting.
3. It is more likely to miss its deadline than to meet it, and is rejected.

A request that finds a free slot is never shed, so an estimate that is too high corrects itself.
"""

from collections import deque

import attrs

# Enough for a 90th percentile, and few enough to follow a handler that has become slower.
SAMPLES = 32
# A call that is canceled at its deadline shows only a lower bound of its duration. With this much
# headroom, the estimate doubles until calls finish again.
HEADROOM = 2
# The share of its timeout that a request reserves for delays outside the handler, besides the RTT.
MARGIN_SHARE = 0.01
# No request is shed within this share of its timeout, in which it can move to another member.
GRACE_SHARE = 0.1


@attrs.frozen
class Estimate:
    """How long a handler's next call will take. Each limit is a request's remaining time."""

    median_s: float
    p90_s: float

    def at_risk_below_s(self, timeout_s: float, rtt_s: float) -> float:
        """Return the limit of stage 1. It lasts at least half the time that a request can spare."""
        ample_s = min(HEADROOM * self.p90_s, (timeout_s + self.median_s) / 2)
        return ample_s + rtt_s + MARGIN_SHARE * timeout_s

    def shed_below_s(self, timeout_s: float, rtt_s: float) -> float:
        """Return the limit of stage 2."""
        needed_s = self.median_s + rtt_s + MARGIN_SHARE * timeout_s
        return min(needed_s, (1 - GRACE_SHARE) * timeout_s)


class ServiceTimes(deque[float]):
    """The seconds for which a handler's latest calls held their slots."""

    def __init__(self) -> None:
        super().__init__(maxlen=SAMPLES)

    def estimate(self) -> Estimate:
        """Return the current estimate, which is zero until a call has ended."""
        ordered = sorted(self) or [0.0]
        return Estimate(ordered[(len(ordered) - 1) // 2], ordered[len(ordered) * 9 // 10])
