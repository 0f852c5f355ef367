"""Works out what each subscription of a stopping node has not finished: its backlog.

A subscriber's backlog has the messages that no call has started, and those whose call is cut off or
waits for a retry. An iterator's has the messages that it has not read. One that has closed shortly
before the stop also leaves those that have arrived since.
"""

import heapq
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from itertools import chain, islice, pairwise
from math import inf
from typing import Any

import attrs

from plumtree_quic import structs
from plumtree_quic.api.buffer import MessageBuffer
from plumtree_quic.api.message import Message
from plumtree_quic.intervals import Intervals, to_ranges
from plumtree_quic.messages.absences import MAX_BACKLOGS, Backlog, Started, SubscriberName, Unread
from plumtree_quic.pubsub.delivery import Delivery
from plumtree_quic.pubsub.subscribers import Subscribers
from plumtree_quic.pubsub.subscription import (
    AnySubscription,
    buffer_of,
    count_read,
    held_messages,
    pause,
    reordered_messages,
    unpause,
)
from plumtree_quic.resume.position import Position
from plumtree_quic.resume.readers import Ranges, Reader, Readers, Reread, entries_of, stream_of
from plumtree_quic.store.contract import StreamKey

# An iterator that has closed this shortly before the stop resumes in the next process.
CLOSE_GRACE_S = 30.0
# The buffers of such iterators are kept up to this size in total, besides the latest one.
MAX_CLOSED_BYTES = 64 << 20
# A message on which this many stops have interrupted a subscriber is given up, so that a call that
# never ends cannot block the messages behind it for good.
MAX_STOPS = 3
# So is one that has already been redelivered, and has then been unfinished for this long.
MAX_REDELIVERED_S = 60.0
# The messages in further ranges of `Backlog.received` are repeated.
MAX_RECEIVED_RANGES = 64


@structs.define(eq=False)
class Unfinished:
    """One subscription's backlog.

    Attributes:
        unread: its messages, and no others.
        count: how many of them to report if they are lost.
        start, end: see `SavedBacklog`.
        arrived: what has reached the node since it closed, on any topic. It follows `end`.
        spanning: the large messages of which it has only the part before `end`.
        taken: the last message of each stream that has left the subscription's buffer.
        started, received: see `Backlog`.
        is_transient: whether it lasts only for `message_cache_ttl`.
        given_up: the messages that it leaves out, because they keep being interrupted.
        reads: the store reads in progress, which lower `start`.
        is_evicted: whether the store has already evicted the oldest messages.
    """

    reader: Reader
    unread: dict[StreamKey, Intervals]
    count: int
    start: int
    end: int
    spanning: Sequence[Unread]
    arrived: Sequence[Unread] = ()
    taken: Mapping[StreamKey, int] = attrs.field(factory=dict)
    started: tuple[Started, ...] = ()
    received: tuple[Unread, ...] = ()
    is_transient: bool = False
    given_up: Sequence[Message] = ()
    reads: int = 0
    is_evicted: bool = False

    def ranges(self, max_gaps: int, extra: Iterable[Unread] = ()) -> tuple[Unread, ...]:
        """Return `unread` and `extra`, with all but `max_gaps` of the gaps between them filled.

        A gap has other topics, or finished messages that would repeat. Those are likeliest among
        the messages that calls have taken, and otherwise in a large gap behind a late repair.
        """
        by_stream = to_ranges(chain(entries_of(self.unread), extra))
        gaps = (
            (last > self.taken.get(key, 0), last - first, key, first)
            for key, seqs in by_stream.items()
            for (_, last), (first, _) in pairwise(seqs.ranges())
        )
        kept = {(key, first) for *_, key, first in heapq.nsmallest(max_gaps, gaps)}
        entries: list[Unread] = []
        for each in entries_of(by_stream):
            if (
                entries
                and entries[-1].stream == each.stream
                and (each.stream, each.first) not in kept
            ):
                entries[-1] = entries[-1]._replace(last=each.last)
            else:
                entries.append(each)
        return tuple(entries)


@structs.define(eq=False)
class _Closed:
    """A subscription that receives no more messages.

    Attributes:
        unstarted: the messages that have left `buffer`, but that no call has started.
        started: returns those that a call has started, but not finished.
        missing: what was still on its way to it.
        seen: the messages that the node had delivered.
        is_live: whether it had got those, rather than reading the store at its own pace.
        counted_until: only the messages that arrived before this time count if they are lost.
        is_open: whether it is an iterator that has kept its order, and whatever it holds back.
        is_transient: see `Unfinished`.
    """

    reader: Reader
    buffer: MessageBuffer[Any]
    end: int
    spanning: list[Unread]
    missing: list[Unread]
    seen: Ranges
    is_live: bool
    closed_at: float
    unstarted: list[Message] = attrs.field(factory=list)
    started: Callable[[], list[Message]] | None = None
    counted_until: float = inf
    is_open: bool = False
    is_transient: bool = False


def _merge(*received: Iterable[Unread]) -> tuple[Unread, ...]:
    return tuple(islice(entries_of(to_ranges(chain(*received))), MAX_RECEIVED_RANGES))


@attrs.define(eq=False, repr=False)
class Backlogs:
    """The backlogs of one running node.

    Attributes:
        stopping_at: when the shutdown began.
    """

    _delivery: Delivery
    _readers: Readers
    _subscribers: Subscribers
    _position: Position
    _has_store: bool
    stopping_at: float = attrs.field(default=inf, init=False)
    _iterators: dict[SubscriberName, _Closed] = attrs.field(factory=dict, init=False)
    _paused: list[AnySubscription] = attrs.field(factory=list, init=False)
    # The position and `Restarts.first_repeated`, as of the last `collect`.
    _first_missed: Mapping[StreamKey, int] = attrs.field(factory=dict, init=False)
    _first_repeated: dict[StreamKey, int] = attrs.field(factory=dict, init=False)
    _closed: dict[AnySubscription, _Closed] = attrs.field(factory=dict, init=False)

    def unread_s(self) -> float:
        """Return for how long the oldest unfinished message has waited, or -inf."""
        lagging = (
            (each, reader) for each, reader in self._readers if each.pending and each.is_open
        )
        buffers = [buffer_of(each) for each, reader in lagging if reader.can_resume]
        buffers += [each.buffer for each in (*self._iterators.values(), *self._closed.values())]
        heads = (first for each in buffers for first in islice(each.messages(), 1))
        messages = chain(heads, self._subscribers.taken())
        return time.monotonic() - min((each.received_at for each in messages), default=inf)

    def _close(
        self, subscription: AnySubscription, reader: Reader, end: int, seen: Ranges | None = None
    ) -> _Closed:
        delivery = self._delivery
        incomplete = delivery.incomplete_for(subscription) if self._has_store else ()
        # A part of the previous process's backlog may still be on its way.
        outstanding = self._unavailable() if reader.backlog else {}
        missing = [
            Unread(each.stream, *span)
            for each in (reader.backlog.unread if reader.backlog else ())
            if each.stream in outstanding
            for span in outstanding[each.stream].within(each.first, each.last)
        ]
        reread = subscription.restriction
        if isinstance(reread, Reread) and end < reread.end:
            # The rest of that part of the store has finished messages too.
            missing += entries_of(reread.remaining)
            end = reread.end
        return _Closed(
            reader=reader,
            buffer=buffer_of(subscription),
            end=end,
            spanning=[Unread((origin, epoch), seq, seq) for origin, epoch, seq in incomplete],
            missing=missing,
            seen=delivery.restarts.seen(delivery.incomplete()) if seen is None else seen,
            is_live=delivery.subscriptions.catch_up_for(subscription) is None,
            closed_at=time.monotonic(),
        )

    def _unavailable(self) -> Ranges:
        """Return what is being fetched from the peers, or lacks a chunk or a key."""
        restarts = self._delivery.restarts
        incomplete = [] if self._position.undelivered.is_durable else self._delivery.incomplete()
        arrived = restarts.arrived_since(restarts.seen(incomplete)) if incomplete else ()
        return to_ranges([*entries_of(restarts.outstanding()), *arrived])

    # --- iterators --------------------------------------------------------------------------------

    def on_closed(self, subscription: AnySubscription, is_canceled: bool) -> None:
        """Note an iterator that the application is closing."""
        reader = self._readers.get(subscription)
        if reader is None or not reader.can_resume or reader.options.is_client:
            return
        self._iterators.pop(reader.name, None)
        # A service stops its reader by canceling it, or along with the node.
        is_cut_off = bool(subscription.pending) and (is_canceled or self.stopping_at < inf)
        if count_read(subscription) == 1 and not is_cut_off:
            return  # like a script that takes the current price, it wants no old message
        delivery = self._delivery
        closed = self._close(subscription, reader, delivery.next_offset_of(subscription))
        closed.is_transient = not is_cut_off
        # One that closes before the stop may belong to a script that has simply timed out.
        closed.counted_until = -inf if self.stopping_at == inf else self.stopping_at
        self._iterators[reader.name] = closed
        self.expire()

    @property
    def has_closed_iterators(self) -> bool:
        """Whether `expire` has work."""
        return bool(self._iterators) and self.stopping_at == inf

    def expire(self) -> None:
        """Forget the closed iterators that no stop has followed, or that exceed the limits."""
        cutoff = min(time.monotonic(), self.stopping_at) - CLOSE_GRACE_S
        size = sum(each.buffer.pending_bytes for each in self._iterators.values())
        for name, oldest in list(self._iterators.items()):
            count = len(self._iterators)
            is_within_limits = count == 1 or (count <= MAX_BACKLOGS and size <= MAX_CLOSED_BYTES)
            if oldest.closed_at >= cutoff and is_within_limits:
                return
            size -= oldest.buffer.pending_bytes
            del self._iterators[name]

    def pause_iterators(self) -> None:
        """Suspend the application's reads, because the next process gets the same messages."""
        for subscription, reader in self._readers:
            options = reader.options
            is_iterator = options.subscriber is None and not options.is_client
            if is_iterator and (reader.can_resume or options.name) and subscription.is_open:
                pause(subscription)
                self._paused.append(subscription)

    def resume_iterators(self) -> None:
        """Undo `pause_iterators`, for a program that drains them once its node has stopped."""
        while self._paused:
            unpause(self._paused.pop())

    def _of_iterators(self, first_missed: Mapping[StreamKey, int]) -> Iterator[Unfinished]:
        delivery = self._delivery
        # A gateway can have thousands of iterators, so do the work for each stream only once.
        seen = delivery.restarts.seen(delivery.incomplete())
        open_names = set()
        for subscription, reader in self._readers:
            if reader.options.subscriber is not None or not (
                reader.can_resume and subscription.is_open
            ):
                continue
            open_names.add(reader.name)
            closed = self._close(subscription, reader, delivery.next_offset_of(subscription), seen)
            closed.unstarted = held_messages(subscription)
            closed.is_open = True
            # An iterator receives until the node has left. Like what a closed subscriber misses in
            # that time, those messages are no backlog to raise an alarm about. Neither is what a
            # script leaves after it has taken one message.
            is_one_shot = count_read(subscription) == 1 and not reader.options.is_client
            closed.counted_until = -inf if is_one_shot else self.stopping_at
            unfinished = self._describe(closed, first_missed)
            unfinished.is_transient = not unfinished.unread
            # Even an empty backlog makes the next process keep its first messages for the iterator.
            is_expected = not (reader.options.is_client or is_one_shot)
            if unfinished.unread or unfinished.received or is_expected:
                yield unfinished
        for name, closed in reversed(self._iterators.items()):
            if name not in open_names:
                unfinished = self._describe(closed, first_missed)
                unfinished.arrived = self._position.arrived_since(closed.seen)
                yield unfinished

    # --- subscribers ------------------------------------------------------------------------------

    def can_resume(self, subscription: AnySubscription) -> bool:
        """Whether a subscriber's backlog can go to the next process."""
        reader = self._readers.get(subscription)
        return reader is not None and reader.can_resume

    def note_end(
        self, subscription: AnySubscription, offset: int, held: list[Message], keyless: list[Unread]
    ) -> None:
        """Note the store offset at which a subscriber is about to close, if it can resume.

        What it holds back must not run ahead of the messages that only the next process will get.
        """
        if (reader := self._readers.get(subscription)) is not None and reader.can_resume:
            closed = self._closed[subscription] = self._close(subscription, reader, offset)
            closed.unstarted = held + reordered_messages(subscription, remove=True)
            closed.missing += keyless

    def take(
        self,
        subscription: AnySubscription,
        unstarted: Sequence[Message],
        started: Callable[[], list[Message]],
    ) -> bool:
        """Take over from a subscriber that has stopped. Return False if it cannot resume."""
        if (closed := self._closed.get(subscription)) is None:
            return False
        closed.unstarted += unstarted
        closed.started = started
        return True

    def count_untaken(self) -> int:
        """Return how many held-back messages an interrupted shutdown has left with nobody."""
        return sum(len(each.unstarted) for each in self._closed.values() if each.started is None)

    def of_subscribers(self, first_missed: Mapping[StreamKey, int]) -> Iterator[Unfinished]:
        """Yield the backlog of each subscriber that `take` has accepted, even if it is empty."""
        delivery = self._delivery
        for closed in self._closed.values():
            if closed.started is None:
                continue
            unfinished = self._describe(closed, first_missed)
            if closed.reader.options.own:
                # The next process gets its own messages only from a backlog.
                lasts = delivery.streams.last_seen()
                own = (key for key in first_missed if key[0] == delivery.local_key)
                unfinished.arrived = [
                    Unread(key, first_missed[key], lasts.get(key, 0)) for key in own
                ]
            yield unfinished

    # --- both -------------------------------------------------------------------------------------

    def collect(self, first_missed: Mapping[StreamKey, int]) -> list[Unfinished]:
        """Return the backlogs as they are now, the most important first."""
        restarts = self._delivery.restarts
        self._first_missed = first_missed
        self._first_repeated = restarts.first_repeated(first_missed) if first_missed else {}
        backlogs = [*self.of_subscribers(first_missed), *self._of_iterators(first_missed)]
        transient = [each for each in backlogs if each.is_transient]
        return [each for each in backlogs if not each.is_transient] + transient[:MAX_BACKLOGS]

    def _describe(self, closed: _Closed, first_missed: Mapping[StreamKey, int]) -> Unfinished:
        inherited = closed.reader.backlog
        stops = (
            {(each.stream, each.seq): each.stop_count for each in inherited.started}
            if inherited
            else {}
        )
        taken = list(closed.unstarted)
        given_up: list[Message] = []
        for message in closed.started() if closed.started else ():
            key = (stream_of(message), message.seq)
            is_hung = key in stops and time.monotonic() - message.received_at > MAX_REDELIVERED_S
            stops[key] = stops.get(key, 0) + 1
            (given_up if is_hung or stops[key] >= MAX_STOPS else taken).append(message)
        messages = [*taken, *closed.buffer.messages()]
        unread = self._to_ranges(messages, closed.missing)
        count = sum(each.received_at < closed.counted_until for each in messages)
        if inherited is not None:
            missing_count = sum(each.last - each.first + 1 for each in closed.missing)
            count += min(missing_count, inherited.message_count)
        return Unfinished(
            reader=closed.reader,
            unread=unread,
            count=count,
            start=closed.end,
            end=closed.end,
            spanning=closed.spanning,
            taken={key: seqs.highest for key, seqs in self._to_ranges(taken + given_up).items()},
            started=tuple(
                Started(stream, seq, stop_count)
                for (stream, seq), stop_count in stops.items()
                if stream in unread and unread[stream].covers(seq, seq)
            ),
            received=_merge(self._received(closed, first_missed), self._still_repeated(inherited)),
            is_transient=closed.is_transient,
            given_up=given_up,
        )

    def received_by_delegate(self, earlier: Ranges) -> tuple[Unread, ...]:
        """Return what `on_deliver` has got beyond its node's position, as of the last `collect`."""
        seen = self._delivery.restarts.seen(self._delivery.incomplete())
        return _merge(self._repeated(seen), self._beyond_position(earlier))

    def _still_repeated(self, inherited: Backlog | None) -> Iterator[Unread]:
        """Yield what an earlier process has got, if this one has not moved past it."""
        return self._beyond_position(to_ranges(inherited.received if inherited else ()))

    def _beyond_position(self, ranges: Ranges) -> Iterator[Unread]:
        for key, seqs in ranges.items():
            first = self._first_missed.get(key, seqs.highest + 1)
            yield from (Unread(key, *span) for span in seqs.within(first, seqs.highest))

    def _repeated(self, seen: Ranges) -> Iterator[Unread]:
        for key, first in self._first_repeated.items():
            if (seqs := seen.get(key)) is not None and key[0] != self._delivery.local_key:
                yield from (Unread(key, *span) for span in seqs.within(first, seqs.highest))

    def _received(self, closed: _Closed, first_missed: Mapping[StreamKey, int]) -> Iterator[Unread]:
        """Yield what a subscription has got beyond its node's position.

        It may have stayed open longer than the subscribers, or have passed a missing message.
        """
        for each in self._repeated(closed.seen) if closed.is_live else ():
            if not closed.reader.options.is_ordered:
                yield each
                continue
            # In FIFO order, what follows a missing message must come again after it.
            is_in_order = closed.is_open or not self._position.is_held_up(each.stream[0])
            start = first_missed.get(each.stream, 1)
            if is_in_order and each.first <= start <= each.last:
                yield each._replace(first=start)

    def _to_ranges(
        self, messages: Iterable[Message], more: Iterable[Unread] = ()
    ) -> dict[StreamKey, Intervals]:
        last_chunk = self._delivery.restarts.last_chunk
        streams = ((stream_of(each), each.seq) for each in messages)
        entries = (Unread(key, seq, last_chunk(key, seq)) for key, seq in streams)
        return to_ranges(chain(entries, more))
