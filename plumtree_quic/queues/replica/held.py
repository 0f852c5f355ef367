"""Holds undeclared history until a keeper has said what is finished (rule 11 in replica.py).

A keeper's message store can supply old jobs by gossip before the keeper's first call arrives. The
other old jobs may have no job store left, so they are only delayed, never skipped. history.py
decides which jobs are old.

Later jobs with the same key wait for the held ones. If their publisher returns, its first new jobs
can be held too. The hold ends RESULTS_DELAY_S after a keeper's greeting, or after MAX_HOLD_S. It
ends early if the backlog would be half full with these jobs, or if the replica is leaving.
"""

import logging
from collections import deque
from math import inf

import attrs

from plumtree_quic.queues.protocol.replica.backlog import Parcel
from plumtree_quic.queues.protocol.replica.replica import ROOM_SHARE, Replica

logger = logging.getLogger("plumtree_quic")

# Long enough for a keeper to restart, or for its volume to move to another host.
MAX_HOLD_S = 300.0
# A keeper greets every replica, but sends its results to only one, which passes them on.
RESULTS_DELAY_S = 5.0


@attrs.define(eq=False, repr=False)
class HeldJobs:
    """The jobs that wait outside a replica's backlog. Call `check` after any input.

    Attributes:
        count: the number of held jobs.
    """

    _group: str
    _replica: Replica
    count: int = 0
    _size: int = 0
    _parcels: deque[Parcel] = attrs.field(factory=deque)
    # When to release the present jobs, and when to stop holding any.
    _release_at: float = inf
    _ends_at: float = inf

    def on_keeper_greeting(self, now: float) -> None:
        """Note that a keeper has greeted the replica."""
        self._ends_at = min(self._ends_at, now + RESULTS_DELAY_S)

    def hold(self, parcel: Parcel, now: float) -> bool:
        """Return whether a parcel of history waits here. If not, pass it to the replica."""
        replica = self._replica
        is_working = not (replica.is_leaving or replica.is_standby)
        if not (is_working and now < self._ends_at and self._is_unknown(parcel)):
            return False
        if not self._parcels:
            self._release_at = now + MAX_HOLD_S
        self._parcels.append(parcel)
        self.count += len(parcel.entries)
        self._size += parcel.size
        replica.reserve_keys(parcel, self._release_at, now)
        return True

    def _is_unknown(self, parcel: Parcel) -> bool:
        backlog = self._replica.backlog
        return not all(backlog.has_received(parcel.stream, seq) for seq in parcel.entries)

    def check(self, now: float) -> None:
        """Forget the oldest jobs if the replica knows them by now. Release all when it is time."""
        while self._parcels and not self._is_unknown(self._parcels[0]):
            self._release_oldest(now)
        if not self._parcels:
            return
        if now >= self._ends_at:
            self.release(now)
        elif now >= self._release_at:
            self._give_up("it has waited for five minutes", now)
        elif self.count > self._replica.room(ROOM_SHARE, self._size):
            # The other half is for the jobs that job stores offer, so that none of these overflows.
            self._ends_at = now
            self._give_up("its backlog is half full", now)

    def _give_up(self, reason: str, now: float) -> None:
        logger.warning(
            "group %r runs up to %d jobs of stopped publishers without waiting any longer for a "
            "named keeper, because %s; some of them may have run before",
            *(self._group, self.count, reason),
            extra={"event": "group.unkept"},
        )
        self.release(now)

    def release(self, now: float) -> None:
        """Add all jobs to the backlog, which ignores those that are finished."""
        while self._parcels:
            self._release_oldest(now)

    def _release_oldest(self, now: float) -> None:
        parcel = self._parcels.popleft()
        self.count -= len(parcel.entries)
        self._size -= parcel.size
        # Like a forwarded parcel, it can be older than the messages that are scheduled.
        if not self._replica.defer_if_full(parcel, now):
            self._replica.receive(parcel, now, is_forwarded=True)
