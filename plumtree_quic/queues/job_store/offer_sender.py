"""Makes a job store's calls for one durable group, as its `OfferPlanner` decides."""

import asyncio
import contextlib
import time
from collections.abc import Awaitable, Callable, Iterable
from math import inf

import attrs

from plumtree_quic.driver.auth.trust import Trust
from plumtree_quic.driver.clocks import wall_ms
from plumtree_quic.errors import PlumtreeError
from plumtree_quic.ids import NodeId
from plumtree_quic.intervals import Intervals
from plumtree_quic.messages.groups import ForwardedBundle, Process, SeqRanges
from plumtree_quic.messages.job_stores import (
    MAX_FORMER_IDS,
    MAX_QUESTIONS,
    MAX_RANGES,
    Answer,
    Offer,
)
from plumtree_quic.messages.signed import Bundle, Range
from plumtree_quic.queues.job_store.own_streams import OwnStreams
from plumtree_quic.queues.job_store.retained import RetainedReader
from plumtree_quic.queues.protocol.job_store.ledger import TopicIndex
from plumtree_quic.queues.protocol.job_store.offer_planner import FIRST_CALL_TIMEOUT_S, OfferPlanner
from plumtree_quic.queues.protocol.job_store.refusals import Refusals
from plumtree_quic.queues.protocol.replica.forwarder import SLICE_MESSAGES
from plumtree_quic.queues.protocol.replica.page_size import PAGE_BYTES, PageSize
from plumtree_quic.queues.protocol.replica.sets import SeqSets
from plumtree_quic.store.contract import StoredBundle

# Keeps the calls below the replica's rate limit, however often `wake` is set.
MIN_INTERVAL_S = 0.002

Call = Callable[[str, Process, NodeId, Offer, float], Awaitable[Answer]]
"""Sends an offer to the handler of a replica, with a timeout. Raises PlumtreeError."""


@attrs.define(eq=False, repr=False)
class OfferSender:
    """Set `wake` to make the next call at once. `on_answer` is awaited after each answer.

    `rtt_s` returns the round-trip time to a member, or 0 if its link supports only small pages.
    """

    _group: OfferPlanner
    _reader: RetainedReader
    _own: OwnStreams
    _trust: Trust
    _call: Call
    _is_linked: Callable[[NodeId], bool]
    _rtt_s: Callable[[NodeId], float]
    _before_offer: Callable[[], None]
    _on_answer: Callable[[OfferPlanner], Awaitable[None]]
    refusals: Refusals
    wake: asyncio.Event = attrs.field(factory=asyncio.Event)
    _page_size: PageSize = attrs.field(factory=PageSize)
    # For each stream, the last message in a large page that a replica has rejected.
    _rejected_through: dict[Process, int] = attrs.field(factory=dict)

    async def run(self) -> None:
        """Call the group's replicas until canceled."""
        group = self._group
        while True:
            self.wake.clear()
            self._before_offer()
            if group.ledger.pending.asleep:
                group.wake_due(wall_ms(), time.monotonic())
            if (target := group.choose(time.monotonic(), self._is_linked)) is not None:
                try:
                    if (due := group.next_due()) is not None:
                        await self._offer(*target, *due)
                    else:
                        group.skip_expired(self._reader.available)
                        await self._send(*target, [])
                except PlumtreeError:
                    group.on_failure(target[0], time.monotonic())
            if lifts := group.take_lifts():
                await asyncio.gather(*(self._lift(*each) for each in lifts))
            earliest_at = time.monotonic() + MIN_INTERVAL_S
            if (delay_s := group.delay_s) > 0:
                with contextlib.suppress(TimeoutError):
                    async with asyncio.timeout(None if delay_s == inf else delay_s):
                        await self.wake.wait()
            await asyncio.sleep(earliest_at - time.monotonic())

    async def _lift(self, target: Process, member: NodeId, offer: Offer) -> None:
        handler = self._group.ledger.handler
        with contextlib.suppress(PlumtreeError):  # the barriers then time out
            await self._call(handler, target, member, offer, FIRST_CALL_TIMEOUT_S)

    async def _offer(
        self, target: Process, member: NodeId, stream: Process, seqs: Intervals
    ) -> None:
        """Send these messages in pages, for as long as the replica has room.

        Sleeping jobs get a single page, so that a job that wakes or arrives can go next.
        """
        group = self._group
        is_asleep = (stream, seqs.lowest) in group.ledger.pending.asleep
        page: list[StoredBundle] = []
        size = 0
        count = 0
        unsent = seqs.lowest
        limit = self._page_limit(member, stream, unsent)
        async for stored in self._reader.read(stream, seqs):
            bundle = stored.bundle
            if not self._is_acceptable(bundle):
                continue  # it would raise a false alarm at the replica
            bundle_size = _size_of(stored)
            is_full = size + bundle_size > (limit if count < SLICE_MESSAGES else PAGE_BYTES)
            if page and (is_full or count + bundle.count > group.room):
                if not await self._send(target, member, page):
                    return
                # A large message counts as offered once all of its chunks are.
                if not bundle.chunk_index:
                    self._on_offered(target, stream, seqs.within(unsent, bundle.first - 1))
                    unsent = bundle.first
                    if is_asleep or not group.room:
                        return
                page = []
                size = 0
                count = 0
                limit = self._page_limit(member, stream, bundle.first)
            page.append(stored)
            size += bundle_size
            count += bundle.count
        if await self._send(target, member, page):
            self._on_offered(target, stream, seqs.within(unsent, seqs.highest))

    def _on_offered(self, target: Process, stream: Process, ranges: list[Range]) -> None:
        self._group.on_offered(target, stream, ranges, time.monotonic())
        if self._group.ledger.declared is not None or stream in self._own:
            self.refusals.on_offered(target, stream, ranges)

    def _page_limit(self, member: NodeId, stream: Process, first: int) -> int:
        """Return the maximum size of a page that begins with this message."""
        # A large message is resent from its first chunk, so pages must stay small until its end.
        if first <= self._rejected_through.get(stream, 0):
            return PAGE_BYTES
        return self._page_size.limit(self._rtt_s(member), time.monotonic())

    def _is_acceptable(self, bundle: Bundle) -> bool:
        outbox = self._reader.outbox
        return outbox is None or outbox.keys.is_acceptable(bundle.key_id, bundle.signed_at)

    def _chain_of(self, key_id: bytes) -> tuple[bytes, ...]:
        outbox = self._reader.outbox
        return self._trust.chain_of(key_id) or (outbox.keys.chain_of(key_id) if outbox else ())

    def _finished_in(self, bundle: Bundle) -> list[Range]:
        stream = (bundle.origin, bundle.epoch)
        index: TopicIndex = SeqSets()
        if self._group.ledger.done.inside(stream, [(bundle.first, bundle.last)]):
            self._reader.index(bundle, index)
        return self._group.finished_in(stream, bundle.first, index, is_own=stream in self._own)

    def _done_rows(self, page: list[StoredBundle]) -> SeqRanges:
        """Return the finished messages of a page, in rows that a replica accepts."""
        return _rows(page, (span for stored in page for span in self._finished_in(stored.bundle)))

    def _dropped_rows(self, page: list[StoredBundle]) -> SeqRanges:
        """Return the failed messages of a page, which keepers must not take for handled."""
        ledger = self._group.ledger
        if not (page and ledger.shape.keepers):
            return ()
        stream = (page[0].bundle.origin, page[0].bundle.epoch)
        return _rows(page, ledger.dropped.inside(stream, ((at.first, at.last) for at in page)))

    async def _send(self, target: Process, member: NodeId, page: list[StoredBundle]) -> bool:
        """Make an offer, and return whether the replica has taken the page."""
        group = self._group
        # A replica ignores the streams whose publisher an offer does not list.
        max_questions = MAX_QUESTIONS if self._own.fits_in_offer else MAX_FORMER_IDS - 1
        if (offer := group.make_offer(target, time.monotonic(), max_questions)) is None:
            return False
        chains = {key_id: self._chain_of(key_id) for key_id in {e.bundle.key_id for e in page}}
        bundles = tuple(
            ForwardedBundle(each.origin, chains.pop(each.bundle.key_id, ()), each.bundle.raw)
            for each in page
        )
        full_offer = attrs.evolve(
            offer,
            bundles=bundles,
            done=self._done_rows(page) if page else offer.done,
            dropped=offer.dropped + self._dropped_rows(page),
        )
        handler = group.ledger.handler
        size = sum(map(_size_of, page))
        sent_at = time.monotonic()
        is_taken = False
        try:
            answer = await self._call(handler, target, member, full_offer, group.timeout_s)
            is_taken = answer.took_bundles
        finally:
            if page or offer.is_greeting:  # the path to a new target can be slower
                self._page_size.on_sent(size, sent_at, time.monotonic(), is_taken=is_taken)
        group.on_answer(offer, answer, time.monotonic())
        if page and not answer.took_bundles:
            last = page[-1].bundle
            stream = (last.origin, last.epoch)
            if len(page) > 1 and size > PAGE_BYTES:
                self._note_rejection(stream, last.chunk_range[1] if last.is_chunk else last.last)
            group.on_put_off(stream, time.monotonic())
        await self._on_answer(group)
        if untold := group.make_untold_offer(offer, time.monotonic(), max_questions):
            reply = await self._call(handler, target, member, untold, group.timeout_s)
            group.on_untold_answer(untold, reply)
        return answer.took_bundles

    def _note_rejection(self, stream: Process, last: int) -> None:
        pending = self._group.ledger.pending
        self._rejected_through = {
            each: seq for each, seq in self._rejected_through.items() if each in pending
        }
        self._rejected_through[stream] = last


def _rows(page: list[StoredBundle], spans: Iterable[Range]) -> SeqRanges:
    ranges = Intervals.of(spans).ranges()
    stream = (page[0].bundle.origin, page[0].bundle.epoch)
    starts = range(0, len(ranges), MAX_RANGES)
    return tuple((stream, tuple(ranges[start : start + MAX_RANGES])) for start in starts)


def _size_of(stored: StoredBundle) -> int:
    return max(len(stored.bundle.raw), stored.bundle.body_bytes) + len(stored.origin)
