"""The messages of each origin: which ones this node has seen, and which ones it can serve.

One start of an origin is an epoch, and numbers its messages from 1. The messages of one epoch are a
stream. A bundle holds messages with consecutive numbers.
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
# Limit for an origin whose older epochs are in the store. Otherwise an origin that restarts often
# would push out messages that other nodes have yet to fetch. A guess; each costs a bundle in the
# store.
EPOCHS_STORED_MAX = 1_024
# Holes that one stream may have.
GAPS_MAX = 1_024
# While a tree is new, this many bundles, one per ihave_interval at most, are announced at once. So
# each node sees which link would have brought them first. A tree of 1,000 nodes stands still after
# 6 to 10 (measured).
SETTLING_BUNDLES = 16
# The store keeps two times of `Streams` as floors of an origin that no member can be. It keeps the
# floor of an identity under its key and an epoch that no member can have, because no process starts
# in this millisecond of 1970.
NOBODY = MemberKey(bytes(16))
IDENTITY_EPOCH = 100
FLOOR_KEY: StreamKey = (NOBODY, 1)
NEWEST_KEY: StreamKey = (NOBODY, 2)
# The second one is written so far ahead, because each write costs the store a commit.
NEWEST_AHEAD_MS = 60_000


@attrs.define(eq=False)
class Origin:
    """One origin, and the place of this node in its broadcast tree.

    pushes: the links on which this node pushes the origin, a bit each. full: links whose peers
    refused to push it, the last of them at full_at. started: links for pushes were chosen.
    challenger: the link that was first with the last `streak` bundles, and is not the parent.
    heard_at: when its last bundle came. pushed_at: when the parent last pushed something new.
    promoted_at: when a peer was last asked to push. settling: how many bundles are still announced
    at once, the last of them at settled_at. hops, came_at: of the newest bundle. pruned_at: when a
    peer was last asked to stop pushing. targets: the peers for targets_mask, kept until it changes.
    signed_ms: when its newest message was signed. floor_ms: bundles that were signed by then count
    as seen. told_at: when a peer last told of messages from before this node joined. identity: the
    key of its identity; None until a bundle has come, because others do not name it.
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
    """One epoch of an origin.

    seen: messages that were delivered, refused or given up, and those from before the node joined.
    shelf: bundles in memory; kept: messages in the store. owed: announcements that links still
    need. claimed: the part of `seen` that only the node's first neighbour says is from before it
    joined. past: messages from before the node joined that an application wants all the same.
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
        """Whether some of first .. last is claimed to be old, and nothing else of it is seen."""
        others = self.claimed.missing(first, last)
        return others != [(first, last)] and not any(self.seen.overlaps(*run) for run in others)

    def take_past(self, bundle: Bundle) -> bool:
        """Return whether a new bundle is history, and update `past`.

        All pieces of a large message get the same answer: it is history only if all of it is.
        Live subscriptions never get history, so they could not reassemble a mixed message.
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
        """The messages that this node can serve, ascending."""
        runs = self.shelf.held.ranges()
        return Intervals.of(runs + self.kept.ranges()).ranges() if self.kept else runs

    def held_since(self, at: float) -> list[Range]:
        """The messages in memory that came at `at` or later, ascending."""
        if not self.shelf.held:
            return []
        entries = self.shelf.between(1, self.shelf.held.highest)
        return Intervals.of((each.first, each.last) for each in entries if each.at >= at).ranges()


@attrs.define(eq=False)
class Streams:
    """All origins and streams that a node knows.

    Args:
        own_key: the stream of this node.
        by_key: holds the streams; other parts read it as well.
        links: the links that are up.
        decode: see messages.Decode.
        hashes, missing, announcer: the parts that keep something for each stream.

    Attributes:
        origins: all origins by their keys.
        own: the stream of this node.
        hoped: peers that were asked to push an origin that has not sent anything yet, and when.
        floor_ms: all messages of forgotten origins were signed by then.
        floors_ms: the same for single identities, if later than `floor_ms`.
        newest_ms: all messages that were ever delivered here were signed by then.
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
        """Return the stream, and make it if need be; None when the epoch is too old."""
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
        """Note whose the origin `key` is. It takes over the floor of its identity."""
        origin = self._origin(key)
        origin.identity = identity
        origin.floor_ms = max(origin.floor_ms, self.floors_ms.get(identity, 0))

    def _origin(self, key: MemberKey) -> Origin:
        origin = self.origins.get(key)
        if origin is None:
            origin = self.origins[key] = Origin(key, floor_ms=self.floor_ms)
            hoped = self.hoped.pop(key, None)
            if hoped is not None:
                origin.promoted_at = hoped[0]
                origin.parent = self._links.by_peer.get(hoped[1])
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
        """Close all streams of an origin, and forget what is known of it."""
        for stream in origin.epochs.values():
            self._close(stream, effects)
        del self.origins[origin.key]

    def forget_after(self, latest: int, *, own_only: bool) -> list[Effect]:
        """Close the streams with an epoch above `latest`, which a wrong clock has produced.

        Call before the first link is up: peers would reject their messages again and again.
        """
        effects: list[Effect] = []
        for origin in [self.own.origin] if own_only else self.origins.values():
            for epoch in [each for each in origin.epochs if each > latest]:
                self._close(origin.epochs.pop(epoch), effects)
                effects.append(OriginForgotten(origin.key))
        return effects

    def is_below_floor(self, bundle: Bundle) -> bool:
        """Whether `bundle` may be a copy of a message that this node has forgotten."""
        origin = self.origins.get(bundle.origin)
        floor_ms = self.floor_ms if origin is None else origin.floor_ms
        return floor_ms > 0 and bundle.signed_at <= floor_ms

    def note_signed(self, signed_ms: int) -> FloorMoved:
        """A bundle is newer than `newest_ms`. The store must have this effect before the bundle.

        After a restart only this time says how new the messages of the recovered streams can be:
        the clock may have been set back.
        """
        self.newest_ms = signed_ms + NEWEST_AHEAD_MS
        return FloorMoved(*NEWEST_KEY, ((1, self.newest_ms),))

    def is_stale(self, key: StreamKey) -> bool:
        """Whether this epoch is too old to be opened."""
        origin = self.origins.get(key[0])
        return (
            origin is not None
            and len(origin.epochs) >= EPOCHS_MAX
            and key[1] not in origin.epochs
            and key[1] < min(origin.epochs)
        )

    # --- the store ------------------------------------------------------------------------------

    def recover(
        self,
        key: StreamKey,
        seen: Sequence[Range],
        floor: Sequence[Range],
        held: Sequence[Range],
    ) -> list[Effect]:
        """Take over what an earlier start of this node left in the store. Call before any link.

        seen: messages that it had seen. floor: those from before it joined. held: those in the
        store.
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
        for run in seen:
            stream.seen.add(*run)
        for run in floor:
            stream.seen.add(*run)
            stream.claimed.add(*run)
        for run in held:
            stream.kept.add(*run)
        self._hashes.touch(key)
        return effects

    def take_over(self, former: "Streams") -> list[Effect]:
        """Like `recover`, from the core that this one replaces."""
        self.floor_ms, self.floors_ms = former.floor_ms, former.floors_ms
        self.newest_ms = former.newest_ms
        effects: list[Effect] = []
        for key in sorted(former.by_key, key=lambda each: each[1]):
            old = former.by_key[key]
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
        """The store holds first .. last from now on."""
        stream = self.by_key.get(key)
        if stream is not None:
            stream.kept.add(first, last)

    def evicted(self, key: StreamKey, first: int, last: int) -> None:
        """The store has dropped first .. last."""
        stream = self.by_key.get(key)
        if stream is not None:
            stream.kept.remove(first, last)

    # --- queries --------------------------------------------------------------------------------

    def is_settled(self, bundle: Bundle) -> bool:
        """Whether no further copy of `bundle` can be delivered, whichever link brings it."""
        stream = self.by_key.get((bundle.origin, bundle.epoch))
        return (
            stream is not None
            and stream.seen.covers(bundle.first, bundle.last)
            and not (stream.claimed and stream.claimed.overlaps(bundle.first, bundle.last))
        )

    def has(self, origin: MemberKey, epoch: int, first: int, last: int) -> bool:
        """Whether all of first .. last was delivered or refused, not only sent before we joined."""
        stream = self.by_key.get((origin, epoch))
        return (
            stream is not None
            and stream.seen.covers(first, last)
            and not stream.claimed.overlaps(first, last)
        )

    def differs(self, bundle: Bundle) -> bool:
        """Whether this node holds another bundle under the first sequence number of `bundle`."""
        stream = self.by_key.get((bundle.origin, bundle.epoch))
        held = stream.shelf.find(bundle.first) if stream is not None else None
        return held is not None and self.contradicts(held, bundle)

    def contradicts(self, held: Held, bundle: Bundle) -> bool:
        """Whether the two say different things under the same numbers."""
        return held.raw != bundle.raw and not self._decode(held.raw).says_the_same(bundle)

    def own_cached(self, first: int) -> Range | None:
        """The first run of own messages, from number `first` on, that are still in memory."""
        held = self.own.shelf.held
        return next(iter(held.within(first, held.highest)), None)

    def seen_through(self, origin: MemberKey, epoch: int, seq: int) -> int:
        """The last of the run of seen messages that holds `seq`; seq - 1 when it is not seen."""
        stream = self.by_key.get((origin, epoch))
        return seq - 1 if stream is None else stream.seen.end_of(seq)

    def frontiers(self) -> list[tuple[MemberKey, int, int]]:
        """(origin, newest epoch, next number) of the origins of which no message is missing."""
        out = []
        for key, origin in self.origins.items():
            epoch = max(origin.epochs, default=None)
            runs = origin.epochs[epoch].seen.ranges() if epoch is not None else []
            if epoch is not None and len(runs) == 1 and runs[0][0] == 1:
                out.append((key, epoch, runs[0][1] + 1))
        return out

    def oldest_epochs(self) -> list[tuple[MemberKey, int]]:
        """(origin, its oldest known epoch)."""
        return [(key, min(each.epochs)) for key, each in self.origins.items() if each.epochs]
