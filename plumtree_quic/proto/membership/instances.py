"""Limits the number of instances per identity in the member table.

An identity is the URI in a certificate, and its instances are the processes that share it. Anyone
with the private key can create any number of instances. When there are too many, each node keeps
the live instances that started first, so that all nodes make the same choice. The same limit
applies separately to tombstones (instances that failed or left), where the most recent are kept.
"""

from bisect import bisect_left, insort

import attrs

from plumtree_quic import structs
from plumtree_quic.ids import MemberKey, NodeId


@structs.define(eq=False)
class _Identity:
    """One identity's instances. `live` is sorted by (start time, key), `departed` by departure."""

    name: NodeId
    live: list[tuple[int, MemberKey]] = attrs.field(factory=list)
    departed: dict[MemberKey, None] = attrs.field(factory=dict)


class InstanceLimiter:
    """Counts instances per identity. Members without an instance name are ignored."""

    def __init__(self, limit: int) -> None:
        self._limit = limit
        self._identities: dict[NodeId, _Identity] = {}
        # Each instance's identity, and the epoch that it is sorted under.
        self._tracked: dict[MemberKey, tuple[_Identity, int]] = {}

    def update(self, node_id: NodeId, key: MemberKey, epoch: int, *, is_live: bool) -> None:
        """Track a new member, or a change in a member's epoch or liveness."""
        if not node_id.instance:
            return
        self.remove(key)
        name = node_id.identity
        identity = self._identities.setdefault(name, _Identity(name))
        self._tracked[key] = (identity, epoch)
        if is_live:
            insort(identity.live, (epoch, key))
        else:
            identity.departed[key] = None

    def remove(self, key: MemberKey) -> None:
        """Stop tracking a member."""
        identity, epoch = self._tracked.pop(key, (None, 0))
        if identity is None:
            return
        if key in identity.departed:
            del identity.departed[key]
        else:
            del identity.live[bisect_left(identity.live, (epoch, key))]
        if not identity.live and not identity.departed:
            del self._identities[identity.name]

    def has_capacity(self, node_id: NodeId, key: MemberKey, epoch: int) -> bool:
        """Whether this member fits within the limit, possibly by displacing a newer instance."""
        identity = self._identities.get(node_id.identity) if node_id.instance else None
        if identity is None or len(identity.live) < self._limit:
            return True
        is_counted = key in self._tracked and key not in identity.departed
        return is_counted or (epoch, key) < identity.live[-1]

    def excess_live(self, node_id: NodeId) -> MemberKey | None:
        """Return the identity's newest live instance, if the identity is over the limit."""
        identity = self._identities.get(node_id.identity) if node_id.instance else None
        if identity is None or len(identity.live) <= self._limit:
            return None
        return identity.live[-1][1]

    def excess_departed(self, node_id: NodeId) -> MemberKey | None:
        """Return the identity's oldest tombstone, if the identity is over the limit."""
        identity = self._identities.get(node_id.identity) if node_id.instance else None
        if identity is None or len(identity.departed) <= self._limit:
            return None
        return next(iter(identity.departed))
