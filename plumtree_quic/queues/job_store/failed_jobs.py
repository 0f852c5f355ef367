"""Finds, retries and discards the failed jobs that a node keeps."""

import asyncio
import logging
import time
from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping
from itertools import islice

import attrs

from plumtree_quic.api.dead_letters import is_for_other_group, retry_headers
from plumtree_quic.api.message import Message
from plumtree_quic.errors import ConfigError, MessageTooLarge, NotAllowed, PlumtreeError
from plumtree_quic.ids import member_key
from plumtree_quic.intervals import Intervals
from plumtree_quic.messages.groups import Process
from plumtree_quic.messages.signed import Range
from plumtree_quic.pubsub.broadcaster import Broadcaster
from plumtree_quic.pubsub.encryption import Decrypter
from plumtree_quic.queues.job_store.indexer import JobIndexer
from plumtree_quic.queues.job_store.jobs import SLICE_IDS, Ids, Jobs
from plumtree_quic.queues.job_store.outbox import SLICE_ROWS
from plumtree_quic.queues.protocol.job_store.declared import DeclaredGroup
from plumtree_quic.queues.protocol.job_store.directory import Directory
from plumtree_quic.queues.protocol.job_store.group_jobs import GroupJobs
from plumtree_quic.queues.protocol.job_store.offer_planner import OfferPlanner
from plumtree_quic.queues.protocol.replica.sets import SeqSets, size_of
from plumtree_quic.security.policy import Policy

logger = logging.getLogger("plumtree_quic")

_UNDELIVERABLE = "their certificate has expired or is rejected, or their key is lost"
_REFUSED = "every replica rejects them, or cannot read them"
_GIVEN_UP = "a replica gave them up (its log has the error, or else it exceeded a backlog limit)"
_DISTRUSTED = (
    "its publisher is revoked, untrusted or denied, so it may be forged; read such jobs, and retry "
    "the genuine ones by ID"
)

_FOREIGN = (
    "it has failed only on replicas that keep_for does not admit, and a retry would run on the "
    "admitted ones too; discard such jobs, or retry them by ID"
)


@attrs.define(eq=False, repr=False)
class FailedJobs:
    """`save` stores the ledgers, and returns once they are durable."""

    _directory: Directory
    _indexer: JobIndexer
    _jobs: Jobs
    _policy: Callable[[], Policy]
    _save: Callable[[], Awaitable[None]]
    # Otherwise, two calls could both publish a job.
    _lock: asyncio.Lock = attrs.field(factory=asyncio.Lock)
    # The retries being published. They outlive a canceled call, because they may have been sent.
    _batch: "asyncio.Future[list[BaseException | None]] | None" = None

    # --- jobs that no replica would accept --------------------------------------------------------

    def fail_undeliverable(self, declared: DeclaredGroup, now: float) -> None:
        """Fail the oldest jobs that no replica holds, if their signature or key is useless now."""
        groups = self._directory.serving(declared)
        if not all(group.knows_what_is_held(now) for group in groups):
            return
        for stream, ranges in self._find_undeliverable(declared.pending, groups):
            self._fail(declared, stream, ranges, _UNDELIVERABLE)

    def fail_own_undeliverable(self, group: OfferPlanner, now: float) -> None:
        """Like `fail_undeliverable`, for this node's jobs that are not declared."""
        if group.ledger.pending and group.knows_what_is_held(now):
            for stream, ranges in self._find_undeliverable(group.ledger.pending, [group]):
                self._fail_own(group, stream, ranges, _UNDELIVERABLE)

    def _find_undeliverable(
        self, pending: SeqSets[Process], groups: Iterable[OfferPlanner]
    ) -> Iterator[tuple[Process, list[Range]]]:
        for stream in list(pending):
            if not self._is_deliverable(stream, pending[stream].lowest):
                held = [sets for group in groups for sets in group.held_sets()]
                seqs = islice(self._undeliverable(pending, stream, held), SLICE_ROWS)
                yield stream, Intervals.of(seqs).ranges()

    def fail_own_refused(self, group: OfferPlanner, refused: Mapping[Process, list[Range]]) -> None:
        """Like `fail_refused`, for this node's jobs that are not declared."""
        for stream, ranges in refused.items():
            self._fail_own(group, stream, ranges, _REFUSED)

    def _fail_own(
        self, group: OfferPlanner, stream: Process, ranges: list[Range], reason: str
    ) -> None:
        ledger = group.ledger
        if stream in self._indexer.own and (failed := ledger.fail(stream, ranges)):
            group.failed_at = time.monotonic()
            self._log(ledger.name, stream, failed, reason)
            self._indexer.drop_unheld(ledger, ledger.failed)

    def fail_refused(self, declared: DeclaredGroup, refused: Mapping[Process, list[Range]]) -> None:
        """Fail the jobs that one ledger's replicas have refused, unless another's hold them."""
        for stream, ranges in refused.items():
            failed = declared.owed(stream, ranges)
            for group in self._directory.serving(declared):
                for held in group.held_sets():
                    failed = held.missing(stream, failed)
            self._fail(declared, stream, failed, _REFUSED)

    def _fail(
        self, declared: DeclaredGroup, stream: Process, ranges: list[Range], reason: str
    ) -> None:
        if ranges:
            declared.finish(stream, ranges, ranges)
            declared.unlogged.remove(stream, ranges)
            self._log(declared.name, stream, ranges, reason)

    def log_given_up(self) -> None:
        """Log the jobs that replicas have reported as failed. Their reports carry no reason."""
        for declared in self._directory.declared.values():
            self._log_new(declared.name, declared.unlogged)
        for group in self._directory.groups:
            if (ledger := group.ledger).unlogged:
                group.failed_at = time.monotonic()
                self._indexer.drop_unheld(ledger, ledger.unlogged)
                self._log_new(ledger.name, ledger.unlogged)

    def _log_new(self, name: str, unlogged: SeqSets[Process]) -> None:
        for stream, seqs in unlogged.items():
            self._log(name, stream, seqs.ranges(), _GIVEN_UP)
        unlogged.clear()

    def _log(self, name: str, stream: Process, ranges: list[Range], reason: str) -> None:
        for ids in self._jobs.id_lines(stream, ranges):
            logger.warning(
                "%d jobs of group %r have failed, because %s; retry or discard them: %s",
                *(len(ids), name, reason, " ".join(ids)),
                extra={"event": "group.failed", "outcome": "kept"},
            )

    def _undeliverable(
        self, pending: SeqSets[Process], stream: Process, held: list[SeqSets[Process]]
    ) -> Iterable[Range]:
        for first, last in pending.outside(stream, held):
            for seq in range(first, last + 1):
                if self._is_deliverable(stream, seq):
                    return
                yield seq, seq

    def _is_deliverable(self, stream: Process, seq: int) -> bool:
        outbox = self._indexer.outbox
        assert outbox is not None
        if (row := outbox.row(stream, seq)) is None:
            return True
        is_usable = stream in self._indexer.own and outbox.keys.has_keys(stream, row)
        # Another publisher's job was admitted with its key.
        is_usable |= not (row.is_own or stream in self._indexer.own)
        return is_usable and outbox.keys.is_acceptable(row.key_id, row.signed_at)

    # --- operations -------------------------------------------------------------------------------

    async def _wait_for_batch(self) -> list[BaseException]:
        return list(filter(None, await asyncio.shield(self._batch))) if self._batch else []

    async def discard(self, name: str, ids: Ids) -> int:
        """See `Node.discard_failed`."""
        async with self._lock:
            await self._wait_for_batch()
            jobs = await self._jobs.group(name)
            selected = await self._jobs.select(name, ids, [jobs.failed()], must_be_failed=True)
            for stream, seqs in selected.items():
                ranges = list(seqs.ranges())
                for start in range(0, len(ranges), SLICE_IDS):
                    if start:
                        await asyncio.sleep(0)
                        jobs = await self._jobs.group(name)
                    jobs.clear_failed(stream, ranges[start : start + SLICE_IDS])
            await self._finish(name, "discarded", selected.size())
            return selected.size()

    async def retry(
        self, name: str, ids: Ids, broadcaster: Broadcaster, decrypter: Decrypter
    ) -> int:
        """See `Node.retry_failed`."""
        async with self._lock:
            await self._wait_for_batch()
            jobs = await self._jobs.group(name)
            selected = await self._jobs.select(name, ids, [jobs.failed()], must_be_failed=True)
            errors: list[tuple[str, PlumtreeError]] = []
            count = 0
            retries: SeqSets[Process] = SeqSets()

            async def retry_one(message: Message) -> None:
                nonlocal count
                jobs = self._directory.jobs_of(name)
                stream = (member_key(message.origin), message.epoch)
                if not jobs.failed().inside(stream, [(message.seq, message.seq)]):
                    return  # it has been canceled meanwhile
                try:
                    if ids is None and not self._is_trusted(jobs, message):
                        raise NotAllowed(_DISTRUSTED)
                    if ids is None and jobs.is_foreign(stream, message.seq):
                        raise NotAllowed(_FOREIGN)
                    if not jobs.has_topic(message.topic):
                        state = "declared" if jobs.declared else "one of the group's"
                        raise ConfigError(f"its topic {message.topic!r} is no longer {state}")
                    if not is_for_other_group(message, name):
                        replicas = _declared_replicas(jobs, message.topic)
                        headers = retry_headers(message, name)
                        receipt = await broadcaster.retry(message, headers, replicas)
                        own_stream, first, last = receipt._messages()
                        retries.add(own_stream, [(first, last)])
                except (ConfigError, MessageTooLarge, NotAllowed) as error:
                    errors.append((str(message.id), error))
                    return
                # Only now, when its successor is in the outbox. Meanwhile, the list may have moved
                # to a declaration, or to a ledger with other topics.
                jobs = self._directory.jobs_of(name)
                jobs.clear_failed(stream, [(message.seq, message.seq)], is_retried=True)
                count += 1

            self._indexer.is_retrying = True
            try:
                async for batch in self._jobs.batches(selected, decrypter):
                    self._batch = asyncio.gather(*map(retry_one, batch), return_exceptions=True)
                    for error in await self._wait_for_batch():
                        raise error
                    self._close_in_other_groups(name, retries)
                    retries.clear()
            finally:
                self._indexer.is_retrying = False
            await self._finish(name, "published again", count)
            listed = self._directory.jobs_of(name).failed()
            left = (listed.inside(stream, seqs.ranges()) for stream, seqs in selected.items())
            if left_count := sum(map(size_of, left)):
                errors.sort(key=lambda each: str(each[1]) != _DISTRUSTED)  # it matters most
                cause = "they cannot be read or decrypted"
                cause = "job {}: {}".format(*errors[0]) if errors else cause
                raise (type(errors[0][1]) if errors else ConfigError)(
                    f"{left_count} of {selected.size()} failed jobs of group {name!r} "
                    f"cannot be retried, and stay listed; {cause}"
                )
            return count

    def _close_in_other_groups(self, name: str, retries: SeqSets[Process]) -> None:
        """Their workers skip these, but one that cannot decrypt them would leave them to fail."""
        self._indexer.flush()
        for stream, seqs in retries.items():
            ranges = seqs.ranges()
            for declared in self._directory.declared.values():
                if declared.name != name:
                    declared.finish(stream, ranges, ())
            for ledger in (group.ledger for group in self._directory.groups):
                if ledger.name != name:
                    ledger.finish(stream, ledger.pending.inside(stream, ranges), ())

    def _is_trusted(self, jobs: GroupJobs, job: Message) -> bool:
        """Whether this node may sign a job again although no operator has named it."""
        stream = (member_key(job.origin), job.epoch)
        outbox = self._indexer.outbox
        assert outbox is not None
        if (row := outbox.row(stream, job.seq)) is None:
            return False
        # Only a declared group records which jobs under this node's ID came from a peer.
        declared = jobs.declared
        if row.is_own and declared and not declared.received.inside(stream, [(job.seq, job.seq)]):
            return True
        policy = self._policy()
        return (
            outbox.keys.is_trusted(row.key_id)
            and policy.may_join(job.origin)
            and policy.may_publish(job.origin, (job.topic,))
            and not policy.denies((), job.origin)
        )

    async def _finish(self, name: str, outcome: str, count: int) -> None:
        if count:
            extra = {"event": "group.failed"}
            logger.warning("failed jobs of group %r were %s: %d", name, outcome, count, extra=extra)
            await self._save()


def _declared_replicas(jobs: GroupJobs, topic: str) -> tuple[str, ...]:
    """Return the workers that are declared for a topic. Any member can merely advertise a group."""
    declared = jobs.declared
    return declared.declaration.replicas if declared and declared.is_job(topic) else ()
