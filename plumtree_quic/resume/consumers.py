"""Decides whether anything on a node needs the messages that gossip has failed to deliver.

A durable group does not, if its publisher offers each job until it is finished. Every other
consumer does, and so does a store that the application may read later. In case of doubt, the answer
is yes.

The consumers are:

- Subscribers and iterators, including those of clients. A closed one counts until the node stops.
- Shared maps, queue groups and `Delegate.on_deliver`.
- A node that a group names in `keepers=`. If it declares `publishers`, a gap raises no alarm at
  first. The job store asks the replicas and the publisher, and tracks the jobs that they have. The
  alarm follows for the other messages, if their publisher may have crashed with them.
- A store, because `since=` can read it later, unless its node serves or declares a group.
- A durable subscription, for all topics, until `forget_reader` deletes it.

A publisher covers a durable group if it is running or has a store on disk. So does a running keeper
that lists it in `publishers` and may relay. Either reports what it cannot offer. These losses are
therefore not needed:

- A gap, which names no topic, if the node's only consumers are covered groups.
- A gap or a late message in the FIFO order of a covered group.
- A message that is unreadable, incomplete or too old, if the only consumers of its topic are groups
  that are covered or have finished it.
- Such a message on a new node without a store, if its publisher stopped before the node joined, and
  no uncovered group needs it.
- An authentic bundle of a revoked or denied signer, if it holds no message that a consumer needs.
  Even a covered group needs its unfinished jobs in this case.
- Messages that expired while the node was stopped, if its only consumers are maps, subscribers with
  `on_gap`, and groups that had another replica meanwhile.
"""

import time
from collections.abc import Iterable, Sequence
from typing import TYPE_CHECKING

import attrs

from plumtree_quic.driver.driver import Driver
from plumtree_quic.ids import NodeId, member_key
from plumtree_quic.messages.builtin_names import OUTBOX_PREFIX, UNKEPT_PREFIX
from plumtree_quic.messages.signed import Bundle, MemberState, Range
from plumtree_quic.proto.effects import Missed
from plumtree_quic.pubsub.delivery import Delivery
from plumtree_quic.queues.service import QueueService
from plumtree_quic.resume.starting import Resumption
from plumtree_quic.store.contract import BOOKMARK_NAME, MessageStore, StreamKey

if TYPE_CHECKING:
    from plumtree_quic.queues.protocol.job_store.offer_planner import OfferPlanner
    from plumtree_quic.queues.replica.group import Group

# As many streams as a baseline can have.
MAX_DECLARED_STREAMS = 16_384


@attrs.define(eq=False, repr=False)
class Consumers:
    """A running node's consumers."""

    _driver: Driver
    _delivery: Delivery
    _resumption: Resumption
    _queues: QueueService
    _store: MessageStore | None
    # Whether all that a group has seen of a stream was declared for it, oldest first.
    _declared: "dict[tuple[Group, StreamKey], bool]" = attrs.field(factory=dict)

    def __attrs_post_init__(self) -> None:
        self._driver.restarts.watch_history(self._on_history)

    def _on_history(self, bundle: Bundle) -> None:
        """Tell the groups of a skipped bundle, so that later jobs do not overtake its jobs."""
        if (origin := self._driver.streams.origin_id(bundle.origin)) is not None:
            for group in self._queues:
                group.history.skip(bundle, origin, time.monotonic())

    def on_bundle(self, bundle: Bundle) -> None:
        """Note the declarations of a publisher, which may be gone by the time a gap is counted."""
        stream = (bundle.origin, bundle.epoch)
        for group in self._queues:
            if not group.may_be_declared:
                continue
            if _wants(group, bundle.topics):
                is_declared = self._is_declared(group, stream, bundle)
                is_declared &= self._declared.get((group, stream), True)
            elif not (is_declared := self._is_declared(group, stream)):
                continue
            self._declared[group, stream] = is_declared
            if is_declared and bundle.previous is not None:  # that process had the same store
                self._declared.setdefault((group, (bundle.origin, bundle.previous[0])), True)
        while len(self._declared) > MAX_DECLARED_STREAMS:
            del self._declared[next(iter(self._declared))]

    def need(self, missed: Missed) -> bool:
        """Whether a consumer may have needed these messages."""
        if missed.subscription is not None:
            groups = (each for each in self._queues if each.subscription is missed.subscription)
            return not any(self._is_kept(each, missed.stream) for each in groups)
        if self._need(missed.stream, missed.topics, missed.bundle, missed.gaps):
            return True
        log = self._delivery.startup_log
        is_history = missed.bundle is not None and self._driver.streams.is_history(missed.bundle)
        if log.counts_misses and not is_history:
            log.add_missed(missed.topics, missed.count)  # a client may have yet to resubscribe
        return False

    def need_outage(self, stream: StreamKey, gaps: Sequence[Range]) -> bool:
        """Like `need`, for messages that were published while the node was stopped.

        Maps and subscribers with `on_gap` reload after every restart, and a group's other replicas
        have run its jobs.
        """
        resumption = self._resumption
        return (
            resumption.is_outage_needed(stream, gaps)
            or self._is_archive()
            or self._has_durable_subscription()
            or any(
                resumption.is_last_replica(group.handler) and not self._is_kept(group, stream)
                for group in self._queues
            )
            or self._is_gap_needed_by_keeper(stream, gaps)
        )

    def take_needed_count(self) -> int:
        """Return how many messages of a keeper's gaps have turned out to be needed after all."""
        job_store = self._queues.job_store
        return 0 if job_store is None else job_store.directory.lost.pop("missed", 0)

    def need_revoked_bundle(self, bundle: Bundle) -> bool:
        """Like `need`, for a bundle of a revoked signer, which no job store can make up for."""
        groups = (each for each in self._queues if _wants(each, bundle.topics))
        is_job = any(not _has_finished(group, bundle) for group in groups)
        return is_job or self._need((bundle.origin, bundle.epoch), bundle.topics, bundle)

    def need_key(self, origin: NodeId, topic: str, keyless: Iterable[Bundle]) -> bool:
        """Whether a key that some of these bundles lack matters. A live publisher's always does."""
        key = member_key(origin)
        member = self._driver.members.get(key)
        if member is not None and member.is_live:
            return True
        bundles = [each for each in keyless if each.origin == key and topic in each.topics]
        return not bundles or any(self._need((key, each.epoch), (topic,), each) for each in bundles)

    def _need(
        self,
        stream: StreamKey,
        topics: Sequence[str],
        bundle: Bundle | None,
        gaps: Sequence[Range] = (),
    ) -> bool:
        return (
            self._has_subscriber(topics, bundle)
            or self._is_archive()
            or self._has_durable_subscription()
            or any(
                not (self._is_kept(group, stream, bundle) or _has_finished(group, bundle))
                for group in self._queues
                if _wants(group, topics)
            )
            or (
                self._is_gap_needed_by_keeper(stream, gaps)
                if gaps
                else bool(self._groups_lacking(stream, [bundle.whole_range] if bundle else ()))
            )
        )

    def _has_subscriber(self, topics: Sequence[str], bundle: Bundle | None) -> bool:
        # Without a store, no subscription can ask for history.
        if self._store is None and bundle is not None and self._driver.streams.is_history(bundle):
            return False
        return self._delivery.has_on_deliver or self._delivery.subscriptions.has_subscribed(topics)

    def _is_archive(self) -> bool:
        """Whether the node has a store that no group accounts for, so `since=` may read it."""
        job_store = self._queues.job_store
        has_declared = job_store is not None and bool(job_store.directory.declared)
        return self._store is not None and not (has_declared or any(True for _ in self._queues))

    def _has_durable_subscription(self) -> bool:
        """Whatever its topics."""
        names = () if self._store is None else self._store.reader_names
        return any(name != BOOKMARK_NAME for name in names)

    def _groups_lacking(self, stream: StreamKey, ranges: Sequence[Range]) -> "list[OfferPlanner]":
        """Return the groups that name this node as a keeper, and whose jobs it may have missed."""
        job_store = self._queues.job_store
        groups = () if job_store is None else job_store.directory.groups
        named = (each for each in groups if each.ledger.shape.is_named)
        return [each for each in named if not each.ledger.is_refilled(stream, ranges)]

    def _is_gap_needed_by_keeper(self, stream: StreamKey, gaps: Sequence[Range]) -> bool:
        """Leave a gap to the job store, unless this node has only extra copies."""
        origin = self._driver.streams.origin_id(stream[0])
        for group in self._groups_lacking(stream, gaps):
            declared = group.ledger.declared
            if declared is None or not declared.has_publishers:
                return True
            is_publisher = origin is None or declared.takes(origin, self._driver.node_id)
            is_needed = is_publisher and not self._reports_own_jobs(stream, declared.name)
            # Replicas rely on the keepers, so these must follow any job that one of them holds.
            group.add_missed(stream, declared.seen.missing(stream, gaps), is_needed=is_needed)
            assert self._queues.job_store is not None
            self._queues.job_store.wake(group)
        return False

    def _reports_own_jobs(self, stream: StreamKey, group: str) -> bool:
        """Whether a stream's publisher is known to offer its jobs, or to report their loss."""
        member = self._driver.members.get(stream[0])
        if member is None or member.epoch != stream[1]:
            return False
        may_have_crashed = member.state not in (MemberState.ALIVE, MemberState.LEFT)
        is_safe = member.record.has_disk_outbox or not may_have_crashed
        return is_safe and not member.record.has_handler(UNKEPT_PREFIX + group)

    def _is_kept(self, group: Group, stream: StreamKey, bundle: Bundle | None = None) -> bool:
        return group.is_kept_by_publisher(stream) or self._is_declared(group, stream, bundle)

    def _is_declared(self, group: Group, stream: StreamKey, bundle: Bundle | None = None) -> bool:
        """Judge a bundle on the group's topics, or else the whole stream."""
        if not group.may_be_declared:
            return False
        if group.has_keeper_with_publishers(stream):
            return True  # those keepers report what they lack themselves
        if bundle is None and (group, stream) in self._declared:
            return self._declared[group, stream]
        if bundle is not None:
            return group.history.is_declared(bundle)
        member = self._driver.members.get(stream[0])
        if member is None or member.epoch != stream[1]:
            return False
        return member.record.has_handler(OUTBOX_PREFIX + group.name)


def _wants(group: Group, topics: Sequence[str]) -> bool:
    feed = group.subscription
    return feed is None or not topics or any(map(feed.matches, topics))


def _has_finished(group: Group, bundle: Bundle | None) -> bool:
    if bundle is None:
        return False
    state = group.replica.backlog.streams.get((bundle.origin, bundle.epoch))
    seqs = (bundle.first, bundle.last)
    return state is not None and state.done.covers(*seqs) and not state.dropped.overlaps(*seqs)
