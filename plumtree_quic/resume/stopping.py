"""Leaves the backlogs of a stopping node's subscriptions to its next process.

A backlog starts at the first message of each stream that no call has started. The node saves it in
its store, and unless that is on disk, gives it to its peers. starting.py is the other side.
"""

import asyncio
import contextlib
import logging
import time
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from functools import partial
from math import inf

import attrs

from plumtree_quic import structs
from plumtree_quic.api.failures import Failures
from plumtree_quic.api.message import Message
from plumtree_quic.api.subscribe import SubscribeOptions
from plumtree_quic.errors import NotAllowed, WireError
from plumtree_quic.ids import member_key
from plumtree_quic.messages.absences import (
    MAX_BACKLOG_STREAMS,
    MAX_BACKLOGS,
    Backlog,
    SavedBacklog,
    SavedBacklogs,
    Unread,
)
from plumtree_quic.pubsub.catchup import PAGE_BYTES
from plumtree_quic.pubsub.delivery import Delivery
from plumtree_quic.pubsub.subscription import (
    AnySubscription,
    buffered_messages,
    held_messages,
    reordered_messages,
)
from plumtree_quic.resume.readers import Ranges, Reader
from plumtree_quic.resume.starting import Resumption
from plumtree_quic.runtime.feature import Feature, Tick
from plumtree_quic.store.contract import MessageStore, Page, StreamKey
from plumtree_quic.wire.absences import decode_saved_backlogs, encode_saved_backlogs
from plumtree_quic.wire.values import MAX_ITEMS

logger = logging.getLogger("plumtree_quic")

_VALUE_NAME = "backlogs"
# An iterator whose reader is canceled this shortly before the stop keeps its backlog. That is how a
# service stops it. A script's timeout looks the same, so losing such a backlog raises no alarm.
CANCEL_GRACE_S = 1.0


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


@structs.define(eq=False)
class _Unfinished:
    """One subscription's backlog.

    Attributes:
        counts: the number of unread messages in each stream.
        start, end: see `SavedBacklog`.
        reads: the store reads in progress, which lower `start`.
        is_evicted: whether the store has already evicted the oldest messages.
    """

    reader: Reader
    unread: list[Unread]
    counts: Counter[StreamKey]
    start: int
    end: int
    reads: int = 0
    is_evicted: bool = False


@attrs.define(eq=False, repr=False)
class Handover(Feature):
    """The backlogs of one running node.

    Args:
        has_instance_name: whether the next process may have another name.
    """

    _delivery: Delivery
    _resumption: Resumption
    _store: MessageStore | None
    _failures: Failures
    _has_instance_name: bool
    _stopping_at: float = inf
    # Iterators that were closed by a cancellation, and when.
    _canceled: dict[AnySubscription, float] = attrs.field(factory=dict)
    # Iterators that closed during the stop, each with a subscription that took over from it.
    _replacements: dict[AnySubscription, AnySubscription] = attrs.field(factory=dict)
    # The store offset at which each subscriber closed, and the large messages that span it.
    _ends: dict[AnySubscription, tuple[int, list[Unread]]] = attrs.field(factory=dict)
    _outstanding: Ranges = attrs.field(factory=dict)
    _held: dict[AnySubscription, list[Message]] = attrs.field(factory=dict)
    _first_missed: dict[StreamKey, int] | None = None
    _subscribers: list[_Unfinished] = attrs.field(factory=list)
    _iterators: list[_Unfinished] = attrs.field(factory=list)
    # What the peers were given, and how many of its messages the next process would report.
    _sent_count: int = 0

    @property
    def _is_durable(self) -> bool:
        return self._store is not None and self._store.durable

    # --- iterators --------------------------------------------------------------------------------

    def on_closed(self, subscription: AnySubscription, is_canceled: bool) -> None:
        """Note an iterator that the application is closing."""
        reader = self._resumption.readers.get(subscription)
        if reader is None or not reader.can_resume or reader.options.is_client:
            return
        if self._stopping_at < inf:
            self._replace(subscription, reader)
        elif is_canceled and subscription.pending:
            self._canceled[subscription] = time.monotonic()

    def due_ticks(self) -> Iterator[Tick]:
        """Release the canceled iterators that no stop has followed."""
        if self._canceled:
            yield self._expire_canceled

    def _expire_canceled(self) -> None:
        if self._stopping_at == inf:
            cutoff = time.monotonic() - CANCEL_GRACE_S
            self._canceled = {each: at for each, at in self._canceled.items() if at >= cutoff}

    def begin(self) -> None:
        """Start the shutdown. From now on, an iterator that closes keeps its backlog."""
        if self._stopping_at < inf:
            return
        self._expire_canceled()
        self._stopping_at = time.monotonic()
        for subscription in self._canceled:
            if (reader := self._resumption.readers.get(subscription)) is not None:
                self._replace(subscription, reader)

    def _replace(self, subscription: AnySubscription, reader: Reader) -> None:
        def on_opened(replacement: AnySubscription) -> None:
            replacement.restriction = subscription.restriction
            self._replacements[subscription] = replacement

        delivery = self._delivery
        options = reader.options
        if delivery.subscriptions.catch_up_for(subscription) is not None:
            options = attrs.evolve(options, reads_from_store=True, when_full="wait")
        if not delivery.is_closed:
            with contextlib.suppress(NotAllowed):
                delivery.open(options, delivery.next_offset_of(subscription), on_opened)

    def take_iterators(self) -> None:
        """Note what the iterators and clients have left unread. A later call replaces this one."""
        self._iterators = []
        readers = self._resumption.readers
        open_names = {reader.name for each, reader in readers if each.is_open}
        for subscription, reader in readers:
            if reader.options.subscriber is not None or not reader.can_resume:
                continue
            if subscription.is_open:
                last = subscription
                messages = buffered_messages(subscription)
            elif subscription in self._replacements and reader.name not in open_names:
                open_names.add(reader.name)  # a loop may have opened it many times
                last = self._replacements[subscription]
                messages = buffered_messages(subscription) + buffered_messages(last)
            else:
                continue
            messages += held_messages(last)
            end, spanning = self._end_of(last, self._delivery.next_offset_of(last))
            # An iterator receives until the node has left. Like what a closed subscriber misses in
            # that time, those messages are no backlog to raise an alarm about.
            cutoff = -inf if subscription in self._canceled else self._stopping_at
            if (unfinished := self._describe(reader, messages, end, spanning, cutoff)).counts:
                self._iterators.append(unfinished)

    def iterator_options(self) -> list[SubscribeOptions]:
        """Return the options of the iterators and clients that have a backlog."""
        return [each.reader.options for each in self._iterators]

    # --- subscribers ------------------------------------------------------------------------------

    def note_end(self, subscription: AnySubscription, offset: int) -> None:
        """Note the store offset at which a subscriber is about to close, if it can resume.

        What it holds back must not run ahead of the messages that only the next process will get.
        """
        reader = self._resumption.readers.get(subscription)
        if reader is not None and reader.can_resume:
            self._ends[subscription] = self._end_of(subscription, offset)
            self._held[subscription] = reordered_messages(subscription, remove=True)

    def _end_of(self, subscription: AnySubscription, offset: int) -> tuple[int, list[Unread]]:
        incomplete = () if self._store is None else self._delivery.incomplete_for(subscription)
        return offset, [Unread((origin, epoch), seq, seq) for origin, epoch, seq in incomplete]

    def note_position(self) -> None:
        """Note where the subscribers close in each stream."""
        resumption = self._resumption
        self._first_missed = self._delivery.streams.first_missed(resumption.outage)
        self._outstanding = self._delivery.streams.outstanding()

    def take(self, subscription: AnySubscription, messages: Sequence[Message]) -> bool:
        """Take a stopped subscriber's unstarted messages. Return False if it cannot resume."""
        reader = self._resumption.readers.get(subscription)
        if reader is None or subscription not in self._held:
            return False
        messages = [*messages, *self._held.pop(subscription)]
        self._subscribers.append(self._describe(reader, messages, *self._ends[subscription]))
        return True

    def _describe(
        self,
        reader: Reader,
        messages: Iterable[Message],
        end: int,
        spanning: list[Unread],
        cutoff: float = inf,
    ) -> _Unfinished:
        """Only the messages that arrived before `cutoff` count if they are lost."""
        firsts: dict[StreamKey, int] = {}
        counts: Counter[StreamKey] = Counter()
        is_subscriber = reader.options.subscriber is not None
        for message in messages:
            stream = (member_key(message.origin), message.epoch)
            firsts[stream] = min(message.seq, firsts.get(stream, message.seq))
            counts[stream] += message.received_at < cutoff
        # A part of the previous process's backlog may still be on its way.
        outstanding = self._outstanding if is_subscriber else self._delivery.streams.outstanding()
        ends = self._delivery.streams.last_seen()
        for each in reader.backlog.unread if reader.backlog is not None else ():
            seqs = outstanding.get(each.stream)
            if seqs is not None and (missing := seqs.within(each.first, each.last)):
                assert reader.backlog is not None
                firsts[each.stream] = min(missing[0][0], firsts.get(each.stream, each.last))
                ends[each.stream] = max(each.last, ends.get(each.stream, 0))
                size = sum(last - first + 1 for first, last in missing)
                counts[each.stream] += min(size, reader.backlog.message_count)
        unread = [Unread(key, first, max(first, ends.get(key, 0))) for key, first in firsts.items()]
        return _Unfinished(reader, unread + spanning, counts, start=end, end=end)

    def _backlog(self, unfinished: _Unfinished, unread: Sequence[Unread], count: int) -> Backlog:
        name = unfinished.reader.name
        others = (each.reader for each in (*self._subscribers, *self._iterators))
        open_readers = (r for each, r in self._resumption.readers if each.is_open)
        is_shared = any(
            each.can_resume and each.name.topics == name.topics and each.name != name
            for each in (*others, *open_readers)
        )
        return Backlog(name, is_shared, count, tuple(unread))

    # --- to the peers -----------------------------------------------------------------------------

    def send(self, held_from: Mapping[StreamKey, int], *, has_never_run: bool) -> None:
        """Tell the neighbors where this node stops. `held_from` lowers its positions."""
        if self._is_durable:
            return  # the store knows better
        streams = self._delivery.streams
        if self._first_missed is None:
            self.note_position()
        assert self._first_missed is not None
        first_missed = streams.first_after_baseline() if has_never_run else self._first_missed
        for stream, seq in held_from.items():
            first_missed[stream] = min(seq, first_missed.get(stream, seq))
        self.take_iterators()
        backlogs = self._fetchable_backlogs()
        if streams.send_absence(first_missed, backlogs):
            self._sent_count = sum(each.message_count for each in backlogs)

    def _fetchable_backlogs(self) -> list[Backlog]:
        """Return what fits in a frame, without the messages that this node has published."""
        local_key = self._delivery.local_key
        resumption = self._resumption
        candidates = [self._extend(each) for each in resumption.unclaimed if not resumption.saved]
        for each in (*self._subscribers, *self._iterators):
            counts = {key: count for key, count in each.counts.items() if key[0] != local_key}
            if unread := [entry for entry in each.unread if entry.stream in counts]:
                candidates.append(self._backlog(each, unread, sum(counts.values())))
        backlogs: list[Backlog] = []
        room = MAX_BACKLOG_STREAMS
        for backlog in candidates:
            if len(backlog.unread) <= room and len(backlogs) < MAX_BACKLOGS:
                room -= len(backlog.unread)
                # If the next process may have another name, this one raises the alarm.
                count = 0 if self._has_instance_name else backlog.message_count
                backlogs.append(attrs.evolve(backlog, message_count=count))
        return backlogs

    def _extend(self, unclaimed: Backlog) -> Backlog:
        """Add all that this process has received to a backlog whose subscription never opened."""
        streams = self._delivery.streams
        firsts = streams.first_after_baseline()
        lasts = streams.last_seen()
        for each in unclaimed.unread:
            firsts[each.stream] = each.first
            lasts[each.stream] = max(each.last, lasts.get(each.stream, 0))
        unread = tuple(
            Unread(key, first, lasts[key])
            for key, first in firsts.items()
            if first <= lasts[key] and key[0] != self._delivery.local_key
        )
        count = self._resumption.unreported(unclaimed)
        return attrs.evolve(unclaimed, message_count=count, unread=unread)

    # --- to the store -----------------------------------------------------------------------------

    def find_in_store(self) -> None:
        """Start looking up the store offset at which each backlog begins."""
        if self._store is not None:
            self.take_iterators()
            for unfinished in (*self._subscribers, *self._iterators):
                for unread in unfinished.unread:
                    if unread.stream in unfinished.counts:
                        self._read(unfinished, unread)

    def is_reading(self) -> bool:
        """Whether `find_in_store` is still at work."""
        return any(each.reads for each in (*self._subscribers, *self._iterators))

    def _read(self, unfinished: _Unfinished, unread: Unread) -> None:
        assert self._store is not None
        unfinished.reads += 1
        on_page = partial(self._on_page, unfinished, unread)
        self._store.read(unread.stream, unread.first, unread.last, PAGE_BYTES, on_page)

    def _on_page(self, unfinished: _Unfinished, unread: Unread, page: Page) -> None:
        """Read on, because a later message may have arrived before an earlier one."""
        if page.more and not page.kept:
            return  # the read has failed, so the backlog counts as lost
        if unread in unfinished.unread and not (page.kept and page.kept[0].first <= unread.first):
            unfinished.is_evicted = True
        unfinished.start = min([unfinished.start, *(each.at for each in page.kept)])
        if page.more and page.kept[-1].last < unread.last:
            rest = unread._replace(first=page.kept[-1].last + 1)
            asyncio.get_running_loop().call_soon(self._read_next, unfinished, rest)
        else:
            unfinished.reads -= 1

    def _read_next(self, unfinished: _Unfinished, unread: Unread) -> None:
        if not self._delivery.is_closed:
            unfinished.reads -= 1
            self._read(unfinished, unread)

    def _saved_backlogs(self, offset: int) -> list[SavedBacklog]:
        resumption = self._resumption
        entries = list(filter(None, map(resumption.saved_entry, resumption.unclaimed)))
        for each in (*self._subscribers, *self._iterators):
            is_found = not each.reads and len(each.unread) <= MAX_ITEMS
            if is_found and (each.start < each.end or each.end < offset):
                count = 0 if each.is_evicted else each.counts.total()
                backlog = self._backlog(each, each.unread, count)
                entries.append(SavedBacklog(backlog, each.start, each.end))
        return entries[:MAX_ITEMS]

    def save(self, bookmark: int | None, *, has_never_run: bool) -> int | None:
        """Save the backlogs, and return the bookmark that goes with them."""
        if (store := self._store) is None:
            return bookmark
        if has_never_run:
            saved = self._resumption.saved
        else:
            ends = [each.end for each in self._subscribers]
            offset = max(ends) if ends else bookmark or store.head
            entries = tuple(self._saved_backlogs(offset))
            lowest = min([bookmark or offset, *(each.start for each in entries)])
            saved = SavedBacklogs(lowest, offset, entries) if entries else None
        if saved is None:
            return bookmark
        store.put_outbox_value(_VALUE_NAME, encode_saved_backlogs(saved))
        return saved.bookmark

    # --- losses -----------------------------------------------------------------------------------

    def report(self, *, is_announced: bool) -> None:
        """Count the messages that the next process will not get, or not know about."""
        resumption = self._resumption
        count = sum(map(resumption.unreported, resumption.unclaimed))
        count += sum(map(len, self._held.values()))
        count += sum(each.counts.total() for each in (*self._subscribers, *self._iterators))
        if self._is_durable:
            count -= sum(each.backlog.message_count for each in self._saved_backlogs(0))
        elif is_announced:
            count -= self._sent_count
        # The backlogs of other members end with the last node that knows of them.
        count = max(0, count) + self._delivery.streams.count_orphaned_backlogs()
        self._failures.messages_abandoned += count
        if count:
            logger.warning(
                "the node is stopping, and %d queued messages may not reach its next process; that "
                "takes a store on disk, or a running peer and a name without an instance",
                count,
                extra={"event": "subscriber.unfinished"},
            )


def forget_backlogs(store: MessageStore | None) -> None:
    """Delete the saved backlogs, which this process has taken over."""
    if store is not None:
        store.forget_outbox_value(_VALUE_NAME)
