"""Notices that half of the cluster has failed, as each side of a split cluster sees it.

Links and probes within one side work, so no other rule of health notices a split. The rules:

- This node counts as a member: one failure of three is a minority, one of two is half.
- A member that returns is not lost any more, even if it was restarted.
- A member that leaves is not lost, even if its goodbye arrives after its failure.
- Members that fail one by one and return, as in a slow roll by `kill -9`, never add up to half.

Reads no clock.
"""

import datetime
from collections.abc import Callable, Sequence

import attrs

from plumtree_quic.ids import NodeId

TOGETHER_S = 60.0
"""Failures within this time count together."""
FORGOTTEN_S = 1_800.0
"""A member that has not returned by then was removed for good, for example by `kill -9`."""
NAMES_MAX = 5


@attrs.frozen
class Lost:
    """Members that failed together and have not returned.

    known: their number and that of the living members, this node included. age_s: seconds since the
    first of them failed.
    """

    members: tuple[NodeId, ...]
    known: int
    age_s: float

    def since(self, wall: datetime.datetime) -> str:
        """Say since when. `wall` is the date now, in UTC."""
        return f"since {wall - datetime.timedelta(seconds=self.age_s):%Y-%m-%d %H:%M} UTC"

    def sentence(self, wall: datetime.datetime) -> str:
        """Say which members are lost, and since when."""
        return (
            f"this node has lost {len(self.members)} of {self.known} members {self.since(wall)} "
            f"({named(self.members)})"
        )


@attrs.define(eq=False)
class LostMembers:
    """Remembers failed members, and decides whether they are half of the cluster.

    Members that were half of it stay lost until they return or leave, or for FORGOTTEN_S. Those
    that fail later join them, as long as all together are still half.
    """

    # When each member failed, the oldest first: those that are no half yet, and those that are.
    _failed: dict[NodeId, float] = attrs.field(factory=dict)
    _lost: dict[NodeId, float] = attrs.field(factory=dict)
    _is_told: bool = False
    _forgotten: list[NodeId] = attrs.field(factory=list)

    @property
    def count(self) -> int:
        """How many members are lost now."""
        return len(self._lost)

    def fail(self, node_id: NodeId, alive: int, now: float) -> None:
        """`node_id` has failed. `alive` members are left, this node included."""
        self._failed[node_id] = now
        self._drop_old(now)
        if len(self._failed) + len(self._lost) >= alive:
            self._lost.update(self._failed)
            self._failed.clear()

    def come_back(self, node_id: NodeId) -> None:
        """`node_id` is alive."""
        self._failed.pop(node_id, None)
        self._lost.pop(node_id, None)

    def look(self, has_left: Callable[[NodeId], bool], now: float) -> None:
        """Drop failed members that have left after all, or that failed too long ago."""
        for node_id in [each for each in (*self._failed, *self._lost) if has_left(each)]:
            self.come_back(node_id)
        self._drop_old(now)

    def now_lost(self, alive: int, now: float) -> Lost | None:
        """The lost members, or None when there are none. `alive` as for `fail`."""
        if not self._lost:
            return None
        first = next(iter(self._lost.values()))
        return Lost(tuple(self._lost), alive + len(self._lost), now - first)

    def news(self, lost: Lost | None, wall: datetime.datetime) -> tuple[str, str] | None:
        """Event and text of a log line: one when members are lost, one when none is any more."""
        if self._is_told == (lost is not None):
            return None
        self._is_told = lost is not None
        if lost is not None:
            self._forgotten.clear()
            return "members.lost", lost.sentence(wall)
        if self._forgotten:
            minutes = f"{FORGOTTEN_S / 60:.0f} minutes"
            return (
                "members.forgotten",
                f"lost members did not return within {minutes} and do not count any more: "
                f"{named(self._forgotten)}",
            )
        return "members.returned", "all lost members have returned or left"

    def _drop_old(self, now: float) -> None:
        while self._failed and now - next(iter(self._failed.values())) >= TOGETHER_S:
            del self._failed[next(iter(self._failed))]
        while self._lost and now - next(iter(self._lost.values())) >= FORGOTTEN_S:
            node_id = next(iter(self._lost))
            del self._lost[node_id]
            self._forgotten.append(node_id)


def named(members: Sequence[NodeId]) -> str:
    """List the first NAMES_MAX members, and count the others."""
    more = len(members) - NAMES_MAX
    return ", ".join(members[:NAMES_MAX]) + (f" and {more} more" if more > 0 else "")
