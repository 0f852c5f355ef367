"""The receivers that a publisher waits for, and the detection of lagging ones.

A publisher waits for every live member that joined before the message was sent. It marks a member
as lagging, and stops waiting, if the member lacks a message for half of `message_cache_ttl`, since
caches will evict it soon. In a named zone, a member is also marked after five consecutive seconds
of being over ten times slower than the zone's median. A lagging member is reinstated once it passes
several consecutive probes.
"""

from collections.abc import Callable, Iterable
from math import inf

import attrs

from plumtree_quic.ids import MemberKey, NodeId
from plumtree_quic.proto.flow.coverage import KEY_BYTES

# A member that joined this shortly before a message may treat it as predating the join.
NEWCOMER_S = 2.0
# How long a member may lack a message, as a fraction of message_cache_ttl.
PATIENCE = 1 / 2
# Zone outliers: the allowed multiple of the median, how long it may be exceeded, and the minimum
# zone size. Response times below ELAPSED_S_MIN reflect event loop jitter rather than the member.
SLOWER_MAX = 10.0
SLOW_S_MAX = 5.0
ZONE_MEMBERS_MIN = 3
TOOK_S_MIN = 0.03
# Consecutive probes that a lagging member must pass. The number doubles with each relapse, so that
# a chronically slow member cannot keep stalling the others.
LOOKS = 3
LOOKS_MAX = 48


@attrs.frozen
class Living:
    """Another member that is alive or suspect."""

    key: MemberKey
    node_id: NodeId
    epoch: int
    zone: str
    is_suspect: bool


@attrs.define(eq=False)
class _Listener:
    """Flow control state for one member.

    `slow_since` is when it became an outlier in its zone. While lagging, it has passed
    `probes_passed` of `probes_required` consecutive probes.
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
    """The members that must receive a publisher's messages, indexed by key prefix.

    Args:
        members: returns the other live members.
        cache_ttl_s: the `message_cache_ttl` setting.
    """

    def __init__(self, members: Callable[[], Iterable[Living]], cache_ttl_s: float) -> None:
        self._members = members
        self.patience_s = PATIENCE * cache_ttl_s
        self._listeners: dict[bytes, _Listener] = {}
        # Each member's epoch, and the join times of members added since the last refresh.
        self._epochs: dict[bytes, int] = {}
        self._new: dict[bytes, float] = {}

    def appeared(self, key: MemberKey, epoch: int, now: float, *, is_back: bool) -> bool:
        """Handle a new member record, and return whether the member joined or restarted.

        `was_absent` is true if the member was unknown, dead or had left.
        """
        prefix = key[:KEY_BYTES]
        is_new = is_back or self._epochs.get(prefix, epoch) != epoch
        if is_new:
            self._new[prefix] = now
        self._epochs[prefix] = epoch
        return is_new

    def gone(self, key: MemberKey) -> None:
        """Remove a member that has failed or left."""
        prefix = key[:KEY_BYTES]
        self._epochs.pop(prefix, None)
        self._new.pop(prefix, None)
        self._listeners.pop(prefix, None)

    def required(self, sent_at: float) -> set[bytes]:
        """Refresh the member list, and return the members that need a message sent at `sent_at`."""
        receivers: dict[bytes, _Listener] = {}
        for member in self._members():
            prefix = member.key[:KEY_BYTES]
            receiver = self._listeners.get(prefix)
            if receiver is None or receiver.living.epoch != member.epoch:
                receiver = _Listener(member, self._new.get(prefix, -inf))
            receiver.living = member
            receivers[prefix] = receiver
        self._listeners = receivers
        self._new.clear()
        return {
            prefix
            for prefix, state in receivers.items()
            if state.is_awaited and state.since <= sent_at - NEWCOMER_S
        }

    def among(self, keys: Iterable[MemberKey]) -> set[bytes]:
        """Filter `keys` to the members that the publisher waits for, including recent joiners."""
        return {
            key[:KEY_BYTES]
            for key in keys
            if (receiver := self._listeners.get(key[:KEY_BYTES])) is not None
            and receiver.is_awaited
        }

    def names(self, prefixes: Iterable[bytes]) -> list[NodeId]:
        """Return the sorted node IDs for these prefixes, skipping unknown members."""
        receivers = self._listeners
        return sorted(
            receivers[prefix].living.node_id for prefix in prefixes if prefix in receivers
        )

    # --- lagging members ------------------------------------------------------------------------

    def leave_behind(self, prefixes: Iterable[bytes]) -> list[NodeId]:
        """Stop waiting for these members, and return those that were not already lagging."""
        marked: list[NodeId] = []
        for prefix in sorted(prefixes):
            receiver = self._listeners.get(prefix)
            if receiver is not None and not receiver.is_behind:
                receiver.is_behind, receiver.good, receiver.slow_since = True, 0, inf
                marked.append(receiver.living.node_id)
        return marked

    @property
    def behind(self) -> dict[bytes, NodeId]:
        """The currently lagging members, by key prefix."""
        return {
            prefix: receiver.living.node_id
            for prefix, receiver in self._listeners.items()
            if receiver.is_behind
        }

    def looked(self, confirmed: Iterable[bytes]) -> list[NodeId]:
        """Record which lagging members passed a probe, and return those now reinstated."""
        passed = set(confirmed)
        reinstated: list[NodeId] = []
        for prefix, receiver in self._listeners.items():
            if not receiver.is_behind:
                continue
            receiver.good = receiver.good + 1 if prefix in passed else 0
            if receiver.good >= receiver.needed:
                receiver.is_behind, receiver.needed = False, min(2 * receiver.needed, LOOKS_MAX)
                reinstated.append(receiver.living.node_id)
        return reinstated

    # --- zone outliers --------------------------------------------------------------------------

    def slower(self, elapsed_s: dict[bytes, float], required: Iterable[bytes]) -> set[bytes]:
        """Return the members more than SLOWDOWN_MAX times slower than their zone's median.

        Members absent from `elapsed_s` did not reply, and count as infinitely slow.
        """
        zones: dict[str, list[bytes]] = {}
        for prefix in required:
            receiver = self._listeners.get(prefix)
            if receiver is not None and receiver.living.zone:
                zones.setdefault(receiver.living.zone, []).append(prefix)
        slow: set[bytes] = set()
        for prefixes in zones.values():
            times = sorted(elapsed_s.get(prefix, inf) for prefix in prefixes)
            limit_s = SLOWER_MAX * max(times[(len(times) - 1) // 2], TOOK_S_MIN)
            if len(prefixes) >= ZONE_MEMBERS_MIN:
                slow.update(prefix for prefix in prefixes if elapsed_s.get(prefix, inf) > limit_s)
        return slow

    def note_slow(
        self, slow: set[bytes], sent_at: float, now: float, *, others_are_quick: bool
    ) -> set[bytes]:
        """Record one query's outliers, and return those that have been slow for too long.

        `reset_others` clears the other members' timers. Pass False if the query was too small to be
        conclusive.
        """
        for prefix, receiver in self._listeners.items():
            if prefix in slow:
                receiver.slow_since = min(receiver.slow_since, sent_at)
            elif others_are_quick:
                receiver.slow_since = inf
        return {prefix for prefix in slow if now - self._listeners[prefix].slow_since >= SLOW_S_MAX}
