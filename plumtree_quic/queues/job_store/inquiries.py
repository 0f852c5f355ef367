"""Asks a group's other job stores whether they have the messages that this one would report.

A publisher also asks which of its failed and long-pending jobs the keepers have on disk. It leaves
those to them, as it does after `kept_by`.

Any member could claim to have them, so only two kinds are believed, and answered: the keepers that
the group names, and for its own messages, the publisher's identity.
"""

import asyncio
import time
from collections import deque
from collections.abc import Callable, Iterable
from functools import partial
from itertools import islice

import attrs

from plumtree_quic.concurrency.tasks import spawn
from plumtree_quic.driver.driver import Driver
from plumtree_quic.driver.streams import Streams
from plumtree_quic.errors import PlumtreeError, WireError
from plumtree_quic.ids import NodeId
from plumtree_quic.intervals import Intervals
from plumtree_quic.messages.builtin_names import INQUIRY_HANDLER
from plumtree_quic.messages.groups import Process
from plumtree_quic.messages.job_stores import (
    MAX_QUESTIONS,
    Inquiry,
    Question,
)
from plumtree_quic.messages.keys import KeyRef
from plumtree_quic.queues.job_store.retained import RetainedReader
from plumtree_quic.queues.protocol.job_store.directory import Directory
from plumtree_quic.queues.protocol.job_store.ledger import Ledger
from plumtree_quic.queues.protocol.job_store.offer_planner import (
    CALL_TIMEOUT_S,
    SWEEP_INTERVAL_S,
    OfferPlanner,
)
from plumtree_quic.queues.protocol.job_store.other_job_stores import answer_inquiry
from plumtree_quic.queues.protocol.replica.sets import SeqSets
from plumtree_quic.rpc.requests import OutgoingRequest, Requests
from plumtree_quic.wire.job_stores import pack_claim, pack_inquiry, read_claim, read_inquiry

# Each sweep then sees a claim that is newer than the previous sweep.
INTERVAL_S = SWEEP_INTERVAL_S / 2
# A stopping job store asks more often, because its last messages may still be on their way.
STOPPING_INTERVAL_S = 0.05
# For jobs that a publisher lists as failed, in case a keeper that was away has them too.
FAILED_INTERVAL_S = 60.0


@attrs.define(eq=False, repr=False)
class Inquiries:
    """Both sides of the exchange. Call `tick` every second. See `Copies` for `confirmable`."""

    _driver: Driver
    _streams: Streams
    _requests: Requests
    _directory: Directory
    _reader: RetainedReader
    _confirmable: Callable[[Ledger, Process], Intervals]
    _tasks: dict[tuple[OfferPlanner, NodeId], asyncio.Task[None]] = attrs.field(factory=dict)
    # While this node stops, the job stores whose last call has failed.
    _failed: set[tuple[OfferPlanner, NodeId]] = attrs.field(factory=set)

    def _is_trusted(self, ledger: Ledger, member: NodeId, stream: Process) -> bool:
        origin = self._reader.origin_of(stream)
        return ledger.names(member) or (origin is not None and origin.identity == member.identity)

    # --- asking -----------------------------------------------------------------------------------

    def tick(self, now: float) -> None:
        """Ask about the messages that nobody here has, or that the keepers should have."""
        for group in self._directory.groups:
            for job_store in self._job_stores(group.ledger, group.uncovered_streams):
                if now >= group.others.asked_at(job_store) + INTERVAL_S:
                    self._start(group, job_store)
            if group.ledger.expects_keepers and group.ledger.has_had_jobs:
                self._ask_named(group, now)

    def _ask_named(self, group: OfferPlanner, now: float) -> None:
        ledger = group.ledger
        is_awaited = now < group.pace.waited_at + INTERVAL_S
        is_due = ledger.unsettled or (
            ledger.has_keeper_with_publishers and (group.has_old_unconfirmed or is_awaited)
        )
        if not is_due and ledger.failed and now >= group.failed_asked_at + FAILED_INTERVAL_S:
            is_due = True
            group.failed_asked_at = now
        streams = [*ledger.pending, *ledger.unsettled, *ledger.failed] if is_due else []
        for keeper in filter(ledger.names, self._job_stores(ledger, streams)):
            if now >= group.others.asked_at(keeper) + INTERVAL_S:
                self._start(group, keeper)

    def ask_before_stopping(self, group: OfferPlanner, now: float) -> bool:
        """Ask about all pending and unsettled jobs. Return whether anyone may yet claim them."""
        ledger = group.ledger
        job_stores = self._job_stores(ledger, [*ledger.pending, *ledger.unsettled])
        job_stores = [each for each in job_stores if (group, each) not in self._failed]
        for job_store in job_stores:
            if now >= group.others.asked_at(job_store) + STOPPING_INTERVAL_S:
                self._start(group, job_store, is_stopping=True)
        return bool(job_stores)

    def _job_stores(self, ledger: Ledger, streams: Iterable[Process]) -> list[NodeId]:
        """Return the other live members that may retain these streams."""
        if not (origins := {origin for origin, _ in streams}):
            return []
        live = {each.key: each.record for each in self._driver.members if each.is_live}
        # A publisher can return with its store under another instance name.
        departed = filter(None, map(self._streams.origin_id, origins - live.keys()))
        identities = {each.identity for each in departed}
        return [
            member
            for key, record in live.items()
            if (member := record.node_id) != self._driver.node_id
            and (key in origins or member.identity in identities or ledger.names(member))
        ]

    def _start(self, group: OfferPlanner, job_store: NodeId, *, is_stopping: bool = False) -> None:
        key = (group, job_store)
        if key not in self._tasks:
            task = self._tasks[key] = spawn(self._ask(group, job_store), name="keeper")
            task.add_done_callback(partial(self._on_done, key, is_stopping))

    def _on_done(
        self, key: tuple[OfferPlanner, NodeId], is_stopping: bool, task: asyncio.Task[None]
    ) -> None:
        del self._tasks[key]
        try:
            task.result()
        except PlumtreeError, asyncio.CancelledError:
            if is_stopping:
                self._failed.add(key)

    async def _ask(self, group: OfferPlanner, job_store: NodeId) -> None:
        ledger = group.ledger
        has_publishers = ledger.declared is not None and ledger.declared.has_publishers
        may_finish = not has_publishers or self._streams.has_local_identity(job_store)
        asked_at = time.monotonic()
        held: SeqSets[Process] = SeqSets()
        spans: SeqSets[Process] = SeqSets()
        for sets in (ledger.pending, ledger.unsettled, ledger.failed):
            spans.merge((stream, [(each.lowest, each.highest)]) for stream, each in sets.items())
        questions = deque(
            Question(stream, each.lowest, each.highest)
            for stream, each in spans.items()
            if self._is_trusted(ledger, job_store, stream)
        )
        while questions:
            page = tuple(islice(questions, MAX_QUESTIONS))
            inquiry = Inquiry(ledger.handler, ledger.identity, ledger.shape.replicas, page)
            request = OutgoingRequest(INQUIRY_HANDLER, pack_inquiry(inquiry), b"", CALL_TIMEOUT_S)
            claim = read_claim(await self._requests.request(job_store, request))
            progress = {each.stream: each for each in claim}
            for stream, first, last in page:
                questions.popleft()
                if (each := progress.get(stream)) is None:
                    continue
                if each.first != first or each.last > last:
                    raise WireError("a claim exceeds its question")
                held.add(stream, each.held)
                if may_finish:
                    ledger.on_progress(each)
                if ledger.host.is_own(stream) and self._declares(job_store, ledger):
                    ledger.confirm(stream, each.kept or ())
                if each.last < last and (each.held or each.done or each.kept):
                    questions.append(Question(stream, each.last + 1, last))
        group.others.on_claim(job_store, held, asked_at)

    def _declares(self, member: NodeId, ledger: Ledger) -> bool:
        keepers = self._directory.keepers_with_publishers.get(ledger.name, ())
        return member in keepers and ledger.names(member) and ledger.declared is None

    def close(self) -> None:
        """Cancel the calls."""
        for task in self._tasks.values():
            task.cancel()

    # --- answering --------------------------------------------------------------------------------

    def answer(self, caller: NodeId, payload: bytes, *, is_retaining: bool) -> bytes | None:
        """Return a claim, or None while the ledger is being loaded.

        `is_retaining` is false if this node is stopping, and its messages will not outlive it.
        """
        inquiry = read_inquiry(payload)
        ledgers = (each.ledger for each in self._directory.groups)
        ledger = next((each for each in ledgers if each.is_asked_by(inquiry)), None)
        if ledger is None:
            return pack_claim(())
        if not ledger.is_loaded:
            return None
        allowed = (
            each for each in inquiry.questions if self._is_trusted(ledger, caller, each.stream)
        )
        inquiry = attrs.evolve(inquiry, questions=tuple(allowed))
        offerable = partial(self._offerable, ledger) if is_retaining else lambda _: Intervals()
        confirmable = partial(self._confirmable, ledger)
        return pack_claim(tuple(answer_inquiry(ledger, inquiry, offerable, confirmable)))

    def _offerable(self, ledger: Ledger, stream: Process) -> Intervals:
        def lacks_key(ref: KeyRef, topic: str) -> bool:
            return bool(ledger.topics.find(topic)) and self._driver.keyring.get(ref) is None

        local_id = self._driver.node_id
        origin = self._reader.origin_of(stream)
        is_own = origin is not None and origin.identity == local_id.identity
        if is_own or self._driver.policy.may_relay(local_id):
            return self._reader.deliverable(stream, lacks_key)
        return Intervals()
