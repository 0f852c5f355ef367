"""Makes a replica announce taken-over messages to job stores, as it does to other replicas.

If all replicas crash, only job stores can remember which message may be the cause. Any member can
be a job store, so each identity has a small allowance for the whole life of the replica.

A replica cannot call a job store, so it asks its witnesses to poll quickly while work depends on
them. Otherwise, they poll at their usual rate, and the wait for their next poll is not charged to
them.
"""

from collections import Counter, defaultdict
from math import inf

import attrs

from plumtree_quic.ids import NodeId

# How long, in total, the replica waits for the job stores of one identity.
MAX_WAIT_S = 2.0
# Witnesses poll quickly for this long after work has waited for them.
ACTIVE_S = 2.0
# A job store's usual polling interval. With ACTIVE_S, it limits the uncharged delay to a ninth.
GRACE_S = 0.25


@attrs.define(eq=False, repr=False)
class Witnesses:
    """The job stores that have marks.

    Attributes:
        suspect_counts: how many suspects the job stores of each identity have named.
    """

    suspect_counts: Counter[NodeId] = attrs.field(factory=Counter)
    _confirmed: dict[NodeId, int] = attrs.field(factory=dict)
    _waiting_since: dict[NodeId, float] = attrs.field(factory=dict)
    _waited_s: defaultdict[NodeId, float] = attrs.field(factory=lambda: defaultdict(float))
    _needed_at: float = -inf

    def __len__(self) -> int:
        return len(self._confirmed)

    def __contains__(self, job_store: NodeId) -> bool:
        return job_store in self._confirmed

    def are_needed(self, now: float) -> bool:
        """Whether work has recently waited for a witness, and so is likely to do so again."""
        return now < self._needed_at + ACTIVE_S

    def on_offer(self, job_store: NodeId, counter: int, now: float, *, has_marks: bool) -> None:
        """Note that a job store has received the answers up to `counter`."""
        self._remove(job_store, now)
        if has_marks and self._waited_s[job_store.identity] < MAX_WAIT_S:
            self._confirmed[job_store] = counter

    def _remove(self, job_store: NodeId, now: float) -> None:
        self._confirmed.pop(job_store, None)
        if job_store in self._waiting_since:
            self._waited_s[job_store.identity] += max(0.0, now - self._waiting_since.pop(job_store))

    def delivered_counter(self, now: float) -> float:
        """Return the newest announcement that all have received, and give up on slow job stores."""
        for job_store in [each for each in self._waiting_since if self._deadline_of(each) <= now]:
            self._remove(job_store, now)
        return min(self._confirmed.values(), default=inf)

    def wait_for(self, counter: int, now: float) -> None:
        """Note that work waits until this announcement is delivered."""
        charged_from = now if self.are_needed(now) else now + GRACE_S
        for job_store, confirmed in self._confirmed.items():
            if confirmed < counter:
                self._waiting_since.setdefault(job_store, charged_from)
                self._needed_at = now

    def _deadline_of(self, job_store: NodeId) -> float:
        return self._waiting_since[job_store] + MAX_WAIT_S - self._waited_s[job_store.identity]
