"""Answers the grafts of peers: serves the bundles that they ask for, and begins to push origins.

Each link may ask so many times a second. A graft that asks for more than one frame of answers gets
the rest with the next one.
"""

from collections.abc import Callable

import attrs

from plumtree_quic.config import PlumtreeConfig
from plumtree_quic.intervals import Intervals
from plumtree_quic.messages import (
    Bundle,
    Chunk,
    Decode,
    Gossip,
    Graft,
    GraftEntry,
    GraftRefused,
    Range,
    RefusedReason,
    Repair,
)
from plumtree_quic.proto.broadcast.cache import Cache
from plumtree_quic.proto.broadcast.counters import Counters
from plumtree_quic.proto.broadcast.graft_batch import GRAFT_RANGES_MAX
from plumtree_quic.proto.broadcast.ihave_queue import Frames
from plumtree_quic.proto.broadcast.lazy_push import Announcer
from plumtree_quic.proto.broadcast.links import Link, Links
from plumtree_quic.proto.broadcast.streams import Origin, Stream, Streams
from plumtree_quic.proto.broadcast.trees import Trees
from plumtree_quic.proto.effects import Effect, Push, Send, Serve

HOP_MAX = 255
# What one graft frame may be answered with.
GRAFT_ANSWER_BYTES_MAX = 1 << 20
# A graft whose answer has at least so many bytes costs its share of a token by them, of 1 MiB. So a
# peer that asks page by page gets as many bytes a second as one that asks for all at once.
GRAFT_PAGE_BYTES_MIN = 16_384


def to_push(hop: int, bundle: Bundle) -> Gossip | Chunk:
    """The message that pushes a bundle which crossed `hop` links to this node."""
    kind = Chunk if bundle.chunk_count > 1 else Gossip
    return kind(hop + 1 if hop < HOP_MAX else HOP_MAX, bundle)


@attrs.define(eq=False)
class Serving:
    """The grafts that one node answers.

    Args:
        config: see PlumtreeConfig.
        decode: see messages.Decode.
        links, streams, trees, cache, announcer: the other parts of the broadcast half.
        announce: sends announcements.
        counters: of the broadcast half.
    """

    _config: PlumtreeConfig
    _decode: Decode
    _links: Links
    _streams: Streams
    _trees: Trees
    _cache: Cache
    _announcer: Announcer
    _announce: Callable[[Frames, list[Effect]], None]
    _counters: Counters

    def on_graft(self, link: Link, message: Graft, now: float, effects: list[Effect]) -> None:
        """The peer of `link` asks for messages, for pushes, or for both."""
        self._counters.grafts_received += 1
        if any(entry.ranges for entry in message.entries):
            self._cache.asked(now)
        if link.bit & self._links.congested or not link.grafts.take(now):
            self._counters.grafts_over_rate += 1
            for entry in message.entries:
                _refuse(link, entry, entry.ranges, RefusedReason.BUSY, effects)
            return
        room = GRAFT_ANSWER_BYTES_MAX
        for entry in message.entries:
            if not self._trees.serves(entry.origin):
                if entry.promote:
                    _refuse(link, entry, (), RefusedReason.FULL, effects)
                if entry.ranges:
                    _refuse(link, entry, entry.ranges, RefusedReason.GONE, effects)
                continue
            origin = self._streams.origins.get(entry.origin)
            if entry.promote and origin is not None:
                if self._trees.may_push(origin, link):
                    self._begin_to_push(origin, link, now, effects)
                else:
                    _refuse(link, entry, entry.ranges, RefusedReason.FULL, effects)
            stream = self._streams.by_key.get((entry.origin, entry.epoch))
            if stream is None:
                if entry.ranges:
                    _refuse(link, entry, entry.ranges, RefusedReason.GONE, effects)
                continue
            room = self._serve(link, entry, stream, room, effects)
        served = GRAFT_ANSWER_BYTES_MAX - room
        if served >= GRAFT_PAGE_BYTES_MIN:
            link.grafts.level += max(0.0, 1.0 - served / GRAFT_ANSWER_BYTES_MAX)

    def _begin_to_push(self, origin: Origin, link: Link, now: float, effects: list[Effect]) -> None:
        """Push `origin` to `link` from now on, beginning with what has not been announced there.

        Of that, only bundles of the last `ihave_interval` are pushed. The peer probably has the
        older ones from elsewhere, so they are announced at once.
        """
        if origin.parent is link:
            # It looks for this origin itself: it is nobody's parent now.
            origin.parent = None
        self._trees.set_push(origin, link, True, effects)
        since = now - self._config.ihave_interval
        is_left = False
        for stream in origin.epochs.values():
            runs = [(owed.first, owed.last) for owed in stream.owed if owed.mask & link.bit]
            waiting = [held for run in runs for held in stream.shelf.between(*run)]
            fresh = [held for held in waiting if held.at >= since]
            is_left = is_left or len(fresh) < len(waiting)
            for run in Intervals.of((held.first, held.last) for held in fresh).ranges():
                self._announcer.settle(stream.owed, link.bit, *run)
            for held in fresh:
                self._counters.tree_pushed += 1
                effects.append(Push((link.peer,), to_push(held.hop, self._decode(held.raw))))
        if is_left:
            self._announce(self._announcer.take(link.bit), effects)

    def _serve(
        self, link: Link, entry: GraftEntry, stream: Stream, room: int, effects: list[Effect]
    ) -> int:
        """Answer one entry. Returns how many bytes are left for the other entries of its frame."""
        gone: list[Range] = []
        busy: list[Range] = []
        stored: list[Range] = []
        shelf = stream.shelf
        for first, last in entry.ranges:
            end = last
            goes_on = link.served_to == (stream.key, first - 1)
            for held in shelf.between(first, last):
                if goes_on and held.first < first:
                    # It lies across two pages, and went with the one before.
                    continue
                if room <= 0:
                    end = max(first, held.first) - 1
                    busy.append((end + 1, last))
                    break
                room -= len(held.raw)
                self._counters.repairs_sent += 1
                hop = min(held.hop + 1, HOP_MAX)
                effects.append(Send(link.peer, Repair(hop, self._decode(held.raw))))
            link.served_to = (stream.key, end)
            if end >= first and len(gone) + len(stored) < GRAFT_RANGES_MAX:
                for run in shelf.held.missing(first, end):
                    gone += stream.kept.missing(*run)
                    stored += stream.kept.within(*run)
        if stored:
            some = tuple(stored[:GRAFT_RANGES_MAX])
            self._counters.ranges_from_store += len(some)
            effects.append(Serve(link.peer, *stream.key, some))
        if gone:
            _refuse(link, entry, tuple(gone[:GRAFT_RANGES_MAX]), RefusedReason.GONE, effects)
        if busy:
            _refuse(link, entry, tuple(busy), RefusedReason.BUSY, effects)
        return room


def _refuse(
    link: Link,
    entry: GraftEntry,
    ranges: tuple[Range, ...],
    reason: RefusedReason,
    effects: list[Effect],
) -> None:
    effects.append(Send(link.peer, GraftRefused(entry.origin, entry.epoch, ranges, reason)))
