"""Remembers the entries that a copy has rejected or been refused, so as not to ask for them again.

In a comparison with the writer that supplied it, a copy pretends to have a rejected entry.
"""

from collections.abc import Collection, Mapping
from math import inf
from typing import NamedTuple

import attrs

from plumtree_quic.ids import NodeId
from plumtree_quic.messages.maps import MapEntry

# `Delegate.validate` can change its mind without notice.
RETRY_S = 600.0
# Three of the longest pauses between rounds.
WITHHELD_S = 90.0
# More than a full map with all of its tombstones.
MAX_REJECTIONS = 50_000


class Rejection(NamedTuple):
    """A rejected entry. `digest` is its hash, as its supplier computes it, or 0 if that has none.

    `reason` is empty if the copy misses nothing without the entry.
    """

    version: int
    digest: int
    author: NodeId
    reason: str


@attrs.define(eq=False, repr=False)
class Supplier:
    """What a copy lacks of one writer's entries.

    Attributes:
        withheld: how many entries the writer refused to release, as of `answered_at`.
        roots: both root hashes after the last comparison.
        is_ahead: whether the last comparison had entries from too far in the future.
        has_hidden_tombstones: whether `rejections` has the tombstones that the writer lacks.
    """

    retry_at: float
    rejections: dict[str, Rejection] = attrs.field(factory=dict)
    withheld: int = 0
    answered_at: float = -inf
    roots: tuple[int, int] | None = None
    is_ahead: bool = False
    has_hidden_tombstones: bool = False


@attrs.define(eq=False, repr=False)
class Refusals:
    """The rejected and withheld entries of one copy. Other threads may call the queries."""

    _suppliers: dict[NodeId, Supplier] = attrs.field(factory=dict)

    def supplier(self, writer: NodeId, now: float) -> Supplier:
        """Return the record for a comparison that is about to start."""
        supplier = self._suppliers.setdefault(writer, Supplier(now + RETRY_S))
        if now >= supplier.retry_at:
            supplier.retry_at = now + RETRY_S
            supplier.rejections = {}
            supplier.roots = None
            supplier.has_hidden_tombstones = False
        return supplier

    def reject(self, supplier: Supplier, rejections: Mapping[str, Rejection]) -> None:
        """Remember a page's rejected entries, within the limit for all suppliers."""
        if sum(len(each.rejections) for each in self._suppliers.values()) < MAX_REJECTIONS:
            supplier.rejections.update(rejections)

    def retry(self) -> None:
        """Fetch all entries again in the next comparisons."""
        for supplier in self._suppliers.values():
            supplier.retry_at = -inf

    def prune(self, writers: Collection[NodeId], now: float) -> None:
        """Forget the suppliers that are no longer among `writers`, or no longer answer."""
        self._suppliers = {
            writer: self._suppliers[writer]
            for writer in writers
            if writer in self._suppliers and now < self._suppliers[writer].answered_at + RETRY_S
        }

    def withheld(self, now: float) -> int:
        """Return the most entries that any writer has recently refused to release."""
        suppliers = list(self._suppliers.values())
        recent = (each.withheld for each in suppliers if now < each.answered_at + WITHHELD_S)
        return max(recent, default=0)

    def writer_ahead(self) -> NodeId | None:
        """Return a writer that has entries from too far in the future, if there is one."""
        suppliers = self._suppliers.copy()
        return min((writer for writer, each in suppliers.items() if each.is_ahead), default=None)

    def rejected(self, entries: Mapping[str, MapEntry]) -> dict[str, Rejection]:
        """Return the rejections that none of `entries` has superseded."""
        return {
            key: rejection
            for supplier in list(self._suppliers.values())
            for key, rejection in supplier.rejections.copy().items()
            if rejection.reason
            and ((held := entries.get(key)) is None or held.version <= rejection.version)
        }
