"""Answers the calls to a keeper that declares `publishers`: to confirm, compare and fetch jobs."""

import asyncio
import time
from collections.abc import Callable, Coroutine
from functools import partial
from typing import Any

import attrs

from plumtree_quic.concurrency.tasks import spawn
from plumtree_quic.driver.driver import Driver
from plumtree_quic.errors import PlumtreeError
from plumtree_quic.ids import NodeId, member_key
from plumtree_quic.intervals import Intervals
from plumtree_quic.messages.builtin_names import COMPARE_HANDLER, CONFIRM_HANDLER, FETCH_HANDLER
from plumtree_quic.messages.copies import Confirm, Fetch, Fetched, RecordPage, Verdict
from plumtree_quic.messages.groups import ForwardedBundle, Process
from plumtree_quic.queues.job_store import intake
from plumtree_quic.queues.job_store.indexer import JobIndexer
from plumtree_quic.queues.protocol.job_store.declared import DeclaredGroup, have_same_topics
from plumtree_quic.queues.protocol.job_store.directory import Directory
from plumtree_quic.queues.protocol.job_store.ledger import Ledger
from plumtree_quic.queues.protocol.job_store.offer_planner import CALL_TIMEOUT_S
from plumtree_quic.queues.protocol.job_store.peers import record_rows
from plumtree_quic.queues.protocol.replica.sets import size_of
from plumtree_quic.rates import TokenBucket
from plumtree_quic.rpc.builtins import Builtin, Reply
from plumtree_quic.store.contract import MessageStore
from plumtree_quic.wire import copies

# How long a publisher's call waits for its messages. Its next call waits behind this one.
HOLD_S = 0.05
# No event reports the commit of a key or a record.
POLL_INTERVAL_S = 0.01
# The limits for each caller. A large call counts as several.
CALLS_PER_S = 4_000.0
BYTES_PER_CALL = 256
MAX_WAITING_CALLS = 64
FETCH_BYTES = 60_000
UNDECLARED = "it has not declared the group for this publisher and topic"
CANNOT_RELAY = "its policy does not allow it to relay"
NOT_RECEIVED = "it has not received the job"
NOT_WRITTEN = "the job has not reached its disk yet"


@attrs.define(eq=False, repr=False)
class Copies:
    """Call `tick` every second.

    `save` stores the records and returns the ticket of that write, or None if it must be repeated.
    `on_prompted` is called when another keeper waits for this one to read its record.
    """

    _driver: Driver
    _store: MessageStore | None
    _directory: Directory
    _indexer: JobIndexer
    _save: Callable[[], int | None]
    _on_prompted: Callable[[DeclaredGroup, NodeId], None]
    _buckets: dict[NodeId, TokenBucket] = attrs.field(factory=dict)
    _waiting: dict[NodeId, set[asyncio.Task[bytes | None]]] = attrs.field(factory=dict)
    _is_closed: bool = False

    def builtins(self) -> dict[str, Builtin]:
        """Return the handlers. A publisher can only ask about its own messages."""
        is_peer = self._driver.streams.has_local_identity
        reason = "only the instances of a keeper's own identity may call it"
        return {
            CONFIRM_HANDLER: Builtin(lambda _: True, partial(self._limit, self._on_confirm)),
            COMPARE_HANDLER: Builtin(
                is_peer, partial(self._limit, self._on_compare), denial_reason=reason
            ),
            FETCH_HANDLER: Builtin(
                is_peer, partial(self._limit, self._on_fetch), denial_reason=reason
            ),
        }

    def _limit(
        self, respond: Callable[[NodeId, bytes], Reply], caller: NodeId, payload: bytes
    ) -> Reply:
        if self._is_closed or len(self._waiting.get(caller, ())) >= MAX_WAITING_CALLS:
            return None
        bucket = self._buckets.setdefault(caller, TokenBucket(CALLS_PER_S, CALLS_PER_S))
        if not bucket.take(time.monotonic(), 1 + len(payload) / BYTES_PER_CALL):
            return None
        self._indexer.flush()
        return respond(caller, payload)

    def _later(self, caller: NodeId, answer: Callable[[], Coroutine[Any, Any, bytes]]) -> Reply:
        async def run() -> bytes | None:
            try:
                async with asyncio.timeout(CALL_TIMEOUT_S):
                    return await answer()
            except PlumtreeError, TimeoutError:
                return None

        task = spawn(run(), name="keeper")
        tasks = self._waiting.setdefault(caller, set())
        tasks.add(task)
        task.add_done_callback(tasks.discard)
        return task

    def tick(self, now: float) -> None:
        """Forget idle callers."""
        self._waiting = {caller: tasks for caller, tasks in self._waiting.items() if tasks}
        for caller, bucket in list(self._buckets.items()):
            bucket.refill(now)
            if bucket.level >= bucket.burst:
                del self._buckets[caller]

    def close(self) -> None:
        """Stop answering."""
        self._is_closed = True
        for task in [each for tasks in self._waiting.values() for each in tasks]:
            task.cancel()

    # --- confirming -------------------------------------------------------------------------------

    def _on_confirm(self, caller: NodeId, payload: bytes) -> Reply:
        call = copies.read_confirm(payload)
        if call.receiver_epoch != self._driver.epoch:
            return None
        return self._later(caller, partial(self._confirm, caller, call))

    async def _confirm(self, caller: NodeId, call: Confirm) -> bytes:
        stream = (member_key(caller), call.epoch)
        deadline = time.monotonic() + HOLD_S
        while True:
            declared = self._directory.declared.get(call.group)
            if declared is None or not (
                declared.takes(caller, self._driver.node_id) and declared.topics.find(call.topic)
            ):
                return copies.pack_verdict(Verdict((), call.ranges, UNDECLARED))
            if reason := self._refusal(declared, call.topic):
                declared.on_refused(reason, time.monotonic(), 0)
                return copies.pack_verdict(Verdict((), call.ranges, reason))
            self._indexer.flush()
            verdict = self._verdict(declared, stream, call)
            is_decided = size_of(verdict.kept + verdict.refused) == size_of(call.ranges)
            if is_decided or time.monotonic() >= deadline:
                return copies.pack_verdict(verdict)
            await self._indexer.arrived.wait(POLL_INTERVAL_S)

    def confirmable(self, ledger: Ledger, stream: Process) -> Intervals:
        """Return the messages of a stream that this keeper lists if they fail. Do not change it."""
        declared = ledger.declared
        origin = self._indexer.reader.origin_of(stream)
        if declared is None or stream not in declared.seen:
            return Intervals()
        is_taken = declared.takes(origin, self._driver.node_id) and not self._refusal(declared)
        if not (is_taken and self._is_saved(declared, stream)):
            return Intervals()
        if set(ledger.shape.topics) <= set(declared.declaration.topics):
            return declared.seen[stream]
        # The messages on further topics count as closed.
        jobs = (each.get(stream, Intervals()) for each in (declared.pending, declared.failed))
        return Intervals.of(sorted(span for each in jobs for span in each.ranges()))

    def _refusal(self, declared: DeclaredGroup, topic: str | None = None) -> str:
        policy = self._driver.policy
        if not policy.may_relay(self._driver.node_id):
            return CANNOT_RELAY
        if topic is not None and not policy.may_read(self._driver.node_id, topic):
            return intake.UNREADABLE
        if not self._directory.is_named(declared):
            return intake.NOT_NAMED
        return intake.FAILING if self._store is None or self._store.failing else ""

    def _verdict(self, declared: DeclaredGroup, stream: Process, call: Confirm) -> Verdict:
        """A message that was seen is either on disk or closed."""
        assert self._indexer.intake is not None
        streams = self._driver.streams
        unseen = declared.seen.missing(stream, call.ranges)
        refused = self._indexer.intake.refused.inside((declared.name, stream), unseen)
        waiting = self._indexer.intake.waiting.inside(stream, unseen)
        lacking = self._indexer.intake.lacking(declared, stream, unseen)
        # Gossip omits the messages from before this keeper first started.
        streams.fetch_earlier(stream, lacking)
        if refused:
            reason = declared.refusal or NOT_WRITTEN
        elif waiting and not streams.is_uncommitted(stream, waiting[0]):
            reason = intake.INCOMPLETE
        else:
            reason = NOT_RECEIVED if lacking and not waiting else NOT_WRITTEN
        kept = declared.seen.inside(stream, call.ranges)
        return Verdict(
            kept=tuple(kept) if kept and self._is_saved(declared, stream) else (),
            refused=tuple(refused),
            reason=reason,
            highest=declared.seen[stream].highest if stream in declared.seen else 0,
            lacking=tuple(lacking),
        )

    def _is_saved(self, declared: DeclaredGroup, stream: Process) -> bool:
        """After a crash, the stored record says which rows are jobs, whatever `publishers` is."""
        if stream not in declared.save_tickets:
            if (ticket := self._save()) is None:
                return False
            declared.save_tickets[stream] = ticket
        return self._driver.streams.is_durable(declared.save_tickets[stream])

    # --- answering other keepers ------------------------------------------------------------------

    def _on_compare(self, caller: NodeId, payload: bytes) -> Reply:
        call = copies.read_compare(payload)
        declared = self._directory.declared.get(call.group)
        if call.receiver_epoch != self._driver.epoch:
            return None
        if declared is None or not declared.has_publishers:
            return copies.pack_page(RecordPage(is_declared=False))
        # Messages on other topics count as closed.
        if not have_same_topics(call.topics, declared.declaration.topics):
            return copies.pack_page(RecordPage(is_declared=True))
        declared.peers.unread_from[caller] = call.since
        if call.is_prompt:
            self._on_prompted(declared, caller)
        rows, is_last = record_rows(declared, call.since, call.start, self._indexer.is_from_keeper)
        is_unchanged = call.start is None or declared.retried_version <= call.first_version
        page = RecordPage(
            is_declared=True,
            has_same_topics=True,
            version=declared.version,
            has_copies=declared.peers.has_copies_of(caller),
            lists_retries=declared.is_loaded and is_unchanged,
            is_last=is_last,
            rows=tuple(rows),
        )
        return copies.pack_page(page)

    def _on_fetch(self, caller: NodeId, payload: bytes) -> Reply:
        call = copies.read_fetch(payload)
        if call.receiver_epoch != self._driver.epoch or not call.ranges:
            return None
        return self._later(caller, partial(self._fetch, call))

    async def _fetch(self, call: Fetch) -> bytes:
        return copies.pack_fetched(await self._read_jobs(call))

    async def _read_jobs(self, call: Fetch) -> Fetched:
        outbox = self._indexer.outbox
        assert outbox is not None
        raws: list[bytes] = []
        size = 0
        last = call.ranges[-1][1]
        async for stored in self._indexer.reader.read(call.stream, Intervals.of(call.ranges)):
            bundle = stored.bundle
            is_held = outbox.held(call.stream).covers(bundle.first, bundle.last)
            if not (is_held and outbox.keys.is_acceptable(bundle.key_id, bundle.signed_at)):
                continue  # a rejected signature would raise a false alarm at the caller
            raw = bundle.raw if raws else bundle.raw[call.offset :]
            size += len(raw) + 5  # with its length
            is_known = bundle.key_id == call.signer
            if raws and (size > FETCH_BYTES or not is_known):
                return Fetched(bundle.first - 1, call.signer, bundles=tuple(raws))
            if not is_known:
                head = ForwardedBundle(stored.origin, outbox.keys.chain_of(bundle.key_id), b"")
                return Fetched(bundle.first - 1, bundle.key_id, head)
            if len(raw) > FETCH_BYTES:
                beginning = (raw[:FETCH_BYTES],)
                return Fetched(bundle.first - 1, call.signer, bundles=beginning, is_partial=True)
            raws.append(raw)
            last = max(last, bundle.last)
        return Fetched(last, call.signer, bundles=tuple(raws))
