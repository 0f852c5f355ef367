"""Gives a restarted node's subscriptions what is owed to them, and reports what they cannot get.

Two kinds of messages go only to some subscriptions:

- A backlog (stopping.py) goes to the subscriber that left it. It comes from the node's store, or
  else from its peers.
- The messages of an outage longer than `message_cache_ttl` go to the subscribers that were
  registered before the start, and to the groups that have had no other replica. An iterator starts
  with new messages then, as on a new node.

proto/broadcast/join/refetch.py does the fetching.
"""

import logging
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import partial
from math import inf

import attrs

from plumtree_quic.api.failures import Failures
from plumtree_quic.api.subscribe import SubscribeOptions
from plumtree_quic.intervals import Intervals
from plumtree_quic.messages.absences import (
    Absence,
    Backlog,
    SavedBacklog,
    SavedBacklogs,
    Unread,
    digest_of,
)
from plumtree_quic.messages.signed import Range
from plumtree_quic.pubsub.delivery import Delivery
from plumtree_quic.pubsub.subscription import AnySubscription
from plumtree_quic.resume.readers import Ranges, Reader, Readers, Refetched, Reread
from plumtree_quic.runtime.feature import Feature, Tick
from plumtree_quic.store.contract import StreamKey

logger = logging.getLogger("plumtree_quic")

# How long a backlog waits for its iterator or client to subscribe again. Not tuned.
CLAIM_TIMEOUT_S = 30.0
# How long a restarted node may take to link to a former neighbor, which has its backlogs.
ABSENCE_WAIT_S = 3.0


def _to_ranges(entries: Iterable[Unread]) -> dict[StreamKey, Intervals]:
    ranges: dict[StreamKey, Intervals] = {}
    for each in entries:
        if each.first <= each.last:
            ranges.setdefault(each.stream, Intervals()).add(each.first, each.last)
    return ranges


def _overlap(seqs: Intervals | None, ranges: Sequence[Range]) -> list[Range]:
    return [part for span in ranges for part in seqs.within(*span)] if seqs else []


@attrs.define(eq=False, repr=False)
class Resumption(Feature):
    """The `Successor` of one running node.

    Args:
        is_name_stable: whether the node's name identifies one service across a long outage.
        bookmark: the store offset at which the subscribers resume, if the last stop saved one.

    Attributes:
        saved: the backlogs from the store, if it has any.
        unclaimed: the backlogs that wait for their subscription.
        outage: the messages that were published while the node was stopped, if it wants them.
        on_lost: called with those that no peer has.
        before_close: called with each iterator or client subscription that is being closed.
    """

    _delivery: Delivery
    _failures: Failures
    _cache_ttl_s: float
    _is_name_stable: bool
    _bookmark: int | None
    saved: SavedBacklogs | None
    readers: Readers = attrs.field(factory=Readers, init=False)
    unclaimed: list[Backlog] = attrs.field(factory=list, init=False)
    outage: Ranges = attrs.field(factory=dict, init=False)
    on_lost: Callable[[StreamKey, Sequence[Range]], None] = attrs.field(
        default=lambda *_: None, init=False
    )
    before_close: Callable[[AnySubscription, bool], None] | None = attrs.field(
        default=None, init=False
    )
    _serves_clients: bool = attrs.field(default=False, init=False)
    _absence: Absence | None = attrs.field(default=None, init=False)
    _is_long: bool = attrs.field(default=False, init=False)
    _reserved: Ranges = attrs.field(factory=dict, init=False)
    # Each backlog's messages that would have to be reported if they were lost.
    _unreported: dict[Backlog, int] = attrs.field(factory=dict, init=False)
    _claim_deadline: float = attrs.field(default=inf, init=False)
    _expects_absence_until: float = attrs.field(default=-inf, init=False)
    # Whether a subscription without `on_gap` has been opened, by whether it was registered.
    _has_strict: dict[bool, bool] = attrs.field(factory=dict, init=False)

    def __attrs_post_init__(self) -> None:
        self._delivery.streams.set_successor(self)
        if self.saved is not None:
            self._inherit([each.backlog for each in self.saved.backlogs])

    def _inherit(self, backlogs: Sequence[Backlog]) -> None:
        self.unclaimed = list(backlogs)
        self._unreported = {each: each.message_count for each in backlogs}
        self._claim_deadline = time.monotonic() + CLAIM_TIMEOUT_S

    # --- subscriptions ----------------------------------------------------------------------------

    @property
    def first_position(self) -> tuple[int, float]:
        """The store offset and the time at which the subscribers of this run began."""
        return self._bookmark or self._delivery.startup_offset, self._delivery.started_at

    def subscribe(
        self, options: SubscribeOptions, *, is_registered: bool = False, from_start: bool = False
    ) -> AnySubscription:
        """Open a subscription (see `Node.subscribe`) where it stopped in the last shutdown.

        Args:
            is_registered: whether it belongs to a subscriber that was registered before the start.
            from_start: whether it was open on the previous process, even if it left no backlog.
        """
        delivery = self._delivery
        reader = self.readers.describe(options, is_registered=is_registered)
        backlog = self._find_backlog(reader)
        from_start = (from_start or backlog is not None) and not options.name
        offset = None
        if (entry := self.saved_entry(backlog)) is not None:
            offset = entry.start
        elif is_registered and not options.reads_from_store:
            offset = self._bookmark if self.saved is None else self.saved.offset
        elif from_start and options.reads_from_store:
            offset = delivery.startup_offset
        if offset is not None:
            options = attrs.evolve(options, reads_from_store=True, when_full="wait")
        must_replay = from_start and offset is None
        if must_replay and options.uid is None:
            # The replay comes all at once, which says nothing about the reader's speed.
            count, size = delivery.startup_log.totals()
            options = attrs.evolve(
                options, buffer=options.buffer + count, buffer_bytes=options.buffer_bytes + size
            )
        on_opened = partial(self._on_opened, reader=reader)
        subscription = delivery.open(options, offset, on_opened, is_replayed=must_replay)
        if options.subscriber is None:
            subscription.before_close = self.before_close
        if must_replay:
            delivery.replay_startup(subscription, options)
        return subscription

    def _find_backlog(self, reader: Reader) -> Backlog | None:
        """Return the backlog that waits for a reader, if any."""
        return next((each for each in self.unclaimed if self.readers.is_heir(reader, each)), None)

    def saved_entry(self, backlog: Backlog | None) -> SavedBacklog | None:
        """Return where a backlog is in the store, or None if it comes from the peers."""
        entries = () if self.saved is None else self.saved.backlogs
        return next((each for each in entries if each.backlog is backlog), None)

    def _on_opened(self, subscription: AnySubscription, reader: Reader) -> None:
        """Give a new subscription its backlog, and keep the others' messages from it."""
        self.readers.add(subscription, reader)
        if not (reader.is_group or reader.is_builtin or reader.reloads_after_gaps):
            self._has_strict[reader.is_registered] = True
        self._claim(reader)
        self._restrict(subscription, reader)

    def _claim(self, reader: Reader) -> None:
        reader.backlog = self._find_backlog(reader)
        if reader.backlog is not None:
            self.unclaimed.remove(reader.backlog)

    def _restrict(self, subscription: AnySubscription, reader: Reader) -> None:
        unread = () if reader.backlog is None else reader.backlog.unread
        if (entry := self.saved_entry(reader.backlog)) is not None:
            subscription.restriction = Reread(entry.start, entry.end, _to_ranges(unread))
        elif self._reserved and not reader.has_own_position:
            assert self._absence is not None
            missed = self._absence.positions if self._gets_outage(reader) else ()
            subscription.restriction = Refetched(self._reserved, _to_ranges([*unread, *missed]))
        else:
            subscription.restriction = None

    def _gets_outage(self, reader: Reader) -> bool:
        if not self._is_long:
            return True
        if not (self._is_name_stable and reader.is_registered) or reader.is_builtin:
            return False
        subscriber = reader.options.subscriber
        assert subscriber is not None
        return not reader.is_group or self.is_last_replica(subscriber.name)

    def expect_clients(self) -> None:
        """Record the first deliveries for clients that resume. Call this before any arrives."""
        self._serves_clients = True
        self._update_startup_log()

    def _expects_late_reader(self) -> bool:
        """Whether a subscription that has yet to open may get a backlog from the peers."""
        is_waiting = bool(self.unclaimed) and self.saved is None
        return is_waiting or time.monotonic() < self._expects_absence_until

    def _update_startup_log(self) -> None:
        """Record deliveries only while a subscription may yet resume."""
        log = self._delivery.startup_log
        if self._serves_clients or self._expects_late_reader():
            if not log.counts_misses:
                self._delivery.open_startup_log()
            log.expire()
        else:
            log.close()

    def due_ticks(self) -> Iterator[Tick]:
        """Stop waiting for the subscriptions that have not returned in time."""
        if self.unclaimed and time.monotonic() >= self._claim_deadline:
            yield self._abandon_unclaimed
        if self._delivery.startup_log.counts_misses or self._expects_late_reader():
            yield self._update_startup_log

    # --- `Successor` ------------------------------------------------------------------------------

    def on_restarted(self) -> None:
        """See `Successor`."""
        self._expects_absence_until = time.monotonic() + ABSENCE_WAIT_S
        self._update_startup_log()

    def on_returned(self, absence: Absence) -> Ranges:
        """See `Successor`."""
        self._absence = absence
        self._is_long = absence.age_ms >= 1000 * self._cache_ttl_s
        readers = [(each, reader) for each, reader in self.readers if each.is_open]
        is_wanted = (
            not self._is_long
            or (self._delivery.has_on_deliver and self._is_name_stable)
            or any(self._gets_outage(reader) for _, reader in readers)
        )
        missed = absence.positions if is_wanted else ()
        self.outage = _to_ranges(missed)
        self._inherit(absence.backlogs)
        for _, reader in readers:
            reader.backlog = None
            if self._gets_outage(reader):
                self._claim(reader)
        if self._is_long:
            self._abandon_unclaimed()
        unread = [each for backlog in self._unreported for each in backlog.unread]
        wanted = _to_ranges([*missed, *unread])
        self._reserved = _to_ranges([*missed, *unread])
        for each in () if self._is_long else missed:
            if each.stream in self._reserved:
                self._reserved[each.stream].remove(each.first, wanted[each.stream].highest)
        self._reserved = {key: seqs for key, seqs in self._reserved.items() if seqs}
        for subscription, reader in readers:
            self._restrict(subscription, reader)
        restriction = Refetched(self._reserved, self.outage) if self._reserved else None
        self._delivery.delegate_restriction = restriction
        if absence.is_exact:
            self._expects_absence_until = -inf
        self._update_startup_log()
        return wanted

    def on_recovered(self, absence: Absence) -> None:
        """See `Successor`."""
        self._absence = absence
        self.outage = _to_ranges(absence.positions)

    def on_unavailable(self, stream: StreamKey, ranges: Sequence[Range]) -> int:
        """See `Successor`."""
        for backlog in self._unreported:
            lost = _overlap(_to_ranges(backlog.unread).get(stream), ranges)
            self._abandon(backlog, Intervals.of(lost).size, "no peer has them anymore")
        if missed := _overlap(self.outage.get(stream), ranges):
            self.on_lost(stream, missed)
        return Intervals.of(missed).size

    # --- losses -----------------------------------------------------------------------------------

    def is_outage(self, stream: StreamKey, gaps: Sequence[Range]) -> bool:
        """Whether these gaps all stem from the time in which the node was stopped."""
        seqs = self.outage.get(stream)
        return seqs is not None and all(seqs.covers(last, last) for _, last in gaps)

    def is_outage_needed(self) -> bool:
        """Whether the delegate or a subscription relies on getting every message of the outage."""
        has_late_reader = self._has_strict.get(False, False) and not self._is_long
        has_subscriber = self._has_strict.get(True, False)
        return self._delivery.has_on_deliver or has_subscriber or has_late_reader

    def is_last_replica(self, group_handler: str) -> bool:
        """Whether a group has had no other replica since this node stopped."""
        return self._absence is not None and digest_of(group_handler) in self._absence.groups

    def unreported(self, backlog: Backlog) -> int:
        """Return how many of a backlog's messages have not been reported as lost."""
        return self._unreported.get(backlog, 0)

    def _abandon_unclaimed(self) -> None:
        for backlog in self.unclaimed:
            self._abandon(backlog, backlog.message_count, "its subscriber has not returned in time")
            self._unreported.pop(backlog, None)
        self.unclaimed = []

    def _abandon(self, backlog: Backlog, count: int, reason: str) -> None:
        if count := min(count, self.unreported(backlog)):
            self._unreported[backlog] -= count
            self._failures.messages_abandoned += count
            logger.warning(
                "up to %d messages of a backlog from before the restart are lost: %s",
                count,
                reason,
                extra={"event": "subscriber.unfinished"},
            )
