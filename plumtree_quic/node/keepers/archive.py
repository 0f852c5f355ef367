"""Reads the messages that a keeper retains, from its store or its message cache."""

import asyncio
import contextlib
import time
from collections.abc import AsyncIterator, Callable, Sequence
from math import inf

import attrs

from plumtree_quic import wire
from plumtree_quic.config import PlumtreeConfig
from plumtree_quic.driver.streams import Streams
from plumtree_quic.errors import WireError
from plumtree_quic.intervals import Intervals
from plumtree_quic.messages.groups import Process
from plumtree_quic.messages.keys import KeyRef
from plumtree_quic.messages.signed import Bundle, Range
from plumtree_quic.proto.broadcast import cache
from plumtree_quic.proto.groups.forwarder import MAX_BACKLOG_AGE_S
from plumtree_quic.proto.groups.sets import SeqSets
from plumtree_quic.proto.keepers.ledger import TopicIndex
from plumtree_quic.proto.keepers.retention import Retention, Stamp
from plumtree_quic.store import memory
from plumtree_quic.store.contract import MessageStore, Page, StoredBundle

READ_BYTES = 64 << 10
READ_RETRY_S = 1.0
# A scan yields this many messages at a time, so that adding them does not block the event loop.
SCAN_MESSAGES = 1_000


@attrs.define(eq=False, repr=False)
class Archive:
    """The retained messages. Call `count` for each new bundle, on any topic.

    Attributes:
        read_failed_at: when a read from the store last failed.
    """

    _streams: Streams
    _store: MessageStore | None
    _config: PlumtreeConfig
    read_failed_at: float = -inf
    _message_count: int = 0
    _byte_count: int = 0
    _overhead_bytes: int = attrs.field(init=False)
    retention: Retention = attrs.field(init=False)
    # The messages that can be retained, and yet be useless to a replica: the large ones whose last
    # chunk came before another, and for each key and topic, the first and last private one.
    _large: set[tuple[Process, Range]] = attrs.field(factory=set)
    _private: dict[tuple[Process, bytes, str], Range] = attrs.field(factory=dict)

    def __attrs_post_init__(self) -> None:
        config = self._config
        store = self._store
        if store is None:
            seconds = config.message_cache_ttl
            limits = Stamp(seconds, config.message_cache_max_size, cache.MAX_CACHE_BYTES)
            self._overhead_bytes = cache.ENTRY_OVERHEAD_BYTES
        else:
            # These attributes are not required of a custom store.
            max_messages = getattr(store, "messages_max", inf)
            limits = Stamp(store.retention_s, max_messages, getattr(store, "bytes_max", inf))
            self._overhead_bytes = memory.ENTRY_OVERHEAD_BYTES
        self.retention = Retention(limits._replace(seconds=min(limits.seconds, MAX_BACKLOG_AGE_S)))

    # --- age --------------------------------------------------------------------------------------

    def count(self, bundle: Bundle) -> None:
        """Note that a bundle has brought the older ones closer to eviction."""
        self._message_count += bundle.count
        self._byte_count += len(bundle.raw) + self._overhead_bytes

    def now(self) -> Stamp:
        """Return the current stamp."""
        return Stamp(time.time(), self._message_count, self._byte_count)

    def _stamp_of(self, stored: StoredBundle, bytes_per_message: float) -> Stamp:
        """Estimate the stamp of a bundle that has been retained for some time."""
        later_count = self._store.head - stored.at if self._store and stored.at else 0
        return Stamp(
            seconds=stored.bundle.signed_at / 1000,
            messages=self._message_count - later_count,
            bytes=self._byte_count - later_count * bytes_per_message,
        )

    def trim(self) -> None:
        """Forget what is known of evicted messages."""
        self.retention.trim(lambda stream: self.retained(stream).lowest)
        self._large = {
            (stream, span) for stream, span in self._large if self.retained(stream).overlaps(*span)
        }
        self._private = {
            key: span
            for key, span in self._private.items()
            if self.retained(key[0]).overlaps(*span)
        }

    # --- contents ---------------------------------------------------------------------------------

    def streams(self) -> list[Process]:
        """Return the streams that may have retained messages."""
        return list(self._streams.last_seen())

    def retained(self, stream: Process) -> Intervals:
        """Return the messages of a stream that this node has."""
        return self._streams.retained(stream)

    def available(self, stream: Process) -> Intervals:
        """Like `retained`, but without the messages that replicas would reject as too old."""
        seqs = self.retained(stream)
        if (first := self.retention.first_acceptable(stream, self.now())) > 1 and seqs:
            seqs.remove(1, int(min(first - 1, seqs.highest)))
        return seqs

    def deliverable(self, stream: Process, lacks_key: Callable[[KeyRef, str], bool]) -> Intervals:
        """Like `available`, but without the messages that lack a chunk, or may lack their key."""
        seqs = self.available(stream)
        for each, span in self._large:
            if each == stream and not seqs.covers(*span):
                seqs.remove(*span)
        for (each, key_id, topic), span in self._private.items():
            if each == stream and lacks_key((stream[0], key_id), topic):
                seqs.remove(*span)
        return seqs

    def index(self, bundle: Bundle, index: TopicIndex) -> None:
        """Add a bundle's messages to `index`. The first chunk stands for a large message."""
        stream = (bundle.origin, bundle.epoch)
        for key_id, topic in zip(bundle.topic_key_ids, bundle.topics, strict=False):
            if key_id:
                first, last = self._private.get((stream, key_id, topic), bundle.chunk_range)
                span = min(first, bundle.chunk_range[0]), max(last, bundle.last)
                self._private[stream, key_id, topic] = span
        if bundle.is_chunk:
            first, last = bundle.chunk_range
            if bundle.first != first:
                index[stream, None].add(bundle.first, bundle.last)
            # A message that is still being sent must not be offered.
            is_complete = self.retained(stream).covers(first, last)
            if is_complete or bundle.last == last:
                index[stream, bundle.topics[0]].add(first, first)
                if not is_complete:
                    self._large.add((stream, (first, last)))
        elif len(bundle.topics) == 1:
            index[stream, bundle.topics[0]].add(bundle.first, bundle.last)
        else:
            with contextlib.suppress(WireError):  # its delivery reports this
                for seq, topic in enumerate(wire.topics_of(bundle), bundle.first):
                    index[stream, topic].add(seq, seq)

    async def scan(self, stream: Process, seqs: Intervals) -> AsyncIterator[TopicIndex]:
        """Yield indexes of these messages, except those that replicas would reject as too old."""
        stats = self._store.stats() if self._store and seqs else {}
        bytes_per_message = stats.get("store_bytes", 0) / max(1, stats.get("store_messages", 0))
        cutoff_ms = 1000 * (time.time() - MAX_BACKLOG_AGE_S)
        index: TopicIndex = SeqSets()
        count = 0
        async for stored in self.read(stream, seqs):
            self.retention.note(stream, stored.first, self._stamp_of(stored, bytes_per_message))
            if stored.bundle.signed_at > cutoff_ms:
                self.index(stored.bundle, index)
            count += stored.bundle.count
            if count >= SCAN_MESSAGES:
                yield index
                index = SeqSets()
                count = 0
                await asyncio.sleep(0)
        yield index

    async def read(self, stream: Process, seqs: Intervals) -> AsyncIterator[StoredBundle]:
        """Yield the bundles with these messages, and all chunks of those that are large."""
        wanted = Intervals.of(seqs.ranges())
        while wanted and (page := await self._read_page(stream, wanted.lowest, wanted.highest)):
            for stored in page:
                if wanted.overlaps(stored.first, stored.last):
                    if stored.bundle.is_chunk:
                        wanted.add(stored.first, stored.bundle.chunk_range[1])
                    yield stored
                wanted.remove(1, stored.last)
            await asyncio.sleep(0)

    async def _read_page(self, stream: Process, first: int, last: int) -> Sequence[StoredBundle]:
        cached = self._streams.read_cache(stream, first, last)
        return await self._read_store(stream, first, last) if cached is None else cached

    async def _read_store(self, stream: Process, first: int, last: int) -> Sequence[StoredBundle]:
        assert self._store is not None
        pages: asyncio.Queue[Page] = asyncio.Queue()
        while True:
            self._store.read(stream, first, last, READ_BYTES, pages.put_nowait)
            page = await pages.get()
            if page.kept or not page.more:
                return page.kept
            self.read_failed_at = time.monotonic()
            await asyncio.sleep(READ_RETRY_S)  # the store has logged why the read failed
