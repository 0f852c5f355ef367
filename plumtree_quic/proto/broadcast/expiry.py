"""Expires the state of departed origins without ever redelivering their messages.

An origin expires when it is no longer a member and its newest message is too old to be accepted.
Before discarding the origin's state, the node raises the global floor. This watermark is a
timestamp that never decreases, and is at least the signing time of every expired message. Each new
origin inherits the current floor: its bundles count as already seen if they were signed at or
before that time.

Deduplication therefore does not depend on clocks, which only affect how soon origins expire. If
clocks agree within a minute, the floor rejects only messages that are too old anyway.

One certificate identity can run any number of named instances, and each is a separate origin. If an
identity has too many departed instances, the oldest expire early. That raises a floor for this
identity alone, so other identities are unaffected. The identity's floor is dropped once the global
floor catches up with it, which happens when the identity's remaining instances expire.
"""

from collections.abc import Callable
from math import inf

import attrs

from plumtree_quic.ids import MemberKey, NodeId, member_key
from plumtree_quic.proto.broadcast.plumtree import Plumtree
from plumtree_quic.proto.broadcast.streams import CLOCK_SKEW_S, FLOOR_KEY, IDENTITY_EPOCH, Origin
from plumtree_quic.proto.broadcast.sync.anti_entropy import floor_to_minute
from plumtree_quic.proto.effects import Effect, FloorMoved, OriginExpired

CHECK_INTERVAL_S = 60.0
# Nodes run the expiry check at different times, so anti-entropy stops comparing an origin's
# messages this long before the origin expires.
EXPIRY_GRACE_S = 3 * CHECK_INTERVAL_S
# When an identity has MAX_DEPARTED departed or dead instances, the oldest expire until only
# DEPARTED_TARGET remain. The margin avoids a full scan for each new instance. Not tuned.
MAX_DEPARTED = 1_000
DEPARTED_TARGET = 900


@attrs.define(eq=False, repr=False)
class OriginExpiry:
    """Expires departed origins once a minute.

    Args:
        has_departed: returns whether an origin has left or is not a known member.
        is_alive: returns whether an origin is a live member. A dead member has not departed,
            because it may return.
        wall_ms: returns the Unix time in milliseconds.
        max_age_s: maximum age of the bundles that this node accepts.
    """

    _plumtree: Plumtree
    _has_departed: Callable[[MemberKey], bool]
    _is_alive: Callable[[MemberKey], bool]
    _wall_ms: Callable[[], int]
    _max_age_s: float
    check_at: float = 0.0
    """When to call `check` next."""
    # How many new instances each identity may register before its departed ones are recounted.
    _instance_allowances: dict[MemberKey, int] = attrs.field(factory=dict, init=False)

    def register(self, key: MemberKey, node_id: NodeId, effects: list[Effect]) -> None:
        """Register a bundle's origin, expiring old instances if its identity is at the limit.

        `key` is the member key of `node_id`.
        """
        streams = self._plumtree.streams
        origin = streams.origins.get(key)
        if origin is not None and origin.identity is not None:
            return
        identity = member_key(node_id.identity)
        if key != identity:
            allowance = self._instance_allowances.get(identity, MAX_DEPARTED)
            if not allowance:
                departed = [
                    instance
                    for instance in streams.origins.values()
                    if instance.identity == identity and self._is_departed_instance(instance)
                ]
                allowance = self._trim_instances(identity, departed, effects)
            self._instance_allowances[identity] = allowance - 1
        streams.set_identity(key, identity)

    def check(self, now: float) -> list[Effect]:
        """Expire the origins that departed long enough ago."""
        self.check_at = now + CHECK_INTERVAL_S
        max_age_with_skew_s = self._max_age_s + CLOCK_SKEW_S
        min_accepted_ms = self._wall_ms() - int(max_age_with_skew_s * 1000)
        departed = []
        has_unknown_age = False
        departed_by_identity: dict[MemberKey, list[Origin]] = {}
        expiry_ms = min_accepted_ms - int(EXPIRY_GRACE_S * 1000)
        for origin in self._plumtree.streams.origins.values():
            if not origin.last_signed_ms and origin.baseline_at == -inf:
                # Recovered from a 0.1.0 store, which does not record signing times.
                origin.baseline_at = now
            if origin.last_signed_ms < min_accepted_ms:
                if origin.baseline_at > now - max_age_with_skew_s:
                    # Peers may still hold messages that predate this node's join.
                    has_unknown_age = True
                elif origin.last_signed_ms < expiry_ms and self._has_departed(origin.key):
                    departed.append(origin)
                    continue
            if origin.identity is not None and self._is_departed_instance(origin):
                departed_by_identity.setdefault(origin.identity, []).append(origin)
        self._plumtree.sync.oldest_ms = 0 if has_unknown_age else floor_to_minute(min_accepted_ms)
        effects: list[Effect] = []
        if departed:
            self._raise_floor(max(origin.last_signed_ms for origin in departed), effects)
            self._expire(departed, effects)
        self._instance_allowances = {
            identity: self._trim_instances(identity, origins, effects)
            for identity, origins in departed_by_identity.items()
        }
        return effects

    def _is_departed_instance(self, origin: Origin) -> bool:
        return origin.identity != origin.key and not self._is_alive(origin.key)

    def _raise_floor(self, floor_ms: int, effects: list[Effect]) -> None:
        streams = self._plumtree.streams
        if floor_ms <= streams.floor_ms:
            return
        streams.floor_ms = floor_ms
        # The store writes in order, so the floor is durable before any origin is removed.
        effects.append(FloorMoved(*FLOOR_KEY, ((1, floor_ms),)))
        for identity in [key for key, ms in streams.identity_floors_ms.items() if ms <= floor_ms]:
            del streams.identity_floors_ms[identity]
            effects.append(FloorMoved(identity, IDENTITY_EPOCH, ()))

    def _trim_instances(
        self, identity: MemberKey, departed: list[Origin], effects: list[Effect]
    ) -> int:
        """Expire the oldest instances if at the limit. Return how many more may register."""
        if len(departed) < MAX_DEPARTED:
            return MAX_DEPARTED - len(departed)
        departed.sort(key=lambda origin: (origin.last_signed_ms, origin.key))
        oldest = departed[:-DEPARTED_TARGET]
        floor_ms = oldest[-1].last_signed_ms
        streams = self._plumtree.streams
        if floor_ms > max(streams.floor_ms, streams.identity_floors_ms.get(identity, 0)):
            streams.identity_floors_ms[identity] = floor_ms
            effects.append(FloorMoved(identity, IDENTITY_EPOCH, ((1, floor_ms),)))
        self._expire(oldest, effects)
        return MAX_DEPARTED - DEPARTED_TARGET

    def _expire(self, origins: list[Origin], effects: list[Effect]) -> None:
        for origin in origins:
            self._plumtree.trees.clear_eager(origin, effects)
            self._plumtree.streams.remove_origin(origin, effects)
            effects.append(OriginExpired(origin.key))
