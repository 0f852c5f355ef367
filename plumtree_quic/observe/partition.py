"""Detects a likely network partition, in which at least half of the cluster appears to fail.

Links and probes keep working within each side, so no other health rule would notice. Failed members
count as lost once they make up half of the cluster:

- This node counts toward the cluster size, so in a cluster of two, a single failure is half.
- A member that returns is no longer lost, even if it has restarted.
- A member that has been replaced (replacements.py) is no longer lost.
- A member that leaves is not lost, even if its leave message arrives after it was declared dead.
- A member that is revoked is not lost, whether it failed before or after the revocation.
- Members that fail and return one at a time, as in a rolling `kill -9`, never add up to half.
"""

import datetime
from collections.abc import Callable, Sequence

import attrs

from plumtree_quic import structs
from plumtree_quic.ids import NodeId

FAILURE_WINDOW_S = 60.0
"""Failures within this window are counted together."""
LOST_TTL_S = 1_800.0
"""A member that has not returned after this long is assumed to be permanently removed."""
MAX_LISTED_MEMBERS = 5


@structs.frozen
class Partition:
    """Members that failed together and have not returned.

    `total_members` counts lost and live members, including this node. `age_s` is the time since
    the first failure.
    """

    members: tuple[NodeId, ...]
    total_members: int
    age_s: float

    def format_since(self, utc_now: datetime.datetime) -> str:
        """Format the time of the first failure, given the current UTC time `utc_now`."""
        return f"since {utc_now - datetime.timedelta(seconds=self.age_s):%Y-%m-%d %H:%M} UTC"

    def describe(self, utc_now: datetime.datetime) -> str:
        """Describe which members are lost, and since when."""
        return (
            f"this node has lost {len(self.members)} of {self.total_members} members "
            f"{self.format_since(utc_now)} ({format_members(self.members)})"
        )


@attrs.define(eq=False, repr=False)
class PartitionDetector:
    """Tracks failed members, and marks them as lost once they make up half of the cluster.

    A member stays lost until it returns or leaves, for at most LOST_TTL_S. Members that fail later
    become lost too, provided that the failed and lost members still make up half of the cluster.
    """

    # Failure times, oldest first. Members move to `_lost` once they make up half of the cluster.
    _failed: dict[NodeId, float] = attrs.field(factory=dict)
    _lost: dict[NodeId, float] = attrs.field(factory=dict)
    _is_reported: bool = False
    _expired: list[NodeId] = attrs.field(factory=list)

    @property
    def lost_count(self) -> int:
        """The number of lost members."""
        return len(self._lost)

    @property
    def is_active(self) -> bool:
        """Whether `prune` or `poll_transition` may have anything to do."""
        return bool(self._failed or self._lost or self._is_reported)

    def on_failed(self, node_id: NodeId, alive_count: int, now: float) -> None:
        """Record a failure. `alive_count` counts the remaining members, including this node."""
        self._failed[node_id] = now
        self._expire(now)
        if len(self._failed) + len(self._lost) >= alive_count:
            self._lost.update(self._failed)
            self._failed.clear()

    def on_alive(self, node_id: NodeId) -> None:
        """Record that a member is alive again, or has been replaced."""
        self._failed.pop(node_id, None)
        self._lost.pop(node_id, None)

    def prune(self, is_removed: Callable[[NodeId], bool], now: float) -> None:
        """Drop failed members that have since left or been revoked, or that failed too long ago."""
        for node_id in [each for each in (*self._failed, *self._lost) if is_removed(each)]:
            self.on_alive(node_id)
        self._expire(now)

    def current(self, alive_count: int, now: float) -> Partition | None:
        """Return the lost members, or None. `alive_count` includes this node."""
        if not self._lost:
            return None
        first_failed_at = next(iter(self._lost.values()))
        return Partition(tuple(self._lost), alive_count + len(self._lost), now - first_failed_at)

    def poll_transition(
        self, partition: Partition | None, utc_now: datetime.datetime
    ) -> tuple[str, str] | None:
        """Return (event, message) to log when a partition starts or ends, otherwise None."""
        if self._is_reported == (partition is not None):
            return None
        self._is_reported = partition is not None
        if partition is not None:
            self._expired.clear()
            return "members.lost", partition.describe(utc_now)
        if self._expired:
            message = f"lost members did not return within {LOST_TTL_S / 60:.0f} minutes"
            names = format_members(self._expired)
            return "members.forgotten", f"{message} and are no longer counted: {names}"
        message = "all lost members have returned or left, or have been replaced or revoked"
        return "members.returned", message

    def _expire(self, now: float) -> None:
        while self._failed and now - next(iter(self._failed.values())) >= FAILURE_WINDOW_S:
            del self._failed[next(iter(self._failed))]
        while self._lost and now - next(iter(self._lost.values())) >= LOST_TTL_S:
            node_id = next(iter(self._lost))
            del self._lost[node_id]
            self._expired.append(node_id)


def format_members(members: Sequence[str]) -> str:
    """List the first MAX_LISTED_MEMBERS members, and count the others."""
    more = len(members) - MAX_LISTED_MEMBERS
    return ", ".join(members[:MAX_LISTED_MEMBERS]) + (f" and {more} more" if more > 0 else "")
