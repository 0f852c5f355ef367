"""Makes the retries of resting jobs wait for a slot (`max_retrying`).

See queues/protocol/replica/slots.py.
"""

import time
from collections.abc import Callable

import attrs

from plumtree_quic.concurrency.waiters import Waiters
from plumtree_quic.queues.protocol.replica.backlog import Entry
from plumtree_quic.queues.protocol.replica.replica import Replica

# No event reports that another replica can take a job, so a stopping replica polls.
POLL_INTERVAL_S = 0.1


@attrs.define(eq=False, repr=False)
class DueRetries:
    """Call `grant_slots` whenever a slot may have become free, before a new job can take it.

    Args:
        may_retry: whether a job should still be retried here.
        wake: lets the group act on a change of its replica.

    Attributes:
        waiting: the jobs that have no slot yet.
    """

    _replica: Replica
    _may_retry: Callable[[Entry], bool]
    _wake: Callable[[], None]
    waiting: dict[Entry, Waiters] = attrs.field(factory=dict)
    _poll_interval_s: float | None = None

    async def wait_for_slot(self, entry: Entry) -> bool:
        """Return True once a resting job has a slot, or False if it should not be retried here."""
        waiters = self.waiting[entry] = Waiters()
        try:
            self._replica.request_slot(entry)
            self._wake()
            while entry in self.waiting and self._may_retry(entry):
                await waiters.wait(self._poll_interval_s)
            return self._may_retry(entry)
        finally:
            self.waiting.pop(entry, None)

    def grant_slots(self) -> None:
        """Resume as many jobs as possible."""
        for entry in self._replica.resume(time.monotonic()):
            if waiters := self.waiting.pop(entry, None):
                waiters.wake()

    def on_stopping(self) -> None:
        """Recheck `may_retry` at once, and periodically from now on."""
        self._poll_interval_s = POLL_INTERVAL_S
        for waiters in self.waiting.values():
            waiters.wake()
