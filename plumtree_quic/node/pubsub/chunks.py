"""Keeps the pieces of large messages until all have come.

A message that is too large for one bundle travels as a run of bundles. Each has its own number and
signature, and travels, is stored and is repaired like any other bundle. Pieces come in any order.
The first one that arrives says how long its run is. If a later one contradicts it, the message is
given up.

Memory is bounded for each origin, for each link and for the node. So an origin or a peer that
leaves messages incomplete uses up no more than its own share. Above a bound the oldest message is
given up. Reads no clock.
"""

from collections import OrderedDict
from collections.abc import Callable
from enum import Enum
from typing import Generic, TypeVar

import attrs

from plumtree_quic.ids import MemberKey, NodeId
from plumtree_quic.messages import LINK_MESSAGES_MAX, NODE_MESSAGES_MAX, Bundle

# How many messages of the largest size may be incomplete at a time: of one origin, by one link, and
# in all. An origin sends one after the other, but may begin the next while the last is repaired.
ORIGIN_MESSAGES_MAX = 2
# With small limits, all members together may still begin this much, and one of them a quarter of
# it: after a cut, the pieces of several messages come at once.
ROOM_BYTES = 64 << 20
# Memory that a piece needs beside its bytes.
ENTRY_BYTES = 600
# Later pieces are ignored for at most this many messages that were given up. A guess.
GIVEN_UP_MAX = 1_024

_T = TypeVar("_T")
RunKey = tuple[MemberKey, int, int]
"""(origin, epoch, number of the first piece)."""


class Reason(Enum):
    """Why a message was given up."""

    MEMORY = "memory"
    """There was no more room."""
    TIME = "time"
    """No piece has come for so long that no member has the others any more."""
    PAST = "past"
    """The missing pieces will not come: they are older than this node, were refused, or were
    deleted.
    """
    LIE = "lie"
    """The pieces contradict one another."""


@attrs.frozen
class Whole(Generic[_T]):
    """A complete message. pieces: what was given to `Chunks.put` for each, in order."""

    first: int
    last: int
    pieces: tuple[_T, ...]


@attrs.frozen
class Dropped(Generic[_T]):
    """A message that was given up: `first` to `last` of (origin, epoch).

    pieces: those that had come.
    """

    origin: MemberKey
    epoch: int
    first: int
    last: int
    reason: Reason
    pieces: tuple[_T, ...]


@attrs.define
class ChunksCounters:
    """How many messages became complete since the start, and how many were given up, by reason."""

    chunks_joined: int = 0
    chunks_dropped_memory: int = 0
    chunks_dropped_time: int = 0
    chunks_dropped_past: int = 0
    chunks_dropped_lie: int = 0


@attrs.define(eq=False)
class _Run(Generic[_T]):
    """An incomplete message. by_link: how many bytes of it each link has brought."""

    key: RunKey
    count: int
    total: int
    topic: str
    touched_at: float
    pieces: dict[int, _T] = attrs.field(factory=dict)
    bytes: int = 0
    by_link: dict[NodeId, int] = attrs.field(factory=dict)

    @property
    def last(self) -> int:
        return self.key[2] + self.count - 1

    def dropped(self, reason: Reason) -> Dropped[_T]:
        return Dropped(*self.key, self.last, reason, tuple(self.pieces.values()))


@attrs.define(eq=False)
class Chunks(Generic[_T]):
    """The incomplete messages.

    Args:
        message_bytes_max: the size of the largest message. The bounds are multiples of it.
        hold_s: a message is given up when no piece of it has come for this long.
        counters: counts what becomes of messages; other sets of pieces may share it.
        room_bytes: the bounds for a link and for the node are not lower than this, and that for an
            origin not lower than a quarter of it.

    Attributes:
        message_bytes_max: as given.
        bytes: how much memory the pieces need.
    """

    message_bytes_max: int
    _hold_s: float
    counters: ChunksCounters = attrs.field(factory=ChunksCounters)
    _room_bytes: int = 0
    # In the order in which they began.
    _runs: OrderedDict[RunKey, _Run[_T]] = attrs.field(factory=OrderedDict)
    _of_stream: dict[tuple[MemberKey, int], dict[int, _Run[_T]]] = attrs.field(factory=dict)
    _by_origin: dict[MemberKey, int] = attrs.field(factory=dict)
    _by_link: dict[NodeId, int] = attrs.field(factory=dict)
    _given_up: OrderedDict[RunKey, None] = attrs.field(factory=OrderedDict)
    _dropped: list[Dropped[_T]] = attrs.field(factory=list)
    bytes: int = 0

    def __len__(self) -> int:
        """Return how many incomplete messages there are."""
        return len(self._runs)

    def put(
        self, bundle: Bundle, piece: _T, now: float, link: NodeId | None = None
    ) -> Whole[_T] | None:
        """Add a piece that was verified and has not come before. `piece` stands for it.

        Returns the message if this was its last missing piece. Then call `take_dropped`, because
        other messages may have been given up.
        """
        first, last = bundle.run
        key = (bundle.origin, bundle.epoch, first)
        if key in self._given_up:
            return None
        run = self._runs.get(key)
        if run is None:
            if self._contradicts(bundle.origin, bundle.epoch, first, last):
                self._give_up_key(key)
                return None
            run = self._open(key, bundle, now)
        elif (run.count, run.total, run.topic) != (
            bundle.chunk_count,
            bundle.chunk_bytes,
            bundle.topics[0],
        ):
            # Each number is used once, so no other piece can take the place of this one.
            self._drop(run, Reason.LIE)
            return None
        if bundle.chunk_index in run.pieces:
            return None
        run.touched_at = now
        run.pieces[bundle.chunk_index] = piece
        self._charge(run, len(bundle.raw) + ENTRY_BYTES, link)
        if len(run.pieces) == run.count:
            self._close(run)
            self.counters.chunks_joined += 1
            return Whole(first, run.last, tuple(run.pieces[at] for at in range(run.count)))
        self._shrink(run, link)
        return None

    def note(self, bundle: Bundle) -> None:
        """Note a bundle that is no piece. A message that claims its numbers is given up."""
        stream = self._of_stream.get((bundle.origin, bundle.epoch))
        if stream is not None:
            self._contradicts(bundle.origin, bundle.epoch, bundle.first, bundle.last)

    def expire(self, now: float) -> None:
        """Give up messages of which no piece has come for `hold_s`. Call this now and then."""
        for run in [each for each in self._runs.values() if each.touched_at + self._hold_s <= now]:
            self._drop(run, Reason.TIME)

    def settle(self, seen: Callable[[MemberKey, int, int], int]) -> None:
        """Give up messages whose missing pieces will not come. Call this only when all delivered
        bundles have been put here.

        seen: `SeenThrough` of fifo.py.
        """
        for run in list(self._runs.values()):
            if seen(*run.key) >= run.last:
                self._drop(run, Reason.PAST)

    def take_dropped(self) -> list[Dropped[_T]]:
        """Return the messages that were given up since the last call."""
        dropped, self._dropped = self._dropped, []
        return dropped

    def pieces(self) -> list[_T]:
        """Return all pieces, for a subscription that begins now."""
        return [piece for run in self._runs.values() for piece in run.pieces.values()]

    def begin(self, origin: MemberKey, epoch: int, seq: int) -> int:
        """Return where a subscription begins: at `seq`, or at the incomplete message before it."""
        for run in self._of_stream.get((origin, epoch), {}).values():
            if run.key[2] < seq <= run.last + 1:
                return run.key[2]
        return seq

    def has(self, origin: MemberKey, epoch: int) -> bool:
        """Whether there is an incomplete message of (origin, epoch)."""
        return (origin, epoch) in self._of_stream

    def clip(self, origin: MemberKey, epoch: int, seq: int, end: int) -> int:
        """Return the last number of `seq` to `end` before the first incomplete message."""
        stream = self._of_stream.get((origin, epoch))
        if stream is None:
            return end
        for run in stream.values():
            if run.key[2] <= end and run.last >= seq:
                end = max(run.key[2], seq) - 1
        return end

    # --- inside ---------------------------------------------------------------------------------

    def _contradicts(self, origin: MemberKey, epoch: int, first: int, last: int) -> bool:
        """Give up all messages that claim a number of `first` to `last`. Return whether there were
        any.
        """
        stream = self._of_stream.get((origin, epoch))
        if stream is None:
            return False
        runs = [run for run in stream.values() if run.key[2] <= last and run.last >= first]
        for run in runs:
            self._drop(run, Reason.LIE)
        return bool(runs)

    def _open(self, key: RunKey, bundle: Bundle, now: float) -> _Run[_T]:
        run: _Run[_T] = _Run(
            key, bundle.chunk_count, bundle.chunk_bytes, bundle.topics[0], touched_at=now
        )
        self._runs[key] = run
        self._of_stream.setdefault(key[:2], {})[key[2]] = run
        return run

    def _charge(self, run: _Run[_T], size: int, link: NodeId | None) -> None:
        run.bytes += size
        self.bytes += size
        self._by_origin[run.key[0]] = self._by_origin.get(run.key[0], 0) + size
        if link is not None:
            run.by_link[link] = run.by_link.get(link, 0) + size
            self._by_link[link] = self._by_link.get(link, 0) + size

    def _shrink(self, run: _Run[_T], link: NodeId | None) -> None:
        """Give up the oldest messages of the origin or link that is above its bound."""
        unit, origin = self.message_bytes_max, run.key[0]
        link_bytes_max = max(LINK_MESSAGES_MAX * unit, self._room_bytes)
        node_bytes_max = max(NODE_MESSAGES_MAX * unit, self._room_bytes)
        origin_bytes_max = max(ORIGIN_MESSAGES_MAX * unit, self._room_bytes // 4)
        while self._by_origin.get(origin, 0) > origin_bytes_max:
            self._drop_oldest_of(origin)
        while link is not None and self._by_link.get(link, 0) > link_bytes_max:
            self._drop(
                next(each for each in self._runs.values() if link in each.by_link), Reason.MEMORY
            )
        while self.bytes > node_bytes_max:
            self._drop_oldest_of(max(self._by_origin, key=self._by_origin.__getitem__))

    def _drop_oldest_of(self, origin: MemberKey) -> None:
        self._drop(
            next(each for each in self._runs.values() if each.key[0] == origin), Reason.MEMORY
        )

    def _drop(self, run: _Run[_T], reason: Reason) -> None:
        self._close(run)
        self._give_up_key(run.key)
        self._dropped.append(run.dropped(reason))
        name = f"chunks_dropped_{reason.value}"
        setattr(self.counters, name, getattr(self.counters, name) + 1)

    def _give_up_key(self, key: RunKey) -> None:
        self._given_up[key] = None
        if len(self._given_up) > GIVEN_UP_MAX:
            self._given_up.popitem(last=False)

    def _close(self, run: _Run[_T]) -> None:
        del self._runs[run.key]
        stream = self._of_stream[run.key[:2]]
        del stream[run.key[2]]
        if not stream:
            del self._of_stream[run.key[:2]]
        self.bytes -= run.bytes
        _less(self._by_origin, run.key[0], run.bytes)
        for link, size in run.by_link.items():
            _less(self._by_link, link, size)


_K = TypeVar("_K")


def _less(counts: dict[_K, int], key: _K, size: int) -> None:
    counts[key] -= size
    if not counts[key]:
        del counts[key]
