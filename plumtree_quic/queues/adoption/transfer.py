"""Moves the work in a stopped instance's outbox to this node's job store.

The rows are copied and committed first, and only then deleted. After a crash in between, both
stores have the work. Its messages keep their IDs, so replicas recognize the copies.
"""

import asyncio
import time
from collections.abc import Awaitable, Callable, Iterator, Sequence
from functools import partial

import attrs

from plumtree_quic import structs
from plumtree_quic.errors import StoreError
from plumtree_quic.messages.groups import Process
from plumtree_quic.messages.job_stores import Declaration
from plumtree_quic.messages.signed import Range
from plumtree_quic.queues.adoption.sibling_outbox import SiblingOutbox
from plumtree_quic.queues.job_store.job_store import JobStore
from plumtree_quic.queues.job_store.outbox import Outbox
from plumtree_quic.queues.protocol.job_store.ledger import Ledger, TopicIndex
from plumtree_quic.queues.protocol.job_store.offer_planner import OfferPlanner
from plumtree_quic.queues.protocol.replica.sets import SeqSets, size_of
from plumtree_quic.store.contract import StoredBundle
from plumtree_quic.store.memory import ENTRY_OVERHEAD_BYTES
from plumtree_quic.store.outbox import OutboxRow
from plumtree_quic.wire.values import MAX_SEQ

# One step handles this much, so that it neither blocks the event loop nor stalls the store.
BATCH_MESSAGES = 1_000
BATCH_BYTES = 1 << 20
LOAD_POLL_INTERVAL_S = 0.05


@attrs.define(eq=False, repr=False)
class Transfer:
    """Call `copy`, let the sibling's outbox save what it has released, and call `confirm`.

    Args:
        declare: declares a group on this node.
        when_durable: waits for a ticket of this node's store.
        should_stop: whether to leave the remaining rows for later.
        disk_bytes: how much it may write. The last message can exceed this.

    Attributes:
        moved_count, left_count: the messages in the rows that were copied, and that do not fit.
        lost_count: the unfinished messages whose rows are corrupt.
        is_complete: whether the sibling needs none of its rows any longer.
    """

    _job_store: JobStore
    _sibling: SiblingOutbox
    _declare: Callable[[Declaration], None]
    _when_durable: Callable[[int], Awaitable[None]]
    _should_stop: Callable[[], bool]
    _disk_bytes: int
    moved_count: int = 0
    left_count: int = 0
    lost_count: int = 0
    is_complete: bool = False
    # For declared rows (True) and others, a test for whether the first that was left fits by now.
    # Later ones must not overtake it.
    _first_left: dict[bool, Callable[[], bool]] = attrs.field(factory=dict)
    _copied: SeqSets[Process] = attrs.field(factory=SeqSets)
    _initial_bytes: int = 0
    _copied_bytes: int = 0

    @property
    def _outbox(self) -> Outbox:
        outbox = self._job_store.indexer.outbox
        assert outbox is not None
        return outbox

    async def copy(self) -> None:
        """Copy as much as fits, and wait until that is durable. Raises StoreError."""
        job_store = self._job_store
        sibling = self._sibling
        self._initial_bytes = self._outbox.declared_bytes + self._outbox.undeclared_bytes
        if unknown := sorted(sibling.corrupt_names - job_store.directory.declared.keys()):
            raise StoreError(
                f"its record of group {unknown[0]!r} is corrupt; declare that group with keep_for"
            )
        for name, declared in sibling.directory.declared.items():
            if name not in job_store.directory.declared and sibling.has_work_for(declared):
                self._declare(declared.declaration)
        for stream in sibling.rows:
            if not await self._copy_stream(stream):
                break
        else:
            self.is_complete = not self.left_count
        await job_store.save_now()
        await self._when_durable(self._outbox.adopted.save())  # and with it, all earlier writes

    def confirm(self) -> None:
        """Note that the sibling has recorded the adoption."""
        adopted = self._outbox.adopted
        for stream, seqs in self._copied.items():
            adopted.unconfirmed.remove(stream, seqs.ranges())
        adopted.is_changed = True

    def room_tests(self) -> list[Callable[[], bool]]:
        """Return tests for whether more would fit by now. They do not refer to the sibling."""
        return list(self._first_left.values())

    async def _copy_stream(self, stream: Process) -> bool:
        """Return False if it was stopped."""
        if not await self._wait_until_loaded():
            return False
        finished_through = 0
        for batch in self._batches(stream):
            rows = [row for unit in batch for row, _ in unit]
            bundles = await self._sibling.read(stream, rows) if rows else []
            if not await self._wait_until_loaded():
                return False
            if rows:
                span = (finished_through + 1, rows[-1].last)
                ticket = self._add(stream, span, batch, bundles)
                finished_through = span[1]
                self._sibling.release(stream, rows)
                await self._when_durable(ticket)
            await asyncio.sleep(0)
        if finished_through:
            await self._copy_finished_after(stream, finished_through)
        return True

    async def _wait_until_loaded(self) -> bool:
        """A group that is loading would take the finished messages of a new row for pending."""
        while not (self._should_stop() or self._job_store.indexer.is_loaded):  # noqa: ASYNC110
            await asyncio.sleep(LOAD_POLL_INTERVAL_S)
        if self._should_stop():
            return False
        # The sibling's groups now decide what it owes under this node's declarations.
        directory = self._sibling.directory
        current = self._job_store.directory.declared
        for declared in current.values():
            directory.declare(declared.declaration)
        directory.declared = {name: directory.declared[name] for name in current}
        directory.link()
        return True

    # --- the budget -------------------------------------------------------------------------------

    def _batches(self, stream: Process) -> Iterator[list[list[tuple[OutboxRow, int]]]]:
        """Yield runs of the units that fit, with each row's jobs. A run can be empty."""
        batch: list[list[tuple[OutboxRow, int]]] = []
        needed = _Usage()
        examined_count = 0
        examined_bytes = 0
        for rows in self._sibling.units(stream):
            unit = [(row, self._sibling.count_jobs(stream, row)) for row in rows]
            count = rows[-1].last - rows[0].first + 1
            examined_count += count
            examined_bytes += sum(row.size for row in rows)
            is_taken = self._reserve(stream, unit, needed)
            if is_taken:
                batch.append(unit)
            else:
                self.left_count += 1 if rows[0].large else count
            is_done = examined_count >= BATCH_MESSAGES or examined_bytes >= BATCH_BYTES
            if is_done or (batch and not is_taken):
                yield batch
                batch = []
                needed = _Usage()
                examined_count = examined_bytes = 0
        yield batch

    def _reserve(
        self, stream: Process, unit: Sequence[tuple[OutboxRow, int]], needed: "_Usage"
    ) -> bool:
        """Add a unit to what its batch needs. Return False if it does not fit."""
        outbox = self._outbox
        is_declared = any(jobs for _, jobs in unit)
        new = [(row, jobs) for row, jobs in unit if not outbox.is_charged(stream, row, jobs)]
        if not new or self._is_copied(stream, unit[0][0]):
            return True
        size = sum(row.size + ENTRY_OVERHEAD_BYTES for row, _ in new)
        if is_declared in self._first_left:
            return False
        if is_declared:
            count = sum(jobs for _, jobs in new)
            needed.jobs += count
            needed.declared_bytes += size
            fits = outbox.has_room(needed.jobs, needed.declared_bytes)
        else:
            count = sum(row.last - row.first + 1 for row, _ in new)
            needed.count += count
            needed.undeclared_bytes += size
            fits = outbox.has_undeclared_room(needed.count + needed.jobs, needed.undeclared_bytes)
        if not fits:
            has_room = outbox.has_room if is_declared else outbox.has_undeclared_room
            self._first_left[is_declared] = partial(has_room, count, size)
        elif self._copied_bytes > self._disk_bytes:
            # The next attempt can then reuse the space in this node's file.
            max_bytes = self._initial_bytes + self._copied_bytes // 2
            self._first_left[is_declared] = partial(_is_below, outbox, max_bytes)
        else:
            self._copied_bytes += size
        return is_declared not in self._first_left

    def _is_copied(self, stream: Process, row: OutboxRow) -> bool:
        """Whether an earlier attempt has copied a row."""
        return bool(self._outbox.adopted.unconfirmed.inside(stream, [(row.first, row.first)]))

    # --- rows and ledgers -------------------------------------------------------------------------

    def _add(
        self,
        stream: Process,
        span: Range,
        batch: Sequence[Sequence[tuple[OutboxRow, int]]],
        bundles: Sequence[StoredBundle],
    ) -> int:
        """Store a batch, and tell the groups about `span`. Return the last ticket."""
        indexer = self._job_store.indexer
        indexer.flush()
        by_first = {each.first: each for each in bundles}
        rows: list[tuple[OutboxRow, int]] = []
        for unit in batch:
            row = unit[0][0]
            first, last = row.large or (row.first, row.last)
            if row.is_own:
                self._copied[stream].add(row.first, unit[-1][0].last)
            if self._is_copied(stream, row):
                continue
            # A crash can leave part of a large message, which was then not accepted.
            if all(seq in by_first for seq in (range(first, last + 1) if row.large else [first])):
                rows += unit
                self.moved_count += 1 if row.large else last - first + 1
            else:
                self.lost_count += size_of(self._sibling.owed.inside(stream, [(first, last)]))
        self._outbox.keys.adopt(stream, [row for row, _ in rows], self._sibling.values)
        is_own = any(row.is_own for row, _ in rows)
        if is_own:
            indexer.add_own(stream, bundles[0].origin)
            self._outbox.adopted.begin_copy(stream, [(row.first, row.last) for row, _ in rows])
        is_own |= stream in indexer.own
        ticket = 0
        for row, jobs in rows:
            self._outbox.adopted.take_back(stream, (row.first, row.last))
            if is_own and (copy := self._outbox.row(stream, row.first)) and not copy.is_own:
                self._outbox.give_up(stream, row.first)  # this node has it as a keeper
            ticket = self._outbox.put(
                by_first[row.first].bundle, row.origin, is_own=is_own, jobs=jobs
            )
        index: TopicIndex = SeqSets()
        for row, _ in rows:
            indexer.reader.index(by_first[row.first].bundle, index)
        self._copy_finished(stream, span, is_own=is_own)
        if is_own:
            self._add_to_declared(stream, index)
        self._add_to_ledgers(stream, span, index)
        # This is saved with the ledgers, which from then on can retry or discard the jobs.
        self._outbox.adopted.unconfirmed.add(stream, self._copied.inside(stream, [span]))
        self._outbox.adopted.is_changed = True
        self._outbox.touched[stream].add(*span)
        indexer.update_times()
        indexer.update_outbox()
        return ticket

    def _add_to_declared(self, stream: Process, index: TopicIndex) -> None:
        ranges = sorted(span for seqs in index.values() for span in seqs.ranges())
        for name, declared in self._job_store.directory.declared.items():
            original = self._sibling.directory.declared[name]
            original.add(index, is_loading=True)
            # This node may have seen a job without finishing it, if it declares other topics.
            new = declared.failed.missing(stream, declared.pending.missing(stream, ranges))
            failed = original.failed.inside(stream, new)
            declared.adopt(stream, new, original.pending.inside(stream, new), failed)
            declared.note_dead_lettered(stream, original.dead_lettered.inside(stream, failed))
            declared.received.add(stream, original.received.inside(stream, ranges))

    def _add_to_ledgers(self, stream: Process, span: Range, index: TopicIndex) -> None:
        job_store = self._job_store
        originals = [group.ledger for group in self._sibling.directory.groups]
        for original in originals:
            for (_, topic), seqs in index.items():
                if topic is None or not original.topics.find(topic):
                    continue
                ranges = seqs.ranges()
                done = original.done.inside(stream, ranges)
                groups = [
                    each for each in self._versions(original) if each.ledger.topics.find(topic)
                ]
                failed = original.failed.inside(stream, ranges)
                unsettled = original.unsettled.inside(stream, ranges)
                is_needed = bool(failed or unsettled or original.done.missing(stream, ranges))
                if is_needed and not groups and job_store.indexer.keeps(original, stream):
                    groups = [job_store.directory.add_copy(original, time.monotonic())]
                for group in groups:
                    ledger = group.ledger
                    ledger.finish(stream, done, original.dropped.inside(stream, ranges))
                    ledger.dead_lettered.add(stream, original.dead_lettered.inside(stream, ranges))
                    ledger.skipped.add(stream, original.skipped.inside(stream, ranges))
                    ledger.confirmed.add(stream, original.confirmed.inside(stream, ranges))
                    ledger.has_had_jobs = True
                if groups:
                    groups[0].ledger.failed.add(stream, failed)
                    groups[0].ledger.unsettled.add(stream, unsettled)
        for group in job_store.directory.groups:
            if job_store.indexer.keeps(group.ledger, stream):
                group.add(index, is_adopted=True)
        for original in originals:
            for group in self._versions(original):
                group.ledger.marks.merge(
                    (mark, seqs.within(*span))
                    for mark, seqs in original.marks.items()
                    if mark.stream == stream
                )
        job_store.on_adopted()

    def _versions(self, original: Ledger) -> list[OfferPlanner]:
        """Return this node's groups that share their position with one of the sibling's ledgers."""
        return [
            group
            for group in self._job_store.directory.named(original.name)
            if (group.ledger.declared is None) == (original.declared is None)
            if group.ledger.believes(original.identity, original.shape)
        ]

    # --- messages without a row -------------------------------------------------------------------

    def _copy_finished(self, stream: Process, span: Range, *, is_own: bool) -> None:
        """Copy what is finished between the rows. This node may retain those, from gossip."""
        sibling = self._sibling
        held = self._outbox.held(stream)
        gaps = [part for gap in sibling.gaps(stream, span) for part in held.missing(*gap)]
        for original in (group.ledger for group in sibling.directory.groups):
            done = original.done.inside(stream, gaps)
            for group in self._versions(original):
                # Messages on other topics are done too, so this holds only for the same topics.
                if group.ledger.handler == original.handler:
                    group.ledger.finish(stream, done, original.dropped.inside(stream, gaps))
        for name, declared in self._job_store.directory.declared.items() if is_own else ():
            source = sibling.directory.declared[name]
            for sets in (source.seen, *(ledger.done for ledger in source.ledgers)):
                declared.adopt(stream, sets.inside(stream, gaps), (), ())
            declared.tell(stream, source.untold.inside(stream, [span]))

    async def _copy_finished_after(self, stream: Process, last: int) -> None:
        while last < MAX_SEQ and await self._wait_until_loaded():
            first = last + 1
            last = self._sibling.cutoff(stream, first, BATCH_MESSAGES)
            self._copy_finished(stream, (first, last), is_own=stream in self._job_store.indexer.own)
            await asyncio.sleep(0)


@structs.define
class _Usage:
    """What a batch adds to the outbox. `count` is that of its undeclared messages."""

    jobs: int = 0
    declared_bytes: int = 0
    count: int = 0
    undeclared_bytes: int = 0


def _is_below(outbox: Outbox, max_bytes: int) -> bool:
    return outbox.declared_bytes + outbox.undeclared_bytes <= max_bytes
