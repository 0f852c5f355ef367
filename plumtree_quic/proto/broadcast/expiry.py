"""Forgets origins that are gone, and makes sure that none of their messages is delivered again.

A node forgets an origin when it is no member any more, and its newest message is older than what
the node accepts. The floor is a time: all messages of forgotten origins were signed by then. So a
node raises its floor before it forgets an origin, and never lowers it. An origin that appears later
takes over the floor of that moment, and its bundles that were signed by then count as seen.

So no message is delivered twice, whatever the clocks say. They only decide how early an origin is
forgotten. While they agree within a minute, the floor refuses only what is too old anyway.

Names of instances cost nothing, so one identity could make a node remember endless origins. Of an
identity with too many gone instances the node forgets the oldest ones early. For them it raises a
floor for this identity alone, so other identities lose nothing. That floor is dropped when the
common one is as high. This happens soon, because the other gone instances are newer than it, and
are forgotten in their turn.
"""

from collections.abc import Callable
from math import inf

import attrs

from plumtree_quic.ids import MemberKey, NodeId, member_key
from plumtree_quic.proto.broadcast.plumtree import Plumtree
from plumtree_quic.proto.broadcast.streams import FLOOR_KEY, IDENTITY_EPOCH, Origin
from plumtree_quic.proto.broadcast.sync.anti_entropy import full_minutes
from plumtree_quic.proto.effects import Effect, FloorMoved, OriginForgotten

LOOK_EVERY_S = 60.0
# The clocks of two nodes may differ by this.
CLOCK_ERROR_S = 60.0
# Nodes do not look at the same time. So comparisons (sync.py) leave an origin out this long before
# any node forgets it.
LATER_S = 3 * LOOK_EVERY_S
# A node remembers at most this many gone instances of one identity, dead ones included. When there
# are as many, it forgets the oldest ones, until GONE_KEPT are left. So it need not look at all of
# them for each new one. Guesses.
GONE_MAX = 1_000
GONE_KEPT = 900


@attrs.define(eq=False)
class Forgetting:
    """Looks for origins that are gone once a minute.

    Args:
        is_gone: whether an origin has left, or is no member that this node knows.
        lives: whether it is a member that is alive. A dead one may come back.
        wall_ms: the wall clock in milliseconds since 1970.
        keeps_s: how old the bundles may be that this node accepts.
    """

    _broadcasts: Plumtree
    _is_gone: Callable[[MemberKey], bool]
    _lives: Callable[[MemberKey], bool]
    _wall_ms: Callable[[], int]
    _keeps_s: float
    look_at: float = 0.0
    """When to call `look` again."""
    # How many more instances of an identity may appear before its gone ones are counted again.
    _rooms: dict[MemberKey, int] = attrs.field(factory=dict, init=False)

    def make_room(self, key: MemberKey, node_id: NodeId, effects: list[Effect]) -> None:
        """A new bundle of `node_id` has come: forget older instances if it is one too many.

        key: that of `node_id`.
        """
        streams = self._broadcasts.streams
        origin = streams.origins.get(key)
        if origin is not None and origin.identity is not None:
            return
        identity = member_key(node_id.identity)
        if key != identity:
            room = self._rooms.get(identity, GONE_MAX)
            if not room:
                same = [each for each in streams.origins.values() if each.identity == identity]
                gone = [each for each in same if self._is_gone_instance(each)]
                room = self._thin_out(identity, gone, effects)
            self._rooms[identity] = room - 1
        streams.set_identity(key, identity)

    def look(self, now: float) -> list[Effect]:
        """Forget the origins that are gone for long enough."""
        self.look_at = now + LOOK_EVERY_S
        age_s = self._keeps_s + CLOCK_ERROR_S
        oldest_ms = self._wall_ms() - int(age_s * 1000)
        gone, is_vague = [], False
        instances: dict[MemberKey, list[Origin]] = {}
        old_ms = oldest_ms - int(LATER_S * 1000)
        for origin in self._broadcasts.streams.origins.values():
            if not origin.signed_ms and origin.told_at == -inf:
                # Only a store of release 0.1.0 knows of it, and does not say how new it is.
                origin.told_at = now
            if origin.signed_ms < oldest_ms:
                if origin.told_at > now - age_s:
                    # Peers may still have messages from before this node joined.
                    is_vague = True
                elif origin.signed_ms < old_ms and self._is_gone(origin.key):
                    gone.append(origin)
                    continue
            if origin.identity is not None and self._is_gone_instance(origin):
                instances.setdefault(origin.identity, []).append(origin)
        self._broadcasts.sync.oldest_ms = 0 if is_vague else full_minutes(oldest_ms)
        effects: list[Effect] = []
        if gone:
            self._raise_floor(max(origin.signed_ms for origin in gone), effects)
            self._forget(gone, effects)
        self._rooms = {
            identity: self._thin_out(identity, some, effects)
            for identity, some in instances.items()
        }
        return effects

    def _is_gone_instance(self, origin: Origin) -> bool:
        return origin.identity != origin.key and not self._lives(origin.key)

    def _raise_floor(self, floor_ms: int, effects: list[Effect]) -> None:
        streams = self._broadcasts.streams
        if floor_ms <= streams.floor_ms:
            return
        streams.floor_ms = floor_ms
        # The store writes in this order, so a crash loses no floor of a forgotten origin.
        effects.append(FloorMoved(*FLOOR_KEY, ((1, floor_ms),)))
        for identity in [key for key, ms in streams.floors_ms.items() if ms <= floor_ms]:
            del streams.floors_ms[identity]
            effects.append(FloorMoved(identity, IDENTITY_EPOCH, ()))

    def _thin_out(self, identity: MemberKey, gone: list[Origin], effects: list[Effect]) -> int:
        """Forget the oldest of these gone instances if they are too many. Return how many more the
        node has room for.
        """
        if len(gone) < GONE_MAX:
            return GONE_MAX - len(gone)
        gone.sort(key=lambda origin: (origin.signed_ms, origin.key))
        oldest = gone[:-GONE_KEPT]
        floor_ms = oldest[-1].signed_ms
        streams = self._broadcasts.streams
        if floor_ms > max(streams.floor_ms, streams.floors_ms.get(identity, 0)):
            streams.floors_ms[identity] = floor_ms
            effects.append(FloorMoved(identity, IDENTITY_EPOCH, ((1, floor_ms),)))
        self._forget(oldest, effects)
        return GONE_MAX - GONE_KEPT

    def _forget(self, gone: list[Origin], effects: list[Effect]) -> None:
        for origin in gone:
            self._broadcasts.trees.forget(origin, effects)
            self._broadcasts.streams.forget(origin, effects)
            effects.append(OriginForgotten(origin.key))
