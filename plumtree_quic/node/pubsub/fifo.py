"""Puts the messages of each origin into the order in which it sent them, for one subscription.

Bundles arrive out of order. `HoldBack` keeps a bundle until all earlier ones have arrived, will not
come (because they were refused, or sent before this node joined), or are given up after a timeout.
For messages that are given up the subscription gets a `Hole` at their place. If they arrive later,
they are dropped.

Each start of an origin begins a new epoch. The messages of an epoch wait until the epoch before is
complete. The first bundle of an epoch says where the one before ended. An origin that does not
remember its last epoch cannot say this; then that epoch counts as complete when nothing of it has
come for a while. Reads no clock.
"""

from bisect import bisect_left
from collections.abc import Callable, Sequence
from typing import Generic, TypeVar

import attrs

from plumtree_quic.ids import MemberKey
from plumtree_quic.intervals import Intervals
from plumtree_quic.messages import Range

_T = TypeVar("_T")

SeenThrough = Callable[[MemberKey, int, int], int]
"""(origin, epoch, seq): the end of the run of messages from `seq` on that this node has seen, or
`seq` - 1. Seen messages that have not reached the subscription will not come."""
IsAwaited = Callable[[MemberKey, int, int | None], bool]
"""(origin, epoch, before): whether messages below `before` were announced and have not come."""


@attrs.frozen
class Hole:
    """Messages `first` to `last` of (origin, epoch) did not come in time."""

    origin: MemberKey
    epoch: int
    first: int
    last: int


@attrs.frozen
class _Moment:
    """The arguments of one call of `HoldBack.settle`."""

    seen: SeenThrough
    awaited: IsAwaited
    now: float
    whole: bool


@attrs.define(eq=False)
class _Stream(Generic[_T]):
    """One epoch of an origin.

    next_seq: the number that comes next; None while the beginning is unknown. held: the ranges that
    wait, by their first number: (last number, items). firsts: the keys of `held`, ascending.
    blocked_at: since when the first of them has waited. touched_at: when the last bundle came.
    told: the numbers for which the subscription got a hole. previous: the epoch before this one and
    its last number, if the first bundle has named them.
    """

    touched_at: float
    next_seq: int | None = None
    held: dict[int, tuple[int, Sequence[_T]]] = attrs.field(factory=dict)
    firsts: list[int] = attrs.field(factory=list)
    blocked_at: float = 0.0
    told: Intervals = attrs.field(factory=Intervals)
    previous: Range | None = None


@attrs.define(eq=False)
class _Origin(Generic[_T]):
    """One origin.

    current: the epoch whose turn it is. begun: whether the subscription has got anything of it.
    load: how many items and ranges are held back. bytes: what these items weigh. is_gone: forget it
    when nothing of it is held back.
    """

    current: int
    begun: bool = False
    epochs: dict[int, _Stream[_T]] = attrs.field(factory=dict)
    load: int = 0
    bytes: int = 0
    is_gone: bool = False


@attrs.define(eq=False)
class HoldBack(Generic[_T]):
    """Holds back what comes before its turn.

    Args:
        hold_s: how long a missing message may hold up later ones.
        quiet_s: when nothing has come for this long, and no message is known to be missing, an
            epoch counts as complete, and a stream whose beginning is unknown begins with what came
            first.
        items_max: how many items and ranges may be held back. Above this, the origin that holds
            most loses its first missing messages at once. So an origin that leaves out numbers on
            purpose causes no gaps for others.
        bytes_max: as `items_max`, for the weight of the items.
        weigh: returns the weight of an item.

    Attributes:
        held: how many items wait.
        late: how many messages came too late for their place.
        forgotten: origins that were forgotten since the caller last emptied this list.
    """

    _hold_s: float
    _quiet_s: float
    _items_max: int
    _bytes_max: int = 1 << 62
    _weigh: Callable[[_T], int] = lambda _: 0
    _origins: dict[MemberKey, _Origin[_T]] = attrs.field(factory=dict)
    # Origins of which something is held back.
    _waiting: dict[MemberKey, None] = attrs.field(factory=dict)
    _load: int = 0
    _bytes: int = 0
    held: int = 0
    late: int = 0
    forgotten: list[MemberKey] = attrs.field(factory=list)

    @property
    def is_waiting(self) -> bool:
        """Whether a bundle waits for its turn, with or without items for this subscription."""
        return bool(self._waiting)

    def begin(self, origin: MemberKey, epoch: int, next_seq: int | None, now: float) -> None:
        """Begin with message `next_seq` of this epoch. None: the beginning is still unknown. Older
        messages and epochs are not for this subscription.
        """
        stream: _Stream[_T] = _Stream(now, next_seq)
        self._origins[origin] = _Origin(epoch, next_seq is not None, {epoch: stream})

    def put(
        self,
        origin: MemberKey,
        epoch: int,
        first: int,
        last: int,
        items: Sequence[_T],
        now: float,
        previous: Range | None = None,
    ) -> list[_T | Hole]:
        """Add messages `first` to `last`. Return what is next in order.

        items: those of them that this subscription wants. previous: the epoch before this one, and
        its last number, if the bundle names them.
        """
        known = self._origins.get(origin)
        if known is None:
            known = self._origins[origin] = _Origin(epoch)
        known.is_gone = False
        if epoch < known.current and not known.begun:
            known.current = epoch
        if epoch < known.current:
            self.late += last - first + 1
            return [Hole(origin, epoch, first, last)]
        stream = known.epochs.get(epoch)
        if stream is None:
            stream = known.epochs[epoch] = _Stream(now)
        stream.touched_at = now
        if stream.next_seq is not None and first < stream.next_seq:
            self.late += last - first + 1
            # The subscription has no hole for it yet if it was taken for older than this node.
            return [] if stream.told.covers(first, last) else [Hole(origin, epoch, first, last)]
        if first == 1:
            stream.next_seq = 1
            self._note_previous(known, epoch, stream, previous, now)
        out: list[_T | Hole] = []
        if epoch == known.current and stream.next_seq == first and not stream.firsts:
            stream.next_seq = last + 1
            known.begun = True
            out += items
        else:
            if not self._hold(known, stream, first, last, items, now):
                return out
            self._waiting[origin] = None
            if epoch == known.current:
                self._release(known, stream, now, out)
        while self._may_follow(known):
            self._next_epoch(origin, known, now, out)
        self._tidy(origin)
        while self._load > self._items_max:
            most = max(self._waiting, key=lambda each: self._origins[each].load)
            out += self._give_up(most, now)
        while self._bytes > self._bytes_max:
            most = max(self._waiting, key=lambda each: self._origins[each].bytes)
            out += self._give_up(most, now)
        return out

    def _hold(
        self,
        known: _Origin[_T],
        stream: _Stream[_T],
        first: int,
        last: int,
        items: Sequence[_T],
        now: float,
    ) -> bool:
        """Hold a range back. Return False if its origin has used one of the numbers before."""
        at = bisect_left(stream.firsts, first)
        if (at and stream.held[stream.firsts[at - 1]][0] >= first) or (
            at < len(stream.firsts) and stream.firsts[at] <= last
        ):
            self.late += last - first + 1
            return False
        if not stream.firsts:
            stream.blocked_at = now
        stream.held[first] = (last, items)
        stream.firsts.insert(at, first)
        self._count(known, items, 1)
        return True

    def _count(self, known: _Origin[_T], items: Sequence[_T], sign: int) -> None:
        """Count a range that is held back (sign 1), or no longer (-1)."""
        load, size = sign * (len(items) + 1), sign * sum(map(self._weigh, items))
        self.held += sign * len(items)
        self._load += load
        known.load += load
        self._bytes += size
        known.bytes += size

    def note_progress(self, origin: MemberKey, epoch: int, first: int, now: float) -> None:
        """A piece of the message that begins at `first` has come: wait for it as long again."""
        known = self._origins.get(origin)
        stream = known.epochs.get(epoch) if known is not None else None
        if stream is not None and stream.next_seq in (None, first):
            stream.blocked_at = now

    def settle(
        self, seen: SeenThrough, awaited: IsAwaited, now: float, *, whole: bool = False
    ) -> list[_T | Hole]:
        """Return what needs to wait no longer. Call this now and then while `is_waiting`, and only
        when all delivered bundles have been put here.

        whole: messages from before this node's time count as seen, so each stream begins at 1.
        """
        out: list[_T | Hole] = []
        at = _Moment(seen, awaited, now, whole)
        for origin in tuple(self._waiting):
            known = self._origins[origin]
            while self._step(origin, known, at, out):
                pass
            self._tidy(origin)
        return out

    def forget(self, origin: MemberKey) -> None:
        """Forget an origin that is gone, as soon as nothing of it is held back."""
        known = self._origins.get(origin)
        if known is not None:
            known.is_gone = True
            self._tidy(origin)

    def flush(self, now: float) -> list[_T | Hole]:
        """Return all that is held back, with holes for what is missing."""
        out: list[_T | Hole] = []
        while self._waiting:
            out += self._give_up(next(iter(self._waiting)), now)
        return out

    # --- one origin -----------------------------------------------------------------------------

    def _step(
        self, origin: MemberKey, known: _Origin[_T], at: _Moment, out: list[_T | Hole]
    ) -> bool:
        """Go one step towards the first range that waits. Return False when it must still wait."""
        epoch = known.current
        stream = known.epochs[epoch]
        if not stream.firsts:
            return self._step_to_next_epoch(origin, known, at, out)
        lowest = stream.firsts[0]
        blocked = at.now - stream.blocked_at
        if stream.next_seq is None:
            end = at.seen(origin, epoch, 1)
            if end >= 1 or at.whole:
                stream.next_seq = min(end + 1, lowest)
            elif blocked >= self._quiet_s and not at.awaited(origin, epoch, lowest):
                # No peer has announced earlier messages, so the stream begins here.
                stream.next_seq = lowest
            elif blocked >= self._hold_s:
                self._skip(origin, epoch, stream, 1, out)
            else:
                return False
        else:
            end = at.seen(origin, epoch, stream.next_seq)
            if end >= stream.next_seq:
                # They were refused, or are older than this node.
                stream.next_seq = min(end + 1, lowest)
            elif blocked >= self._hold_s:
                self._skip(origin, epoch, stream, stream.next_seq, out)
            else:
                return False
        self._release(known, stream, at.now, out)
        return True

    def _step_to_next_epoch(
        self, origin: MemberKey, known: _Origin[_T], at: _Moment, out: list[_T | Hole]
    ) -> bool:
        """Go on to the next epoch, if the current one is complete. Nothing of it is held back."""
        newer = _newer(known)
        if newer is None:
            return False
        epoch, stream, after = known.current, known.epochs[known.current], known.epochs[newer]
        if not self._may_follow(known) and at.now - after.blocked_at < self._hold_s:
            next_seq = stream.next_seq or 1
            end = at.seen(origin, epoch, next_seq)
            if end >= next_seq:
                # They were refused, or are older than this node.
                stream.next_seq = end + 1
                return True
            if after.previous is not None or not after.firsts:
                return False
            if at.whole and after.firsts[0] > 1 and at.seen(origin, newer, 1) == 0:
                # The epoch's first bundle is still to come, and may say where this epoch ends.
                return False
            if at.now - stream.touched_at < self._quiet_s or at.awaited(origin, epoch, None):
                return False
        return self._next_epoch(origin, known, at.now, out)

    def _note_previous(
        self,
        known: _Origin[_T],
        epoch: int,
        stream: _Stream[_T],
        previous: Range | None,
        now: float,
    ) -> None:
        """Note which epoch this one follows. If that is unknown so far, wait for its messages."""
        stream.previous = previous
        if previous is None or previous[0] in known.epochs or previous[0] >= epoch:
            return
        if previous[0] > known.current or not known.begun:
            known.epochs[previous[0]] = _Stream(now, blocked_at=now)
            known.current = min(known.current, previous[0])

    def _may_follow(self, known: _Origin[_T]) -> bool:
        """Whether the current epoch is complete, as the first bundle of the next one tells."""
        newer = _newer(known)
        stream = known.epochs.get(known.current)
        if newer is None or stream is None or stream.firsts:
            return False
        previous = known.epochs[newer].previous
        if previous is None or previous[0] > known.current:
            return False
        return previous[0] < known.current or (stream.next_seq or 1) > previous[1]

    def _next_epoch(
        self, origin: MemberKey, known: _Origin[_T], now: float, out: list[_T | Hole]
    ) -> bool:
        newer = _newer(known)
        if newer is None:
            return False
        former = known.epochs.pop(known.current)
        previous = known.epochs[newer].previous
        next_seq = former.next_seq or 1
        if previous is not None and previous[0] == known.current and next_seq <= previous[1]:
            out.append(Hole(origin, known.current, next_seq, previous[1]))
        known.current = newer
        known.begun = True
        stream = known.epochs[known.current]
        stream.blocked_at = now
        self._release(known, stream, now, out)
        return True

    def _skip(
        self, origin: MemberKey, epoch: int, stream: _Stream[_T], first: int, out: list[_T | Hole]
    ) -> None:
        lowest = stream.firsts[0]
        out.append(Hole(origin, epoch, first, lowest - 1))
        stream.told.add(first, lowest - 1)
        stream.next_seq = lowest

    def _release(
        self, known: _Origin[_T], stream: _Stream[_T], now: float, out: list[_T | Hole]
    ) -> None:
        """Add to `out` the range that is next, and all that follow it without a hole."""
        while stream.firsts and stream.firsts[0] == stream.next_seq:
            last, items = stream.held.pop(stream.firsts.pop(0))
            known.begun = True
            stream.next_seq = last + 1
            stream.blocked_at = now
            self._count(known, items, -1)
            out += items

    def _give_up(self, origin: MemberKey, now: float) -> list[_T | Hole]:
        """Stop waiting for the first missing messages of `origin`. Return what they held up."""
        out: list[_T | Hole] = []
        known = self._origins[origin]
        while not known.epochs[known.current].firsts:
            if not self._next_epoch(origin, known, now, out):
                break
        stream = known.epochs[known.current]
        if stream.firsts:
            first = stream.next_seq if stream.next_seq is not None else 1
            if first < stream.firsts[0]:
                self._skip(origin, known.current, stream, first, out)
            self._release(known, stream, now, out)
        self._tidy(origin)
        return out

    def _tidy(self, origin: MemberKey) -> None:
        known = self._origins[origin]
        if not any(stream.firsts for stream in known.epochs.values()):
            self._waiting.pop(origin, None)
            if known.is_gone:
                del self._origins[origin]
                self.forgotten.append(origin)


def _newer(known: _Origin[_T]) -> int | None:
    """Return the known epoch that follows the current one, or None."""
    return min((epoch for epoch in known.epochs if epoch > known.current), default=None)
