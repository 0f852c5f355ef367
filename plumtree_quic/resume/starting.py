"""Gives a restarted node's subscriptions what is owed to them, and reports what they cannot get.

Two kinds of messages go only to some subscriptions:

- A backlog (stopping.py) goes to the subscriber that left it. It comes from the node's store, or
  else from its peers.
- The messages of an outage longer than `message_cache_ttl` go to the subscribers that were
  registered before the start, and to the groups that have had no other replica. An iterator starts
  with new messages then, as on a new node.

An instance that starts under a new name while its whole identity is down is an heir. Its registered
subscribers get both kinds from the instance that stopped last, if that had their topics.

proto/broadcast/join/refetch.py does the fetching.
"""

import logging
import time
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from math import inf

import attrs

from plumtree_quic.api.failures import Failures
from plumtree_quic.api.subscribe import SubscribeOptions
from plumtree_quic.intervals import Intervals, to_ranges
from plumtree_quic.messages.absences import (
    Absence,
    Backlog,
    Purpose,
    SavedBacklog,
    SavedBacklogs,
    Unread,
    digest_of,
)
from plumtree_quic.messages.signed import Range
from plumtree_quic.pubsub.delivery import Delivery
from plumtree_quic.pubsub.subscription import AnySubscription
from plumtree_quic.resume.readers import (
    DELEGATE,
    Ranges,
    Reader,
    Readers,
    Refetched,
    Reread,
    entries_of,
    topics_of,
)
from plumtree_quic.runtime.feature import Feature, Tick
from plumtree_quic.store.contract import StreamKey

logger = logging.getLogger("plumtree_quic")

# How long a backlog waits for its iterator or client to subscribe again. Not tuned.
CLAIM_TIMEOUT_S = 30.0
# How long a restarted node may take to link to a former neighbor, which has its backlogs.
ABSENCE_WAIT_S = 3.0


def _overlap(seqs: Intervals | None, ranges: Sequence[Range]) -> list[Range]:
    return [part for span in ranges for part in seqs.within(*span)] if seqs else []


def _can_inherit(reader: Reader, absence: Absence) -> bool:
    # Beyond a mesh, the first neighbor may have only an estimate, which names no topics.
    is_estimate = absence.purpose is Purpose.OFFER and not absence.is_exact
    has_topics = is_estimate or set(absence.topics).issuperset(topics_of([reader]))
    return reader.is_owed_outage and has_topics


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
        reserved: the messages from the peers that go only to some subscriptions.
        seen_by_delegate: those of the outage that an earlier process has passed to `on_deliver`.
        on_lost: called with the messages that no peer has.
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
    reserved: Ranges = attrs.field(factory=dict, init=False)
    # The messages of the backlogs that precede the previous process's position.
    _earlier: Ranges = attrs.field(factory=dict, init=False)
    seen_by_delegate: Ranges = attrs.field(factory=dict, init=False)
    # Each backlog's messages that would have to be reported if they were lost.
    _unreported: dict[Backlog, int] = attrs.field(factory=dict, init=False)
    _unavailable: dict[StreamKey, Intervals] = attrs.field(factory=dict, init=False)
    _claim_deadline: float = attrs.field(default=inf, init=False)
    _expects_absence_until: float = attrs.field(default=-inf, init=False)
    # Whether a subscription without `on_gap` has been opened, by whether it was registered.
    _has_strict: dict[bool, bool] = attrs.field(factory=dict, init=False)

    def __attrs_post_init__(self) -> None:
        self._delivery.restarts.set_successor(self)
        if self.saved is not None:
            backlogs = (each.backlog for each in self.saved.backlogs)
            self._inherit([each for each in backlogs if not self.is_expired(each)])

    def is_expired(self, backlog: Backlog) -> bool:
        """Whether a closed iterator has left a backlog more than `message_cache_ttl` ago."""
        return 0 < backlog.left_ms < 1000 * (time.time() - self._cache_ttl_s)

    def _inherit(self, backlogs: Sequence[Backlog]) -> None:
        self.unclaimed = list(backlogs)
        self._unreported = {each: each.message_count for each in backlogs}
        self._claim_deadline = time.monotonic() + CLAIM_TIMEOUT_S

    # --- subscriptions ----------------------------------------------------------------------------

    @property
    def first_offset(self) -> int:
        """The store offset at which the subscribers of this run began."""
        return self._bookmark or self._delivery.startup_offset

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
        backlog = reader.backlog
        started = () if backlog is None else backlog.started
        redelivered = to_ranges(Unread(each.stream, each.seq, each.seq) for each in started)
        if (entry := self.saved_entry(backlog)) is not None:
            unread = to_ranges(entry.backlog.unread)
            subscription.restriction = Reread(unread, redelivered, entry.end)
        elif (self.reserved or backlog is not None) and not reader.has_own_position:
            claimed = self.owed(backlog, gets_outage=self._gets_outage(reader))
            received = to_ranges(() if backlog is None else backlog.received)
            for each in () if backlog is None else backlog.unread:
                received.get(each.stream, Intervals()).remove(each.first, each.last)
            subscription.restriction = Refetched(claimed, redelivered, self.reserved, received)
        else:
            subscription.restriction = None

    def owed(self, backlog: Backlog | None, *, gets_outage: bool = True) -> Ranges:
        """Return what a subscription with this backlog gets of the messages from the peers."""
        missed = to_ranges(self._absence.positions if self._absence and gets_outage else ())
        if backlog is None:
            return missed
        for each in backlog.received:
            missed.get(each.stream, Intervals()).remove(each.first, each.last)
        return to_ranges([*backlog.unread, *entries_of(missed)])

    def is_inherited(self, stream: StreamKey, seq: int) -> bool:
        """Whether a message precedes the previous process's position, so only a backlog has it."""
        return stream in self._earlier and seq <= self._earlier[stream].highest

    def _gets_outage(self, reader: Reader) -> bool:
        if not self._is_long:
            return True
        absence = self._absence
        assert absence is not None
        if absence.purpose is Purpose.OFFER or not self._is_name_stable:
            is_recent = absence.age_ms < 1000 * self._delivery.restarts.claim_window_s
            return is_recent and _can_inherit(reader, absence)
        if not reader.is_registered or reader.is_builtin:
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

    def may_inherit(self, absence: Absence) -> bool:
        """See `Successor`."""
        return any(_can_inherit(reader, absence) for _, reader in self.readers)

    def on_returned(self, absence: Absence) -> Ranges:
        """See `Successor`."""
        self._absence = absence
        is_heir = absence.purpose is Purpose.OFFER
        self._is_long = is_heir or absence.age_ms >= 1000 * self._cache_ttl_s
        readers = [(each, reader) for each, reader in self.readers if each.is_open]
        is_wanted = (
            not self._is_long
            or (self._delivery.has_on_deliver and self._is_name_stable)
            or any(self._gets_outage(reader) for _, reader in readers)
        )
        missed = absence.positions if is_wanted else ()
        self.outage = to_ranges(missed)
        self._inherit([each for each in absence.backlogs if each.name != DELEGATE])
        seen = (each.received for each in absence.backlogs if each.name == DELEGATE)
        self.seen_by_delegate = to_ranges(next(seen, ()))
        for _, reader in readers:
            reader.backlog = None
            if self._gets_outage(reader):
                self._claim(reader)
        if self._is_long:
            self._abandon_unclaimed()
        unread = [each for backlog in self._unreported for each in backlog.unread]
        wanted = to_ranges([*missed, *unread])
        earlier = to_ranges(unread)
        for each in (each for each in missed if each.stream in earlier):
            earlier[each.stream].remove(each.first, wanted[each.stream].highest)
        self._earlier = {key: seqs for key, seqs in earlier.items() if seqs}
        self.reserved = self._earlier
        if self._is_long:
            # Iterators get no backlog now, so they cannot tell what they have already received.
            received = (each for backlog in absence.backlogs for each in backlog.received)
            self.reserved = to_ranges([*missed, *unread, *received])
        for subscription, reader in readers:
            self._restrict(subscription, reader)
        restriction = Refetched(self.outage, {}, self.reserved, self.seen_by_delegate)
        self._delivery.delegate_restriction = (
            restriction if self.reserved or self.seen_by_delegate else None
        )
        if absence.is_exact:
            self._expects_absence_until = -inf
        self._update_startup_log()
        return wanted

    def on_recovered(self, absence: Absence) -> None:
        """See `Successor`."""
        self._absence = absence
        self.outage = to_ranges(absence.positions)

    def on_unavailable(self, stream: StreamKey, ranges: Sequence[Range]) -> int:
        """See `Successor`."""
        for backlog in self._unreported:
            lost = _overlap(to_ranges(backlog.unread).get(stream), ranges)
            self._abandon(backlog, Intervals.of(lost).size, "no peer has them anymore")
        # If an exact absence replaces an estimate, the node looks for the same messages again.
        counted = self._unavailable.setdefault(stream, Intervals())
        owed = _overlap(self.outage.get(stream), ranges)
        missed = [part for span in owed for part in counted.missing(*span)]
        for span in missed:
            counted.add(*span)
        seen = self.seen_by_delegate.get(stream) or Intervals()
        if repeated := _overlap(seen, missed):
            self.on_lost(stream, repeated)
        if unseen := [part for span in missed for part in seen.missing(*span)]:
            self.on_lost(stream, unseen)
        return Intervals.of(missed).size

    # --- losses -----------------------------------------------------------------------------------

    def is_outage(self, stream: StreamKey, gaps: Sequence[Range]) -> bool:
        """Whether these gaps all stem from the time in which the node was stopped."""
        seqs = self.outage.get(stream)
        return seqs is not None and all(seqs.covers(last, last) for _, last in gaps)

    def is_outage_needed(self, stream: StreamKey, gaps: Sequence[Range]) -> bool:
        """Whether the delegate or a subscription relies on getting these messages of the outage."""
        has_late_reader = self._has_strict.get(False, False) and not self._is_long
        has_subscriber = self._has_strict.get(True, False)
        seqs = self.seen_by_delegate.get(stream) or Intervals()
        is_seen = all(seqs.covers(*gap) for gap in gaps)
        return has_subscriber or has_late_reader or (self._delivery.has_on_deliver and not is_seen)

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
