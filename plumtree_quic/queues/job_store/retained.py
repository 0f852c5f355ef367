"""Reads the messages that a job store retains, from its outbox, the message store or the cache."""

import asyncio
import contextlib
import time
from collections.abc import AsyncIterator, Callable, Sequence
from functools import partial
from math import inf

import attrs

from plumtree_quic import wire
from plumtree_quic.driver.streams import Streams
from plumtree_quic.errors import WireError
from plumtree_quic.ids import NodeId
from plumtree_quic.intervals import Intervals
from plumtree_quic.messages.delays import DUE_HEADER
from plumtree_quic.messages.groups import Process
from plumtree_quic.messages.keys import KeyRef
from plumtree_quic.messages.signed import Bundle, Range
from plumtree_quic.queues.job_store.outbox import Outbox
from plumtree_quic.queues.protocol.job_store.ledger import TopicIndex
from plumtree_quic.store.contract import MessageStore, Page, StoredBundle

READ_BYTES = 64 << 10
READ_RETRY_S = 1.0
# A scan yields this many messages at a time, so that adding them does not block the event loop.
SCAN_MESSAGES = 1_000
DUE_NAME = DUE_HEADER.encode()


@attrs.define(eq=False, repr=False)
class RetainedReader:
    """The retained messages.

    Attributes:
        outbox: set once it is open.
        read_failed_at: when a read from the store last failed.
        unread: the indexed bundles that can have delayed jobs, until delays.py has read them.
    """

    _streams: Streams
    _store: MessageStore | None
    outbox: Outbox | None = None
    read_failed_at: float = -inf
    unread: dict[tuple[Process, int], Bundle] = attrs.field(factory=dict)
    # The messages that can be retained, and yet be useless to a replica: the large ones whose last
    # chunk came before another, and for each key and topic, the first and last private one.
    _large: set[tuple[Process, Range]] = attrs.field(factory=set)
    _private: dict[tuple[Process, bytes, str], Range] = attrs.field(factory=dict)

    # --- age --------------------------------------------------------------------------------------

    def used(self, stream: Process, seq: int, *, counts_space: bool = True) -> float:
        """See `Outbox.used`."""
        assert self.outbox is not None
        return self.outbox.used(stream, seq, counts_space=counts_space)

    def age_s(self, stream: Process, seq: int) -> float:
        """Return the age of a message, or of the next one if it was evicted, or else 0."""
        row = self.outbox and self.outbox.next_row(stream, seq)
        return max(0.0, time.time() - row.signed_at / 1000) if row else 0.0

    def trim(self) -> None:
        """Forget what is known of evicted messages."""

        def has_any(stream: Process, span: Range) -> bool:
            return self._held(stream).overlaps(*span) or self.retained(stream).overlaps(*span)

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
        extras = bundle.extras
        may_be_delayed = extras.topic_key_ids or (extras.has_headers and DUE_NAME in bundle.raw)
        if may_be_delayed and not bundle.chunk_index:
            self.unread[stream, bundle.first] = bundle
        for position, key_id in enumerate(extras.topic_key_ids):
            if key_id:
                topic = bundle.topics[position]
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
        """Like `read`, but in batches."""
        batch = []
        count = 0
        async for stored in self.read(stream, seqs):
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
