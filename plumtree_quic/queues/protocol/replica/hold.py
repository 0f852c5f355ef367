"""Decides which jobs wait while another version has the turn (rule 5 in versions.py)."""

from collections.abc import Callable, Sequence

import attrs

from plumtree_quic.messages.groups import Process
from plumtree_quic.queues.protocol.replica.backlog import Entry
from plumtree_quic.queues.protocol.replica.versions import Version

MIN_LIFETIME_S = 1.0
# A new hold examines the whole backlog, so a large one gets fewer.
LIFETIME_PER_JOB_S = 1e-4


@attrs.define(eq=False, repr=False)
class Hold:
    """One pass over the backlog and its later arrivals, in publishing order.

    It does not notice that jobs finish, or that their job stores change. Replace it when it
    expires.
    """

    ahead: Sequence[Version]
    _outlives_publisher: Callable[[Process], bool]
    _is_keyed: bool
    _began_at: float
    _waiting_keys: set[bytes] = attrs.field(factory=set)
    _is_on_disk: dict[Process, bool] = attrs.field(factory=dict)

    def has_expired(self, backlog_count: int, now: float) -> bool:
        """Whether it is time for a new pass."""
        return now > self._began_at + max(MIN_LIFETIME_S, backlog_count * LIFETIME_PER_JOB_S)

    def must_wait(self, entry: Entry) -> bool:
        """Whether a job may not start. Later ones with its key then wait too."""
        if entry.is_done or entry.is_asleep or entry.key in self._waiting_keys:
            return True
        if entry.stream not in self._is_on_disk:
            self._is_on_disk[entry.stream] = self._outlives_publisher(entry.stream)
        waits = self._is_on_disk[entry.stream] or any(
            each.may_handle(entry.topic) for each in self.ahead
        )
        if waits and self._is_keyed:
            self._waiting_keys.add(entry.key)
        return waits
