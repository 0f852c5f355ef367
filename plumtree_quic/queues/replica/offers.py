"""Answers the calls of a durable group's job stores at one replica."""

import logging
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from math import inf

import attrs

from plumtree_quic import wire
from plumtree_quic.config.patterns import PatternTree
from plumtree_quic.driver.driver import Driver
from plumtree_quic.ids import MemberKey, NodeId, member_key
from plumtree_quic.messages.builtin_names import COPIES_PREFIX, OUTBOX_PREFIX, UNKEPT_PREFIX
from plumtree_quic.messages.groups import Process
from plumtree_quic.messages.job_stores import Offer
from plumtree_quic.messages.signed import Bundle, Record
from plumtree_quic.queues.protocol.job_store.ledger import admits
from plumtree_quic.queues.protocol.replica.answers import FULL_SHARE, Answers, restrict
from plumtree_quic.queues.protocol.replica.page_size import PAGE_BYTES
from plumtree_quic.queues.protocol.replica.replica import Replica
from plumtree_quic.queues.protocol.replica.sets import SeqSets
from plumtree_quic.queues.replica.description import Description
from plumtree_quic.queues.replica.parcels import Parcels
from plumtree_quic.queues.replica.results import Results
from plumtree_quic.rates import TokenBucket
from plumtree_quic.wire.job_stores import pack_answer, read_offer
from plumtree_quic.wire.values import MAX_SEQ

logger = logging.getLogger("plumtree_quic")

# Each member may offer as many bundles as it may gossip. A call or a certificate chain costs more.
BUNDLES_PER_S = 20_000.0
BUNDLES_BURST = 40_000.0
CALL_COST = 20
CHAIN_COST = 20
# How long a keeper has to greet a new replica, or to return.
KEEPER_TIMEOUT_S = 10.0


def _spans_of(bundles: Sequence[Bundle]) -> SeqSets[Process]:
    spans: SeqSets[Process] = SeqSets()
    for each in bundles:
        spans[each.origin, each.epoch].add(each.first, each.last)
    return spans


@attrs.define(eq=False, repr=False)
class Offers:
    """Call `check` every second. `keepers` is None if the group names none."""

    _driver: Driver
    _name: str
    _handler: str
    _description: Description
    _keepers: PatternTree[bool] | None
    _replica: Replica
    _answers: Answers
    _parcels: Parcels
    _wake: Callable[[], None]
    _keep_order: Callable[[float], None]
    _waits_for: Callable[[], tuple[str, ...]]
    _stopping: set[Process] = attrs.field(factory=set)  # the job stores whose jobs end with them
    _buckets: dict[NodeId, TokenBucket] = attrs.field(factory=dict)
    _named: dict[MemberKey, int] = attrs.field(factory=dict)  # the epoch of each keeper
    _keepers_with_publishers: dict[MemberKey, tuple[str, ...]] = attrs.field(factory=dict)
    # The epoch of each keeper that declares the group with `publishers`, and is not named.
    _unnamed: dict[MemberKey, int] = attrs.field(factory=dict)
    _has_unheard_keeper: bool = False
    _omitted_since: float = inf
    _omitted_keeper: NodeId | None = None
    _named_seen_at: float = inf
    _lacks_keeper: bool = False
    results: Results = attrs.field(init=False)

    def __attrs_post_init__(self) -> None:
        self.results = Results(self._driver, self._name, self._replica, self.has_keeper)

    def on_offer(self, caller: NodeId, payload: bytes) -> bytes | None:
        """Answer a job store. Unless it is a keeper, it speaks only for its own messages."""
        now = time.monotonic()
        bucket = self._buckets.setdefault(caller, TokenBucket(BUNDLES_PER_S, BUNDLES_BURST))
        if not bucket.take(now, CALL_COST):
            return None
        offer = read_offer(payload)
        if offer.receiver_epoch != self._driver.epoch:
            return None
        rows = (*offer.done, *offer.dropped, *offer.marks)
        cost = sum(1 + CHAIN_COST * bool(each.chain) for each in offer.bundles)
        bucket.spend(cost + sum(len(ranges) for _, ranges in rows), now)
        is_named = self._keepers is not None and bool(self._keepers.find(caller.path))
        member = self._driver.members.get(member_key(caller))
        if offer.is_stopping and member is not None:
            self._stopping.add((member.key, member.record.epoch))
        if is_named and offer.has_store and member is not None:
            self._named[member.key] = member.record.epoch
            if offer.publishers:
                self._keepers_with_publishers[member.key] = offer.publishers
            elif offer.is_greeting:
                self._keepers_with_publishers.pop(member.key, None)
        elif offer.is_greeting and member is not None:
            self._unnamed.pop(member.key, None)
            if offer.has_store and offer.publishers:
                self._unnamed[member.key] = member.record.epoch
        # Instances share a certificate, so they could speak for each other anyway.
        ids = (caller, *offer.former_ids)
        own = {member_key(each): each for each in ids if each.identity == caller.identity}
        offer = self._authorize(caller, offer, own, is_named=is_named)
        bundles = [wire.parse_bundle(each.raw) for each in offer.bundles]
        spans = _spans_of(bundles)
        has_room = self._answers.apply(caller, offer, now, spans)
        took_bundles = (has_room and not self._is_too_large(bundles)) or not bundles
        if offer.bundles and took_bundles:
            # Before, to hold back these bundles, and after, to release what they make complete.
            self._keep_order(now)
            took_bundles = self._receive(caller, offer, spans, now, is_named=is_named)
            self._keep_order(now)
        for question in offer.questions:
            state = self._replica.backlog.streams.get(question.stream)
            if state is not None and member is not None:
                process = (member.key, member.record.epoch)
                if state.asked_by != process or question.first < state.asked_from:
                    state.asked_by = process
                    state.asked_from = question.first
                if question.stream[0] in own and self.is_on_disk(process):
                    self._replica.share_on_disk(question.stream)
                elif member.key in self._named and self._driver.policy.may_relay(caller):
                    self._replica.share_kept(*question)
        shape = self._description.shape
        answer = attrs.evolve(
            self._answers.answer(caller, offer, now),
            took_bundles=took_bundles,
            shape=attrs.evolve(shape, is_named=is_named) if offer.is_greeting else None,
            waits_for=self._waits_for(),
        )
        self.results.on_answered(caller, offer)
        if bucket.level < bucket.burst / 2:
            answer = attrs.evolve(answer, room=0)  # a rejected call would make it start over
        self._wake()
        return pack_answer(answer)

    def _is_too_large(self, bundles: Sequence[Bundle]) -> bool:
        """Whether a page could overflow the backlog. The caller then retries, with small ones."""
        size = sum(max(len(each.raw), each.body_bytes) for each in bundles)
        count = sum(each.count for each in bundles)
        if size <= PAGE_BYTES or len(bundles) == 1:
            return self._replica.would_overflow(count, size)
        return count > self._replica.room(FULL_SHARE, size)

    def _receive(
        self, caller: NodeId, offer: Offer, spans: SeqSets[Process], now: float, *, is_named: bool
    ) -> bool:
        answers = self._answers
        footprint = answers.footprint(spans)

        def before_adding(verified: list[Bundle]) -> None:
            answers.before_adding(offer, _spans_of(verified), now)

        try:
            result = self._parcels.receive(caller, offer.bundles, now, before_adding=before_adding)
        finally:
            if not is_named:  # a keeper can have the streams of any number of publishers
                answers.charge(caller, answers.footprint(spans) - footprint, now)
        return result is not None

    def _authorize(
        self, caller: NodeId, offer: Offer, own: Mapping[MemberKey, NodeId], *, is_named: bool
    ) -> Offer:
        if not is_named:
            offer = restrict(offer, lambda stream: stream[0] in own)
        if is_named and self._driver.policy.may_relay(caller):
            return offer
        bundles = tuple(each for each in offer.bundles if each.origin in own.values())
        return attrs.evolve(offer, bundles=bundles)

    # --- which job stores have a stream -----------------------------------------------------------

    def _is_live(self, process: Process) -> bool:
        member = self._driver.members.get(process[0])
        return member is not None and member.is_live and member.epoch == process[1]

    def _live_record(self, process: Process) -> Record | None:
        """Return the record of a job store that is running, and can keep this group's jobs."""
        member = self._driver.members.get(process[0])
        if member is None or not member.is_live or process in self._stopping:
            return None
        record = member.record
        return record if record.epoch == process[1] and self._keeps_group(record) else None

    def _keeps_group(self, record: Record) -> bool:
        return not record.has_handler(UNKEPT_PREFIX + self._name)

    def _live_id(self, process: Process) -> NodeId | None:
        record = self._live_record(process)
        return None if record is None else record.node_id

    def has_keeper(self, started_by_ms: float = inf) -> bool:
        """Whether a live keeper has called, which has a message store and may relay."""
        policy = self._driver.policy
        processes = ((key, epoch) for key, epoch in self._named.items() if epoch <= started_by_ms)
        return any(map(policy.may_relay, filter(None, map(self._live_id, processes))))

    def has_keeper_in_memory(self) -> bool:
        """Whether a keeper that has called has no disk, as in a test."""
        members = filter(None, map(self._driver.members.get, self._named))
        return any(not each.record.has_disk_outbox for each in members)

    def has_keeper_with_publishers(self, stream: Process) -> bool:
        """Whether a live keeper declares the group for a stream's publisher."""
        if not self._keepers_with_publishers:
            return False
        state = self._replica.backlog.streams.get(stream)
        origin = (state.origin if state else None) or self._driver.streams.origin_id(stream[0])
        return origin is not None and any(
            origin.identity == keeper.identity or admits(publishers, origin.identity)
            for key, publishers in self._keepers_with_publishers.items()
            if (keeper := self._live_id((key, self._named[key])))
            if self._driver.policy.may_relay(keeper)
        )

    def has_declared(self, process: Process) -> bool:
        """Whether a process is live, and has declared this group."""
        record = self._live_record(process)
        return record is not None and record.has_handler(OUTBOX_PREFIX + self._name)

    def has_outbox(self, process: Process) -> bool:
        """Whether a process is live, offers its jobs as there is room, and lists failed ones."""
        if self._handler in self._driver.omitted_names:
            return self.has_declared(process)
        return self._live_record(process) is not None

    def is_declared(self, stream: Process) -> bool:
        """Whether a live publisher or keeper has declared this group for a stream."""
        return self.has_declared(stream) or self.has_keeper_with_publishers(stream)

    def is_in_outbox(self, stream: Process) -> bool:
        """Whether a live publisher or keeper has a stream's jobs in its outbox."""
        return self.has_outbox(stream) or self.has_keeper_with_publishers(stream)

    def may_be_in_outbox(self, stream: Process) -> bool:
        """Like `is_in_outbox`, but also true while the replica has yet to learn who keeps a stream.

        An overflow would fail jobs for the whole group, so a full replica leaves them where they
        are. deferred.py counts any that turn out to be lost.
        """
        is_joining = not self._replica.is_ready and self._driver.member_sync.is_pending
        return is_joining or self._has_unheard_keeper or self.is_in_outbox(stream)

    def is_on_disk(self, stream: Process) -> bool:
        """Whether a stream's publisher offers its jobs again after a restart."""
        if self._handler in self._driver.omitted_names:
            return False
        member = self._driver.members.get(stream[0])
        if member is None or member.epoch != stream[1]:
            state = self._replica.backlog.streams.get(stream)
            return state is not None and state.is_on_disk
        return member.record.has_disk_outbox and self._keeps_group(member.record)

    def is_only_in_memory(self, stream: Process) -> bool:
        """Whether it is certain that neither a stream's publisher nor a keeper has it on disk."""
        record = self._live_record(stream)
        if self._keepers is not None or record is None or record.has_disk_outbox:
            return False
        # A keeper can confirm jobs although the group does not name it.
        handler = COPIES_PREFIX + self._name
        return not any(each.record.has_handler(handler) for each in self._driver.members)

    def is_listed_if_failed(self, stream: Process, origin: NodeId) -> bool:
        """Whether a stream's publisher or keepers list the jobs that fail."""
        state = self._replica.backlog.streams.get(stream)
        # A later process of the publisher keeps the jobs of earlier ones.
        if state is not None and (job_store := state.asked_by) is not None:
            job_store_id = self._live_id(job_store)
            is_heir = job_store_id is not None and job_store_id.identity == origin.identity
            if self.has_declared(job_store) or (is_heir and self.has_outbox(job_store)):
                return True
        return self.is_in_outbox(stream) or self.is_on_disk(stream)

    def is_kept(self, stream: Process, since: tuple[int, int] | None = None) -> bool:
        """Whether a job store offers these messages again, or reports them, if the group stops.

        `since` is the sequence number and `sent_at` of the oldest message in question. It defaults
        to the stream's oldest in the backlog.
        """
        is_visible = self._handler not in self._driver.omitted_names
        if (is_visible and self._live_id(stream) is not None) or self.has_declared(stream):
            return True
        if self.is_on_disk(stream):
            return True
        backlog = self._replica.backlog
        if since is None and (oldest := next(backlog.between(stream, 1, MAX_SEQ), None)):
            since = (oldest.seq, oldest.sent_at)
        seq, sent_at = since or (inf, inf)
        state = backlog.streams.get(stream)
        is_asked = state and state.asked_by and self._live_id(state.asked_by)
        if state and is_asked and state.asked_from <= seq:
            return True
        # A keeper has only the messages since it started, unless its message store is older.
        return self.has_keeper(sent_at) or self.has_keeper_with_publishers(stream)

    def outlives_publisher(self, stream: Process) -> bool:
        """Whether a stream's backlog is known to remain in a store if its publisher stops."""
        oldest = next(self._replica.backlog.between(stream, 1, MAX_SEQ), None)
        is_stored = self.is_declared(stream) or self.is_on_disk(stream)
        return is_stored or self.has_keeper(oldest.sent_at if oldest else inf)

    def check(self, now: float) -> None:
        """Warn if durability is absent."""
        for caller, bucket in list(self._buckets.items()):
            bucket.refill(now)
            if bucket.level >= bucket.burst:
                del self._buckets[caller]
        for key in [each for each in self._named if self._driver.members.get(each) is None]:
            del self._named[key]
            self._keepers_with_publishers.pop(key, None)
        members = self._driver.members
        self._stopping &= {(each.key, each.epoch) for each in members if self._stopping}
        for stream, state in self._replica.backlog.streams.items():
            if state.parcels.held:
                state.is_on_disk = self.is_on_disk(stream)
        self.results.check()
        self._has_unheard_keeper = not self.has_keeper() and any(
            each.is_live and self._driver.policy.may_relay(each.node_id)
            for each in members
            if each.record.has_handler(COPIES_PREFIX + self._name)
        )
        if not self._replica.is_ready:
            return
        if self.has_keeper() or self._named_seen_at == inf:
            self._named_seen_at = now
        previous = list(self.problems())
        is_overdue = now - self._named_seen_at > KEEPER_TIMEOUT_S
        self._lacks_keeper = self._keepers is not None and is_overdue
        self._check_unnamed(now)
        for problem in (each for each in self.problems() if each not in previous):
            logger.warning("group %r %s", self._name, problem, extra={"event": "group.unkept"})

    def _check_unnamed(self, now: float) -> None:
        """Look for keepers that this replica should name, because it has no others."""
        self._unnamed = {key: at for key, at in self._unnamed.items() if self._is_live((key, at))}
        members = filter(None, map(self._driver.members.get, self._unnamed))
        keepers = [each.node_id for each in members if self._driver.policy.may_relay(each.node_id)]
        is_omitted = bool(keepers) and not self.has_keeper()
        self._omitted_since = min(self._omitted_since, now) if is_omitted else inf
        is_overdue = now - self._omitted_since > KEEPER_TIMEOUT_S
        self._omitted_keeper = min(keepers).identity if is_overdue else None

    def problems(self) -> Iterator[str]:
        """See `Group.problems`."""
        if (keeper := self._omitted_keeper) is not None:
            mistake = (
                "no keepers=" if self._keepers is None else "a keepers= that does not match it"
            )
            yield (
                f"is declared by keeper {keeper.path}, but this replica has {mistake}; if that is "
                f"the group's keeper, pass keepers={keeper.path!r}"
            )
        elif self._lacks_keeper:
            yield (
                "has no named keeper: no member that matches keepers= is running and connected, "
                "with a store and permission to relay"
            )
