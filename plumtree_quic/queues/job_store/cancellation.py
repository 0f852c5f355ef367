"""Cancels the jobs of declared groups, and waits until others know of that.

The other keepers read the change in this one's record. queues/protocol/job_store/untold.py tells
the replicas.
"""

import asyncio
import contextlib
import logging
from collections.abc import Awaitable, Callable, Collection, Iterator, Sequence

import attrs

from plumtree_quic.errors import NotAllowed, NotCovered
from plumtree_quic.ids import NodeId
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
        # A job can fail at any time until its slice is canceled.
        among = [declared.pending, declared.failed, *(each.failed for each in declared.ledgers)]
        count = 0
        for stream, seqs in (await self._jobs.select(name, ids, among)).items():
            for ranges in _slices(seqs):
                declared = await self._jobs.declared(name)
                selected = declared.owed(stream, ranges) if ids is None else ranges
                count += self._cancel_slice(declared, stream, selected)
                await asyncio.sleep(0)
        version = (await self._jobs.declared(name)).version
        unaware: list[NodeId] = []
        problem = "its store has not written that yet"
        try:
            async with asyncio.timeout(TIMEOUT_S):
                await self._save()
                # A node that has just started would conclude that no replica runs.
                while self._may_miss_replicas(await self._jobs.declared(name)) and readiness():
                    problem = f"it is not ready ({'; '.join(readiness())})"
                    await asyncio.sleep(POLL_INTERVAL_S)
                scan()
                while unaware := self._unaware(await self._jobs.declared(name), version):
                    names = ", ".join(each.name for each in unaware)
                    problem = f"it has not been able to tell {names} yet"
                    await self._prompt(await self._jobs.declared(name), unaware)
                    await asyncio.sleep(POLL_INTERVAL_S)
        except TimeoutError:
            raise NotCovered(
                f"jobs of group {name!r} are canceled on this node ({count:,} by this call), but "
                f"may still run, because {problem}; it keeps trying",
                tuple(unaware),
            )
        if ids is not None:
            await self._tell_keepers(name, version)
        return count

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
