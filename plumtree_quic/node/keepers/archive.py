"""Reads the messages that a keeper retains, from its outbox, store or message cache."""

import asyncio
import contextlib
import time
from collections.abc import AsyncIterator, Callable, Sequence
from functools import partial
from math import inf

import attrs

from plumtree_quic import wire
from plumtree_quic.config import PlumtreeConfig
from plumtree_quic.driver.streams import Streams
from plumtree_quic.errors import WireError
from plumtree_quic.ids import NodeId
from plumtree_quic.intervals import Intervals
from plumtree_quic.messages.groups import Process
from plumtree_quic.messages.keys import KeyRef
from plumtree_quic.messages.signed import Bundle, Range
from plumtree_quic.node.keepers.outbox import Outbox
from plumtree_quic.proto.broadcast import cache
from plumtree_quic.proto.groups.forwarder import MAX_BACKLOG_AGE_S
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
        outbox: the store's outbox, if it has one.
        read_failed_at: when a read from the store last failed.
    """

    _streams: Streams
    _store: MessageStore | None
    _config: PlumtreeConfig
    outbox: Outbox | None = None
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
            limits = Stamp(seconds, config.message_cache_max_size or inf, cache.MAX_CACHE_BYTES)
            self._overhead_bytes = cache.ENTRY_OVERHEAD_BYTES
        else:
            # These attributes are not required of a custom store.
            max_messages = getattr(store, "messages_max", None)
            max_messages = inf if max_messages is None else max_messages
            limits = Stamp(store.retention_s, max_messages, getattr(store, "bytes_max", inf))
            self._overhead_bytes = memory.ENTRY_OVERHEAD_BYTES
        self.retention = Retention(limits._replace(seconds=min(limits.seconds, MAX_BACKLOG_AGE_S)))

    # --- age --------------------------------------------------------------------------------------

    def count(self, bundle: Bundle, origin: NodeId) -> None:
        """Note that a bundle has brought the older ones closer to eviction."""
        # Without a store, a node keeps only its own messages, in its identity's share of the cache.
        if self._store is None and not self._streams.has_local_identity(origin):
            return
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

    def used(self, stream: Process, seq: int, *, counts_space: bool = True) -> float:
        """Return the share of its time or space that a message has used, from 0 to 1."""
        if self._store is None:
            seconds = self.retention.limits.seconds
            self.retention.limits = Stamp(seconds, *self._streams.cache_capacity())
        share = self.retention.used(stream, seq, self.now())
        if self.outbox is None:
            return share
        return min(share, self.outbox.used(stream, seq, counts_space=counts_space))

    def age_s(self, stream: Process, seq: int) -> float:
        """Return the age of a message, or 0 if it is unknown."""
        row = self.outbox and self.outbox.row(stream, seq)
        since = row.signed_at / 1000 if row else self.retention.arrived_at(stream, seq)
        return 0.0 if since is None else max(0.0, time.time() - since)

    def trim(self) -> None:
        """Forget what is known of evicted messages."""

        def has_any(stream: Process, span: Range) -> bool:
            return self._held(stream).overlaps(*span) or self.retained(stream).overlaps(*span)

        self.retention.trim(lambda stream: self.retained(stream).lowest)
        self._large = {each for each in self._large if has_any(*each)}
        self._private = {key: span for key, span in self._private.items() if has_any(key[0], span)}

    # --- contents ---------------------------------------------------------------------------------

    def streams(self) -> list[Process]:
        """Return the streams that may have messages."""
        outbox_streams = self.outbox.streams() if self.outbox else ()
        return list(dict.fromkeys([*self._streams.last_seen(), *outbox_streams]))

    def origin_of(self, stream: Process) -> NodeId | None:
        """Return a stream's publisher, if it is known."""
        origin = self.outbox.origin_of(stream) if self.outbox else None
        return origin or self._streams.origin_id(stream[0])

    def retained(self, stream: Process) -> Intervals:
        """Return the messages of a stream that are in the store or the cache."""
        return self._streams.retained(stream)

    def _held(self, stream: Process) -> Intervals:
        return self.outbox.held(stream) if self.outbox else Intervals()

    def has(self, stream: Process, span: Range) -> bool:
        """Whether this node has all of these messages."""
        gaps = self._held(stream).missing(*span)
        return not gaps or all(self.retained(stream).covers(*gap) for gap in gaps)

    def available(self, stream: Process) -> Intervals:
        """Return a set that has those of the pending messages that can still be offered."""
        seqs = self.retained(stream)
        if (first := self.retention.first_acceptable(stream, self.now())) > 1 and seqs:
            seqs.remove(1, int(min(first - 1, seqs.highest)))
        if self.outbox is not None:
            self.outbox.add_available(stream, seqs)
        return seqs

    def deliverable(self, stream: Process, lacks_key: Callable[[KeyRef, str], bool]) -> Intervals:
        """Like `available`, but without the messages that lack a chunk, or may lack their key."""
        seqs = self.available(stream)
        for each, span in self._large:
            if each == stream and not self.has(stream, span):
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
            is_complete = self.has(stream, (first, last))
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

    async def scan(self, stream: Process, seqs: Intervals) -> AsyncIterator[list[StoredBundle]]:
        """Like `read`, but in batches, and note how close the bundles are to eviction."""
        stats = self._store.stats() if self._store and seqs else {}
        bytes_per_message = stats.get("store_bytes", 0) / max(1, stats.get("store_messages", 0))
        retained = self.retained(stream)
        batch = []
        count = 0
        async for stored in self.read(stream, seqs):
            if retained.covers(stored.first, stored.first):
                self.retention.note(stream, stored.first, self._stamp_of(stored, bytes_per_message))
            batch.append(stored)
            count += stored.bundle.count
            if count >= SCAN_MESSAGES:
                yield batch
                batch = []
                count = 0
                await asyncio.sleep(0)
        yield batch

    async def read(self, stream: Process, seqs: Intervals) -> AsyncIterator[StoredBundle]:
        """Yield the bundles with these messages, and all chunks of those that are large."""
        wanted = seqs.copy()
        while wanted and (page := await self._read_page(stream, wanted.lowest, wanted.highest)):
            for stored in page:
                if wanted.overlaps(stored.first, stored.last):
                    if stored.bundle.is_chunk:
                        wanted.add(stored.first, stored.bundle.chunk_range[1])
                    yield stored
                wanted.remove(1, stored.last)
            await asyncio.sleep(0)

    async def _read_page(self, stream: Process, first: int, last: int) -> Sequence[StoredBundle]:
        """Return the first bundles in a range, from either place."""
        outbox = self.outbox
        while outbox is not None and outbox.held(stream).overlaps(first, last):
            # Prefer the store, which also has the bundles between the rows.
            retained = self.retained(stream).within(first, last)
            end = retained[0][0] - 1 if retained else last
            if end < first or not outbox.held(stream).overlaps(first, end):
                page = await self._read_retained(stream, first, last)
                if usable := outbox.until_gap(stream, first, page):
                    return usable
                end = page[0].first - 1 if page else last  # the store has just evicted them
            if page := await outbox.read(stream, first, end, READ_BYTES, self._run_read):
                return page
        return await self._read_retained(stream, first, last)

    async def _read_retained(
        self, stream: Process, first: int, last: int
    ) -> Sequence[StoredBundle]:
        if (cached := self._streams.read_cache(stream, first, last)) is not None:
            return cached
        assert self._store is not None
        return await self._run_read(partial(self._store.read, stream, first, last, READ_BYTES))

    async def _run_read(
        self, read: Callable[[Callable[[Page], None]], None]
    ) -> Sequence[StoredBundle]:
        pages: asyncio.Queue[Page] = asyncio.Queue()
        while True:
            read(pages.put_nowait)
            page = await pages.get()
            if page.kept or not page.more:
                return page.kept
            self.read_failed_at = time.monotonic()
            await asyncio.sleep(READ_RETRY_S)  # the store has logged why the read failed
