"""Load shedding: decides which of a busy handler's queued requests start, and which expire.

Under overload, a plain FIFO queue grows until every request starts just before its deadline, so
the handler is always busy and answers nobody. A free slot therefore goes to the first request that
has ample time, judging by the handler's recent calls. If all are at risk, it goes to the one with
the most time left. While callers cancel requests, the age at which they do so also counts as a
deadline.

The estimate only orders the queue, because it cannot tell a slow handler from one that has just
recovered from a stall. Passing a request over needs stronger evidence: even the quickest recent
call took longer than it has left. It stays queued for a while, and starts if a quicker call ends,
as after a cold start. Otherwise it is shed, as is any other request just before its deadline.
Either way, the caller learns that it never ran.

The exact rules are as follows. `scheduler.py` applies them.

1. A request that finds a free slot on arrival always starts.
2. The recent calls are the handler's last `SAMPLES` + `concurrency` successful ones. No request is
   passed over while there are fewer than `MIN_SAMPLES`, or if its whole timeout is shorter than the
   quickest of them.
3. A request that was passed over is shed when half of its remaining time is gone, or sooner if:

   a. the queue is full;
   b. the node is draining, and the handler has no running call;
   c. its caller wants to move it to another member;
   d. it is larger than 64 KiB, and so holds memory that other large requests need.

   Cases c and d do not apply while the handler is warming up, that is, until it has had more than
   `concurrency` successful calls or becomes idle.
4. After a request is shed, `request_any` tries another member only if that member's recent replies
   suggest that there is time, or if it has had none yet (`routing.py`).
"""

from array import array
from collections import deque
from math import inf

import attrs

from plumtree_quic import structs

# Enough for a 90th percentile, and few enough to follow a handler that has become slower.
SAMPLES = 32
# With fewer successful calls, one slow outlier could shed the whole queue.
MIN_SAMPLES = 3
# A call that is canceled at its deadline shows only a lower bound of its duration. With this much
# headroom, the estimate doubles until calls finish again.
HEADROOM = 2
# The share of its timeout that a request reserves for delays outside the handler, besides the RTT.
MARGIN_SHARE = 0.01
# No request is at risk or expires within this share of its timeout.
GRACE_SHARE = 0.1
# A large request yields to newer ones if its upload has not begun within this share of its timeout.
UPLOAD_SHARE = 0.5


def longest_wait_s(timeout_s: float, rtt_s: float, call_s: float = 0.0) -> float:
    """Return how long a request can be queued and still be answered by a call of `call_s`."""
    return max((1 - MARGIN_SHARE) * timeout_s - rtt_s - call_s, GRACE_SHARE * timeout_s)


@structs.frozen
class Estimate:
    """How long a handler's next call will take, and after how long its callers cancel."""

    typical_s: float
    p90_s: float
    canceled_after_s: float

    def is_at_risk(self, waited_s: float, timeout_s: float, rtt_s: float) -> bool:
        """Return whether a request should yield to those that have more time."""
        timeout_s = min(timeout_s, self.canceled_after_s)
        # Slow outliers must not put every request at risk, or none would have priority.
        call_s = min(HEADROOM * self.p90_s, (timeout_s + self.typical_s) / 2)
        return waited_s > longest_wait_s(timeout_s, rtt_s, call_s)


@attrs.define(eq=False, repr=False)
class CallHistory:
    """A handler's recent calls. `durations` are the seconds for which they held their slots."""

    durations: deque[float] = attrs.field(factory=lambda: deque(maxlen=SAMPLES))
    successful: "array[float]" = attrs.field(factory=lambda: array("d"))
    _quickest_s: float | None = None
    _canceled_after_s: float = inf
    _canceled_at: float = 0.0

    def record_success(self, duration_s: float, concurrency: int) -> None:
        """Note a call that returned in time. Others do not show how long the whole work takes."""
        self.successful.append(duration_s)
        self._quickest_s = None
        # A stall delays the calls in all slots at once. They must not displace the quick ones.
        if len(self.successful) > SAMPLES + concurrency:
            del self.successful[0]

    @property
    def quickest_s(self) -> float:
        """The minimum of `successful`. Only a handler that has a queue pays for finding it."""
        if self._quickest_s is None:
            self._quickest_s = min(self.successful, default=inf)
        return self._quickest_s

    def is_too_late(self, left_s: float, timeout_s: float) -> bool:
        """Return whether a request has waited so long that the quickest call no longer fits."""
        # A caller whose whole timeout is shorter expects a quicker kind of call.
        return len(self.successful) >= MIN_SAMPLES and left_s < self.quickest_s < timeout_s

    def record_cancel(self, after_s: float, now: float) -> None:
        """Note that a caller gave up before its deadline, as it does under `asyncio.timeout`."""
        self._canceled_after_s = after_s
        self._canceled_at = now

    def estimate(self, now: float) -> Estimate:
        """Return the current estimate, which is zero until a call has ended."""
        durations = self.durations or [0.0]
        ordered = sorted(durations)
        # The latest call shows at once that a handler has recovered, or has warmed its cache.
        typical_s = min(ordered[len(ordered) // 2], durations[-1])
        is_canceling = now - self._canceled_at < self._canceled_after_s
        canceled_after_s = self._canceled_after_s if is_canceling else inf
        return Estimate(typical_s, ordered[len(ordered) * 9 // 10], canceled_after_s)
