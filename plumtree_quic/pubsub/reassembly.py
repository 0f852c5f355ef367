"""Reassembles large (chunked) messages for a node's subscriptions.

Subscriptions that receive messages as they arrive ("live") share one `ChunkBuffer`. Each
subscription that reads from the store has its own buffer (see catchup.py), and uses only `assemble`
and `fetch_chunks`. Each chunk is a signed bundle, whose `at` is its store offset.
"""

import time
from collections import Counter
from collections.abc import Callable, Sequence
from functools import partial
from operator import methodcaller

import attrs

from plumtree_quic import structs
from plumtree_quic.api.message import Message
from plumtree_quic.driver.auth.trust import Trust
from plumtree_quic.driver.streams import Streams
from plumtree_quic.errors import WireError
from plumtree_quic.ids import MemberKey, NodeId
from plumtree_quic.messages.signed import Bundle
from plumtree_quic.proto.effects import Missed
from plumtree_quic.pubsub.catchup import PAGE_BYTES
from plumtree_quic.pubsub.chunks import (
    MIN_CAPACITY_BYTES,
    ChunkBuffer,
    ChunkCounters,
    CompleteMessage,
    DropReason,
)
from plumtree_quic.pubsub.encryption import Decrypter
from plumtree_quic.pubsub.registry import SubscriptionRegistry
from plumtree_quic.pubsub.startup_log import StartupLog
from plumtree_quic.pubsub.subscription import AnySubscription, OrderedSubscription
from plumtree_quic.runtime.callbacks import Callbacks
from plumtree_quic.security.private.fair_map import FairMap
from plumtree_quic.store.contract import MessageStore, Page, StoredBundle, StreamKey


@attrs.define(eq=False, repr=False)
class Reassembler:
    """Reassembles and delivers one node's large messages.

    Args:
        max_message_bytes: larger messages are discarded, and counted in `oversized`.
        timeout_s: see `ChunkBuffer`.
        callbacks: the application's delegate, which validates and receives messages.
        on_delivered: called after a chunk has been passed to the subscriptions.
        defer: see `Delivery.defer`.
        on_missed: called for each live message that is dropped while incomplete.

    Attributes:
        chunks: the buffer shared by live subscriptions.
        delivered: the number of large messages reassembled from other nodes.
    """

    _local_id: NodeId
    _max_message_bytes: int
    _timeout_s: float
    _subscriptions: SubscriptionRegistry
    _callbacks: Callbacks
    _trust: Trust
    _streams: Streams
    _decrypter: Decrypter
    _on_delivered: Callable[[], None]
    _defer: Callable[[StoredBundle, Callable[[], None]], set[str]]
    _startup_log: StartupLog
    _on_missed: Callable[[Missed], None]
    _notify_delegate: Callable[[StoredBundle, Sequence[Message]], None]
    # Complete messages that wait for a key, by their first chunk.
    _keyless: FairMap[StoredBundle, CompleteMessage[StoredBundle]] = attrs.field(init=False)
    # Shared by all chunk buffers.
    _counters: ChunkCounters = attrs.field(factory=ChunkCounters)
    chunks: ChunkBuffer[StoredBundle] = attrs.field(init=False)
    delivered: int = 0
    oversized: int = 0
    # Large messages rejected by the delegate's `validate`.
    _rejected: int = 0
    # The next three fields are set by `recover`.
    _store: MessageStore | None = None
    _recovered_streams: frozenset[StreamKey] = frozenset()
    _startup_offset: int = 1
    # The number of store reads in progress, by (origin, epoch, first sequence number).
    _reads_in_progress: Counter[tuple[MemberKey, int, int]] = attrs.field(factory=Counter)

    def __attrs_post_init__(self) -> None:
        self.chunks = self.new_buffer()
        self._keyless = FairMap(max(MIN_CAPACITY_BYTES, self._max_message_bytes))

    def recover(self, store: MessageStore, streams: frozenset[StreamKey], head: int) -> None:
        """Enable loading chunks that were stored before the last restart.

        `streams` are the (origin, epoch) pairs that may have such chunks, and `head` is the first
        store offset written since the restart.
        """
        self._store = store
        self._recovered_streams = streams
        self._startup_offset = head

    def new_buffer(self) -> ChunkBuffer[StoredBundle]:
        """Return an empty chunk buffer, which shares this reassembler's counters."""
        max_bytes = self._max_message_bytes
        return ChunkBuffer(max_bytes, self._timeout_s, self._counters, MIN_CAPACITY_BYTES)

    def check_overlap(self, bundle: Bundle) -> None:
        """Drop incomplete messages whose sequence numbers overlap this unchunked bundle."""
        if len(self.chunks):
            self.chunks.check_overlap(bundle)
            self._report_dropped()

    def add_chunk(self, stored: StoredBundle) -> None:
        """Buffer a chunk, and deliver its message if it is now complete."""
        bundle = stored.bundle
        now = time.monotonic()
        is_own = stored.origin == self._local_id
        subscriptions = self._subscriptions.match_live(bundle.topics, is_own)
        is_hidden = self._decrypter.skips_chunk(bundle)
        log = self._startup_log
        if is_hidden or bundle.chunk_bytes > self._max_message_bytes:
            self.oversized += not (is_own or is_hidden) and bundle.chunk_index == 0
            for subscription in subscriptions:
                subscription.deliver(stored, [], now)
            if log.is_open:
                log.add(stored, [], methodcaller("deliver", stored, [], now))
            return
        if is_own and not (subscriptions or log.is_open):
            if log.counts_misses and bundle.chunk_index == 0:
                log.add_missed(bundle.topics, 1)
            return
        incomplete_count = len(self.chunks)
        completed = self.chunks.put(bundle, stored, now, stored.link)
        if len(self.chunks) > incomplete_count:
            self.fetch_chunks(stored, self.add_chunk, self._startup_offset)
        for subscription in () if self.chunks.was_dropped(bundle) else subscriptions:
            subscription.on_chunk(stored, now)
        self._report_dropped()
        if completed is not None:
            self._deliver(completed, is_retry=False)
        self._on_delivered()

    def _deliver(
        self, completed: CompleteMessage[StoredBundle], *, is_retry: bool, may_wait: bool = True
    ) -> None:
        stored = completed.chunks[0]
        bundle = stored.bundle
        is_own = stored.origin == self._local_id
        lacks_key = self._decrypter.lacks_key(completed.chunks)
        is_lost = lacks_key and not self._decrypter.is_foreign(completed.chunks)
        resume = partial(self._resume, stored)
        is_waiting = (
            lacks_key
            and may_wait
            and any(self._defer(chunk, resume) for chunk in reversed(completed.chunks))
        )
        awaited_topics = bundle.topics if is_waiting else ()
        subscriptions = self._subscriptions.match_live(bundle.topics, is_own)
        if is_lost and not is_waiting:
            self._decrypter.count_lost(bundle, 1, bundle.topics)
        messages = [] if lacks_key else self.assemble(completed.chunks)
        now = time.monotonic()
        last = completed.last

        def pass_to(subscription: AnySubscription) -> None:
            if not isinstance(subscription, OrderedSubscription) or subscription.is_due(
                bundle, awaited_topics, is_retry=is_retry
            ):
                is_gap = is_lost and subscription.matches(bundle.topics[0])
                unreadable = [bundle.chunk_range] if is_gap else []
                subscription.deliver(stored, messages, now, last, unreadable)

        for subscription in subscriptions:
            pass_to(subscription)
        if self._startup_log.is_open:
            self._startup_log.add(stored, messages, pass_to)
        elif self._startup_log.counts_misses:
            self._startup_log.add_missed(bundle.topics, len(messages))
        if not is_own:
            self.delivered += len(messages)
            self._notify_delegate(stored, messages)
        if is_waiting:
            owner = stored.origin.identity
            for evicted in self._keyless.add(stored, completed, owner, bundle.chunk_bytes):
                self._deliver(evicted, is_retry=True, may_wait=False)

    def _resume(self, first_chunk: StoredBundle) -> None:
        if self._keyless.get(first_chunk) is not None:
            self._deliver(self._keyless.pop(first_chunk), is_retry=True)
            self._on_delivered()

    def expire(self) -> None:
        """Drop messages that can no longer complete. Call this once a second."""
        now = time.monotonic()

        def seen_through(origin: MemberKey, epoch: int, seq: int) -> int:
            if self._reads_in_progress[origin, epoch, seq]:
                return seq - 1
            return self._streams.seen_through(origin, epoch, seq)

        self.chunks.drop_unavailable(seen_through, self._streams.predates_join)
        self.chunks.expire(now, self._streams.expects_more)
        self._report_dropped()
        for catch_up in self._subscriptions.catch_ups:
            catch_up.expire_chunks(
                seen_through, self._streams.expects_more, now, self._streams.predates_join
            )

    def fetch_chunks(
        self, stored: StoredBundle, on_chunk: Callable[[StoredBundle], None], start: int
    ) -> None:
        """Load a message's chunks from before the last restart, and pass each to `on_chunk`.

        `stored` is whichever chunk of that message reached the subscription first. The subscription
        reads the chunks from store offset `start` on by itself.
        """
        store = self._store
        bundle = stored.bundle
        stream = (bundle.origin, bundle.epoch)
        is_recovered = stream in self._recovered_streams
        start = min(start, self._startup_offset)
        if store is None or not is_recovered or stored.at < start:
            return
        first, last = bundle.chunk_range

        def on_page(page: Page) -> None:
            last_read_seq = last
            for chunk in page.kept:  # the bundles that were read
                last_read_seq = chunk.bundle.last
                if chunk.at < start and chunk.bundle.is_chunk and not chunk.history:
                    on_chunk(chunk)
            if page.more and page.kept and last_read_seq < last:
                store.read(stream, last_read_seq + 1, last, PAGE_BYTES, on_page)
            else:
                self._reads_in_progress[*stream, first] -= 1
                if not self._reads_in_progress[*stream, first]:
                    del self._reads_in_progress[*stream, first]

        self._reads_in_progress[*stream, first] += 1
        store.read(stream, first, last, PAGE_BYTES, on_page)

    def assemble(self, chunks: Sequence[StoredBundle]) -> list[Message]:
        """Return `[message]`, or an empty list if the message is malformed or rejected."""
        bundle = chunks[0].bundle
        origin = chunks[0].origin
        try:
            message = self._decrypter.decode_large(chunks, time.monotonic())
        except WireError as error:
            self._trust.report_malformed(bundle.origin, str(error))
            return []
        must_validate = self._callbacks.has_validate and origin != self._local_id
        if must_validate and not self._callbacks.accepts(message):
            self._rejected += 1
            return []
        return [message]

    def stats(self) -> dict[str, int]:
        """Return cumulative counters for all subscriptions."""
        return {
            **structs.as_dict(self._counters),
            "chunks_held": len(self.chunks),  # incomplete messages
            "chunks_held_bytes": self.chunks.bytes,
            "chunks_refused": self._rejected,  # large messages that `validate` rejected
        }

    def _report_dropped(self) -> None:
        """Report dropped messages to ordered subscriptions, and penalize conflicting chunks."""
        for dropped in self.chunks.pop_dropped():
            if not dropped.chunks:
                continue
            origin = dropped.chunks[0].origin
            topics = dropped.chunks[0].bundle.topics
            if dropped.reason is DropReason.CONFLICT:
                violation = "conflicting chunks of a message"
                self._trust.report_inconsistent_chunks(origin, violation, time.monotonic())
            elif dropped.reason.is_incomplete:
                self._on_missed(Missed.of(dropped.reason.counter, dropped.chunks[0].bundle))
            for subscription in self._subscriptions.match_live(topics, origin == self._local_id):
                subscription.on_message_dropped(origin, dropped, time.monotonic())
            if self._startup_log.is_open:
                replay = methodcaller("on_message_dropped", origin, dropped, time.monotonic())
                self._startup_log.add(dropped.chunks[0], [], replay)
