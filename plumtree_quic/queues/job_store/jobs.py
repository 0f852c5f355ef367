"""Selects, lists and reads the pending and failed jobs that a node keeps."""

import asyncio
from collections import defaultdict
from collections.abc import AsyncIterator, Callable, Collection, Iterable, Iterator, Sequence
from itertools import islice

import attrs

from plumtree_quic import wire
from plumtree_quic.api.failed import JobInfo
from plumtree_quic.api.message import Message
from plumtree_quic.errors import ConfigError, MessageTooLarge, NotAllowed, WireError, quote
from plumtree_quic.ids import MessageId, NodeId, member_key, split_message_id
from plumtree_quic.messages.builtin_names import subject_of
from plumtree_quic.messages.groups import Process
from plumtree_quic.messages.signed import Range
from plumtree_quic.observe.application import KeptGroupStats
from plumtree_quic.pubsub.encryption import Decrypter
from plumtree_quic.queues.job_store.declarations import undeclared_error, unknown_group_error
from plumtree_quic.queues.job_store.indexer import JobIndexer
from plumtree_quic.queues.protocol.job_store.declared import DeclaredGroup
from plumtree_quic.queues.protocol.job_store.directory import Directory
from plumtree_quic.queues.protocol.job_store.group_jobs import GroupJobs
from plumtree_quic.queues.protocol.job_store.pending import PendingJobs
from plumtree_quic.queues.protocol.replica.sets import SeqSets
from plumtree_quic.store.contract import StoredBundle

# Retries are published concurrently, so that they share a commit.
BATCH_MESSAGES = 256
BATCH_BYTES = 1 << 20
MAX_READ_BYTES = 64 << 20
# The event loop runs after this many jobs. Canceling one takes up to 20 µs, and a task that a timer
# wakes can wait for three slices.
SLICE_IDS = 200
# Leaves room for the rest of the line, which `JsonLines` truncates at 1,000 characters.
LOGGED_ID_CHARACTERS = 600
POLL_INTERVAL_S = 0.05

Ids = Collection[MessageId | str] | None


@attrs.define(eq=False, repr=False)
class Jobs:
    """Changes nothing, and lets the event loop run however many jobs there are."""

    _directory: Directory
    _indexer: JobIndexer
    _check_running: Callable[[], object]

    async def group(self, name: str) -> GroupJobs:
        """Return a group once it has all of its jobs. Raises ConfigError or NodeClosed."""
        directory = self._directory
        while True:
            self._check_running()
            jobs = directory.jobs_of(name)
            ungreeted = (subject_of(handler) for handler, _ in directory.unknown)
            if not (jobs.declared or jobs.ledgers or name in ungreeted):
                raise unknown_group_error(name)
            if all(each.is_loaded for each in ([jobs.declared] if jobs.declared else jobs.ledgers)):
                self._indexer.update_times()
                for ledger in jobs.ledgers:
                    self._indexer.drop_unheld(ledger, ledger.unlogged)
                return jobs
            await asyncio.sleep(POLL_INTERVAL_S)

    async def declared(self, name: str) -> DeclaredGroup:
        """Like `group`, for what only a declared group supports."""
        self._check_running()
        if name not in self._directory.declared or not (
            declared := (await self.group(name)).declared
        ):
            raise undeclared_error(name)
        return declared

    # --- IDs --------------------------------------------------------------------------------------

    async def select(
        self,
        name: str,
        ids: Ids,
        among: Sequence[SeqSets[Process]],
        *,
        must_be_failed: bool = False,
    ) -> SeqSets[Process]:
        """Return a copy of the jobs with these IDs. None selects all of the first set.

        Raises:
            ConfigError: an ID is malformed or ambiguous, or unknown with `must_be_failed`.
        """
        if ids is None:
            return among[0].clone()
        streams = self._by_prefix((await self.group(name)).streams().union(*among))
        selected: SeqSets[Process] = SeqSets()
        for count, job_id in enumerate(ids, 1):
            prefix, seq = split_message_id(job_id)
            span = [(seq, seq)]
            candidates = streams.get(prefix, [])
            found = [at for at in candidates if any(each.inside(at, span) for each in among)]
            # The pending job that was meant may have finished since it was listed.
            if len(found if must_be_failed else candidates) == len(found) == 1:
                selected.add(found[0], span)
            elif found:
                origins = sorted(str(self._indexer.reader.origin_of(at)) for at in candidates)
                raise ConfigError(
                    f"the ID {quote(job_id)} fits jobs of {' and '.join(origins)}; write the "
                    "publisher's full node ID in place of its name; nothing was changed"
                )
            elif must_be_failed:
                raise ConfigError(
                    f"{str(job_id)[:300]!r} is not a failed job of group {name!r} on this node; "
                    "nothing was changed"
                )
            if not count % SLICE_IDS:
                await asyncio.sleep(0)
        await self.group(name)  # it may have been forgotten meanwhile
        return selected

    async def unseen(self, name: str, ids: Iterable[MessageId | str]) -> list[MessageId | str]:
        """Return the IDs that a declared group can neither select nor tell to be finished."""
        jobs = await self.group(name)
        streams = jobs.streams()
        by_prefix = self._by_prefix(streams)
        nameless = [each for each in streams if self._indexer.reader.origin_of(each) is None]
        unseen = []
        for count, job_id in enumerate(ids, 1):
            prefix, seq = split_message_id(job_id)
            if prefix not in by_prefix:
                by_prefix[prefix] = _matching(prefix, nameless)
            if not jobs.is_accounted_for(by_prefix[prefix], seq):
                unseen.append(job_id)
            if not count % SLICE_IDS:
                await asyncio.sleep(0)
        return unseen

    def _by_prefix(self, streams: Iterable[Process]) -> dict[str, list[Process]]:
        """Publishers with different identities can have the same name."""
        by_prefix = defaultdict(list)
        for stream in streams:
            if (origin := self._indexer.reader.origin_of(stream)) is not None:
                by_prefix[f"{origin.name}/{stream[1]}"].append(stream)
                by_prefix[f"{origin}/{stream[1]}"].append(stream)
        return by_prefix

    def id_lines(self, stream: Process, ranges: Sequence[Range]) -> Iterator[list[str]]:
        """Yield the IDs for each log line, written in full so that a search finds them."""
        origin = self._indexer.reader.origin_of(stream)
        prefix = f"{origin.name if origin else 'unknown'}/{stream[1]}"
        ids = (f"{prefix}/{seq}" for first, last in ranges for seq in range(first, last + 1))
        ids_per_line = max(1, LOGGED_ID_CHARACTERS // len(f"{prefix}/{ranges[-1][1]} "))
        while line := list(islice(ids, ids_per_line)):
            yield line

    def job_ids(self, group: KeptGroupStats) -> dict[str, object]:
        """Return a group's jobs as JSON, so that `status` can merge those of several instances."""
        if (declared := self._directory.declared.get(group.name)) is None:
            ledgers = [each.ledger for each in self._directory.named(group.name)]
            return {
                **_pending_ids([each.pending for each in ledgers]),
                "failed_ids": _id_ranges(*(each.failed for each in ledgers)),
                # If it counts as declared nevertheless, its record is corrupt.
                "is_loaded": not group.is_declared and all(each.is_loaded for each in ledgers),
            }
        pending = [declared.pending, *(each.pending for each in declared.ledgers)]
        return {
            **_pending_ids(pending),
            "failed_ids": _id_ranges(self._directory.jobs_of(group.name).failed()),
            "is_loaded": declared.is_loaded,
        }

    # --- contents ---------------------------------------------------------------------------------

    async def list_jobs[Info: JobInfo](
        self,
        jobs: SeqSets[Process],
        limit: int | None,
        info: type[Info],
        due_at: Callable[[Process, int], float | None] = lambda *_: None,
    ) -> list[Info]:
        """Return the oldest of these jobs."""
        found = []
        for stream, seqs in jobs.clone().items():
            count = 0
            origin = None
            async for stored in self._indexer.reader.read(stream, seqs):
                bundle = stored.bundle
                origin = origin or stored.origin  # each bundle has its own copy
                spans = seqs.within(bundle.first, bundle.last)
                topics = wire.topics_of(bundle) if spans else []
                for seq in (seq for first, last in spans for seq in range(first, last + 1)):
                    job_id = MessageId(origin, bundle.epoch, seq)
                    topic = topics[seq - bundle.first]
                    found.append(info(job_id, topic, bundle.signed_at / 1000, due_at(stream, seq)))
                    count += 1
                    if not count % SLICE_IDS:
                        await asyncio.sleep(0)
                if limit is not None and count >= limit:
                    break
        found.sort(key=lambda job: job.published_at or 0.0)
        return found[:limit]

    async def read(
        self, name: str, ids: Collection[MessageId | str], decrypter: Decrypter
    ) -> list[Message]:
        """See `Node.read_jobs`."""
        jobs = await self.group(name)
        selected = await self.select(name, ids, (jobs.pending(), jobs.failed()))
        unread = selected.clone()
        found: list[Message] = []
        size = 0
        async for batch in self.batches(selected, decrypter):
            # For a retry, a node opens its own jobs even if it may not read them.
            for message in (each for each in batch if not decrypter.is_hidden(each.topic)):
                size += len(message.payload) + len(message._headers)
                if found and size > MAX_READ_BYTES:
                    raise MessageTooLarge(
                        f"these jobs exceed {MAX_READ_BYTES >> 20} MiB; read fewer at a time"
                    )
                found.append(message)
                unread.remove((member_key(message.origin), message.epoch), [(message.seq,) * 2])
        jobs = await self.group(name)
        among = (jobs.pending(), jobs.failed()) if unread else ()
        for stream in unread:
            for count, span in enumerate(unread.outside(stream, ()), 1):
                ranges = [part for each in among for part in each.inside(stream, [span])]
                # A pending job that was evicted may still be with a worker.
                if ranges := [at for at in ranges if self._indexer.reader.has(stream, at)]:
                    raise NotAllowed(
                        f"this node cannot read job {next(self.id_lines(stream, ranges))[0]}: its "
                        "policy does not allow it to read the topic, or it lacks the topic's key"
                    )
                if not count % SLICE_IDS:
                    await asyncio.sleep(0)
        return found

    async def batches(
        self, selected: SeqSets[Process], decrypter: Decrypter
    ) -> AsyncIterator[Collection[Message]]:
        """Yield the jobs that can be decoded, in the order of their publishers' epochs."""
        batch: dict[MessageId, Message] = {}
        size = 0
        for stream in sorted(selected, key=lambda each: each[1]):
            seqs = selected[stream]
            chunks: dict[int, StoredBundle] = {}
            async for stored in self._indexer.reader.read(stream, seqs):
                if not stored.bundle.chunk_index:
                    chunks.clear()
                chunks[stored.first] = stored
                if len(chunks) < stored.bundle.chunk_count:
                    continue
                for message in _open(decrypter, chunks.values()):
                    if seqs.covers(message.seq, message.seq):
                        batch[message.id] = message
                        size += len(message.payload)
                if len(batch) >= BATCH_MESSAGES or size >= BATCH_BYTES:
                    yield batch.values()
                    await asyncio.sleep(0)
                    batch = {}
                    size = 0
        yield batch.values()


def _matching(prefix: str, streams: Iterable[Process]) -> list[Process]:
    """Return the streams that can have these IDs, although their publishers' names are forgotten.

    A record keeps only a hash of the node ID, so a short name is matched by its epoch alone.
    """
    origin, _, epoch = prefix.rpartition("/")
    key = member_key(NodeId(origin)) if "/" in origin else None
    return [each for each in streams if each[1] == int(epoch) and key in (None, each[0])]


def _pending_ids(sets: Sequence[PendingJobs]) -> dict[str, object]:
    asleep: SeqSets[Process] = SeqSets()
    for jobs in (each for each in sets if each.asleep):
        asleep.merge((stream, jobs.outside(stream, [jobs.awake])) for stream in jobs)
    awake = (each.awake for each in sets)
    return {"pending_ids": _id_ranges(*awake), "scheduled_ids": _id_ranges(asleep)}


def _id_ranges(*sets: SeqSets[Process]) -> list[tuple[str, list[Range]]]:
    return [
        (f"{origin.hex()}/{epoch}", seqs.ranges())
        for each in sets
        for (origin, epoch), seqs in each.items()
    ]


def _open(decrypter: Decrypter, bundles: Iterable[StoredBundle]) -> list[Message]:
    try:
        return decrypter.open_own(list(bundles))
    except WireError:
        return []  # the callers report the jobs that are missing
