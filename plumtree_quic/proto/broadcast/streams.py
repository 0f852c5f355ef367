"""Per-origin message state: which messages this node has seen, and which it can retransmit.

Each run of an origin's process is an epoch, with sequence numbers starting at 1. A stream is the
messages of one epoch, and a bundle holds consecutive messages of one stream.
"""

from collections.abc import Sequence
from math import inf

import attrs

from plumtree_quic.ids import MemberKey, NodeId
from plumtree_quic.intervals import Intervals, Shelf
from plumtree_quic.messages import Bundle, Decode, Range
from plumtree_quic.proto.broadcast.cache import Held
from plumtree_quic.proto.broadcast.ihave_queue import Owed
from plumtree_quic.proto.broadcast.lazy_push import Announcer
from plumtree_quic.proto.broadcast.links import Link, Links
from plumtree_quic.proto.broadcast.missing import Missing, StreamKey
from plumtree_quic.proto.broadcast.sync.hashes import SeenHashes
from plumtree_quic.proto.effects import Effect, FloorMoved, Forgotten, OriginForgotten

EPOCHS_MAX = 8
# Higher limit for an origin whose older epochs are still in the store, so that frequent restarts do
# not evict messages that peers have yet to fetch. Not tuned; each epoch costs a stored bundle.
EPOCHS_STORED_MAX = 1_024
# Maximum sequence gaps per stream.
GAPS_MAX = 1_024
# A new tree announces this many bundles immediately (at most one per ihave_interval), so that each
# node can find its fastest link. Measured: a 1,000-node tree converges after 6 to 10.
SETTLING_BUNDLES = 16
# Timestamps are persisted as the floors of reserved stream keys. `Streams.floor_ms` and
# `Streams.newest_ms` use an origin that no member can have. A per-identity floor uses the
# identity's key with an impossible epoch (epochs are start times, and this one is in 1970).
NOBODY = MemberKey(bytes(16))
IDENTITY_EPOCH = 100
FLOOR_KEY: StreamKey = (NOBODY, 1)
NEWEST_KEY: StreamKey = (NOBODY, 2)
# `newest_ms` is written this far ahead, because each write costs a commit.
NEWEST_AHEAD_MS = 60_000


@attrs.define(eq=False)
class Origin:
    """An origin (publisher) and this node's position in its broadcast tree.

    Attributes:
        identity: key of the origin's identity; None until a bundle reveals it.
        eager_links: bitmask of the links this origin is pushed to.
        full_links: bitmask of peers at their child limit, last reported at `full_at`.
        started: whether the initial eager links have been chosen.
        challenger: the non-parent link that was first with the last `streak` bundles.
        active_at: time of the last bundle, for the idle timeout.
        pushed_at: when the parent last pushed a new bundle.
        promoted_at: when this node last grafted a new parent.
        fast_ihaves_left: immediate IHAVEs remaining; the last was sent at `fast_ihave_at`.
        hops, received_at: hop count and arrival time of the latest bundle.
        pruned_at: when each peer was last pruned.
        targets: cached peer list for `targets_mask`.
        signed_ms: signing time of the newest message.
        floor_ms: bundles signed at or before this time count as seen.
        baseline_at: when a peer last reported messages that predate this node's join.
    """

    key: MemberKey
    identity: MemberKey | None = None
    pushes: int = 0
    full: int = 0
    full_at: float = -inf
    started: bool = False
    parent: Link | None = None
    challenger: Link | None = None
    streak: int = 0
    heard_at: float = inf
    pushed_at: float = -inf
    promoted_at: float = -inf
    settling: int = SETTLING_BUNDLES
    settled_at: float = -inf
    hops: int = 0
    came_at: float = -inf
    pruned_at: dict[NodeId, float] = attrs.field(factory=dict)
    epochs: dict[int, "Stream"] = attrs.field(factory=dict)
    targets_mask: int = 0
    targets: tuple[NodeId, ...] = ()
    signed_ms: int = 0
    floor_ms: int = 0
    told_at: float = -inf


@attrs.define(eq=False)
class Stream:
    """The messages of one origin in one epoch.

    Attributes:
        seen: messages that were delivered, rejected or abandoned, or that predate the join.
        cached, stored: bundles in the cache, and messages in the store.
        baseline: the part of `seen` that predates the join, according to the first neighbor.
        history: pre-join messages that the application has requested.
    """

    key: StreamKey
    origin: Origin
    seen: Intervals = attrs.field(factory=Intervals)
    shelf: Shelf[Held] = attrs.field(factory=Shelf)
    kept: Intervals = attrs.field(factory=Intervals)
    owed: list[Owed] = attrs.field(factory=list)
    claimed: Intervals = attrs.field(factory=Intervals)
    past: Intervals = attrs.field(factory=Intervals)

    def is_only_claimed(self, first: int, last: int) -> bool:
        """Return whether the range overlaps the baseline but no other seen message."""
        others = self.claimed.missing(first, last)
        return others != [(first, last)] and not any(self.seen.overlaps(*span) for span in others)

    def take_past(self, bundle: Bundle) -> bool:
        """Return whether a new bundle is history, and remove it from `history`.

        A chunked message is history only if all of its chunks are. Live subscriptions never receive
        history, so they could not reassemble a mixed message.
        """
        if not bundle.is_chunk:
            is_history = self.past.overlaps(bundle.first, bundle.last)
            self.past.remove(bundle.first, bundle.last)
            return is_history
        is_history = self.past.covers(*bundle.run)
        if not is_history or self.seen.missing(*bundle.run) == [(bundle.first, bundle.last)]:
            self.past.remove(*bundle.run)
        return is_history

    def held_runs(self) -> list[Range]:
        """Return the ranges available from the cache or the store, in ascending order."""
        ranges = self.shelf.held.ranges()
        return Intervals.of(ranges + self.kept.ranges()).ranges() if self.kept else ranges

    def held_since(self, since: float) -> list[Range]:
        """Return the cached ranges received at or after `since`, in ascending order."""
        if not self.shelf.held:
            return []
        entries = self.shelf.between(1, self.shelf.held.highest)
        return Intervals.of(
            (entry.first, entry.last) for entry in entries if entry.at >= since
        ).ranges()


@attrs.define(eq=False)
class Streams:
    """The table of known origins and streams.

    Attributes:
        by_key: all streams; shared with the other broadcast components.
        local: this node's own stream.
        pending_parents: (time, peer) of the last graft for each origin not yet heard from.
        floor_ms: upper bound on the signing times of messages from expired origins.
        identity_floors_ms: the same per identity, where later than `floor_ms`.
        newest_ms: upper bound on the signing times of all delivered messages.
    """

    _own_key: StreamKey
    by_key: dict[StreamKey, Stream]
    _links: Links
    _decode: Decode
    _hashes: SeenHashes
    _missing: Missing
    _announcer: Announcer
    origins: dict[MemberKey, Origin] = attrs.field(factory=dict, init=False)
    hoped: dict[MemberKey, tuple[float, NodeId]] = attrs.field(factory=dict, init=False)
    own: Stream = attrs.field(init=False)
    floor_ms: int = attrs.field(default=0, init=False)
    floors_ms: dict[MemberKey, int] = attrs.field(factory=dict, init=False)
    newest_ms: int = attrs.field(default=0, init=False)

    def __attrs_post_init__(self) -> None:
        self.own = self._make(self._origin(self._own_key[0]), self._own_key[1])

    # --- opening and closing --------------------------------------------------------------------

    def open(self, key: MemberKey, epoch: int, effects: list[Effect]) -> Stream | None:
        """Return the stream, creating it if needed, or None if the epoch is too old."""
        stream = self.by_key.get((key, epoch))
        if stream is not None:
            return stream
        if key == NOBODY or epoch == IDENTITY_EPOCH:
            return None
        origin = self._origin(key)
        while len(origin.epochs) >= EPOCHS_MAX:
            oldest = min(old for old in origin.epochs if origin.epochs[old] is not self.own)
            if epoch < oldest:
                return None
            if origin.epochs[oldest].kept and len(origin.epochs) < EPOCHS_STORED_MAX:
                break
            self._close(origin.epochs.pop(oldest), effects)
        return self._make(origin, epoch)

    def set_identity(self, key: MemberKey, identity: MemberKey) -> None:
        """Associate an origin with its identity, and apply that identity's floor."""
        origin = self._origin(key)
        origin.identity = identity
        origin.floor_ms = max(origin.floor_ms, self.floors_ms.get(identity, 0))

    def _origin(self, key: MemberKey) -> Origin:
        origin = self.origins.get(key)
        if origin is None:
            origin = self.origins[key] = Origin(key, floor_ms=self.floor_ms)
            pending = self.hoped.pop(key, None)
            if pending is not None:
                origin.promoted_at = pending[0]
                origin.parent = self._links.by_peer.get(pending[1])
        return origin

    def _make(self, origin: Origin, epoch: int) -> Stream:
        stream = Stream((origin.key, epoch), origin)
        self.by_key[stream.key] = origin.epochs[epoch] = stream
        self._hashes.open(stream.key)
        return stream

    def _close(self, stream: Stream, effects: list[Effect]) -> None:
        effects.append(Forgotten(*stream.key))
        del self.by_key[stream.key]
        self._hashes.close(stream.key)
        self._missing.forget(stream.key)
        self._announcer.forget(stream.owed)

    def forget(self, origin: Origin, effects: list[Effect]) -> None:
        """Close all streams of an origin and discard its state."""
        for stream in origin.epochs.values():
            self._close(stream, effects)
        del self.origins[origin.key]

    def forget_after(self, latest: int, *, own_only: bool) -> list[Effect]:
        """Close streams with an epoch above `latest`, which indicates a wrong clock.

        Call before the first link is up, or peers will repeatedly reject their messages.
        """
        effects: list[Effect] = []
        for origin in [self.own.origin] if own_only else self.origins.values():
            for epoch in [candidate for candidate in origin.epochs if candidate > latest]:
                self._close(origin.epochs.pop(epoch), effects)
                effects.append(OriginForgotten(origin.key))
        return effects

    def is_below_floor(self, bundle: Bundle) -> bool:
        """Return whether `bundle` may duplicate a message from an expired origin."""
        origin = self.origins.get(bundle.origin)
        floor_ms = self.floor_ms if origin is None else origin.floor_ms
        return floor_ms > 0 and bundle.signed_at <= floor_ms

    def note_signed(self, signed_ms: int) -> FloorMoved:
        """Raise `newest_ms` past `signed_ms`. Persist the returned effect before the bundle.

        The clock may be set back across a restart, so this is the only reliable bound on the
        signing times of recovered streams.
        """
        self.newest_ms = signed_ms + NEWEST_AHEAD_MS
        return FloorMoved(*NEWEST_KEY, ((1, self.newest_ms),))

    def is_stale(self, key: StreamKey) -> bool:
        """Return whether the epoch is too old to be opened."""
        origin = self.origins.get(key[0])
        return (
            origin is not None
            and len(origin.epochs) >= EPOCHS_MAX
            and key[1] not in origin.epochs
            and key[1] < min(origin.epochs)
        )

    # --- persistence ----------------------------------------------------------------------------

    def recover(
        self,
        key: StreamKey,
        seen: Sequence[Range],
        floor: Sequence[Range],
        held: Sequence[Range],
    ) -> list[Effect]:
        """Restore a stream from the store. Call before any link is up.

        `floor` lists the messages that predate the join, and `held` those still in the store.
        """
        if key[0] == NOBODY:
            self._recover_times(key, floor[-1][1])
            return []
        if key[1] == IDENTITY_EPOCH:
            self.floors_ms[key[0]] = floor[-1][1]
            return []
        effects: list[Effect] = []
        stream = self.open(*key, effects)
        if stream is None:
            return [*effects, Forgotten(*key)]
        stream.origin.signed_ms = self.newest_ms
        for span in seen:
            stream.seen.add(*span)
        for span in floor:
            stream.seen.add(*span)
            stream.claimed.add(*span)
        for span in held:
            stream.kept.add(*span)
        self._hashes.touch(key)
        return effects

    def take_over(self, previous: "Streams") -> list[Effect]:
        """Like `recover`, but from the previous epoch's in-memory state."""
        self.floor_ms, self.floors_ms = previous.floor_ms, previous.floors_ms
        self.newest_ms = previous.newest_ms
        effects: list[Effect] = []
        for key in sorted(previous.by_key, key=lambda stream_key: stream_key[1]):
            old = previous.by_key[key]
            if old.seen:
                effects += self.recover(
                    key, old.seen.ranges(), old.claimed.ranges(), old.kept.ranges()
                )
        return effects

    def _recover_times(self, key: StreamKey, ms: int) -> None:
        if key == FLOOR_KEY:
            self.floor_ms = ms
        else:
            self.newest_ms = ms
        for origin in self.origins.values():
            origin.floor_ms, origin.signed_ms = self.floor_ms, self.newest_ms

    def stored(self, key: StreamKey, first: int, last: int) -> None:
        """Record that the store now holds this range."""
        stream = self.by_key.get(key)
        if stream is not None:
            stream.kept.add(first, last)

    def evicted(self, key: StreamKey, first: int, last: int) -> None:
        """Record that the store has evicted this range."""
        stream = self.by_key.get(key)
        if stream is not None:
            stream.kept.remove(first, last)

    # --- queries --------------------------------------------------------------------------------

    def is_settled(self, bundle: Bundle) -> bool:
        """Return whether any further copy of `bundle`, from any link, would be a duplicate."""
        stream = self.by_key.get((bundle.origin, bundle.epoch))
        return (
            stream is not None
            and stream.seen.covers(bundle.first, bundle.last)
            and not (stream.claimed and stream.claimed.overlaps(bundle.first, bundle.last))
        )

    def has(self, origin: MemberKey, epoch: int, first: int, last: int) -> bool:
        """Return whether the whole range was seen, not counting the join baseline."""
        stream = self.by_key.get((origin, epoch))
        return (
            stream is not None
            and stream.seen.covers(first, last)
            and not stream.claimed.overlaps(first, last)
        )

    def differs(self, bundle: Bundle) -> bool:
        """Return whether a different bundle is cached under the same first sequence number."""
        stream = self.by_key.get((bundle.origin, bundle.epoch))
        cached = stream.shelf.find(bundle.first) if stream is not None else None
        return cached is not None and self.contradicts(cached, bundle)

    def contradicts(self, cached: Held, bundle: Bundle) -> bool:
        """Return whether two bundles with the same sequence numbers differ in content."""
        return cached.raw != bundle.raw and not self._decode(cached.raw).says_the_same(bundle)

    def own_cached(self, first: int) -> Range | None:
        """Return the first cached range of local messages at or above `first`."""
        held = self.own.shelf.held
        return next(iter(held.within(first, held.highest)), None)

    def seen_through(self, origin: MemberKey, epoch: int, seq: int) -> int:
        """Return the end of the seen range containing `seq`, or `seq - 1` if it is unseen."""
        stream = self.by_key.get((origin, epoch))
        return seq - 1 if stream is None else stream.seen.end_of(seq)

    def frontiers(self) -> list[tuple[MemberKey, int, int]]:
        """Return (origin, newest epoch, next sequence number) for origins without gaps."""
        result = []
        for key, origin in self.origins.items():
            epoch = max(origin.epochs, default=None)
            ranges = origin.epochs[epoch].seen.ranges() if epoch is not None else []
            if epoch is not None and len(ranges) == 1 and ranges[0][0] == 1:
                result.append((key, epoch, ranges[0][1] + 1))
        return result

    def oldest_epochs(self) -> list[tuple[MemberKey, int]]:
        """Return (origin, oldest known epoch) for every origin."""
        return [(key, min(origin.epochs)) for key, origin in self.origins.items() if origin.epochs]
