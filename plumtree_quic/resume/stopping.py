"""Leaves a stopping node's position and backlogs to its next process, and reports what it cannot.

The node saves them in its store, and unless that is on disk, gives them to its neighbors.
starting.py is the other side.
"""

import asyncio
import logging
import time
from collections.abc import Iterator, Mapping, Sequence
from functools import partial
from math import inf

import attrs

from plumtree_quic.api.failures import Failures
from plumtree_quic.errors import WireError
from plumtree_quic.ids import NodeId
from plumtree_quic.intervals import Intervals, to_ranges
from plumtree_quic.messages.absences import (
    MAX_BACKLOG_RANGES,
    MAX_BACKLOGS,
    Backlog,
    SavedBacklog,
    SavedBacklogs,
    SubscriberName,
    Unread,
)
from plumtree_quic.pubsub.catchup import PAGE_BYTES
from plumtree_quic.pubsub.delivery import Delivery
from plumtree_quic.pubsub.subscribers import Subscribers
from plumtree_quic.resume.backlogs import Backlogs, Unfinished
from plumtree_quic.resume.bookmark import set_bookmark
from plumtree_quic.resume.position import Position
from plumtree_quic.resume.readers import DELEGATE, entries_of, topics_of
from plumtree_quic.resume.starting import Resumption
from plumtree_quic.resume.undelivered import Undelivered
from plumtree_quic.runtime.feature import Feature, Tick
from plumtree_quic.store.contract import MessageStore, Page, StreamKey
from plumtree_quic.wire.absences import decode_saved_backlogs, encode_saved_backlogs
from plumtree_quic.wire.values import MAX_ITEMS

logger = logging.getLogger("plumtree_quic")

_VALUE_NAME = "backlogs"
# Beyond this many gaps, a backlog's ranges are merged; see `Unfinished.ranges`.
MAX_BACKLOG_GAPS = 128


def pop_backlogs(values: dict[str, bytes]) -> SavedBacklogs | None:
    """Remove the saved backlogs from a store's outbox values, and return them."""
    if (data := values.pop(_VALUE_NAME, None)) is None:
        return None
    try:
        return decode_saved_backlogs(data)
    except WireError:
        logger.error(
            "the store's record of the subscribers' backlogs is corrupt, so every subscriber "
            "resumes at the earliest one; check the disk",
            extra={"event": "store.corrupt"},
        )
        return SavedBacklogs(0, 0, ())


class Stopping(Feature):
    """The end of one running node, as far as its subscriptions are concerned.

    Args:
        has_instance_name: whether the next process may have another name.

    Attributes:
        has_subscribers: see `StateUpdate`.
        has_backlog: whether a neighbor must take messages for this node's own subscriptions.
    """

    def __init__(
        self,
        delivery: Delivery,
        resumption: Resumption,
        subscribers: Subscribers,
        store: MessageStore | None,
        *,
        has_instance_name: bool,
    ) -> None:
        self._delivery = delivery
        self._restarts = delivery.restarts
        self._resumption = resumption
        self._subscribers = subscribers
        self._store = store
        self._has_instance_name = has_instance_name
        self._is_durable = store is not None and store.durable
        undelivered = Undelivered(delivery, store is not None, self._is_durable)
        self.position = Position(delivery, resumption, subscribers, undelivered)
        self.backlogs = Backlogs(
            delivery, resumption.readers, subscribers, self.position, store is not None
        )
        # The backlogs as they were last sent or saved.
        self._unfinished: list[Unfinished] | None = None
        # The names of the subscriptions at that time, by their topics.
        self._names: dict[bytes, set[SubscriberName]] = {}
        # How many of the messages that the peers were given count if they are lost.
        self._sent_count = 0
        self._has_old_neighbor = False
        self.has_backlog = False
        self.has_subscribers: bool | None = None
        resumption.before_close = self.backlogs.on_closed
        if not self._is_durable:
            self._restarts.keep_unread(self.backlogs.unread_s)

    def due_ticks(self) -> Iterator[Tick]:
        """Release closed iterators, and report other members' unclaimed backlogs."""
        if self.backlogs.has_closed_iterators:
            yield self.backlogs.expire
        if self._restarts.has_unclaimed:
            yield self._report_unclaimed

    def begin(self) -> None:
        """Start the shutdown."""
        if self.backlogs.stopping_at == inf:
            self.backlogs.stopping_at = time.monotonic()
            self.backlogs.expire()

    def _collect(self, first_missed: Mapping[StreamKey, int]) -> list[Unfinished]:
        self._unfinished = self.backlogs.collect(first_missed)
        readers = [each.reader for each in self._unfinished]
        readers += [reader for each, reader in self._resumption.readers if each.is_open]
        self._names = {}
        for name in (each.name for each in readers if each.can_resume):
            self._names.setdefault(name.topics, set()).add(name)
        return self._unfinished

    def _unread_inheritance(self) -> list[Backlog]:
        """Return the previous process's backlogs of which this one has started nothing."""
        resumption = self._resumption
        backlogs = [each for each in resumption.unclaimed if not resumption.is_expired(each)]
        if self._subscribers.has_never_run and resumption.saved is None:
            readers = (each for _, each in resumption.readers if each.is_registered)
            backlogs += [each.backlog for each in readers if each.backlog is not None]
        return backlogs

    def _backlog(self, unfinished: Unfinished, unread: Sequence[Unread], count: int) -> Backlog:
        name = unfinished.reader.name
        return Backlog(
            name=name,
            is_shared=len(self._names[name.topics]) > 1,
            message_count=count,
            unread=tuple(unread),
            started=unfinished.started,
            received=unfinished.received,
            left_ms=int(1000 * time.time()) if unfinished.is_transient else 0,
        )

    # --- to the peers -----------------------------------------------------------------------------

    def send(self) -> None:
        """Tell the neighbors where this node stops. A later call corrects this one."""
        self.position.note_undelivered()
        first_missed = self.position.first_missed()
        readers = [reader for _, reader in self._resumption.readers]
        # A store on disk has the backlogs, but the peers must keep what is published from now on.
        backlogs = [] if self._is_durable else self._fetchable_backlogs(first_missed)
        owed = [each for each in readers if each.is_owed_outage]
        if self._is_durable:
            named = (each for each in readers if each.options.name)
            owed += [each for each in named if not (each.is_group or each.reloads_after_gaps)]
        topics = topics_of(owed)
        if self._restarts.send_absence(first_missed, backlogs, topics, is_durable=self._is_durable):
            self._sent_count = sum(each.message_count for each in backlogs)
            self.has_subscribers = None if self._is_durable and topics else bool(topics)
            self.has_backlog = any(each.unread for each in backlogs)
            self._has_old_neighbor = self._restarts.has_old_neighbor

    def finish(self) -> None:
        """Send the checkpoint. What an iterator or the delegate got from now on would repeat."""
        if self._is_durable:
            return
        self._restarts.send_checkpoint(self.position.first_missed())
        readers = self._resumption.readers
        if self._delivery.has_on_deliver or any(
            each.is_open and reader.can_resume for each, reader in readers
        ):
            self._delivery.streams.stop_receiving()

    def _fetchable_backlogs(self, first_missed: Mapping[StreamKey, int]) -> list[Backlog]:
        """Return the backlogs that fit in a frame."""
        unfinished = self._collect(first_missed)
        carried = (
            [] if self._resumption.saved else list(map(self._extend, self._unread_inheritance()))
        )
        # Losing a backlog is worse than repeating a part of it, so gaps get only the spare room.
        spare = MAX_BACKLOG_RANGES - sum(each.range_count for each in carried)
        lasting = (each for each in unfinished if not each.is_transient)
        spare -= sum(self._fetchable(each, 0).range_count for each in lasting)
        candidates = []
        for each in unfinished:
            backlog = self._fetchable(each, max(0, min(spare, MAX_BACKLOG_GAPS)))
            spare -= len(backlog.unread) - len({entry.stream for entry in backlog.unread})
            if backlog.range_count or each.reader.options.subscriber is None:
                candidates.append(backlog)
        received = self.backlogs.received_by_delegate(self._resumption.seen_by_delegate)
        if self._delivery.has_on_deliver and received:
            candidates.append(
                Backlog(DELEGATE, is_shared=False, message_count=0, unread=(), received=received)
            )
        backlogs: list[Backlog] = []
        room = MAX_BACKLOG_RANGES
        for backlog in sorted(carried + candidates, key=lambda each: bool(each.left_ms)):
            if backlog.range_count <= room and len(backlogs) < MAX_BACKLOGS:
                room -= backlog.range_count
                backlogs.append(backlog)
        return backlogs

    def _fetchable(self, unfinished: Unfinished, max_gaps: int) -> Backlog:
        local_key = self._delivery.local_key
        is_own = unfinished.reader.options.own
        arrived = (each for each in unfinished.arrived if is_own or each.stream[0] != local_key)
        return self._backlog(unfinished, unfinished.ranges(max_gaps, arrived), unfinished.count)

    def _extend(self, inherited: Backlog) -> Backlog:
        """Add all that this process has received to a backlog whose subscription read nothing."""
        resumption = self._resumption
        firsts = self._restarts.first_after_baseline()
        new = (
            Unread(key, *span)
            for key, last in self._delivery.streams.last_seen().items()
            if key[0] != self._delivery.local_key and firsts[key] <= last
            for span in resumption.reserved.get(key, Intervals()).missing(firsts[key], last)
        )
        unread = to_ranges([*entries_of(resumption.owed(inherited)), *new])
        return attrs.evolve(
            inherited,
            message_count=resumption.unreported(inherited),
            unread=tuple(entries_of(unread)),
            received=(),
        )

    # --- to the store -----------------------------------------------------------------------------

    def find_in_store(self) -> None:
        """Start looking up the store offset at which each backlog begins."""
        if self._store is not None:
            for unfinished in self._collect({}):
                for unread in unfinished.ranges(0):
                    self._read(unfinished, unread, is_first=True)

    def is_reading(self) -> bool:
        """Whether `find_in_store` is still at work."""
        return any(each.reads for each in self._unfinished or ())

    def _read(self, unfinished: Unfinished, unread: Unread, *, is_first: bool) -> None:
        assert self._store is not None
        unfinished.reads += 1
        on_page = partial(self._on_page, unfinished, unread, is_first)
        self._store.read(unread.stream, unread.first, unread.last, PAGE_BYTES, on_page)

    def _on_page(self, unfinished: Unfinished, unread: Unread, is_first: bool, page: Page) -> None:
        """Read on, because a later message may have arrived before an earlier one."""
        if page.more and not page.kept:
            return  # the read has failed, so the backlog counts as lost
        if is_first and not (page.kept and page.kept[0].first <= unread.first):
            unfinished.is_evicted = True
        unfinished.start = min([unfinished.start, *(each.at for each in page.kept)])
        if page.more and page.kept[-1].last < unread.last:
            rest = unread._replace(first=page.kept[-1].last + 1)
            asyncio.get_running_loop().call_soon(self._read_next, unfinished, rest)
        else:
            unfinished.reads -= 1

    def _read_next(self, unfinished: Unfinished, unread: Unread) -> None:
        if not self._delivery.is_closed:
            unfinished.reads -= 1
            self._read(unfinished, unread, is_first=False)

    def _saved_backlogs(self, offset: int) -> list[SavedBacklog]:
        resumption = self._resumption
        entries = list(filter(None, map(resumption.saved_entry, resumption.unclaimed)))
        for each in self._unfinished or ():
            unread = each.ranges(MAX_ITEMS // 2, each.spanning)
            is_iterator = each.reader.options.subscriber is None
            is_found = not each.reads and len(unread) <= MAX_ITEMS
            if is_found and (each.start < each.end or each.end < offset or is_iterator):
                backlog = self._backlog(each, unread, 0 if each.is_evicted else each.count)
                entries.append(SavedBacklog(backlog, each.start, each.end))
        return entries[:MAX_ITEMS]

    def save(self, store: MessageStore) -> None:
        """Save the backlogs, and the bookmark that goes with them."""
        bookmark = self.position.offset
        backlogs = self._unfinished or ()
        if self._subscribers.has_never_run:
            saved = self._resumption.saved
        else:
            ends = [each.end for each in backlogs if each.reader.options.subscriber is not None]
            offset = max(ends) if ends else bookmark or store.head
            entries = tuple(self._saved_backlogs(offset))
            lowest = min([bookmark or offset, *(each.start for each in entries)])
            saved = SavedBacklogs(lowest, offset, entries) if entries else None
        if saved is not None:
            store.put_outbox_value(_VALUE_NAME, encode_saved_backlogs(saved))
            bookmark = saved.bookmark
        if bookmark is not None and (bookmark < store.head or saved is not None):
            readers = self._subscribers.bookmarked_options()
            iterators = (each for each in backlogs if each.reader.options.subscriber is None)
            readers += [each.reader.options for each in iterators if not each.is_transient]
            set_bookmark(store, bookmark, readers, self._delivery.local_key)

    # --- losses -----------------------------------------------------------------------------------

    def report(self, *, is_announced: bool) -> None:
        """Count the messages that the next process will not get, or not know about."""
        resumption = self._resumption
        failures = self._subscribers.failures
        backlogs = self._unfinished
        if backlogs is None:
            backlogs = list(self.backlogs.of_subscribers({}))
        for each in backlogs:
            _report_given_up(each, failures)
        count = sum(map(resumption.unreported, self._unread_inheritance()))
        count += self.backlogs.count_untaken() + sum(each.count for each in backlogs)
        # A neighbor of 0.10.0 raises no alarm if the next process has another name.
        has_old_holder = is_announced and self._has_old_neighbor and not self._has_instance_name
        if self._is_durable:
            count -= sum(each.backlog.message_count for each in self._saved_backlogs(0))
        elif self._restarts.has_custodian or has_old_holder:
            count -= self._sent_count
        if count > 0:
            failures.messages_abandoned += count
            logger.warning(
                "the node is stopping, and %d unfinished messages may not reach its next process; "
                "this requires a store on disk, or a neighbor that keeps running",
                count,
                extra={"event": "subscriber.unfinished"},
            )
        for member, size in self._restarts.pop_stranded(is_durable=self._is_durable):
            _log_unclaimed(member, size, "this node is stopping, and no running node keeps them")

    def _report_unclaimed(self) -> None:
        for member, size in self._restarts.pop_unclaimed():
            _log_unclaimed(member, size, "no process has taken them over in time")


def _report_given_up(unfinished: Unfinished, failures: Failures) -> None:
    failures.messages_abandoned += len(unfinished.given_up)
    for message in unfinished.given_up:
        logger.warning(
            "message %s is dropped, because successive processes have stopped before finishing "
            "it; raise shutdown_timeout, or give the subscriber a timeout",
            message.id,
            extra={"event": "subscriber.unfinished"},
        )


def _log_unclaimed(member: NodeId, count: int, reason: str) -> None:
    logger.warning(
        "up to %d messages for member %s are lost: %s",
        count,
        member,
        reason,
        extra={"event": "subscriber.unclaimed", "member": str(member), "messages": count},
    )


def forget_backlogs(store: MessageStore | None) -> None:
    """Delete the saved backlogs, which this process has taken over."""
    if store is not None:
        store.forget_outbox_value(_VALUE_NAME)
