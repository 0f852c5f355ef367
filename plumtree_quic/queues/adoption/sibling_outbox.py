"""The outbox and ledgers of a stopped instance, as that instance would restore them."""

import asyncio
import time
from collections.abc import Iterator, Mapping, Sequence
from itertools import groupby

from plumtree_quic.errors import StoreError
from plumtree_quic.ids import MemberKey, member_key
from plumtree_quic.intervals import Intervals
from plumtree_quic.messages.groups import Process
from plumtree_quic.messages.signed import Range
from plumtree_quic.queues.job_store.adopted import Adopted
from plumtree_quic.queues.job_store.outbox_keys import is_key_or_chain
from plumtree_quic.queues.job_store.saved_ledgers import SavedLedgers
from plumtree_quic.queues.protocol.job_store.declared import DeclaredGroup
from plumtree_quic.queues.protocol.job_store.directory import Directory
from plumtree_quic.queues.protocol.replica.sets import SeqSets, size_of
from plumtree_quic.store.contract import Committed, MessageStore, Page, StoredBundle
from plumtree_quic.store.outbox import OutboxContents, OutboxRow
from plumtree_quic.wire.values import MAX_SEQ

READ_BYTES = 256 << 10


class SiblingOutbox:
    """Creating it takes time in proportion to the rows, so do that in a thread.

    Args:
        contents: the outbox, if it does not come from `store`.

    Attributes:
        directory: the sibling's groups. Changes to them are never saved.
        corrupt_names: its declared groups that cannot be read.
        rows: the rows that nobody has adopted, by stream, oldest epoch first.
        owed: the messages that it has saved as pending or failed.
        absent_count: how many of those have no row.
    """

    def __init__(
        self,
        store: MessageStore,
        ledgers: Mapping[str, bytes],
        contents: OutboxContents | None = None,
    ) -> None:
        self._store = store
        self._commits: asyncio.Queue[Committed] = asyncio.Queue()
        contents = contents or store.recover_outbox()
        self.values = contents.values
        directory = self.directory = Directory(MemberKey(b""))
        directory.host.is_own = lambda _: True
        saved = SavedLedgers(None, ledgers)
        for saved_ledger, sets in saved.read_ledgers():
            directory.restore(saved_ledger, time.monotonic(), sets)
        directory.declared = {each.name: each for each in saved.read_declared(self.values)}
        self.corrupt_names = saved.corrupt_names
        self._adopted = Adopted(store)
        self._adopted.restore(self.values, directory)
        for group in directory.groups:
            group.ledger.finish_loading(0)  # which marks what a crashed local replica had started
        self.rows: dict[Process, list[OutboxRow]] = {}
        self._held: SeqSets[Process] = SeqSets()
        rows = sorted(
            self._adopted.remaining(contents.rows), key=lambda row: (row.epoch, row.origin)
        )
        for (origin, epoch), group_rows in groupby(rows, lambda row: (row.origin, row.epoch)):
            stream = (member_key(origin), epoch)
            self.rows[stream] = list(group_rows)
            self._held[stream] = Intervals.of((row.first, row.last) for row in self.rows[stream])
        self.owed: SeqSets[Process] = SeqSets()
        for group in directory.groups:
            ledger = group.ledger
            if ledger.name in self.corrupt_names:
                ledger.recover_failed(lambda stream: self._held.get(stream, Intervals()))
            self.owed.merge(
                (at, ledger.pending.outside(at, [ledger.confirmed])) for at in ledger.pending
            )
            self.owed.include(ledger.failed)
            self.owed.include(ledger.unsettled)
        for declared in directory.declared.values():
            for stream, seqs in [*declared.pending.items(), *declared.failed.items()]:
                self.owed.add(stream, seqs.ranges())
                declared.forget(stream, self._held.missing(stream, seqs.ranges()))
        self.absent_count = sum(
            size_of(self.owed.outside(each, [self._held])) for each in self.owed
        )

    def attach(self) -> None:
        """Connect the store to the event loop. Call this first."""
        post = asyncio.get_running_loop().call_soon_threadsafe
        self._store.attach(post, self._commits.put_nowait)

    def has_jobs(self) -> bool:
        """Whether a job is pending or has failed, or was stored after the ledgers' last save."""
        recorded = [each.seen for each in self.directory.declared.values()]
        recorded += [group.ledger.done for group in self.directory.groups]
        return bool(self.owed) or any(any(self._held.outside(key, recorded)) for key in self._held)

    def has_work_for(self, declared: DeclaredGroup) -> bool:
        """Whether one of its declared groups may have a job."""
        if declared.pending or declared.failed or declared.earlier_topics is not None:
            return True
        return any(
            rows[-1].is_own and declared.seen.missing(stream, [(rows[-1].first, rows[-1].last)])
            for stream, rows in self.rows.items()
        )

    def units(self, stream: Process) -> Iterator[list[OutboxRow]]:
        """Yield each row of a stream in a list of its own, but a large message's rows together."""
        for _, rows in groupby(self.rows[stream], lambda row: row.large or row.first):
            yield list(rows)

    def count_jobs(self, stream: Process, row: OutboxRow) -> int:
        """Return an upper bound on what a row counts toward the limit of declared work."""
        span = row.large or (row.first, row.last)
        count = row.last - row.first + 1
        jobs = 0
        for declared in self.directory.declared.values() if row.is_own else ():
            if declared.earlier_topics is not None or declared.seen.missing(stream, [span]):
                return count
            jobs = max(jobs, declared.count_jobs(stream, span))
        return min(jobs, count)

    def gaps(self, stream: Process, span: Range) -> list[Range]:
        """Return the messages in a range that have no row, and that nobody has adopted."""
        return self._adopted.seqs.missing(stream, self._held[stream].missing(*span))

    def cutoff(self, stream: Process, first: int, count: int) -> int:
        """Return the end of a span from `first` in which no set has more than `count` ranges."""
        sets = [self._held, self._adopted.seqs]
        sets += [each.seen for each in self.directory.declared.values()]
        for group in self.directory.groups:
            sets += [group.ledger.done, group.ledger.dropped]
        return min(MAX_SEQ, *(each[stream].cutoff(first, count) for each in sets if stream in each))

    async def read(self, stream: Process, rows: Sequence[OutboxRow]) -> list[StoredBundle]:
        """Return the bundles of consecutive rows, except corrupt ones. Raises StoreError."""
        bundles: list[StoredBundle] = []
        pages: asyncio.Queue[Page] = asyncio.Queue()
        page = Page((), more=True)
        while page.more:
            first = bundles[-1].last + 1 if bundles else rows[0].first
            self._store.read_outbox(stream, first, rows[-1].last, READ_BYTES, pages.put_nowait)
            page = await pages.get()
            if page.more and not page.kept:
                raise StoreError("its store cannot be read")
            bundles += page.kept
        return [each for each in bundles if not self._adopted.covers(stream, each.first)]

    def release(self, stream: Process, rows: Sequence[OutboxRow]) -> None:
        """Note that these rows are adopted. `save` records it."""
        seqs = self._adopted.seqs[stream]
        for row in rows:
            first = row.first
            gap = (seqs.highest + 1, first - 1)
            if seqs and gap[0] < first and self._is_finished(stream, gap):
                first = gap[0]  # keeps the record small
            seqs.add(first, row.last)

    def _is_finished(self, stream: Process, gap: Range) -> bool:
        ledgers = (group.ledger for group in self.directory.groups)
        return not self._held[stream].overlaps(*gap) and not any(
            ledger.done.missing(stream, [gap]) for ledger in ledgers
        )

    async def save(self, *, is_empty: bool) -> None:
        """Record what is adopted, and then delete it."""
        # On a full disk, the deletion could otherwise overtake the record.
        await self._wait_for(self._adopted.save())
        ticket = self._adopted.delete_rows()
        for name in filter(is_key_or_chain, self.values if is_empty else ()):
            ticket = self._store.forget_outbox_value(name)
        await self._wait_for(ticket)

    async def _wait_for(self, ticket: int) -> None:
        through = 0
        while self._store.durable and through < ticket:
            through = (await self._commits.get()).through
