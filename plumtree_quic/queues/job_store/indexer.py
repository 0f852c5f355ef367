"""Adds a job store's messages to its ledgers, and puts those that they need in its outbox."""

import asyncio
import logging
import time
from collections import Counter
from collections.abc import Awaitable, Callable, Iterator, Sequence

import attrs

from plumtree_quic import wire
from plumtree_quic.concurrency.waiters import Waiters
from plumtree_quic.driver.driver import Driver
from plumtree_quic.ids import NodeId, member_key
from plumtree_quic.intervals import Intervals
from plumtree_quic.messages.groups import Process
from plumtree_quic.messages.signed import Bundle, Range
from plumtree_quic.pubsub.encryption import Decrypter
from plumtree_quic.queues.job_store.adopted import Adopted
from plumtree_quic.queues.job_store.delays import Delays
from plumtree_quic.queues.job_store.intake import Intake
from plumtree_quic.queues.job_store.outbox import Demand, Outbox
from plumtree_quic.queues.job_store.outbox_keys import OutboxKeys
from plumtree_quic.queues.job_store.outbox_pools import Failed, Holders
from plumtree_quic.queues.job_store.own_streams import OwnStreams
from plumtree_quic.queues.job_store.retained import RetainedReader
from plumtree_quic.queues.job_store.saved_ledgers import SavedLedgers
from plumtree_quic.queues.protocol.job_store.declared import DeclaredGroup
from plumtree_quic.queues.protocol.job_store.directory import Directory
from plumtree_quic.queues.protocol.job_store.ledger import Ledger, TopicIndex, unretained
from plumtree_quic.queues.protocol.job_store.offer_planner import POLL_INTERVAL_S, OfferPlanner
from plumtree_quic.queues.protocol.replica.forwarder import MAX_BACKLOG_AGE_S
from plumtree_quic.queues.protocol.replica.sets import SeqSets, size_of
from plumtree_quic.store.contract import MessageStore, StoredBundle
from plumtree_quic.store.outbox import OutboxContents
from plumtree_quic.store.overrides import warn_if_bypassed
from plumtree_quic.wire.job_stores import declared_topics, pack_declarations

logger = logging.getLogger("plumtree_quic")

# Loading looks at this many ranges at a time, so that it does not block the event loop.
WINDOW_RANGES = 1_000
# For each ledger. Otherwise, a series of short-lived processes would never forget any results.
MAX_EXPECTED_STREAMS = 256
# Headers are read every second, or once this many bundles wait for that.
MAX_UNREAD_BUNDLES = 500
_EMPTY = Intervals()


@attrs.define(eq=False, repr=False)
class JobIndexer:
    """Call `restore` first, and then `tick` and `trim`. `wake` asks a group's replicas now.

    `max_age_s` is the age up to which this node accepts a bundle from a peer.

    Attributes:
        expected: streams that may be adopted, and until when a peer can supply their bundles.
            Their results are kept that long, or such a bundle would look like new work.
        intake: set along with `outbox`.
        arrived: woken for each new bundle.
        on_outbox_changed: called after this node's jobs have entered or left the outbox.
        is_retrying: whether failed jobs are being published again, and so must not be evicted.
    """

    _driver: Driver
    _directory: Directory
    _saved: SavedLedgers
    reader: RetainedReader
    own: OwnStreams
    _has_store: bool
    _wake: Callable[[OfferPlanner], None]
    _max_age_s: float
    expected: dict[Process, float] = attrs.field(factory=dict)
    outbox: Outbox | None = None
    intake: Intake | None = None
    arrived: Waiters = attrs.field(factory=Waiters)
    on_outbox_changed: Callable[[], None] = lambda: None
    is_retrying: bool = False
    _arrivals: TopicIndex = attrs.field(factory=SeqSets)
    _groups_by_topics: dict[tuple[str, ...], frozenset[OfferPlanner]] = attrs.field(factory=dict)
    _follows_others: bool = True  # whether a group is declared here, or names this node
    _dropped_counts: Counter[str] = attrs.field(factory=Counter)  # since the last tick
    _timer: asyncio.TimerHandle | None = None
    _has_searched: bool = False
    _read_at_count: int = MAX_UNREAD_BUNDLES
    # The declared messages that wait for this node's next bundle.
    unbundled_count: int = 0
    _last_bundled: tuple[int, int] = (0, 0)  # an epoch and a sequence number
    _delays: Delays = attrs.field(init=False)

    def __attrs_post_init__(self) -> None:
        decrypter = Decrypter(self._driver, self._driver.key_client)
        self._delays = Delays(self._directory, self.reader, decrypter, self.own.__contains__)

    # --- startup ----------------------------------------------------------------------------------

    def restore(self) -> None:
        """Load the IDs under which the store's messages were published."""
        streams = [each for each in self.reader.streams() if self.reader.retained(each)]
        streams += [each for group in self._directory.groups for each in group.ledger.pending]
        self.own.restore(streams)
        for group in self._directory.groups:
            if group.ledger.shape.is_named:  # it goes on keeping the streams that it has adopted
                newest = sorted(group.ledger.done, key=lambda each: -each[1])[:MAX_EXPECTED_STREAMS]
                self.expected |= dict.fromkeys(newest, time.monotonic() + self._max_age_s)

    def open_outbox(
        self,
        store: MessageStore,
        contents: OutboxContents,
        retention_s: float,
        when_durable: Callable[[int], Awaitable[None]],
    ) -> None:
        """Index a store's outbox, and write to it from now on."""
        warn_if_bypassed(store)
        driver = self._driver
        outbox = self.outbox = self.reader.outbox = Outbox(
            store=store,
            keys=OutboxKeys(store, driver.trust, driver.keyring),
            adopted=Adopted(store),
            retention_s=retention_s,
            demand=self._demand,
            when_durable=when_durable,
            on_corrupt=self._on_corrupt,
            on_evicted=self._on_evicted,
        )
        self._directory.host.postpone = outbox.postpone
        outbox.adopted.restore(contents.values, self._directory)
        outbox.adopted.delete_rows()
        rows = outbox.adopted.remaining(contents.rows)
        for origin, epoch in {(row.origin, row.epoch): None for row in rows if row.is_own}:
            self.add_own((member_key(origin), epoch), origin)
        outbox.restore(rows, contents.values)
        self.intake = Intake(driver, store, self._directory, self.own, self.reader, outbox)
        for group in self._directory.groups:
            for stream, seqs in group.ledger.pending.items():
                outbox.note_absent(stream, seqs.ranges())
            self.drop_unheld(group.ledger, group.ledger.failed)
        # Either the row was corrupt, which the store has reported, or the job was finished after
        # the last save. If the store still has it, loading adds it again.
        for declared in self._directory.declared.values():
            for stream, seqs in [*declared.pending.items(), *declared.failed.items()]:
                declared.forget(stream, outbox.note_absent(stream, seqs.ranges()))
        for stream, span in self.intake.find_damaged():
            self._on_corrupt(stream, span)
        driver.streams.before_store(self._before_store)

    # --- which messages are kept ------------------------------------------------------------------

    def keeps(self, ledger: Ledger, stream: Process) -> bool:
        """Whether a ledger covers a stream."""
        return stream in self.own or (ledger.shape.is_named and self._has_store)

    def add_own(self, stream: Process, origin: NodeId) -> None:
        """Take over a stream of an earlier process or another instance."""
        self.own.add(stream, origin)
        self.expected[stream] = time.monotonic() + self._max_age_s

    def declarations(self, topics: Sequence[str]) -> bytes:
        """Tell replicas which of a new bundle's topics they can leave to this outbox."""
        return pack_declarations(
            (each.name, each.declaration.replicas, indexes)
            for each in self._directory.declared.values()
            if (indexes := bytes(i for i, topic in enumerate(topics) if each.topics.find(topic)))
        )

    def _declared_for(self, stream: Process) -> list[DeclaredGroup]:
        is_own = stream in self.own
        groups = self._directory.declared.values()
        return [each for each in groups if is_own or stream in each.seen or each.has_publishers]

    def is_from_keeper(self, stream: Process) -> bool:
        """Whether a stream is from an instance of this node's identity."""
        origin = self.reader.origin_of(stream)
        return origin is not None and self._driver.streams.has_local_identity(origin)

    def _demand(self, stream: Process, span: Range) -> Demand:
        if self._saved.corrupt_names and stream in self.own and stream[1] != self._driver.epoch:
            # Any of these may be a job of the group whose record is lost.
            return Demand(is_needed=True, jobs=span[1] - span[0] + 1, is_known=True)
        if self._saved.has_corrupt_group_with_publishers and stream not in self.own:
            # So may the other rows that were there at startup.
            jobs = span[1] - span[0] + 1 if self.intake is None else 0
            return Demand(is_needed=True, jobs=jobs, is_known=False)
        jobs = 0
        letter_count = 0
        letter_names = []
        is_known = True
        for declared in self._declared_for(stream) if self._directory.declared else ():
            letters = size_of(declared.dead_lettered.inside(stream, [span]))
            letter_count = max(letter_count, letters)
            if letters:
                letter_names.append(declared.name)
            jobs = max(jobs, declared.count_jobs(stream, span) - letters)
            if declared.has_publishers and stream not in self.own:
                is_waiting = self.intake is not None and self.intake.waiting.inside(stream, [span])
                is_known &= declared.is_loaded and not is_waiting
            else:
                is_known &= declared.is_loaded and declared.seen.get(stream, _EMPTY).covers(*span)
        if jobs:
            return Demand(True, jobs, is_known)
        holders, count = self._holders(stream, span)
        if letter_count and (not count or holders.failure is not None):
            holders = Holders(failure=Failed.DECLARED_DEAD_LETTERED)
            count = letter_count
        elif letter_count:
            holders = holders._replace(other_names=holders.other_names.union(letter_names))
        return (
            Demand(True, 0, is_known, holders, count)
            if count
            else Demand(not is_known, 0, is_known)
        )

    def _holders(self, stream: Process, span: Range) -> tuple[Holders, int]:
        """Return who needs some messages that are not declared, and how many of them."""
        groups = []
        pending_count = 0
        failed_count = 0
        failed_names = set()
        failure = Failed.DEAD_LETTERED
        is_own = stream in self.own
        for group in self._directory.groups:
            ledger = group.ledger
            if (unfinished := ledger.unfinished(stream, span)) and (
                is_own or self.keeps(ledger, stream)
            ):
                groups.append(group)
                pending_count = max(pending_count, size_of(unfinished))
            if ledger.failed or ledger.unsettled:
                failed = ledger.failed.inside(stream, [span]) + ledger.unsettled.inside(
                    stream, [span]
                )
                failed_count = max(failed_count, size_of(failed))
                if failed:
                    failed_names.add(ledger.name)
                if ledger.dead_lettered.missing(stream, failed):
                    failure = Failed.OTHER
        if not groups:
            return Holders(other_names=frozenset(failed_names), failure=failure), failed_count
        holders = Holders.pending(groups, is_own=is_own)
        if failed_names:
            holders = holders._replace(other_names=holders.other_names | failed_names)
        return holders, max(pending_count, failed_count)

    def _on_evicted(self, stream: Process, span: Range) -> None:
        """Count the failed jobs of a row. A pending one is lost only once no replica has it."""
        directory = self._directory
        for group in directory.groups:
            self._count_dropped(group.ledger.name, group.ledger.clear_failed(stream, [span]))
        for declared in directory.declared.values():
            if evicted := declared.dead_lettered.inside(stream, [span]):
                declared.clear_failed(stream, evicted)
                self._count_dropped(declared.name, size_of(evicted))

    def _count_dropped(self, name: str, count: int) -> None:
        if count:
            self._directory.lost["dropped"] += count
            self._dropped_counts[name] += count

    def drop_unheld(self, ledger: Ledger, failed: SeqSets[Process]) -> None:
        """Count those of a ledger's failed jobs that cannot be listed, for lack of a row."""
        assert self.outbox is not None
        for stream, seqs in list(failed.items()):
            held = self.outbox.held(stream)
            absent = [part for each in seqs.ranges() for part in held.missing(*each)]
            self._count_dropped(ledger.name, ledger.clear_failed(stream, absent))

    def _on_corrupt(self, stream: Process, span: Range) -> None:
        for declared in self._directory.declared.values():
            if count := declared.count_jobs(stream, span):
                declared.forget(stream, [span])
                logger.error(
                    "the outbox has lost %d messages of group %r to corruption; check the disk",
                    count,
                    declared.name,
                    extra={"event": "store.corrupt"},
                )

    # --- new messages -----------------------------------------------------------------------------

    def on_queued(self, first: int, last: int) -> None:
        """Note declared work that the publisher has numbered, and may have bundled already."""
        if self._last_bundled != (self._driver.publisher.epoch, last):
            self.unbundled_count += last - first + 1

    def _before_store(self, bundle: Bundle, origin: NodeId) -> None:
        """Write a new bundle to the outbox first, so that it is there once it counts as stored."""
        if origin == self._driver.node_id:
            self._on_bundled(bundle)
        elif self.intake is not None:
            self.intake.before_store(bundle, origin)
        self._put_if_on_topic(bundle, origin)

    def _on_bundled(self, bundle: Bundle) -> None:
        if (bundle.epoch, bundle.last) > self._last_bundled:
            self.unbundled_count = 0
            self._last_bundled = (bundle.epoch, bundle.last)

    def _put_if_on_topic(self, bundle: Bundle, origin: NodeId) -> None:
        assert self.outbox is not None
        stream = (bundle.origin, bundle.epoch)
        is_own = stream in self.own
        for declared in self._directory.declared.values() if is_own else ():
            if any(map(declared.topics.find, bundle.topics)):
                self.outbox.put(bundle, origin, is_own=True, jobs=bundle.count)
                return
        groups = [
            group
            for group in self._groups_on(bundle.topics)
            if self.keeps(ledger := group.ledger, stream)
            if ledger.declared is None
            or any(
                ledger.topics.find(each) and not self._needs_intake(ledger.declared, origin, each)
                for each in bundle.topics
            )
        ]
        if groups:
            holders = Holders.pending(groups, is_own=is_own)
            self.outbox.put(bundle, origin, is_own=is_own, holders=holders)
            self.on_outbox_changed()

    def _groups_on(self, topics: tuple[str, ...]) -> frozenset[OfferPlanner]:
        if (groups := self._groups_by_topics.get(topics)) is None:
            groups = self._groups_by_topics[topics] = frozenset(
                each for each in self._directory.groups if any(map(each.ledger.topics.find, topics))
            )
        return groups

    def on_groups_changed(self) -> None:
        """Note that ledgers may have been added or removed. Call this at least every second."""
        directory = self._directory
        self._groups_by_topics.clear()
        is_named = any(each.ledger.shape.is_named for each in directory.groups)
        self._follows_others = is_named or bool(directory.declared)

    def on_bundle(self, stored: StoredBundle) -> None:
        """Note a bundle that this node has published or received, and has stored."""
        bundle = stored.bundle
        stream = (bundle.origin, bundle.epoch)
        if not self._follows_others:
            if stream in self.own:
                self._on_own_bundle(stream, stored)
            return
        if stored.origin == self._driver.node_id:
            self._on_bundled(bundle)  # without a store, `_before_store` is not called
        outbox = self.outbox
        intake = self.intake
        if intake is not None:
            intake.on_gossip(stored)
        if (
            stream in self.own
            or (intake is not None and intake.takes(stream))
            or any(self.keeps(group.ledger, stream) for group in self._directory.groups)
        ):
            if outbox is not None and not outbox.held(stream).covers(bundle.first, bundle.last):
                self._put_if_on_topic(bundle, stored.origin)  # a ledger may be newer than the write
            self._note_if_received(stored)
            self._note_arrival(bundle)
        self.arrived.wake()

    def _on_own_bundle(self, stream: Process, stored: StoredBundle) -> None:
        """The short path of `on_bundle`, for a publisher that is nothing else."""
        assert self.outbox is not None
        bundle = stored.bundle
        if groups := self._groups_on(bundle.topics):
            self.outbox.put(bundle, stored.origin, is_own=True, holders=Holders(groups))
            self.on_outbox_changed()
            self.reader.index(bundle, self._arrivals)
        else:
            self._arrivals[stream, None].add(bundle.first, bundle.last)
        if self._timer is None:
            self._flush_soon()

    def _note_if_received(self, stored: StoredBundle) -> None:
        bundle = stored.bundle
        stream = (bundle.origin, bundle.epoch)
        if stored.hop and stream in self.own:
            for declared in self._directory.declared.values():
                unseen = declared.seen.missing(stream, [(bundle.first, bundle.last)])
                declared.received.add(stream, unseen)

    def _note_declarations(self, bundle: Bundle) -> None:
        """Tell the ledgers which jobs in another publisher's bundle are declared there."""
        stream = (bundle.origin, bundle.epoch)
        if stream in self.own or not (declarations := wire.declarations_of(bundle)):
            return
        index: TopicIndex = SeqSets()
        self.reader.index(bundle, index)
        for ledger in (each.ledger for each in self._directory.groups):
            indexes = declared_topics(declarations, ledger.name, ledger.identity)
            for topic in (each for i, each in enumerate(bundle.topics) if i in indexes):
                if self.keeps(ledger, stream) and ledger.topics.find(topic):
                    jobs = ledger.done.missing(stream, index[stream, topic].ranges())
                    ledger.declared_by_publisher.add(stream, jobs)

    def _note_arrival(self, bundle: Bundle) -> None:
        self._note_declarations(bundle)
        self.reader.index(bundle, self._arrivals)
        if self._timer is None:
            self._flush_soon()

    def _flush_soon(self) -> None:
        self._timer = asyncio.get_running_loop().call_later(POLL_INTERVAL_S, self.flush)

    async def add_fetched(
        self, declared: DeclaredGroup, page: Sequence[StoredBundle], *, needs_room: bool
    ) -> None:
        """Add another keeper's jobs, whatever `publishers` says here, and wait for the disk."""
        assert self.intake is not None
        assert self.outbox is not None
        for bundle in self.intake.add_fetched(declared, page, needs_room=needs_room):
            self._note_arrival(bundle)
        await self.outbox.when_saved()
        self.flush()

    def flush(self) -> None:
        """Add the new messages to the ledgers. In batches, many ledgers cost little."""
        admitted = {} if self.intake is None else self.intake.take()
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        elif not admitted:
            return
        arrivals = self._arrivals
        self._arrivals = SeqSets()
        for declared in self._directory.declared.values():
            if declared.has_publishers:
                declared.add(self._without_intake(declared, arrivals))
                declared.add(admitted.get(declared.name, SeqSets()))
            else:
                declared.add(_select(arrivals, self.own.__contains__))
        for group in self._directory.groups:
            was_idle = not group.ledger.pending.awake
            self._add(group, arrivals)
            if group.ledger.declared is not None and group.ledger.name in admitted:
                self._add(group, admitted[group.ledger.name])
            if was_idle and group.ledger.pending.awake:
                group.pace.on_progress(time.monotonic())
                self._wake(group)
        if len(self.reader.unread) >= self._read_at_count:
            self._update_delays()

    def update_times(self) -> None:
        """Like `flush`, but also find out which jobs sleep now."""
        self.flush()
        self._update_delays()

    def _update_delays(self) -> None:
        assert self.intake is not None
        self._delays.update(self.intake.waiting)
        self._read_at_count = len(self.reader.unread) + MAX_UNREAD_BUNDLES

    def _add(self, group: OfferPlanner, index: TopicIndex, origin: NodeId | None = None) -> None:
        """`origin` is that of the only stream. A departed publisher is known by its bundles."""
        index = _select(index, lambda stream: self.keeps(group.ledger, stream))
        declared = group.ledger.declared
        if declared is None or not declared.has_publishers:
            group.add(index)
            return
        admitted: TopicIndex = SeqSets()
        for (stream, topic), seqs in index.items():
            ranges = seqs.ranges()
            if self._needs_intake(declared, origin or self.reader.origin_of(stream), topic):
                ranges = declared.seen.inside(stream, ranges)
            admitted.add((stream, topic), ranges)
        group.add(admitted, is_adopted=True)  # another keeper can have finished them already

    def _without_intake(self, declared: DeclaredGroup, index: TopicIndex) -> TopicIndex:
        assert self.intake is not None
        return self.intake.exempt(declared, index)

    def _needs_intake(
        self, declared: DeclaredGroup | None, origin: NodeId | None, topic: str | None
    ) -> bool:
        """Whether a group's ledgers keep these messages only as its admitted jobs."""
        local_id = self._driver.node_id
        return declared is not None and declared.takes(origin, local_id) and declared.is_job(topic)

    # --- retained messages ------------------------------------------------------------------------

    def _unloaded(self) -> tuple[list[DeclaredGroup], list[OfferPlanner]]:
        declared = [each for each in self._directory.declared.values() if not each.is_loaded]
        return declared, [each for each in self._directory.groups if not each.ledger.is_loaded]

    @property
    def is_loaded(self) -> bool:
        """Whether `load` has nothing to do."""
        return not any(self._unloaded())

    async def load(self) -> None:
        """Add the retained messages to the new ledgers. Call this until `is_loaded`."""
        if not self._has_searched:
            await self.own.search(self.reader)
            self._has_searched = True
        declared, groups = self._unloaded()
        # If a ledger changes meanwhile, the scan may have skipped messages that it now needs.
        basis = {each: (each.ledger.shape.is_named, each.ledger.declared) for each in groups}
        for stream in self.reader.streams():
            owners = [each for each in declared if each in self._declared_for(stream)]
            planners = [each for each in groups if self.keeps(each.ledger, stream)]
            for unknown in self._unknown(stream, owners, planners) if owners or planners else ():
                async for bundles in self.reader.scan(stream, unknown):
                    self._load_bundles(stream, bundles, owners, planners)
                    self.update_times()
                await asyncio.sleep(0)
        for each in declared:
            each.finish_loading()
        for group in groups:
            ledger = group.ledger
            was_named, was_declared = basis[group]
            if ledger.shape.is_named <= was_named and ledger.declared in (was_declared, None):
                ledger.finish_loading(self._driver.epoch)
                group.pace.on_progress(time.monotonic())
                group.restart()
                self._wake(group)
        if declared and self.outbox is not None:
            self.outbox.touch_all()

    def _unknown(
        self, stream: Process, owners: Sequence[DeclaredGroup], planners: Sequence[OfferPlanner]
    ) -> Iterator[Intervals]:
        """Yield the retained messages whose topic one of these must know, a window at a time."""
        retained = self.reader.retained(stream)
        first = 1
        while True:
            sources = (retained, self.outbox.held(stream) if self.outbox else _EMPTY)
            highest = max(each.highest for each in sources)
            if first > highest:
                return
            known = [each.ledger.done.get(stream, _EMPTY) for each in planners]
            for each in owners:
                known.append(
                    each.seen.get(stream, _EMPTY) if each.earlier_topics is None else _EMPTY
                )
            declared = {*owners, *filter(None, (each.ledger.declared for each in planners))}
            owed = [each.pending.get(stream, _EMPTY) for each in declared]
            # The retention of a failed job depends on the time in its header.
            owed += [each.ledger.failed.get(stream, _EMPTY) for each in planners]
            sets = (*sources, *known, *owed)
            last = min(highest, *(each.cutoff(first, WINDOW_RANGES) for each in sets))
            spans = [span for each in sources for span in each.within(first, last)]
            unknown = [part for each in known for span in spans for part in each.missing(*span)]
            unknown += [span for each in owed for span in each.within(first, last)]
            yield Intervals.of(sorted(unknown))
            first = last + 1

    def _load_bundles(
        self,
        stream: Process,
        bundles: Sequence[StoredBundle],
        owners: Sequence[DeclaredGroup],
        planners: Sequence[OfferPlanner],
    ) -> None:
        self.flush()  # otherwise a ledger could learn of a job before its declared group
        outbox = self.outbox
        held = outbox.held(stream) if outbox else _EMPTY
        # Only the outbox keeps jobs for longer.
        cutoff_ms = 1000 * (time.time() - MAX_BACKLOG_AGE_S)
        bundles = [
            each
            for each in bundles
            if each.bundle.signed_at > cutoff_ms or held.covers(each.first, each.last)
            # The store may have evicted the beginning of a large message.
            if not each.bundle.is_chunk
            or self.reader.has(stream, (each.bundle.chunk_range[0],) * 2)
            if not (outbox and outbox.adopted.covers(stream, each.first))
        ]
        index = self._index(bundles)
        for declared in owners:
            declared.restore_closed(index)
        if self.intake is not None:
            self.intake.add_retained(stream, bundles, owners)
            self.flush()
        for stored in bundles:
            self._note_declarations(stored.bundle)
            self._note_if_received(stored)
        for declared in owners:
            selected = self._without_intake(declared, index) if declared.has_publishers else index
            declared.add(selected, is_loading=True)
        origin = bundles[0].origin if bundles else None
        for group in planners:
            ledger = group.ledger
            if ledger.declared is None:
                earlier = [each for each in bundles if each.bundle.signed_at < ledger.begins_at]
                ledger.skip_earlier(self._index(earlier))
            self._add(group, index, origin)
        for stored in bundles if outbox is not None else ():
            if not held.covers(stored.first, stored.last):
                self._copy(stream, stored)

    def _index(self, bundles: Sequence[StoredBundle]) -> TopicIndex:
        index: TopicIndex = SeqSets()
        for stored in bundles:
            self.reader.index(stored.bundle, index)
        return index

    def _copy(self, stream: Process, stored: StoredBundle) -> None:
        """Copy a retained bundle to the outbox if one of its messages is pending."""
        assert self.outbox is not None
        bundle = stored.bundle
        span = bundle.whole_range
        # A large message is not pending until it is complete.
        is_partial = bundle.is_chunk and not self.reader.has(stream, span)
        if self._is_pending(stream, span):
            self.outbox.put(bundle, stored.origin, is_own=stream in self.own)
            self.outbox.touched[stream].add(*span)
        elif is_partial and stream[1] == self._driver.epoch:
            self._put_if_on_topic(bundle, stored.origin)

    def _is_pending(self, stream: Process, span: Range) -> bool:
        directory = self._directory
        return any(
            each.ledger.pending.get(stream, _EMPTY).overlaps(*span) for each in directory.groups
        ) or any(each.count_jobs(stream, span) for each in directory.declared.values())

    # --- periodic work ----------------------------------------------------------------------------

    def remove_unkept(self, reason: str | None = None) -> None:
        """Remove the pending messages that this node cannot speak for. `reason` counts them."""
        for group in self._directory.groups:
            ledger = group.ledger
            for stream in [each for each in ledger.pending if not self.keeps(ledger, each)]:
                ledger.give_up(stream, ledger.pending[stream].ranges(), reason)

    def update_outbox(self) -> None:
        """Tell the outbox what has changed in the ledgers."""
        directory = self._directory
        declared = directory.declared.values()
        outbox = self.outbox
        for touched in (
            *(each.touched for each in declared),
            *(each.ledger.touched for each in directory.groups),
        ):
            if touched and outbox is not None:
                outbox.touched.merge((stream, seqs.ranges()) for stream, seqs in touched.items())
            touched.clear()
        if outbox is not None:
            outbox.may_evict = all(each.is_loaded for each in declared) and not self.is_retrying
            outbox.may_expire = outbox.may_expire or self.is_loaded
            outbox.advance()
            self.on_outbox_changed()

    def tick(self) -> None:
        """Apply the outbox's limits, and admit the jobs that have become complete."""
        self.remove_unkept()  # no loss: the group no longer names this node
        self.update_outbox()
        while self._dropped_counts:
            logger.warning(
                "group %r has lost %d failed jobs, which have expired or were evicted",
                *self._dropped_counts.popitem(),
                extra={"event": "group.forgotten"},
            )
        now = time.monotonic()
        self.expected = {stream: until for stream, until in self.expected.items() if until > now}
        if (outbox := self.outbox) is None:
            return
        outbox.trim(self.reader.retained, self._is_pending)
        outbox.keys.refresh()
        assert self.intake is not None
        self.intake.tick(now)

    def trim(self) -> None:
        """Forget what is known of messages that are gone."""
        reader = self.reader
        outbox = self.outbox
        assert outbox is not None
        reader.trim()
        for declared in self._directory.declared.values():
            declared.trim(
                lambda at: bool(outbox.held(at) or reader.retained(at)) or at in self.expected
            )
            open_streams = [*declared.pending, *declared.failed] if declared.retried else ()
            if declared.is_loaded and not any(map(self.is_from_keeper, open_streams)):
                declared.forget_retried()
        for group in self._directory.groups:
            for stream in [key for key, seqs in group.ledger.done.items() if seqs]:
                if stream not in self.expected:
                    group.ledger.compact(stream, (reader.retained(stream), outbox.held(stream)))
            self._forget_unretained(group.ledger.skipped)
        self._forget_unretained(self._directory.host.taken)

    def _forget_unretained(self, sets: SeqSets[Process]) -> None:
        assert self.outbox is not None
        for stream, seqs in list(sets.items()):
            retained = (self.reader.retained(stream), self.outbox.held(stream))
            gone = unretained(seqs, retained, len(seqs)) if any(retained) else seqs.ranges()
            sets.remove(stream, gone)

    def close(self) -> None:
        """Stop the timers."""
        self.flush()
        if self.outbox is not None:
            self.outbox.close()


def _select(index: TopicIndex, is_wanted: Callable[[Process], bool]) -> TopicIndex:
    selected: TopicIndex = SeqSets()
    selected.update((key, seqs) for key, seqs in index.items() if is_wanted(key[0]))
    return selected
