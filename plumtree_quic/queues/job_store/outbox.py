"""Holds a job store's bundles until its groups have finished them, within the outbox's budget.

The ledgers say which bundles are needed. A row is *declared* while it has a pending or failed job
of a declared group. Declared rows are never evicted, and new ones are rejected when they fill the
budget. The other rows share a quarter of the bytes, yield to declared rows, and expire. Beyond that
share, rows are evicted in this order:

1. Those of abandoned groups, the largest group first, while they take more space than the other
   evictable rows. An outage looks the same, so it must not lose its jobs to a heap of failed ones.
2. Failed jobs.
3. The oldest jobs of the groups that are not working. For the others, publishing waits instead: see
   outbox_wait.py.
"""

import asyncio
import heapq
import time
from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping, Sequence
from functools import partial
from math import inf
from typing import NamedTuple

import attrs

from plumtree_quic import structs
from plumtree_quic.ids import NodeId, member_key
from plumtree_quic.intervals import Intervals
from plumtree_quic.messages.groups import Process
from plumtree_quic.messages.signed import Bundle, Range
from plumtree_quic.queues.job_store.adopted import Adopted
from plumtree_quic.queues.job_store.outbox_keys import OutboxKeys
from plumtree_quic.queues.job_store.outbox_pools import (
    ABANDONED_S,
    NO_GROUP,
    Failed,
    Holders,
    Pool,
    Pools,
)
from plumtree_quic.queues.protocol.replica.sets import SeqSets
from plumtree_quic.store.contract import MessageStore, Page, StoredBundle
from plumtree_quic.store.memory import ENTRY_OVERHEAD_BYTES
from plumtree_quic.store.outbox import OutboxRow, outbox_max_messages
from plumtree_quic.wire.values import MAX_SEQ

UNDECLARED_SHARE = 0.25
# So that the event loop is not blocked, this many rows are examined at a time.
SLICE_ROWS = 2_000
SLICE_INTERVAL_S = 0.005


class Demand(NamedTuple):
    """What the ledgers need of some messages.

    Attributes:
        jobs: how many of them are pending or failed jobs of a declared group.
        is_known: whether every declared group has seen them, so that `jobs` is final.
        holders, needed_count: without `jobs`, who needs the messages, and how many of them.
    """

    is_needed: bool
    jobs: int
    is_known: bool
    holders: Holders = NO_GROUP
    needed_count: int = MAX_SEQ


ReadPage = Callable[[Callable[[Callable[[Page], None]], None]], Awaitable[Sequence[StoredBundle]]]
"""Runs a read from the store until it succeeds."""


@structs.define(eq=False)
class _Stream:
    """The rows of one stream. The keys of the dictionaries are their first sequence numbers."""

    origin: NodeId
    rows: dict[int, OutboxRow] = attrs.field(factory=dict)
    jobs: dict[int, int] = attrs.field(factory=dict)  # only for declared rows
    held: Intervals = attrs.field(factory=Intervals)
    pooled: dict[int, tuple[Pool, int]] = attrs.field(factory=dict)  # the others, and their jobs
    due_ms: dict[int, int] = attrs.field(factory=dict)  # only for postponed rows

    def next_row(self, seq: int) -> OutboxRow | None:
        """Return the row that contains `seq`, or else the first one after it."""
        spans = self.held.within(seq, self.held.cutoff(seq, 1))
        if not spans:
            return None
        first = spans[0][0]
        while first not in self.rows:
            first -= 1
        return self.rows[first]


@attrs.define(eq=False, repr=False)
class Outbox:
    """Call `restore` first, `advance` after the ledgers have changed, and `commit` once saved.

    Attributes:
        retention_s: the age at which undeclared rows expire.
        job_count, declared_bytes: the size of the declared rows.
        touched: the messages whose rows must be examined again.
        may_evict: False while undeclared rows may still turn out to be declared.
        may_expire: False until the rows of delayed jobs have been postponed, after a restart.
        max_share: returns the `undeclared_share` above which a pool's rows are evicted.
        absences: returns the names of the groups without replicas, and for how many seconds.
    """

    _store: MessageStore
    keys: OutboxKeys
    adopted: Adopted
    retention_s: float
    _demand: Callable[[Process, Range], Demand]
    _when_durable: Callable[[int], Awaitable[None]]
    _on_corrupt: Callable[[Process, Range], None]
    _on_evicted: Callable[[Process, Range], None]
    max_share: Callable[[Pool], float] = lambda _: 1.0
    absences: Callable[[], Mapping[str, float]] = dict
    job_count: int = 0
    declared_bytes: int = 0
    pools: Pools = attrs.field(factory=Pools)
    touched: SeqSets[Process] = attrs.field(factory=SeqSets)
    may_evict: bool = False
    may_expire: bool = False
    _earliest_due_ms: float = inf  # no postponed row has an earlier time
    _streams: dict[Process, _Stream] = attrs.field(factory=dict)
    # Messages that may be pending although they have no row. See `add_available`.
    _absent: SeqSets[Process] = attrs.field(factory=SeqSets)
    _deleted: SeqSets[Process] = attrs.field(factory=SeqSets)
    _last_ticket: int = 0
    _timer: asyncio.TimerHandle | None = None

    # --- adding and removing rows -----------------------------------------------------------------

    def restore(self, rows: Iterable[OutboxRow], values: Mapping[str, bytes]) -> None:
        """Index the contents of the store."""
        self.keys.restore(values)
        keys = {}
        for row in rows:
            if row.origin not in keys:
                keys[row.origin] = member_key(row.origin)
            stream = (keys[row.origin], row.epoch)
            self._index(stream, row, 0)
            self._examine(stream, row)

    def put(
        self,
        bundle: Bundle,
        origin: NodeId,
        *,
        is_own: bool,
        jobs: int = 0,
        holders: Holders = NO_GROUP,
    ) -> int:
        """Store a bundle unless it is held. Return the ticket of the outbox's last write.

        `jobs` and `holders` apply until the groups have seen the bundle.
        """
        stream = (bundle.origin, bundle.epoch)
        row = OutboxRow.of(bundle, origin, is_own=is_own)
        state = self._streams.get(stream)
        if state is None or not state.held.overlaps(row.first, row.last):
            self._index(stream, row, jobs, holders)
            self._last_ticket = self._store.put_outbox_row(bundle, origin, is_own=is_own)
            for sets in (self._absent, self._deleted):
                if stream in sets and row.first <= sets[stream].highest:
                    sets.remove(stream, [(row.first, row.last)])
        elif (
            jobs and (held := self.row(stream, row.first)) and not self.is_charged(stream, held, 1)
        ):
            self._refund(stream, held)
            self._charge(stream, held, jobs)
        return self._last_ticket

    def when_saved(self) -> Awaitable[None]:
        """Return an awaitable that completes once all rows and keys so far are durable."""
        return self._when_durable(max(self._last_ticket, self.keys.last_ticket))

    def unusable(self, stream: Process) -> list[Range]:
        """Return the bundles and large messages of a stream that have lost a chunk or a key."""
        state = self._streams[stream]
        spans = (
            row.large or (row.first, row.last)
            for row in state.rows.values()
            if (row.large and not state.held.covers(*row.large)) or self.keys.has_lost(stream, row)
        )
        return list(dict.fromkeys(spans))

    def _index(
        self, stream: Process, row: OutboxRow, jobs: int, holders: Holders = NO_GROUP
    ) -> None:
        if (state := self._streams.get(stream)) is None:
            state = self._streams[stream] = _Stream(row.origin)
        self.keys.add(stream, row)
        state.rows[row.first] = row
        state.held.add(row.first, row.last)
        self._charge(stream, row, jobs, holders, row.last - row.first + 1)

    def _charge(
        self,
        stream: Process,
        row: OutboxRow,
        jobs: int,
        holders: Holders = NO_GROUP,
        count: int = 0,
    ) -> None:
        state = self._streams[stream]
        if jobs:
            state.jobs[row.first] = jobs
            self.job_count += jobs
            self.declared_bytes += row.size + ENTRY_OVERHEAD_BYTES
        else:
            is_postponed = row.first in state.due_ms
            pool = self.pools.add(holders, stream, row, count, is_postponed=is_postponed)
            state.pooled[row.first] = pool, count

    def _refund(self, stream: Process, row: OutboxRow) -> None:
        state = self._streams[stream]
        if jobs := state.jobs.pop(row.first, 0):
            self.job_count -= jobs
            self.declared_bytes -= row.size + ENTRY_OVERHEAD_BYTES
        else:
            pool, count = state.pooled.pop(row.first)
            self.pools.remove(pool, stream, row, count)

    def _remove(self, stream: Process, row: OutboxRow) -> None:
        state = self._streams[stream]
        self._refund(stream, row)
        self.keys.remove(stream, row)
        del state.rows[row.first]
        if row.first in state.due_ms:
            del state.due_ms[row.first]
        state.held.remove(row.first, row.last)
        self._deleted[stream].add(row.first, row.last)
        if not state.rows:
            del self._streams[stream]

    def give_up(self, stream: Process, seq: int) -> None:
        """Remove the row with this message, if there is one, although it may be needed."""
        if (row := self.row(stream, seq)) is not None:
            self._remove(stream, row)
            # Include the gap that follows, which keeps the set compact.
            following = self.next_row(stream, row.last + 1)
            self._absent[stream].add(row.first, following.first - 1 if following else row.last)

    def postpone(self, stream: Process, seq: int, due_ms: int) -> None:
        """Count the retention of a job's rows from the time when it is due."""
        if (row := self.row(stream, seq)) is None:
            return
        state = self._streams[stream]
        self._earliest_due_ms = min(self._earliest_due_ms, due_ms)
        for first in range(row.large[0], row.large[1] + 1) if row.large else (row.first,):
            if first in state.rows:
                state.due_ms[first] = max(due_ms, state.due_ms.get(first, row.signed_at))
                self._change_pool(stream, state.rows[first])

    def _end_postponements(self, cutoff_ms: float) -> None:
        """Return the rows whose time has run out to the pools in which they expire."""
        self._earliest_due_ms = inf
        for stream, state in self._streams.items():
            for first, due_ms in list(state.due_ms.items()):
                if due_ms > cutoff_ms:
                    self._earliest_due_ms = min(self._earliest_due_ms, due_ms)
                else:
                    del state.due_ms[first]
                    self._change_pool(stream, state.rows[first])

    def _change_pool(self, stream: Process, row: OutboxRow) -> None:
        if (pooled := self._streams[stream].pooled.get(row.first)) is not None:
            pool, count = pooled
            self._refund(stream, row)
            self._charge(stream, row, 0, pool.holders, count)

    def note_absent(self, stream: Process, ranges: Iterable[Range]) -> list[Range]:
        """Note and return those of some pending messages that have no row."""
        held = self.held(stream)
        absent = [part for each in ranges for part in held.missing(*each)]
        self._absent.add(stream, absent)
        return absent

    def commit(self) -> None:
        """Delete the removed rows from the store."""
        for stream, seqs in self._deleted.items():
            self._store.forget_outbox_rows(stream, seqs.ranges())
        self._deleted.clear()
        self.keys.delete_unused()

    # --- following the ledgers --------------------------------------------------------------------

    def touch_all(self) -> None:
        """Examine every row again, because a group is gone."""
        self.touched.merge((stream, [(1, MAX_SEQ)]) for stream in self._streams)

    def advance(self) -> None:
        """Remove the rows that are not needed, and evict those beyond the limits."""
        self.close()
        if self._examine_touched() or (self.may_evict and self._evict()):
            self._timer = asyncio.get_running_loop().call_later(SLICE_INTERVAL_S, self.advance)

    def close(self) -> None:
        """Stop the work that `advance` has left."""
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def _examine_touched(self) -> bool:
        """Return whether there is more to do."""
        remaining = SLICE_ROWS
        for stream, seqs in list(self.touched.items()):
            seq = seqs.lowest
            while seq <= seqs.highest and (row := self.next_row(stream, seq)) is not None:
                if not (remaining := remaining - 1):
                    seqs.remove(1, seq - 1)
                    return True
                if not seqs.overlaps(row.first, row.last):
                    following = seqs.within(row.last, seqs.cutoff(row.last, 1))
                    seq = following[0][0] if following else row.last + 1
                    continue
                if row.large is not None:  # its first chunk stands for all of them
                    seqs.add(row.first, row.large[1])
                self._examine(stream, row)
                seq = row.last + 1
            del self.touched[stream]
        return False

    def _examine(self, stream: Process, row: OutboxRow) -> None:
        demand = self._demand(stream, row.large or (row.first, row.last))
        if not demand.is_needed:
            self._remove(stream, row)
            return
        state = self._streams[stream]
        charged = state.jobs.get(row.first, 0)
        jobs = min(demand.jobs, row.last - row.first + 1)
        count = min(demand.needed_count, row.last - row.first + 1)
        if jobs or charged:
            has_changed = jobs > charged or (demand.is_known and jobs < charged)
        else:
            pool, pooled_count = state.pooled[row.first]
            has_changed = (pool.holders, pooled_count) != (demand.holders, count)
        if has_changed:
            self._refund(stream, row)
            self._charge(stream, row, jobs, demand.holders, count)

    def _evict(self) -> bool:
        """Evict the expired rows, and those beyond the budget. Return whether there are more."""
        cutoff_ms = 1000 * (time.time() - self.retention_s) if self.may_expire else -inf
        if self._earliest_due_ms <= cutoff_ms:
            self._end_postponements(cutoff_ms)
        remaining = SLICE_ROWS
        for stream, row in self._victims(cutoff_ms):
            first, last = span = row.large or (row.first, row.last)
            for seq in range(first, last + 1) if row.large else (first,):
                self.give_up(stream, seq)
            self._on_evicted(stream, span)
            if not (remaining := remaining - 1):
                return True
        return False

    def _victims(self, cutoff_ms: float) -> Iterator[tuple[Process, OutboxRow]]:
        """Yield the rows to evict. The caller removes each before it takes the next."""
        expiring = (each for each in self.pools if not (each.is_postponed or each.is_declared))
        yield from self._oldest(dict.fromkeys(expiring, ()), lambda _: True, cutoff_ms)
        if not self._is_overfull():
            return
        max_shares = {each: self.max_share(each) for each in self.pools}

        def rank(pool: Pool) -> float:
            failure = pool.holders.failure
            return len(Failed) + max_shares[pool] if failure is None else failure

        def is_excess(pool: Pool) -> bool:
            if pool.is_declared:
                return self._has_excess_letters()
            return self.undeclared_share > max_shares[pool]

        def of_abandoned(absent_s: Mapping[str, float]) -> Iterator[tuple[Process, OutboxRow]]:
            abandoned = self.pools.abandoned(absent_s, self.share_of)
            others = self.pools.usage(lambda pool: pool not in abandoned and max_shares[pool] <= 1)

            def outweighs_others(_: Pool) -> bool:
                share = self.share_of(*self.pools.usage(abandoned.__contains__))
                return self._is_overfull() and share > self.share_of(*others)

            by_size = {pool: (-share, rank(pool)) for pool, share in abandoned.items()}
            return self._oldest(by_size, outweighs_others)

        absences = self.absences()
        yield from of_abandoned({name: at for name, at in absences.items() if at >= ABANDONED_S})
        # These jobs have a letter, whereas a group that is briefly down may have no other copy.
        dead_lettered = {each: (rank(each),) for each in self.pools if rank(each) < Failed.OTHER}
        yield from self._oldest(dead_lettered, is_excess)
        yield from of_abandoned(absences)
        yield from self._oldest({each: (rank(each),) for each in self.pools}, is_excess)

    def _oldest(
        self,
        ranks: Mapping[Pool, tuple[float, ...]],
        is_excess: Callable[[Pool], bool],
        until_ms: float = inf,
    ) -> Iterator[tuple[Process, OutboxRow]]:
        """Yield the rows that were signed up to a time, by rank and age, while they are excess."""
        pools = list(ranks)
        heap: list[tuple[tuple[float, ...], int, Process, int]] = []

        def first_row(pool: Pool, stream: Process) -> OutboxRow | None:
            seqs = pool.seqs.get(stream)
            return self._streams[stream].rows[seqs.lowest] if seqs else None

        def line_up(index: int, stream: Process) -> None:
            if (row := first_row(pools[index], stream)) and row.signed_at <= until_ms:
                heapq.heappush(heap, (ranks[pools[index]], row.signed_at, stream, index))

        for index, pool in enumerate(pools):
            for stream in pool.seqs:
                line_up(index, stream)
        while heap:
            *_, stream, index = heapq.heappop(heap)
            pool = pools[index]
            if (row := first_row(pool, stream)) and row.signed_at <= until_ms and is_excess(pool):
                yield stream, row
                line_up(index, stream)

    def _is_overfull(self) -> bool:
        return self.undeclared_share > 1 or self._has_excess_letters()

    def _has_excess_letters(self) -> bool:
        """Whether there are dead-lettered declared jobs, and the budget has no room for all."""
        count, size = self.pools.usage(lambda pool: pool.is_declared)
        return bool(size) and not self.has_room(self.pools.count + count, self.pools.size + size)

    # --- the budget -------------------------------------------------------------------------------

    def has_room(self, count: int, size: int) -> bool:
        """Whether this many further declared messages and bytes fit."""
        store = self._store
        fits = self.job_count + count <= outbox_max_messages(store.messages_max)
        return fits and self.declared_bytes + size <= store.bytes_max

    def has_undeclared_room(self, count: int, size: int) -> bool:
        """Whether this many further undeclared messages and bytes fit without an eviction."""
        return self.share_of(self.pools.count + count, self.pools.size + size) <= 1

    def is_charged(self, stream: Process, row: OutboxRow, jobs: int) -> bool:
        """Whether a row with this many jobs is held, and counts toward the right limit."""
        state = self._streams.get(stream)
        return state is not None and row.first in (state.jobs if jobs else state.rows)

    @property
    def declared_share(self) -> float:
        """How much of the budget the declared rows use. New ones are rejected at 1."""
        store = self._store
        by_count = self.job_count / max(1, outbox_max_messages(store.messages_max))
        return max(by_count, self.declared_bytes / max(1, store.bytes_max))

    @property
    def undeclared_share(self) -> float:
        """How much of their space the undeclared rows use. Some are evicted above 1."""
        return self.share_of(self.pools.count, self.pools.size)

    @property
    def undeclared_bytes(self) -> int:
        """The size of the undeclared rows."""
        return self.pools.size

    def share_of(self, count: int, size: int) -> float:
        """Return how much of the space for undeclared rows this many jobs and bytes take."""
        store = self._store
        max_count = outbox_max_messages(store.messages_max) - self.job_count
        max_bytes = min(UNDECLARED_SHARE * store.bytes_max, store.bytes_max - self.declared_bytes)
        return max(count / max(1e-9, max_count), size / max(1e-9, max_bytes))

    def used(self, stream: Process, seq: int, *, counts_space: bool = True) -> float:
        """Return the share of its time or space that a pending job has used, or 1 without a row."""
        if (row := self.row(stream, seq)) is None:
            return 1.0
        state = self._streams[stream]
        if row.first in state.jobs:
            return 0.0
        since_ms = state.due_ms.get(row.first, row.signed_at)
        share = max(0.0, time.time() - since_ms / 1000) / max(self.retention_s, 1e-9)
        if counts_space:
            usage = self.pools.usage(lambda pool: pool.holders.failure is None)
            share = max(share, self.share_of(*usage))
        return min(1.0, share)

    def stats(self) -> dict[str, int]:
        """Return the gauges."""
        return {
            "outbox_messages": self.job_count,
            "outbox_bytes": self.declared_bytes,
            "outbox_undeclared_bytes": self.undeclared_bytes,
            "outbox_max_messages": outbox_max_messages(self._store.messages_max),
            "outbox_max_bytes": self._store.bytes_max,
        }

    # --- contents ---------------------------------------------------------------------------------

    def streams(self) -> list[Process]:
        """Return the streams that have rows."""
        return list(self._streams)

    def origin_of(self, stream: Process) -> NodeId | None:
        """Return the publisher of a stream that has rows."""
        return self._streams[stream].origin if stream in self._streams else None

    def held(self, stream: Process) -> Intervals:
        """Return the messages that have a row. Do not change the result."""
        return self._streams[stream].held if stream in self._streams else Intervals()

    def row(self, stream: Process, seq: int) -> OutboxRow | None:
        """Return the row with this message."""
        return self.next_row(stream, seq) if self.held(stream).covers(seq, seq) else None

    def next_row(self, stream: Process, seq: int) -> OutboxRow | None:
        """Return the row with this message, or else the first one after it."""
        state = self._streams.get(stream)
        return None if state is None else state.rows.get(seq) or state.next_row(seq)

    def add_available(self, stream: Process, seqs: Intervals) -> None:
        """Add the pending messages that have a row to `seqs`, and any that are not pending.

        Unlike `held`, the result is compact, so that a sweep need not visit every row.
        """
        if held := self.held(stream):
            absent = self._absent.get(stream, Intervals())
            for gap in seqs.missing(held.lowest, held.highest):
                for span in absent.missing(*gap):
                    seqs.add(*span)

    def trim(
        self, retained: Callable[[Process], Intervals], is_pending: Callable[[Process, Range], bool]
    ) -> None:
        """Forget the absent messages that the store has evicted too, once they are not pending."""
        for stream, absent in list(self._absent.items()):
            end = min(absent.highest, absent.cutoff(1, SLICE_ROWS))
            gone = [
                part for gap in retained(stream).missing(1, end) for part in absent.within(*gap)
            ]
            self._absent.remove(stream, [each for each in gone if not is_pending(stream, each)])

    async def read(
        self, stream: Process, first: int, last: int, max_bytes: int, run: ReadPage
    ) -> Sequence[StoredBundle]:
        """Return the first of the bundles in a range, without omitting one that has a row."""
        suspect = None
        while (row := self.next_row(stream, first)) is not None and row.first <= last:
            read = partial(self._store.read_outbox, stream, row.first, last, max_bytes)
            if page := self.until_gap(stream, row.first, await run(read)):
                return page
            if suspect is not row:
                suspect = row
                await self._when_durable(self._last_ticket)  # it may not have been committed
            elif self.row(stream, row.first) is row:
                span = row.large or (row.first, row.last)
                for seq in range(span[0], span[1] + 1):
                    self.give_up(stream, seq)
                self._on_corrupt(stream, span)
        return ()

    def until_gap(
        self, stream: Process, first: int, page: Sequence[StoredBundle]
    ) -> Sequence[StoredBundle]:
        """Cut a page that was read from `first` where it omits a bundle that has a row."""
        held = self.held(stream)
        for index, stored in enumerate(page):
            if first < stored.first and held.overlaps(first, stored.first - 1):
                return page[:index]
            first = stored.last + 1
        return page
