"""Sorts the outbox's evictable rows by who needs them, which decides the order of eviction."""

from collections.abc import Callable, Iterator
from enum import IntEnum

import attrs

from plumtree_quic import structs
from plumtree_quic.messages.groups import Process
from plumtree_quic.queues.protocol.job_store.offer_planner import OfferPlanner
from plumtree_quic.queues.protocol.replica.sets import SeqSets
from plumtree_quic.store.memory import ENTRY_OVERHEAD_BYTES
from plumtree_quic.store.outbox import OutboxRow


class Failed(IntEnum):
    """The rows that have only failed jobs, in the order of their eviction."""

    # These may use any free part of the budget, and do not expire.
    DECLARED_DEAD_LETTERED = 0
    DEAD_LETTERED = 1
    OTHER = 2


Holders = frozenset[OfferPlanner] | Failed
"""The groups for which a row has pending jobs of this node, unless all of its jobs have failed."""
NO_GROUP: Holders = frozenset()


@structs.define(eq=False)
class Pool:
    """The rows with the same holders. `seqs` has their messages, and `count` their jobs.

    See `Outbox.postpone` for `is_postponed`.
    """

    holders: Holders
    is_postponed: bool = False
    count: int = 0
    size: int = 0
    seqs: SeqSets[Process] = attrs.field(factory=SeqSets)

    @property
    def groups(self) -> frozenset[OfferPlanner]:
        """The groups that have yet to finish its jobs."""
        return frozenset() if isinstance(self.holders, Failed) else self.holders


@attrs.define(eq=False, repr=False)
class Pools:
    """The rows that are not declared.

    Attributes:
        count, size: the totals, without `Failed.DECLARED_DEAD_LETTERED`.
    """

    count: int = 0
    size: int = 0
    _by_holders: dict[tuple[Holders, bool], Pool] = attrs.field(factory=dict)

    def __iter__(self) -> Iterator[Pool]:
        return iter(self._by_holders.values())

    def add(
        self, holders: Holders, stream: Process, row: OutboxRow, count: int, *, is_postponed: bool
    ) -> Pool:
        """Add a row with `count` jobs, and return its pool."""
        key = (holders, is_postponed)
        if (pool := self._by_holders.get(key)) is None:
            pool = self._by_holders[key] = Pool(*key)
        pool.seqs[stream].add(row.first, row.last)
        self._account(pool, count, row.size + ENTRY_OVERHEAD_BYTES)
        return pool

    def remove(self, pool: Pool, stream: Process, row: OutboxRow, count: int) -> None:
        """Undo `add`."""
        pool.seqs.remove(stream, ((row.first, row.last),))
        self._account(pool, -count, -row.size - ENTRY_OVERHEAD_BYTES)
        if not pool.seqs:
            del self._by_holders[pool.holders, pool.is_postponed]

    def _account(self, pool: Pool, count: int, size: int) -> None:
        pool.count += count
        pool.size += size
        if pool.holders is not Failed.DECLARED_DEAD_LETTERED:
            self.count += count
            self.size += size

    def usage(self, is_counted: Callable[[Pool], object]) -> tuple[int, int]:
        """Return the jobs and bytes in some of the pools."""
        pools = list(filter(is_counted, self))
        return sum(each.count for each in pools), sum(each.size for each in pools)

    def usage_of(self, groups: set[OfferPlanner]) -> tuple[int, int]:
        """Return the jobs and bytes that any of these groups has yet to finish."""
        return self.usage(lambda pool: not groups.isdisjoint(pool.groups))
