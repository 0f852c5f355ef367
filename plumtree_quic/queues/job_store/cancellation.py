"""Cancels the jobs of declared groups, and waits until others know of that.

The other keepers read the change in this one's record. queues/protocol/job_store/untold.py tells
the replicas.

A job is confirmed before all keepers have it, so a keeper waits for the IDs that it has not seen. A
publisher has all of its own jobs, and other IDs can belong to the instances beside it.
"""

import asyncio
import contextlib
import logging
from collections.abc import Awaitable, Callable, Collection, Iterator, Sequence

import attrs

from plumtree_quic import structs
from plumtree_quic.errors import NotAllowed, NotCovered
from plumtree_quic.ids import MessageId, NodeId
from plumtree_quic.intervals import Intervals
from plumtree_quic.messages.groups import Process
from plumtree_quic.messages.signed import Range
from plumtree_quic.queues.job_store.indexer import JobIndexer
from plumtree_quic.queues.job_store.jobs import POLL_INTERVAL_S, SLICE_IDS, Ids, Jobs
from plumtree_quic.queues.protocol.job_store.declared import DeclaredGroup
from plumtree_quic.queues.protocol.job_store.directory import Directory
from plumtree_quic.queues.protocol.job_store.offer_planner import OfferPlanner
from plumtree_quic.queues.protocol.replica.sets import size_of

logger = logging.getLogger("plumtree_quic")

# Covers two comparisons between keepers, or the detection of a crashed replica.
TIMEOUT_S = 30.0
# A keeper that is slower than this reads the change in its next comparison.
PROMPT_TIMEOUT_S = 1.0
# Checking this many unseen IDs takes a fifth of the poll interval, which grows with their number.
POLLED_IDS = 1_000
MAX_POLL_INTERVAL_S = 5.0
MAX_NAMED_IDS = 100


@structs.define(eq=False)
class _Call:
    """The progress of one cancellation.

    Attributes:
        count: how many jobs it has canceled.
        unseen: the IDs that it still waits for.
        problem, unaware: why the canceled jobs may still run, and who has yet to hear of them.
    """

    name: str
    count: int = 0
    unseen: Sequence[MessageId | str] = ()
    problem: str = ""
    unaware: Sequence[NodeId] = ()

    def timeout_error(self) -> NotCovered:
        """Return the error that says what remains to be done."""
        parts = []
        if unseen := list(dict.fromkeys(map(str, self.unseen))):
            ids = " ".join(unseen[:MAX_NAMED_IDS])
            if len(unseen) > MAX_NAMED_IDS:
                ids += f" and {len(unseen) - MAX_NAMED_IDS:,} more"
            parts.append(
                f"cannot cancel {ids}: this keeper has neither received them as jobs of group "
                f"{self.name!r} nor seen them finish; check the IDs, or try another keeper"
            )
        if self.count or self.problem:
            jobs = "the other jobs" if unseen else f"jobs of group {self.name!r}"
            canceled = f"{jobs} are canceled on this node ({self.count:,} by this call)"
            if self.problem:
                canceled += f", but may still run, because {self.problem}; it keeps trying"
            parts.append(canceled)
        return NotCovered("; ".join(parts), tuple(self.unaware))


@attrs.define(eq=False, repr=False)
class Cancellation:
    """`save` stores the ledgers, and returns once they are durable.

    `prompt` asks other keepers to read this one's record now.
    """

    _local_id: NodeId
    _directory: Directory
    _indexer: JobIndexer
    _jobs: Jobs
    _save: Callable[[], Awaitable[None]]
    _wake: Callable[[OfferPlanner], None]
    _prompt: Callable[[DeclaredGroup, Collection[NodeId]], Awaitable[None]]

    async def cancel(
        self, name: str, ids: Ids, readiness: Callable[[], Sequence[str]], scan: Callable[[], None]
    ) -> int:
        """See `Node.cancel_pending`. `scan` looks for new replicas among the members."""
        declared = await self._jobs.declared(name)
        if declared.has_publishers and not self._directory.is_named(declared):
            raise NotAllowed(
                f"the replicas of group {name!r} do not name this node in keepers=, so they would "
                "ignore it; nothing was changed"
            )
        if ids is not None and not ids:
            return 0
        call = _Call(name)
        await self._cancel(call, ids)
        try:
            async with asyncio.timeout(TIMEOUT_S):
                while True:
                    count = call.count
                    version = (await self._jobs.declared(name)).version
                    await self._spread(call, version, readiness, scan)
                    while call.unseen and call.count == count:
                        await self._poll(call)
                    if call.count == count:
                        break
        except TimeoutError:
            raise call.timeout_error()
        if ids is not None:
            await self._tell_keepers(name, version)
        return call.count

    async def _cancel(self, call: _Call, ids: Ids) -> None:
        """Cancel the jobs that this node has, and note the IDs that it must wait for."""
        name = call.name
        declared = await self._jobs.declared(name)
        unseen = []
        if ids is not None and declared.has_publishers:
            # First, so that a job that arrives meanwhile is selected now or in the next round.
            unseen = await self._jobs.unseen(name, ids)
            if call.unseen:  # an ID that has become ambiguous must not abort the call
                still_unseen = set(unseen)
                ids = [each for each in ids if each not in still_unseen]
        # A job can fail at any time until its slice is canceled.
        among = [declared.pending, declared.failed, *(each.failed for each in declared.ledgers)]
        for stream, seqs in (await self._jobs.select(name, ids, among)).items():
            for ranges in _slices(seqs):
                declared = await self._jobs.declared(name)
                selected = declared.owed(stream, ranges) if ids is None else ranges
                call.count += self._cancel_slice(declared, stream, selected)
                await asyncio.sleep(0)
        call.unseen = unseen

    async def _poll(self, call: _Call) -> None:
        """Pause, and then cancel the jobs that have arrived."""
        pause_s = POLL_INTERVAL_S * max(1, len(call.unseen) / POLLED_IDS)
        await asyncio.sleep(min(pause_s, MAX_POLL_INTERVAL_S))
        if call.unseen:
            await self._cancel(call, call.unseen)

    async def _spread(
        self,
        call: _Call,
        version: int,
        readiness: Callable[[], Sequence[str]],
        scan: Callable[[], None],
    ) -> None:
        """Wait until a version of the record is on disk, and the others know of it."""
        name = call.name
        call.problem = "its store has not written that yet"
        await self._save()
        # A node that has just started would conclude that no replica runs.
        while self._may_miss_replicas(await self._jobs.declared(name)) and readiness():
            call.problem = f"it is not ready ({'; '.join(readiness())})"
            await self._poll(call)
        scan()
        while unaware := self._unaware(await self._jobs.declared(name), version):
            names = ", ".join(each.name for each in unaware)
            call.problem = f"it has not been able to tell {names} yet"
            call.unaware = unaware
            await self._prompt(await self._jobs.declared(name), unaware)
            await self._poll(call)
        call.problem = ""
        call.unaware = ()

    async def _tell_keepers(self, name: str, version: int) -> None:
        """Another running keeper may list the jobs as failed, and could retry them."""
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(PROMPT_TIMEOUT_S):
                while unaware := self._unread(declared := await self._jobs.declared(name), version):
                    await self._prompt(declared, unaware)
                    await asyncio.sleep(POLL_INTERVAL_S)

    def _cancel_slice(self, declared: DeclaredGroup, stream: Process, ranges: list[Range]) -> int:
        if not (canceled := declared.cancel(stream, ranges)):
            return 0
        for ids in self._jobs.id_lines(stream, canceled):
            logger.warning(
                "%d jobs of group %r were canceled: %s",
                *(len(ids), declared.name, " ".join(ids)),
                extra={"event": "group.canceled"},
            )
        self._indexer.update_outbox()
        for group in self._directory.serving(declared):
            self._wake(group)
        return size_of(canceled)

    def _may_miss_replicas(self, declared: DeclaredGroup) -> bool:
        has_replicas = any(each.replicas for each in self._directory.serving(declared))
        return bool(declared.untold) and not has_replicas

    def _unaware(self, declared: DeclaredGroup, version: int) -> list[NodeId]:
        """Return who has yet to hear of canceled jobs. One replica tells all the others."""
        directory = self._directory
        if not declared.untold:
            return []
        if ungreeted := directory.ungreeted(declared):
            return ungreeted
        if served := [each for each in directory.serving(declared) if each.replicas]:
            untold = (each for each in served if each.ledger.untold)
            return sorted(at.node_id for each in untold for at in each.replicas.values())
        return self._unread(declared, version, declared.peers.known)

    def _unread(
        self, declared: DeclaredGroup, version: int, others: Collection[NodeId] = ()
    ) -> list[NodeId]:
        """Return the running keepers, and `others`, that have yet to read this one's record."""
        if not declared.has_publishers:
            return []
        peers = declared.peers
        live = self._directory.keepers_with_publishers.get(declared.name, ())
        keepers = {each for each in live if each.identity == self._local_id.identity}.union(others)
        keepers -= {self._local_id, *peers.with_other_topics()}
        return sorted(each for each in keepers if peers.unread_from.get(each, 0) <= version)


def _slices(seqs: Intervals) -> Iterator[list[Range]]:
    """Empty a set, and yield up to SLICE_IDS of its numbers at a time."""
    while seqs:
        ranges = []
        room = SLICE_IDS
        for first, last in seqs.within(1, seqs.cutoff(1, room)):
            ranges.append((first, min(last, first + room - 1)))
            room -= last - first + 1
            if room <= 0:
                break
        seqs.remove(1, ranges[-1][1])
        yield ranges
