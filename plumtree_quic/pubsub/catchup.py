"""Catch-up: feeds a subscription from the store while it lags, then switches to live delivery.

The store numbers messages in order of arrival; that number is a message's offset. Messages are
stored in bundles. A bundle's `at` is its first offset, and `next_at` is one past its last. Its
`history` flag means that it was published before this node joined. A durable subscription has a
name, under which the store records its acknowledgments.

Only durable subscriptions read overdue bundles (see store/overdue.py). The offsets between those
are missing, which is a loss only if the store says so.

A private message whose key is missing is passed over, and read again when the key arrives. An
ordered subscription holds back its origin's later messages until then, or reports a gap.
"""

import math
import weakref
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import Protocol

import attrs

from plumtree_quic import structs, wire
from plumtree_quic.api.message import Message, with_ack
from plumtree_quic.driver.auth.stored_signers import StoredSignerValidator
from plumtree_quic.ids import MemberKey, NodeId
from plumtree_quic.intervals import Intervals
from plumtree_quic.messages.keys import KeyRef
from plumtree_quic.messages.signed import Range
from plumtree_quic.proto.effects import Missed
from plumtree_quic.pubsub.chunks import (
    ChunkBuffer,
    DropReason,
    MayComplete,
    PredatesJoin,
    SkippedMessage,
)
from plumtree_quic.pubsub.encryption import Decrypter
from plumtree_quic.pubsub.keyless import KeylessOffsets
from plumtree_quic.pubsub.subscription import AnySubscription, OrderedSubscription
from plumtree_quic.pubsub.unacked import Unacked
from plumtree_quic.store.contract import ACKED_RUNS_MAX, MessageStore, Page, StoredBundle, StreamKey

# How much to read from the store at a time.
PAGE_BYTES = 256 << 10
# A subscription that has lagged this long may never catch up, even if the application is still
# reading it. Not measured.
LAG_THRESHOLD_S = 10.0
_EMPTY_PAGE = Page((), more=False)


def _weak_ref(subscription: AnySubscription) -> weakref.ref[AnySubscription]:
    return weakref.ref(subscription)


@structs.frozen
class Cursor:
    """Where a subscription starts in the store, and which messages it skips.

    Attributes:
        next_offset: the first offset to read.
        since_ms: skip messages published before this time. If None, skip those published before
            this node joined.
        first_new_offset: messages from this offset on are exempt from `since_ms`, because their
            origins' clocks may be skewed.
        name: the durable subscription's name, or "".
        acked: the offsets that the application has acknowledged.
        redelivered_below: messages below this offset may have been delivered before.
        delivered_below: unacknowledged messages below this offset were definitely delivered before.
    """

    next_offset: int
    since_ms: int | None = None
    first_new_offset: int = 1
    name: str = ""
    acked: Intervals = attrs.field(factory=Intervals)
    redelivered_below: int = 0
    delivered_below: int = 1


class MessageSource(Protocol):
    """What `CatchUp` needs from its node. `live_offset` is the node's next offset to deliver."""

    live_offset: int

    def now(self) -> float:
        """Return monotonic time in seconds."""

    def decode_stored(self, stored: StoredBundle) -> list[Message]:
        """Return the messages in a bundle, or an empty list if it is malformed."""

    def assemble(self, chunks: Sequence[StoredBundle]) -> list[Message]:
        """Return the reassembled message in a list, or an empty list if it is invalid."""

    def fetch_chunks(
        self, stored: StoredBundle, on_chunk: Callable[[StoredBundle], None], start: int
    ) -> None:
        """On the first chunk of a message, load its other chunks stored before a restart."""

    def fetch_keys(self, stored: StoredBundle) -> dict[KeyRef, bool]:
        """Fetch a bundle's missing keys. Return each, with whether it is worth a wait."""

    def expired_seqs(self, stream: StreamKey, first: int, last: int) -> list[Range]:
        """Return those of a stream's messages that the node has seen, and that have expired."""

    def when_durable(self, ticket: int) -> Awaitable[None]:
        """Return an awaitable that completes once the write identified by `ticket` is durable."""

    def check_running(self) -> None:
        """Raise if the node has stopped."""

    def schedule_release(self) -> None:
        """Check soon whether FIFO subscriptions can deliver the messages that they hold back."""


@attrs.define(eq=False, repr=False)
class CatchUp:
    """Feeds one store-backed subscription, which it references weakly.

    Attributes:
        chunks: buffers the chunks of large messages.
        next_offset: the offset after the last message passed to the subscription.
    """

    _store: MessageStore
    _subscription_ref: weakref.ref[AnySubscription] = attrs.field(converter=_weak_ref)
    _cursor: Cursor
    _local_id: NodeId
    _source: MessageSource
    chunks: ChunkBuffer[StoredBundle]
    _signer_validator: StoredSignerValidator
    _decrypter: Decrypter
    _on_missed: Callable[[Missed], None] = lambda _: None
    next_offset: int = attrs.field(init=False)
    unacked: Unacked = attrs.field(init=False)
    keyless: KeylessOffsets = attrs.field(init=False, factory=KeylessOffsets)
    # Whether the store keeps this subscription's unacknowledged messages beyond its limits.
    _keeps_overdue: bool = attrs.field(init=False)
    # The unacknowledged offsets that were skipped as harmless, in case a loss follows.
    _skipped_count: int = 0
    # After such a skip, and until an ordered subscription is live: each stream's highest seq read.
    _read_through: dict[StreamKey, int] | None = None
    _reports_gaps: bool = attrs.field(init=False)
    _first_live_offset: int = attrs.field(init=False)
    _last_consumed_offset: int = 0
    _is_reading: bool = False
    # When the subscription became blocked (reset by any progress).
    _blocked_since: float = math.inf
    _lagging_since: float = math.inf  # reset only once the subscription has caught up

    def __attrs_post_init__(self) -> None:
        cursor = self._cursor
        self.next_offset = cursor.next_offset
        self._keeps_overdue = cursor.name in self._store.interests
        self.unacked = Unacked(self._store, self._keeps_overdue, cursor.name)
        self._first_live_offset = self._source.live_offset
        # When replaying from `since_ms`, offsets missing before the first message are not a loss.
        self._reports_gaps = (
            cursor.since_ms is None or cursor.next_offset >= cursor.first_new_offset
        )
        self.subscription.on_capacity = self.pull
        # The reports so far have not reached this subscription's `on_gap`.
        self._decrypter.counted_offsets = Intervals()

    @property
    def subscription(self) -> AnySubscription:
        """The subscription. Use this only while something else holds a strong reference to it."""
        subscription = self._subscription_ref()
        assert subscription is not None
        return subscription

    @property
    def name(self) -> str:
        """The durable subscription's name, or ""."""
        return self._cursor.name

    @property
    def is_live(self) -> bool:
        """Whether the subscription has caught up with the node."""
        is_idle = not (self._is_reading or self.keyless.due)
        return is_idle and self.next_offset >= self._source.live_offset

    def loss_risk(self, cutoff: float) -> float:
        """Return how close the store is to evicting unread messages, from 0 to 1.

        Returns 0 unless, at monotonic time `cutoff`, the subscription was already blocked or had
        been lagging for LAG_THRESHOLD_S.
        """
        is_blocked = self._blocked_since < cutoff
        if not is_blocked and self._lagging_since >= cutoff - LAG_THRESHOLD_S:
            return 0.0
        blocked_s = self._source.now() - self._blocked_since if is_blocked else 0.0
        return min(1.0, self.unacked.risk_of(self.next_offset, self._source.live_offset, blocked_s))

    def offer(self, stored: StoredBundle) -> None:
        """Pass a newly delivered bundle to the subscription, or catch up if it is lagging."""
        subscription = self._subscription_ref()
        if subscription is None:
            return
        is_next = stored.at == self.next_offset and not (self._is_reading or self.keyless.due)
        if is_next and self._has_capacity(stored):
            self._lagging_since = math.inf
            self._consume(stored)
        else:
            self.pull()

    def pull(self) -> None:
        """Read from the store until the subscription has caught up or its buffer is full."""
        if (subscription := self._subscription_ref()) is None:
            return
        while (
            not self._is_reading
            and self._read_offset < self._source.live_offset
            and subscription.is_open
        ):
            if not subscription.has_capacity(1):
                self._mark_blocked()
                return
            self._is_reading = True
            old_offset = self._read_offset
            on_page = partial(self._on_due_page, old_offset) if self.keyless.due else self._on_page
            self._store.read_from(max(old_offset, self._first_readable), PAGE_BYTES, on_page)
            if self._is_reading or self._read_offset == old_offset:
                # The read is asynchronous, or the next bundle does not fit in the buffer.
                return

    @property
    def _read_offset(self) -> int:
        return self.keyless.due.lowest if self.keyless.due else self.next_offset

    @property
    def _first_readable(self) -> int:
        return 1 if self.name else self._store.expired_below

    def _on_due_page(self, start: int, page: Page) -> None:
        """Return to the messages that lacked a key. `page` was read at offset `start`."""
        if (subscription := self._subscription_ref()) is None:
            return
        self._is_reading = False
        if not page.kept and page.more:
            return  # the read failed, and is retried periodically
        first_stored = page.kept[0].at if page.kept else self.next_offset
        if first_stored > start:
            # The other evicted messages have already been reported as lost.
            if lost := self.keyless.awaited.within(start, first_stored - 1):
                self._fail_evicted(lost)
            self.keyless.pop_due(start, first_stored - 1)
        for stored in page.kept:
            if not self.keyless.due or not stored.at <= self._read_offset < stored.next_at:
                continue
            has_capacity = subscription.is_open and self._has_capacity(stored)
            if not has_capacity or self._must_wait_for_crl(stored):
                self._mark_blocked()
                break
            due = self.keyless.pop_bundle(stored)
            if stored.bundle.is_chunk:
                self._consume_chunk(stored, is_retry=True)
            else:
                self._deliver(stored, due)
        if self._store.durable and self._read_offset != start:
            self.pull()

    def _on_page(self, page: Page) -> None:
        # `page.kept` holds the bundles that were read.
        end_offset = page.kept[0].at if page.kept else self._source.live_offset
        if (
            self._last_consumed_offset
            and self.next_offset < end_offset <= self._cursor.first_new_offset
        ):
            # Offsets are missing. To find out why, check if the last bundle consumed is still
            # stored.
            self._store.read_from(self._last_consumed_offset, 1, partial(self._consume_page, page))
        else:
            self._consume_page(page, _EMPTY_PAGE)

    def _consume_page(self, page: Page, probe: Page) -> None:
        """Consume `page`. `probe` is a read at the last consumed offset, to see if it is stored."""
        if (subscription := self._subscription_ref()) is None:
            return
        self._is_reading = False
        old_offset = self.next_offset
        is_last_stored = bool(probe.kept) and probe.kept[0].at == self._last_consumed_offset
        is_last_stored &= self._last_consumed_offset >= self._first_readable
        for stored in page.kept:
            if self.keyless.due:
                break
            has_capacity = subscription.is_open and self._has_capacity(stored)
            if not has_capacity or self._must_wait_for_crl(stored):
                self._mark_blocked()
                break
            if stored.at > self.next_offset:
                self._skip_to(stored.at, is_last_stored=is_last_stored)
            if stored.next_at > self.next_offset and subscription.is_open:
                self._consume(stored)
                is_last_stored = True
        if not page.kept and not page.more and self.next_offset < self._source.live_offset:
            self._skip_to(self._source.live_offset, is_last_stored=is_last_stored)
        if self.is_live:
            self._lagging_since = math.inf
            self._read_through = None
        if self._store.durable and self._read_offset != old_offset:
            # A durable store calls back asynchronously, after `pull` has returned.
            self.pull()

    def _must_wait_for_crl(self, stored: StoredBundle) -> bool:
        """Return whether delivery must wait for a CRL that shows if the signer is revoked."""
        must_wait = (
            self._signer_validator.is_waiting_for_crl(stored)
            and self._is_eligible(stored)
            and any(map(self.subscription.matches, stored.bundle.topics))
            and not self._cursor.acked.covers(stored.at, stored.next_at - 1)
        )
        if must_wait and self._blocked_since == math.inf:
            self._signer_validator.report_waiting(stored)
        return must_wait

    def _mark_blocked(self) -> None:
        now = self._source.now()
        self._blocked_since = min(self._blocked_since, now)
        self._lagging_since = min(self._lagging_since, now)

    def _has_capacity(self, stored: StoredBundle) -> bool:
        bundle = stored.bundle
        subscription = self.subscription
        is_new = stored.at >= self.next_offset
        if is_new and isinstance(subscription, OrderedSubscription) and subscription.must_pause:
            return False
        # A chunk may complete its message, so there must be capacity for the whole message.
        return subscription.has_capacity(bundle.count, bundle.chunk_bytes or bundle.body_bytes)

    def _skip_to(self, end_offset: int, *, is_last_stored: bool) -> None:
        """Skip offsets that are missing from the store; fail the subscription if it lost messages.

        `is_last_stored` means that the last bundle consumed is still stored. The store evicts
        oldest first, so the missing messages were not evicted: they were corrupt, or their epoch
        has expired.
        """
        first = self.next_offset
        self.next_offset = end_offset
        unacked = self._cursor.acked.missing(first, end_offset - 1)
        has_overdue = self._keeps_overdue and self._store.kept.streams()
        is_ordered = isinstance(self.subscription, OrderedSubscription)
        if has_overdue and is_ordered and self._read_through is None:
            self._read_through = {}
        if not unacked:
            return
        if self.name:
            self._store.acknowledge(self.name, first, end_offset - 1)
        if self._keeps_overdue and end_offset <= self._store.expired_below:
            last_lost = self._store.last_lost.get(self.name, 0)
            if not Intervals.of(unacked).covers(last_lost, last_lost):
                if last_lost > first:
                    self._skipped_count += Intervals.of(unacked).size
                return
        if not self._reports_gaps or (
            is_last_stored and end_offset <= self._cursor.first_new_offset
        ):
            return
        self._fail_evicted(unacked)

    def _fail_evicted(self, offsets: Sequence[Range]) -> None:
        count = self._skipped_count + sum(last - first + 1 for first, last in offsets)
        self.subscription.fail(
            f"the store evicted up to {count} messages before this subscription read "
            "them; read faster, or raise the store's limits (storage.max_bytes, "
            "storage.retention). Subscribe again to resume after the gap"
        )

    def _consume(self, stored: StoredBundle) -> None:
        self.next_offset = stored.next_at
        self._last_consumed_offset = stored.at
        self._blocked_since = math.inf
        self._reports_gaps = True
        if not self._is_eligible(stored):
            if self.name:
                self._store.acknowledge(self.name, stored.at, stored.next_at - 1)
            return
        if self._read_through is not None:
            self._skip_expired_seqs(stored, self._read_through)
        if stored.bundle.is_chunk:
            if self._cursor.acked.covers(stored.at, stored.at):
                # An ordered subscription must see every sequence number, or it waits for them.
                self.subscription.deliver(stored, [], self._source.now())
            self._consume_chunk(stored)
            return
        if len(self.chunks):
            self.chunks.check_overlap(stored.bundle)
            self._report_dropped()
        self._deliver(stored, None)

    def _skip_expired_seqs(self, stored: StoredBundle, read_through: dict[StreamKey, int]) -> None:
        """Keep an ordered subscription from waiting for the deleted messages before a bundle."""
        bundle = stored.bundle
        stream = (bundle.origin, bundle.epoch)
        first = read_through.get(stream, 0) + 1
        read_through[stream] = max(first - 1, bundle.last)
        if first >= bundle.first:
            return
        for expired in self._source.expired_seqs(stream, first, bundle.first - 1):
            for low, high in self._store.kept.deleted(stream, *expired):
                skipped = SkippedMessage[StoredBundle](*stream, low, high, DropReason.NOT_OWED, ())
                self.subscription.on_message_dropped(stored.origin, skipped, self._source.now())

    def _deliver(self, stored: StoredBundle, due: Intervals | None) -> None:
        """Deliver a bundle's messages, or only those at the `due` offsets."""
        unreadable: list[Range] = []
        if stored.bundle.extras.topic_key_ids:
            awaited_topics = self._pass_over_keyless(stored, due)
            if not self._is_due(stored, awaited_topics, is_retry=due is not None):
                return
            unreadable = self._unreadable(stored, due)
        messages = self._source.decode_stored(stored)
        shift = stored.at - stored.bundle.first
        if due is not None:
            messages = [
                each for each in messages if due.overlaps(each.seq + shift, each.seq + shift)
            ]
        if self.name:
            messages = self._with_acks(stored, messages, unreadable, due)
        if self._signer_validator.is_rejected(stored):
            withheld_count = sum(self.subscription.matches(message.topic) for message in messages)
            messages = []
            if self._signer_validator.report_withheld(stored, withheld_count) and self.name:
                self._store.acknowledge(self.name, stored.at, stored.next_at - 1)
        elif self.name and messages:
            self.unacked.add([each.seq + shift for each in messages], messages[0].received_at)
        self.subscription.deliver(stored, messages, self._source.now(), 0, unreadable)
        self._source.schedule_release()

    def _pass_over_keyless(self, stored: StoredBundle, due: Intervals | None) -> list[str]:
        """Record the wanted messages whose key is missing. Return the topics that are awaited."""
        bundle = stored.bundle
        whole = (stored.at, stored.next_at - 1)
        missing = {} if self._cursor.acked.covers(*whole) else self._source.fetch_keys(stored)
        awaited_topics = []
        for index, topic in enumerate(bundle.topics if missing else ()):
            ref = (bundle.origin, bundle.topic_key_ids[index])
            if ref not in missing or not self.subscription.matches(topic):
                continue
            seqs = [(seq, seq) for seq in wire.seqs_on_topic(bundle, index)]
            offsets = self._outstanding(stored, seqs, due)
            if offsets and missing[ref]:
                awaited_topics.append(topic)
            if isinstance(self.subscription, OrderedSubscription):
                # It gets the whole bundle at once, and never gets a message after its gap.
                offsets = [whole] if offsets and missing[ref] else []
            self.keyless.add(ref, stored, offsets, is_awaited=missing[ref])
        return awaited_topics

    def _is_due(self, stored: StoredBundle, awaited: Sequence[str], *, is_retry: bool) -> bool:
        subscription = self.subscription
        if isinstance(subscription, OrderedSubscription):
            return subscription.is_due(stored.bundle, awaited, is_retry=is_retry)
        return True

    def _outstanding(
        self, stored: StoredBundle, seqs: Sequence[Range], due: Intervals | None
    ) -> list[Range]:
        """Return the offsets of those of `seqs` that are unacknowledged, and `due` if given."""
        shift = stored.at - stored.bundle.first
        acked = self._cursor.acked
        offsets = [each for low, high in seqs for each in acked.missing(low + shift, high + shift)]
        return offsets if due is None else [each for span in offsets for each in due.within(*span)]

    def _unreadable(self, stored: StoredBundle, due: Intervals | None) -> list[Range]:
        """Return the sequence numbers of the wanted messages that lack a key, and count losses."""
        unreadable = partial(self._decrypter.unreadable, stored.bundle, self.subscription.matches)
        owed = self._outstanding(stored, unreadable(), due)
        lost = [each for span in owed for each in self.keyless.awaited.missing(*span)]
        self._count_lost(stored, lost)
        # A key that seems foreign may still arrive, if its origin had the new policy first.
        keyless = self._outstanding(stored, unreadable(include_foreign=True), due)
        awaited = [each for span in keyless for each in self.keyless.awaited.within(*span)]
        offsets = Intervals.of(lost + awaited).ranges()
        shift = stored.at - stored.bundle.first
        return [(first - shift, last - shift) for first, last in offsets]

    def _count_lost(self, stored: StoredBundle, offsets: Sequence[Range]) -> None:
        # The node counts the losses among live bundles, once for all subscriptions.
        if stored.at < self._first_live_offset or stored.history:
            counted = self._decrypter.counted_offsets
            count = Intervals.of(each for span in offsets for each in counted.missing(*span)).size
            for span in offsets:
                counted.add(*span)
            self._decrypter.count_lost(stored.bundle, count, stored.bundle.topics)

    def _pass_over_chunks(self, chunks: Sequence[StoredBundle]) -> bool:
        """Record a large message that lacks a key. Return whether the key is awaited."""
        missing = [each for chunk in chunks for each in self._source.fetch_keys(chunk).items()]
        if not missing:
            return False
        ref, is_awaited = missing[0]
        for each in chunks:
            self.keyless.add(ref, each, [(each.at, each.at)], is_awaited=is_awaited)
        return is_awaited

    def preload_chunks(self, chunks: Sequence[StoredBundle]) -> None:
        """Add the chunks of incomplete messages that arrived before the subscription started."""
        for stored in chunks:
            if stored.at < self.next_offset and self._is_eligible(stored):
                self._consume_chunk(stored)

    def _consume_chunk(self, stored: StoredBundle, *, is_retry: bool = False) -> None:
        """Buffer a chunk, and deliver its message if it is now complete."""
        bundle = stored.bundle
        now = self._source.now()
        cursor = self._cursor
        if (subscription := self._subscription_ref()) is None:
            return
        if cursor.acked.covers(stored.at, stored.at):
            return
        is_match = subscription.matches(bundle.topics[0]) and not self._decrypter.skips_chunk(
            bundle
        )
        if not is_match or bundle.chunk_bytes > self.chunks.max_message_bytes:
            self._acknowledge_chunks([stored])
            subscription.deliver(stored, [], now)
            return
        incomplete_count = len(self.chunks)
        complete = self.chunks.put(bundle, stored, now)
        if len(self.chunks) > incomplete_count:
            # Only a subscription that resumes at the bookmark can start within a message.
            is_resumed = not cursor.name and cursor.since_ms is None
            start = cursor.next_offset if is_resumed else self._source.live_offset
            self._source.fetch_chunks(stored, self._consume_chunk, start)
        # A group keeps each chunk until `deliver`, which a retry may not reach.
        if not (is_retry or self.chunks.was_dropped(bundle)):
            subscription.on_chunk(stored, now)
        self._report_dropped()
        if complete is None:
            self._source.schedule_release()
            return
        lacks_key = self._decrypter.lacks_key(complete.chunks)
        is_awaited = lacks_key and self._pass_over_chunks(complete.chunks)
        is_lost = is_awaited or (lacks_key and not self._decrypter.is_foreign(complete.chunks))
        if not self._is_due(stored, bundle.topics if is_awaited else (), is_retry=is_retry):
            return
        messages = [] if lacks_key else self._source.assemble(complete.chunks)
        if bad_chunk := next(filter(self._signer_validator.is_rejected, complete.chunks), None):
            if self._signer_validator.report_withheld(bad_chunk, len(messages)):
                self._acknowledge_chunks(complete.chunks)
            messages = []
        elif is_lost:
            at = complete.chunks[0].at
            self._count_lost(stored, [] if is_awaited else [(at, at)])
        elif not messages:
            self._acknowledge_chunks(complete.chunks)
        elif self.name:
            redelivered = max(chunk.at for chunk in complete.chunks) < cursor.redelivered_below
            self.unacked.add([complete.chunks[0].at], now)
            acknowledge = partial(self._acknowledge_large_message, complete.chunks)
            messages = [
                with_ack(message, acknowledge, redelivered=redelivered) for message in messages
            ]
        unreadable = [bundle.chunk_range] if is_lost else []
        subscription.deliver(complete.chunks[0], messages, now, complete.last, unreadable)
        self._source.schedule_release()

    def _acknowledge_large_message(self, chunks: Sequence[StoredBundle]) -> Awaitable[None]:
        self._source.check_running()
        self.unacked.delivered_at.pop(chunks[0].at, None)
        return self._acknowledge_chunks(chunks)

    def _acknowledge_chunks(self, chunks: Sequence[StoredBundle]) -> Awaitable[None]:
        """Acknowledge a message's chunks. The result completes once all the acks are durable."""
        ticket = 0
        acked = self._cursor.acked
        if self.name:
            for stored in chunks:
                # Limit `acked` to ACKED_RUNS_MAX ranges. The oldest can be dropped, because only
                # the offsets of incomplete messages are ever looked up again.
                acked.add(stored.at, stored.at)
                if len(acked) > ACKED_RUNS_MAX and acked.end_of(acked.lowest) < stored.at:
                    acked.remove(acked.lowest, acked.end_of(acked.lowest))
                ticket = self._store.acknowledge(self.name, stored.at, stored.at)
        return self._source.when_durable(ticket)

    def expire_chunks(
        self,
        seen_through: Callable[[MemberKey, int, int], int],
        may_complete: MayComplete,
        now: float,
        predates_join: PredatesJoin = lambda *_: False,
    ) -> None:
        """Drop large messages that can no longer complete. Call this periodically."""
        subscription = self._subscription_ref()
        if subscription is None:
            return
        if self.is_live:
            self.chunks.drop_unavailable(seen_through, predates_join)
        self.chunks.expire(now, may_complete)
        self._report_dropped()

    def _report_dropped(self) -> None:
        for dropped in self.chunks.pop_dropped():
            if dropped.reason is not DropReason.MEMORY:
                # Messages dropped for lack of memory are not acknowledged, so they are redelivered.
                self._acknowledge_chunks(dropped.chunks)
            if dropped.chunks:
                if dropped.reason.is_incomplete:
                    self._on_missed(Missed.of(dropped.reason.counter, dropped.chunks[0].bundle))
                origin = dropped.chunks[0].origin
                self.subscription.on_message_dropped(origin, dropped, self._source.now())

    def _is_eligible(self, stored: StoredBundle) -> bool:
        is_own = stored.origin == self._local_id
        return self._passes_time_filter(stored) and (not is_own or self.subscription.own)

    def _passes_time_filter(self, stored: StoredBundle) -> bool:
        cursor = self._cursor
        if stored.at < cursor.delivered_below:
            return True
        # Anything that may have been delivered before is redelivered, regardless of its timestamp.
        is_included = not stored.history or stored.at < cursor.redelivered_below
        if cursor.since_ms is None:
            return is_included
        return stored.bundle.signed_at >= cursor.since_ms or (
            stored.at >= cursor.first_new_offset and is_included
        )

    def _with_acks(
        self,
        stored: StoredBundle,
        messages: list[Message],
        unreadable: Sequence[Range],
        due: Intervals | None,
    ) -> list[Message]:
        """Attach an `ack` to each unacked message on a subscribed topic, and ack the rest now.

        Unreadable messages stay unacknowledged, so that they are delivered once a key arrives.
        Skipped messages that directly follow a delivered one are acknowledged with it. Otherwise,
        a subscriber that acknowledges nothing could leave the store one range per message.
        """
        cursor = self._cursor
        wanted: list[Message] = []
        skipped = Intervals.of([(stored.at, stored.next_at - 1)] if due is None else due.ranges())
        shift = stored.at - stored.bundle.first
        for first, last in unreadable:
            skipped.remove(first + shift, last + shift)
        for message in messages:
            offset = message.seq + shift
            if cursor.acked.covers(offset, offset):
                continue
            if self.subscription.matches(message.topic):
                skipped.remove(offset, offset)
                wanted.append(message)
        result: list[Message] = []
        ends = dict(skipped.ranges())
        for message in wanted:
            offset = message.seq + shift
            acknowledge = partial(self._acknowledge, offset, ends.pop(offset + 1, offset))
            redelivered = offset < cursor.redelivered_below
            result.append(with_ack(message, acknowledge, redelivered=redelivered))
        for first, last in ends.items():
            if not cursor.acked.covers(first, last):
                self._store.acknowledge(self.name, first, last)
        return result

    def _acknowledge(self, offset: int, last: int) -> Awaitable[None]:
        self._source.check_running()
        self.unacked.delivered_at.pop(offset, None)
        return self._source.when_durable(self._store.acknowledge(self.name, offset, last))
