"""Handles incoming grafts: retransmits the requested bundles and makes links eager.

A bundle is a batch of messages, and a repair is a retransmitted bundle. Grafts are rate-limited per
link. A request can be rejected as BUSY (over the rate limit or the graft's byte budget; the peer
retries), GONE (the messages are not available here) or FULL (this node accepts no more children).
"""

from collections.abc import Callable

import attrs

from plumtree_quic.config import PlumtreeConfig
from plumtree_quic.intervals import Intervals
from plumtree_quic.messages.broadcast import (
    Chunk,
    Gossip,
    Graft,
    GraftEntry,
    GraftRefused,
    GraftRefusedReason,
    Repair,
)
from plumtree_quic.messages.signed import Bundle, Decode, Range
from plumtree_quic.proto.broadcast.cache import Cache
from plumtree_quic.proto.broadcast.counters import Counters
from plumtree_quic.proto.broadcast.graft_batch import MAX_GRAFT_RANGES
from plumtree_quic.proto.broadcast.ihave_queue import IHaveQueue, IHavesByLink
from plumtree_quic.proto.broadcast.links import TreeLink, TreeLinks
from plumtree_quic.proto.broadcast.streams import Origin, Stream, Streams
from plumtree_quic.proto.broadcast.trees import Trees
from plumtree_quic.proto.effects import Effect, Push, RepairFromStore, Send

MAX_HOP = 255
# Byte budget for the repairs sent in response to one Graft frame.
MAX_GRAFT_REPLY_BYTES = 1 << 20
# A graft normally costs one token of the link's rate limit. If the reply has at least this many
# bytes, the graft costs only a fraction of a token: the share of the byte budget that it used. A
# peer that sends many small grafts thus gets the same throughput as one that requests everything at
# once.
MIN_DISCOUNTED_REPLY_BYTES = 16_384


def make_push_frame(hop: int, bundle: Bundle) -> Gossip | Chunk:
    """Build the frame that forwards a bundle received after `hop` hops."""
    kind = Chunk if bundle.chunk_count > 1 else Gossip
    return kind(hop + 1 if hop < MAX_HOP else MAX_HOP, bundle)


@attrs.define(eq=False)
class RepairServer:
    """Serves grafts from the cache or the store."""

    _config: PlumtreeConfig
    _decode: Decode
    _links: TreeLinks
    _streams: Streams
    _trees: Trees
    _cache: Cache
    _ihaves: IHaveQueue
    _send_ihaves: Callable[[IHavesByLink, list[Effect]], None]
    _counters: Counters

    def on_graft(self, link: TreeLink, frame: Graft, now: float, effects: list[Effect]) -> None:
        """Handle a graft, which requests repairs, eager push or both."""
        self._counters.grafts_received += 1
        if any(entry.ranges for entry in frame.entries):
            self._cache.on_graft(now)
        if link.bit & self._links.congested or not link.graft_bucket.take(now):
            self._counters.grafts_over_rate += 1
            for entry in frame.entries:
                _reject(link, entry, entry.ranges, GraftRefusedReason.BUSY, effects)
            return
        budget = MAX_GRAFT_REPLY_BYTES
        for entry in frame.entries:
            if not self._trees.serves_origin(entry.origin):
                if entry.promote:
                    _reject(link, entry, (), GraftRefusedReason.FULL, effects)
                if entry.ranges:
                    _reject(link, entry, entry.ranges, GraftRefusedReason.GONE, effects)
                continue
            origin = self._streams.origins.get(entry.origin)
            if entry.promote and origin is not None:
                if self._trees.may_push(origin, link):
                    self._promote(origin, link, now, effects)
                else:
                    _reject(link, entry, entry.ranges, GraftRefusedReason.FULL, effects)
            stream = self._streams.by_key.get((entry.origin, entry.epoch))
            if stream is None:
                if entry.ranges:
                    _reject(link, entry, entry.ranges, GraftRefusedReason.GONE, effects)
                continue
            budget = self._serve(link, entry, stream, budget, effects)
        served = MAX_GRAFT_REPLY_BYTES - budget
        if served >= MIN_DISCOUNTED_REPLY_BYTES:
            link.graft_bucket.level += max(0.0, 1.0 - served / MAX_GRAFT_REPLY_BYTES)

    def _promote(self, origin: Origin, link: TreeLink, now: float, effects: list[Effect]) -> None:
        """Make `link` eager for `origin`, and flush the IHAVEs queued for it.

        Queued bundles from the last `ihave_interval` are pushed rather than announced. Older ones
        are only announced, because the peer probably has them by now.
        """
        if origin.parent is link:
            # Our parent wants to become our child, so it cannot remain the parent.
            origin.parent = None
        self._trees.set_eager(origin, link, True, effects)
        cutoff = now - self._config.ihave_interval
        has_older = False
        for stream in origin.epochs.values():
            ranges = [(e.first, e.last) for e in stream.pending_ihaves if e.mask & link.bit]
            unannounced = [cached for span in ranges for cached in stream.cached.between(*span)]
            recent = [cached for cached in unannounced if cached.received_at >= cutoff]
            has_older = has_older or len(recent) < len(unannounced)
            for span in Intervals.of((cached.first, cached.last) for cached in recent).ranges():
                self._ihaves.cancel(stream.pending_ihaves, link.bit, *span)
            for cached in recent:
                self._counters.tree_pushed += 1
                frame = make_push_frame(cached.hop, self._decode(cached.raw))
                effects.append(Push((link.peer,), frame))
        if has_older:
            self._send_ihaves(self._ihaves.pop(link.bit), effects)

    def _serve(
        self, link: TreeLink, entry: GraftEntry, stream: Stream, budget: int, effects: list[Effect]
    ) -> int:
        """Serve one graft entry, and return the frame's remaining byte budget."""
        gone: list[Range] = []
        busy: list[Range] = []
        stored: list[Range] = []
        index = stream.cached
        for first, last in entry.ranges:
            end = last
            is_continuation = link.repair_cursor == (stream.key, first - 1)
            for cached in index.between(first, last):
                if is_continuation and cached.first < first:
                    # This bundle straddles two consecutive grafts, and was already sent in reply to
                    # the first.
                    continue
                if budget <= 0:
                    end = max(first, cached.first) - 1
                    busy.append((end + 1, last))
                    break
                budget -= len(cached.raw)
                self._counters.repairs_sent += 1
                hop = min(cached.hop + 1, MAX_HOP)
                effects.append(Send(link.peer, Repair(hop, self._decode(cached.raw))))
            link.repair_cursor = (stream.key, end)
            if end >= first and len(gone) + len(stored) < MAX_GRAFT_RANGES:
                for span in index.held.missing(first, end):
                    gone += stream.stored.missing(*span)
                    stored += stream.stored.within(*span)
        if stored:
            batch = tuple(stored[:MAX_GRAFT_RANGES])
            self._counters.ranges_from_store += len(batch)
            effects.append(RepairFromStore(link.peer, *stream.key, batch))
        if gone:
            _reject(link, entry, tuple(gone[:MAX_GRAFT_RANGES]), GraftRefusedReason.GONE, effects)
        if busy:
            _reject(link, entry, tuple(busy), GraftRefusedReason.BUSY, effects)
        return budget


def _reject(
    link: TreeLink,
    entry: GraftEntry,
    ranges: tuple[Range, ...],
    reason: GraftRefusedReason,
    effects: list[Effect],
) -> None:
    effects.append(Send(link.peer, GraftRefused(entry.origin, entry.epoch, ranges, reason)))
