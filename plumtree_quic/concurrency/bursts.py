"""Notices a tight loop of calls, whose messages can share a bundle if it waits a moment."""

import threading
from math import inf

# A call that follows the last one this closely has not waited for anything in between.
BURST_GAP_S = 0.0001
# A request that publishes a few messages in a row is not a loop.
MIN_BURST_CALLS = 4


class BurstDetector(threading.local):
    """Watches each thread's calls separately. Times are monotonic seconds."""

    _returned_at = -inf
    _count = 0

    def on_call(self, now: float) -> bool:
        """Return whether another call is likely to follow this one at once."""
        self._count = self._count + 1 if now - self._returned_at < BURST_GAP_S else 1
        return self._count >= MIN_BURST_CALLS

    def on_return(self, now: float) -> None:
        """Record that a call has returned."""
        self._returned_at = now
