"""Catch-up: feeds a subscription from the store while it lags, and directly once it is current.

A position in the store is an offset: the store numbers messages in order of arrival.
"""

import math
import weakref
from collections.abc import Awaitable, Callable, Sequence
from functools import partial

import attrs

from plumtree_quic.api.message import Message, with_ack
from plumtree_quic.ids import MemberKey, NodeId
from plumtree_quic.intervals import Intervals
from plumtree_quic.node.pubsub.chunks import Chunks, Reason
from plumtree_quic.node.pubsub.stored_signers import StoredSigners
from plumtree_quic.node.pubsub.subscription import Reader
from plumtree_quic.store.contract import ACKED_RUNS_MAX, Kept, MessageStore, Page

# How much to read from the store at a time.
PAGE_BYTES = 256 << 10
# A subscription that is reading but has lagged this long may never catch up. A rough estimate.
SLOW_S = 10.0
_NOTHING = Page((), more=False)


def _weakly(subscription: Reader) -> weakref.ref[Reader]:
    return weakref.ref(subscription)


@attrs.frozen
class Place:
    """Where a subscription starts in the store, and which messages it skips.

    Attributes:
        next_offset: the first offset to read.
        since_ms: skip messages broadcast before this time. If None, skip messages that predate this
            node's membership.
        new_from: `since_ms` does not apply from this offset on, because clocks may be skewed.
        name: the durable subscription's name, or "".
        acked: the offsets that the application has acknowledged.
        redelivered_below: messages below this offset may have been delivered before.
        delivered_below: unacknowledged messages below this offset were definitely delivered before.
    """

    next_at: int
    since_ms: int | None = None
    new_at: int = 1
    name: str = ""
    acked: Intervals = attrs.field(factory=Intervals)
    redelivered_below: int = 0
    had_below: int = 1


@attrs.define(eq=False)
class CatchUp:
    """Feeds one store-backed subscription, which it references weakly.

    Args:
        store: the node's open store.
        subscription_ref: the subscription to feed.
        cursor: where the subscription starts.
        me: the local node, whose broadcasts go only to subscriptions with own=True.
        live_offset: returns the offset after the last message that the node has delivered.
        decode: returns the messages in a bundle.
        clock: returns monotonic time in seconds.
        wait_durable: returns an awaitable that completes once a store ticket is durable.
        check_running: raises if the node has stopped.
        on_delivered: called after the subscription has received something.
        assemble: builds a message from its chunks; returns an empty list if it is invalid.
        chunks: buffers the chunks of large messages. The default accepts no large messages.
        fetch_chunks: given the first chunk to arrive, loads those stored before the last restart.
        signers: revalidates the signers of stored bundles.

    Attributes:
        next_offset: the offset after the last message passed to the subscription.
    """

    _store: MessageStore
    _reader: weakref.ref[Reader] = attrs.field(converter=_weakly)
    _place: Place
    _me: NodeId
    _handed_at: Callable[[], int]
    _read: Callable[[Kept], list[Message]]
    _clock: Callable[[], float]
    _when_safe: Callable[[int], Awaitable[None]]
    _check: Callable[[], object] = lambda: None
    _taken: Callable[[], None] = lambda: None
    _join: Callable[[Sequence[Kept]], list[Message]] = lambda _chunks: []
    chunks: Chunks[Kept] = attrs.field(factory=lambda: Chunks(0, 0.0))
    _fetch: Callable[[Kept, Callable[[Kept], None]], None] = lambda _stored, _on_chunk: None
    _signers: StoredSigners = attrs.field(kw_only=True)
    next_at: int = attrs.field(init=False)
    _begun: bool = attrs.field(init=False)
    # The offset of the last bundle consumed.
    _had_at: int = 0
    _reading: bool = False
    # When the subscription became blocked, and when it started to lag as a result.
    _held_up_at: float = math.inf
    _behind_at: float = math.inf

    def __attrs_post_init__(self) -> None:
        cursor = self._place
        self.next_at = cursor.next_at
        # If all history was requested, offsets missing before the first message are not a loss.
        self._begun = cursor.since_ms is None or cursor.next_at >= cursor.new_at
        self.reader.on_room = self.pull

    @property
    def reader(self) -> Reader:
        """The subscription. Use this only where it cannot have been garbage collected."""
        subscription = self._reader()
        assert subscription is not None
        return subscription

    @property
    def name(self) -> str:
        """The durable subscription's name, or ""."""
        return self._place.name

    @property
    def is_live(self) -> bool:
        """Whether the subscription has caught up with the node."""
        return not self._reading and self.next_at >= self._handed_at()

    def nears_loss(self, since: float) -> float:
        """Return how close the store is to evicting unread messages, from 0 to 1.

        Returns 0 unless, at monotonic time `since`, the subscription was already blocked or had
        been lagging for LAG_THRESHOLD_S.
        """
        is_blocked = self._held_up_at < since
        if not is_blocked and self._behind_at >= since - SLOW_S:
            return 0.0
        store, lag = self._store, self._handed_at() - self.next_at
        ratios = [0.0]
        if is_blocked:
            ratios.append((self._clock() - self._held_up_at) / max(store.retention_s, 1.0))
        # A custom store may not define these limits.
        if messages_max := getattr(store, "messages_max", 0):
            ratios.append(lag / messages_max)
        if bytes_max := getattr(store, "bytes_max", 0):
            stats = store.stats()
            mean_bytes = stats["store_bytes"] / max(1, stats["store_messages"])
            ratios.append(lag * mean_bytes / bytes_max)
        return min(1.0, max(ratios))

    def offer(self, stored: Kept) -> None:
        """Pass a newly delivered bundle to the subscription, or catch up if it is lagging."""
        subscription = self._reader()
        if subscription is None:
            return
        if stored.at == self.next_at and not self._reading and self._has_room(stored):
            self._behind_at = math.inf
            self._take(stored)
        else:
            self.pull()

    def pull(self) -> None:
        """Read from the store until the subscription is current or its buffer is full."""
        if (subscription := self._reader()) is None:
            return
        while not self._reading and self.next_at < self._handed_at() and subscription.is_open:
            if not subscription.has_room(1):
                self._hold_up()
                return
            self._reading = True
            before = self.next_at
            self._store.read_from(self.next_at, PAGE_BYTES, self._on_page)
            if self._reading or self.next_at == before:
                # The read is asynchronous, or the next bundle does not fit in the buffer.
                return

    def _on_page(self, page: Page) -> None:
        until = page.kept[0].at if page.kept else self._handed_at()
        if self._had_at and self.next_at < until <= self._place.new_at:
            # Offsets are missing. Check whether the last bundle consumed is still stored.
            self._store.read_from(self._had_at, 1, partial(self._take_page, page))
        else:
            self._take_page(page, _NOTHING)

    def _take_page(self, page: Page, probe: Page) -> None:
        """Consume `page`. `probe` starts with the last bundle consumed if that is still stored."""
        if (subscription := self._reader()) is None:
            return
        self._reading = False
        before = self.next_at
        has_last = bool(probe.kept) and probe.kept[0].at == self._had_at
        for stored in page.kept:
            if not subscription.is_open or not self._has_room(stored) or self._must_wait(stored):
                self._hold_up()
                break
            if stored.at > self.next_at:
                self._pass_over(stored.at, has_last=has_last)
            if stored.next_at > self.next_at and subscription.is_open:
                self._take(stored)
                has_last = True
        if not page.kept and not page.more and self.next_at < self._handed_at():
            self._pass_over(self._handed_at(), has_last=has_last)
        if self.is_live:
            self._behind_at = math.inf
        if self._store.durable and self.next_at != before:
            # A durable store calls back asynchronously, after `pull` has returned.
            self.pull()

    def _must_wait(self, stored: Kept) -> bool:
        """Return whether delivery must wait until the signer's revocation status is known."""
        must_wait = (
            self._signers.is_undecided(stored)
            and self._is_meant(stored)
            and any(map(self.reader.wants, stored.bundle.topics))
            and not self._place.acked.covers(stored.at, stored.next_at - 1)
        )
        if must_wait and self._held_up_at == math.inf:
            self._signers.note_waiting(stored)
        return must_wait

    def _hold_up(self) -> None:
        now = self._clock()
        self._held_up_at = min(self._held_up_at, now)
        self._behind_at = min(self._behind_at, now)

    def _has_room(self, stored: Kept) -> bool:
        bundle = stored.bundle
        # A chunk may complete its message, so there must be capacity for the whole message.
        return self.reader.has_room(bundle.count, bundle.chunk_bytes or bundle.body_bytes)

    def _pass_over(self, until: int, *, has_last: bool) -> None:
        """Skip offsets that are missing from the store; fail the subscription if it lost messages.

        `has_last` means that the last bundle consumed is still stored. Since the store evicts
        oldest first, the missing messages must be corrupt or from an expired epoch; the
        subscription was not too slow.
        """
        first, self.next_at = self.next_at, until
        if self._place.acked.covers(first, until - 1):
            return
        if self.name:
            self._store.acknowledge(self.name, first, until - 1)
        if not self._begun or (has_last and until <= self._place.new_at):
            return
        self.reader.fail(
            f"the store evicted up to {until - first} messages before this subscription read "
            "them; read faster, or raise the store's limits (storage.max_messages, "
            "storage.max_bytes, storage.retention). Subscribe again to resume after the gap"
        )

    def _take(self, stored: Kept) -> None:
        self.next_at, self._had_at = stored.next_at, stored.at
        self._held_up_at = math.inf
        self._begun = True
        if not self._is_meant(stored):
            if self.name:
                self._store.acknowledge(self.name, stored.at, stored.next_at - 1)
            return
        if stored.bundle.is_chunk:
            self._take_piece(stored)
            return
        if len(self.chunks):
            self.chunks.note(stored.bundle)
            self._tell_dropped()
        messages = self._read(stored)
        if self.name:
            messages = self._with_acks(stored, messages)
        if self._signers.is_rejected(stored):
            count, messages = sum(self.reader.wants(message.topic) for message in messages), []
            if self._signers.withhold(stored, count) and self.name:
                self._store.acknowledge(self.name, stored.at, stored.next_at - 1)
        self.reader.take(stored, messages, self._clock())
        self._taken()

    def begin_with(self, chunks: Sequence[Kept]) -> None:
        """Add the chunks of incomplete messages that arrived before the subscription started."""
        for stored in chunks:
            if stored.at < self.next_at and self._is_meant(stored):
                self._take_piece(stored)

    def _take_piece(self, stored: Kept) -> None:
        """Buffer a chunk, and deliver its message if it is now complete."""
        bundle, now, cursor = stored.bundle, self._clock(), self._place
        if (subscription := self._reader()) is None:
            return
        if cursor.acked.covers(stored.at, stored.at):
            return
        is_match = subscription.wants(bundle.topics[0])
        if not is_match or bundle.chunk_bytes > self.chunks.message_bytes_max:
            self._done_with([stored])
            subscription.take(stored, [], now)
            return
        before = len(self.chunks)
        complete = self.chunks.put(bundle, stored, now)
        if len(self.chunks) > before:
            self._fetch(stored, self._take_piece)
        subscription.note_progress(stored, now)
        self._tell_dropped()
        if complete is None:
            self._taken()
            return
        messages = self._join(complete.pieces)
        if rejected := next(filter(self._signers.is_rejected, complete.pieces), None):
            if self._signers.withhold(rejected, len(messages)):
                self._done_with(complete.pieces)
            messages = []
        elif not messages:
            self._done_with(complete.pieces)
        elif self.name:
            redelivered = max(chunk.at for chunk in complete.pieces) < cursor.redelivered_below
            acknowledge = partial(self._acknowledge_all, complete.pieces)
            messages = [
                with_ack(message, acknowledge, redelivered=redelivered) for message in messages
            ]
        subscription.take(complete.pieces[0], messages, now, complete.last)
        self._taken()

    def _acknowledge_all(self, chunks: Sequence[Kept]) -> Awaitable[None]:
        self._check()
        return self._done_with(chunks)

    def _done_with(self, chunks: Sequence[Kept]) -> Awaitable[None]:
        """Acknowledge a message's chunks. Once the last ack is durable, all of them are."""
        ticket, acked = 0, self._place.acked
        if self.name:
            for stored in chunks:
                # Only chunks are looked up again, and only while their message is incomplete.
                acked.add(stored.at, stored.at)
                if len(acked) > ACKED_RUNS_MAX and acked.end_of(acked.lowest) < stored.at:
                    acked.remove(acked.lowest, acked.end_of(acked.lowest))
                ticket = self._store.acknowledge(self.name, stored.at, stored.at)
        return self._when_safe(ticket)

    def settle_chunks(self, seen: Callable[[MemberKey, int, int], int], now: float) -> None:
        """Drop large messages that can no longer complete. Call this periodically."""
        subscription = self._reader()
        if subscription is None:
            return
        if self.is_live:
            self.chunks.settle(seen)
        self.chunks.expire(now)
        self._tell_dropped()

    def _tell_dropped(self) -> None:
        for dropped in self.chunks.take_dropped():
            if dropped.reason is not Reason.MEMORY:
                # Messages dropped for lack of memory are not acknowledged, so they are redelivered.
                self._done_with(dropped.pieces)
            if dropped.pieces:
                self.reader.lose(dropped.pieces[0].origin, dropped, self._clock())

    def _is_meant(self, stored: Kept) -> bool:
        return self._is_in_time(stored) and (stored.origin != self._me or self.reader.own)

    def _is_in_time(self, stored: Kept) -> bool:
        cursor = self._place
        if stored.at < cursor.had_below:
            return True
        # Anything that may have been delivered before is redelivered, regardless of its timestamp.
        is_included = not stored.history or stored.at < cursor.redelivered_below
        if cursor.since_ms is None:
            return is_included
        return stored.bundle.signed_at >= cursor.since_ms or (
            stored.at >= cursor.new_at and is_included
        )

    def _with_acks(self, stored: Kept, messages: list[Message]) -> list[Message]:
        """Attach acks to unacknowledged messages that match, and acknowledge the rest."""
        cursor = self._place
        result: list[Message] = []
        skipped = Intervals()
        skipped.add(stored.at, stored.next_at - 1)
        for message in messages:
            offset = stored.at + message.seq - stored.bundle.first
            if cursor.acked.covers(offset, offset):
                continue
            if self.reader.wants(message.topic):
                skipped.remove(offset, offset)
                redelivered = offset < cursor.redelivered_below
                result.append(
                    with_ack(message, partial(self._acknowledge, offset), redelivered=redelivered)
                )
        for first, last in skipped.ranges():
            if not cursor.acked.covers(first, last):
                self._store.acknowledge(self.name, first, last)
        return result

    def _acknowledge(self, offset: int) -> Awaitable[None]:
        self._check()
        return self._when_safe(self._store.acknowledge(self.name, offset, offset))
