"""The members that a publisher waits for, and the members that it has left behind.

A publisher waits for every living member that was there before the message. It leaves a member
behind that lacks a message for half of `message_cache_ttl`, because caches do not keep it much
longer. Within a named zone the many win sooner: there, a member is left behind as well that has
needed more than ten times as long as half of its zone, for five seconds in a row. A member that
keeps up at several looks in a row is waited for again.
"""

from collections.abc import Callable, Iterable
from math import inf

import attrs

from plumtree_quic.ids import MemberKey, NodeId
from plumtree_quic.proto.flow.coverage import KEY_BYTES

# A member that appeared less than this before a message may hold it for older than itself.
NEWCOMER_S = 2.0
# How long a member may lack a message, as a part of message_cache_ttl.
PATIENCE = 1 / 2
# Within a zone: by how many times a member may be slower than half of them, for how long, and how
# many there must be. Shorter times than TOOK_S_MIN are those of the event loop, not of the member.
SLOWER_MAX = 10.0
SLOW_S_MAX = 5.0
ZONE_MEMBERS_MIN = 3
TOOK_S_MIN = 0.03
# A member that was left behind must have kept up at so many looks in a row, twice as many each
# time that it was left behind before, so that one that can't keep up does not hold the others again
# and again.
LOOKS = 3
LOOKS_MAX = 48


@attrs.frozen
class Living:
    """A member other than this node that is alive. is_suspect: it is accused of silence."""

    key: MemberKey
    node_id: NodeId
    epoch: int
    zone: str
    is_suspect: bool


@attrs.define(eq=False)
class _Listener:
    """since: when it appeared. slow_since: since when it is slower than its zone. good: at how many
    looks in a row it has kept up; needed: how many it takes.
    """

    living: Living
    since: float
    slow_since: float = inf
    is_behind: bool = False
    good: int = 0
    needed: int = LOOKS

    @property
    def is_awaited(self) -> bool:
        return not self.is_behind and not self.living.is_suspect


class Audience:
    """The members that must have a publisher's messages, by the first 8 bytes of their keys.

    Args:
        members: the other members that are alive, when asked.
        keep_s: how long caches hold a message (`message_cache_ttl`).
    """

    def __init__(self, members: Callable[[], Iterable[Living]], keep_s: float) -> None:
        self._members = members
        self.patience_s = PATIENCE * keep_s
        self._listeners: dict[bytes, _Listener] = {}
        # The start epoch of each member, and when members appeared since the last look at all.
        self._epochs: dict[bytes, int] = {}
        self._new: dict[bytes, float] = {}

    def appeared(self, key: MemberKey, epoch: int, now: float, *, is_back: bool) -> bool:
        """A member has a new record. is_back: it was unknown, dead or gone before.

        Returns whether it is new to the cluster, or has started again.
        """
        begin = key[:KEY_BYTES]
        is_new = is_back or self._epochs.get(begin, epoch) != epoch
        if is_new:
            self._new[begin] = now
        self._epochs[begin] = epoch
        return is_new

    def gone(self, key: MemberKey) -> None:
        """A member has died or left."""
        begin = key[:KEY_BYTES]
        self._epochs.pop(begin, None)
        self._new.pop(begin, None)
        self._listeners.pop(begin, None)

    def required(self, sent_at: float) -> set[bytes]:
        """Look at all members. Returns those that must have a message sent at `sent_at`."""
        listeners: dict[bytes, _Listener] = {}
        for living in self._members():
            begin = living.key[:KEY_BYTES]
            before = self._listeners.get(begin)
            if before is None or before.living.epoch != living.epoch:
                before = _Listener(living, self._new.get(begin, -inf))
            before.living = living
            listeners[begin] = before
        self._listeners = listeners
        self._new.clear()
        return {
            begin
            for begin, each in listeners.items()
            if each.is_awaited and each.since <= sent_at - NEWCOMER_S
        }

    def among(self, keys: Iterable[MemberKey]) -> set[bytes]:
        """Those of these members that were waited for at the last look, however new they are."""
        return {
            key[:KEY_BYTES]
            for key in keys
            if (each := self._listeners.get(key[:KEY_BYTES])) is not None and each.is_awaited
        }

    def names(self, begins: Iterable[bytes]) -> list[NodeId]:
        """The names of those of these members that were alive at the last look."""
        listeners = self._listeners
        return sorted(listeners[each].living.node_id for each in begins if each in listeners)

    # --- left behind ----------------------------------------------------------------------------

    def leave_behind(self, begins: Iterable[bytes]) -> list[NodeId]:
        """Wait for these members no more. Returns their names."""
        out: list[NodeId] = []
        for begin in sorted(begins):
            each = self._listeners.get(begin)
            if each is not None and not each.is_behind:
                each.is_behind, each.good, each.slow_since = True, 0, inf
                out.append(each.living.node_id)
        return out

    @property
    def behind(self) -> dict[bytes, NodeId]:
        """The members that are left behind now."""
        return {
            begin: each.living.node_id for begin, each in self._listeners.items() if each.is_behind
        }

    def looked(self, found: Iterable[bytes]) -> list[NodeId]:
        """After a look at members left behind, of which `found` have kept up. Returns those that
        the publisher waits for again.
        """
        kept_up = set(found)
        out: list[NodeId] = []
        for begin, each in self._listeners.items():
            if not each.is_behind:
                continue
            each.good = each.good + 1 if begin in kept_up else 0
            if each.good >= each.needed:
                each.is_behind, each.needed = False, min(2 * each.needed, LOOKS_MAX)
                out.append(each.living.node_id)
        return out

    # --- slower than their zone -----------------------------------------------------------------

    def slower(self, took_s: dict[bytes, float], required: Iterable[bytes]) -> set[bytes]:
        """The members that need more than SLOWER_MAX times as long as half of their zone.

        took_s: how long each member needed that answered; the others did not answer.
        """
        zones: dict[str, list[bytes]] = {}
        for begin in required:
            each = self._listeners.get(begin)
            if each is not None and each.living.zone:
                zones.setdefault(each.living.zone, []).append(begin)
        slow: set[bytes] = set()
        for begins in zones.values():
            times = sorted(took_s.get(begin, inf) for begin in begins)
            limit_s = SLOWER_MAX * max(times[(len(times) - 1) // 2], TOOK_S_MIN)
            if len(begins) >= ZONE_MEMBERS_MIN:
                slow.update(begin for begin in begins if took_s.get(begin, inf) > limit_s)
        return slow

    def note_slow(
        self, slow: set[bytes], asked_at: float, now: float, *, others_are_quick: bool
    ) -> set[bytes]:
        """These members are slower than their zone, as a question has shown that was asked at
        `asked_at`. Returns those that have been for too long.

        others_are_quick: the others are not; False when too little was asked for to tell.
        """
        for begin, each in self._listeners.items():
            if begin in slow:
                each.slow_since = min(each.slow_since, asked_at)
            elif others_are_quick:
                each.slow_since = inf
        return {each for each in slow if now - self._listeners[each].slow_since >= SLOW_S_MAX}
