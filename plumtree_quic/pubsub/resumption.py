"""Gives a restarted node's subscriptions what is owed to them, and reports what they cannot get.

Two kinds of messages go only to some subscriptions:

- A backlog (handover.py) goes to the subscriber that left it. It comes from the node's store, or
  else from its peers.
- The messages of an outage longer than `message_cache_ttl` go to the subscribers that were
  registered before the start, and to the groups that have had no other replica. An iterator starts
  with new messages then, as on a new node.

proto/broadcast/join/refetch.py does the fetching.
"""

import logging
import time
from collections.abc import Callable, Iterable, Sequence
from math import inf

import attrs

from plumtree_quic.api.failures import Failures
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
from plumtree_quic.pubsub.readers import Ranges, Reader, Readers, Refetched, Reread
from plumtree_quic.pubsub.subscription import AnySubscription
from plumtree_quic.store.contract import StoredBundle, StreamKey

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
class Resumption:
    """The `Successor` of one running node.

    Args:
        is_name_stable: whether the node's name identifies one service across a long outage.

    Attributes:
        saved: the backlogs from the store, if it has any.
        unclaimed: the backlogs that wait for their subscription.
        outage: the messages that were published while the node was stopped, if it wants them.
        on_lost: called with those that no peer has.
        on_change: called when `expects_late_reader` may have changed.
    """

    _failures: Failures
    _cache_ttl_s: float
    _is_name_stable: bool
    _has_on_deliver: bool
    saved: SavedBacklogs | None
    readers: Readers = attrs.field(factory=Readers, init=False)
    unclaimed: list[Backlog] = attrs.field(factory=list, init=False)
    outage: Ranges = attrs.field(factory=dict, init=False)
    on_lost: Callable[[StreamKey, Sequence[Range]], None] = attrs.field(
        default=lambda *_: None, init=False
    )
    on_change: Callable[[], None] = attrs.field(default=lambda: None, init=False)
    _absence: Absence | None = attrs.field(default=None, init=False)
    _is_long: bool = attrs.field(default=False, init=False)
    _reserved: Ranges = attrs.field(factory=dict, init=False)
    # Each backlog's messages that would have to be reported if they were lost.
    _unreported: dict[Backlog, int] = attrs.field(factory=dict, init=False)
    _claim_deadline: float = attrs.field(default=inf, init=False)
    _expects_absence_until: float = attrs.field(default=-inf, init=False)
    _delegate: Refetched | None = attrs.field(default=None, init=False)
    # Whether a subscription without `on_gap` has been opened, by whether it was registered.
    _has_strict: dict[bool, bool] = attrs.field(factory=dict, init=False)

    def __attrs_post_init__(self) -> None:
        if self.saved is not None:
            self._inherit([each.backlog for each in self.saved.backlogs])

    def _inherit(self, backlogs: Sequence[Backlog]) -> None:
        self.unclaimed = list(backlogs)
        self._unreported = {each: each.message_count for each in backlogs}
        self._claim_deadline = time.monotonic() + CLAIM_TIMEOUT_S

    # --- subscriptions ----------------------------------------------------------------------------

    def find_backlog(self, reader: Reader) -> Backlog | None:
        """Return the backlog that waits for a reader, if any."""
        return next((each for each in self.unclaimed if self.readers.is_heir(reader, each)), None)

    def saved_entry(self, backlog: Backlog | None) -> SavedBacklog | None:
        """Return where a backlog is in the store, or None if it comes from the peers."""
        entries = () if self.saved is None else self.saved.backlogs
        return next((each for each in entries if each.backlog is backlog), None)

    def on_opened(self, subscription: AnySubscription, reader: Reader) -> None:
        """Give a new subscription its backlog, and keep the others' messages from it."""
        self.readers.add(subscription, reader)
        if not (reader.is_group or reader.is_builtin or reader.reloads_after_gaps):
            self._has_strict[reader.is_registered] = True
        self._claim(reader)
        self._restrict(subscription, reader)

    def _claim(self, reader: Reader) -> None:
        reader.backlog = self.find_backlog(reader)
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

    def expects_late_reader(self) -> bool:
        """Whether a subscription that has yet to open may get a backlog from the peers."""
        is_waiting = bool(self.unclaimed) and self.saved is None
        return is_waiting or time.monotonic() < self._expects_absence_until

    def is_for_delegate(self, stored: StoredBundle) -> bool:
        """Whether `Delegate.on_deliver` gets a bundle's messages."""
        return self._delegate is None or not self._delegate.excludes(stored)

    # --- `Successor` ------------------------------------------------------------------------------

    def on_restarted(self) -> None:
        """See `Successor`."""
        self._expects_absence_until = time.monotonic() + ABSENCE_WAIT_S
        self.on_change()

    def on_returned(self, absence: Absence) -> Ranges:
        """See `Successor`."""
        self._absence = absence
        self._is_long = absence.age_ms >= 1000 * self._cache_ttl_s
        readers = [(each, reader) for each, reader in self.readers if each.is_open]
        is_wanted = (
            not self._is_long
            or (self._has_on_deliver and self._is_name_stable)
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
        self._delegate = Refetched(self._reserved, self.outage) if self._reserved else None
        if absence.is_exact:
            self._expects_absence_until = -inf
        self.on_change()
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
        return self._has_on_deliver or self._has_strict.get(True, False) or has_late_reader

    def is_last_replica(self, group_handler: str) -> bool:
        """Whether a group has had no other replica since this node stopped."""
        return self._absence is not None and digest_of(group_handler) in self._absence.groups

    def unreported(self, backlog: Backlog) -> int:
        """Return how many of a backlog's messages have not been reported as lost."""
        return self._unreported.get(backlog, 0)

    def expire_backlogs(self) -> None:
        """Report the backlogs that no subscription has claimed in time. Call this periodically."""
        if self.unclaimed and time.monotonic() >= self._claim_deadline:
            self._abandon_unclaimed()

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
