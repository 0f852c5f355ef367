"""Sorts the outbox's evictable rows by who needs them, which decides the order of eviction."""

from collections import Counter
from collections.abc import Callable, Collection, Iterator, Mapping
from enum import IntEnum
from typing import NamedTuple

import attrs

from plumtree_quic import structs
from plumtree_quic.messages.groups import Process
from plumtree_quic.queues.protocol.job_store.offer_planner import OfferPlanner
from plumtree_quic.queues.protocol.replica.sets import SeqSets
from plumtree_quic.store.memory import ENTRY_OVERHEAD_BYTES
from plumtree_quic.store.outbox import OutboxRow

# A group without replicas counts as abandoned after this long, which outlasts a deploy.
ABANDONED_S = 300.0
# It does so at once while such groups hold more than this share of the space.
ABANDONED_SHARE = 0.5


class Failed(IntEnum):
    """The rows that have only failed jobs, in the order of their eviction."""

    # These may use any free part of the budget, and do not expire.
    DECLARED_DEAD_LETTERED = 0
    DEAD_LETTERED = 1
    OTHER = 2


class Holders(NamedTuple):
    """Who needs a row.

    Attributes:
        groups: those for which it has pending jobs of this node.
        other_names: the groups for which it has failed jobs, or copies of another node's jobs.
        failure: set if all of its jobs have failed.
    """

    groups: frozenset[OfferPlanner] = frozenset()
    other_names: frozenset[str] = frozenset()
    failure: Failed | None = None

    @classmethod
    def pending(cls, groups: Collection[OfferPlanner], *, is_own: bool) -> Holders:
        """Return the holders of pending jobs. This node cannot make another publisher wait."""
        if is_own:
            return cls(frozenset(groups))
        return cls(other_names=frozenset(each.ledger.name for each in groups))


NO_GROUP = Holders()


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
        return self.holders.groups

    @property
    def names(self) -> frozenset[str]:
        """The names of all groups that need it."""
        return self.holders.other_names.union(each.ledger.name for each in self.groups)

    @property
    def is_declared(self) -> bool:
        """Whether it has only the dead-lettered jobs of declared groups."""
        return self.holders.failure is Failed.DECLARED_DEAD_LETTERED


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
        if not pool.is_declared:
            self.count += count
            self.size += size

    def usage(self, is_counted: Callable[[Pool], object]) -> tuple[int, int]:
        """Return the jobs and bytes in some of the pools."""
        pools = list(filter(is_counted, self))
        return sum(each.count for each in pools), sum(each.size for each in pools)

    def usage_of(self, groups: set[OfferPlanner]) -> tuple[int, int]:
        """Return the jobs and bytes that any of these groups has yet to finish."""
        return self.usage(lambda pool: not groups.isdisjoint(pool.groups))

    def abandoned(
        self, absent_s: Mapping[str, float], share_of: Callable[[int, int], float]
    ) -> dict[Pool, float]:
        """Return the pools that only abandoned groups need, with the share of the smallest of them.

        `absent_s` says for how long each group without replicas has had none.
        """
        names_of = {each: each.names for each in self if not each.is_declared}

        def needed_only_by(names: set[str]) -> set[Pool]:
            return {pool for pool, needing in names_of.items() if needing and needing <= names}

        pools = needed_only_by(set(absent_s))
        if share_of(*self.usage(pools.__contains__)) <= ABANDONED_SHARE:
            pools = needed_only_by({name for name in absent_s if absent_s[name] >= ABANDONED_S})
        counts: Counter[str] = Counter()
        sizes: Counter[str] = Counter()
        for pool in pools:
            for name in names_of[pool]:
                counts[name] += pool.count
                sizes[name] += pool.size
        return {
            pool: min(share_of(counts[name], sizes[name]) for name in names_of[pool])
            for pool in pools
        }
