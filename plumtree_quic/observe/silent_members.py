"""Tracks the members that a node knew before its restart, and has not heard of since.

A joining node learns only of live members, so its member list omits those that failed earlier.
"""

from collections import Counter
from collections.abc import Collection, Iterable
from typing import Self

import attrs

from plumtree_quic.ids import NodeId

# A member may have left for good while this node was down, and nobody would tell it.
SILENT_TTL_S = 3_600.0


@attrs.define(eq=False, repr=False)
class SilentMembers:
    """The other members from the node's peers file. Times are monotonic seconds."""

    _silent: set[NodeId]
    _former_counts: Counter[NodeId]  # by identity
    _expires_at: float

    def __bool__(self) -> bool:
        return bool(self._silent)

    @classmethod
    def of(cls, members: Collection[NodeId], now: float) -> Self:
        """Start waiting for these members."""
        return cls(set(members), Counter(each.identity for each in members), now + SILENT_TTL_S)

    def update(self, known: Iterable[NodeId], now: float) -> None:
        """Stop waiting for the members that are in the member list, in any state."""
        self._silent = self._silent.difference(known) if now < self._expires_at else set()

    def members(self, live: Collection[NodeId]) -> list[NodeId]:
        """Return the silent members, except as many as new instances have replaced."""
        vacancies = self._former_counts - Counter(each.identity for each in live)
        result = []
        for member in sorted(self._silent):
            if vacancies[member.identity] > 0:
                vacancies[member.identity] -= 1
                result.append(member)
        return result
