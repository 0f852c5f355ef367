"""Limits the number of instances per identity in the member table.

Anyone with an identity's key can create any number of instances. Each node keeps the live ones that
started first, so that all nodes agree, and the tombstones of those that departed last.
"""

from bisect import bisect_left, insort

import attrs

from plumtree_quic.ids import MemberKey, NodeId


@attrs.define(eq=False)
class _Identity:
    """One identity's instances: `live` sorted by (epoch, key), `departed` in departure order."""

    name: NodeId
    living: list[tuple[int, MemberKey]] = attrs.field(factory=list)
    gone: dict[MemberKey, None] = attrs.field(factory=dict)


class Instances:
    """Counts instances per identity. Members without an instance name are ignored.

    Args:
        limit: the maximum number of live instances per identity, and also of departed ones.
    """

    def __init__(self, limit: int) -> None:
        self._most = limit
        self._identities: dict[NodeId, _Identity] = {}
        # Each instance's identity, and the epoch it is sorted under.
        self._counted: dict[MemberKey, tuple[_Identity, int]] = {}

    def note(self, node_id: NodeId, key: MemberKey, epoch: int, *, lives: bool) -> None:
        """Track a new member, or a change in a member's epoch or liveness."""
        if not node_id.instance:
            return
        self.forget(key)
        name = node_id.identity
        identity = self._identities.setdefault(name, _Identity(name))
        self._counted[key] = (identity, epoch)
        if lives:
            insort(identity.living, (epoch, key))
        else:
            identity.gone[key] = None

    def forget(self, key: MemberKey) -> None:
        """Stop tracking a member."""
        identity, epoch = self._counted.pop(key, (None, 0))
        if identity is None:
            return
        if key in identity.gone:
            del identity.gone[key]
        else:
            del identity.living[bisect_left(identity.living, (epoch, key))]
        if not identity.living and not identity.gone:
            del self._identities[identity.name]

    def has_room(self, node_id: NodeId, key: MemberKey, epoch: int) -> bool:
        """Whether this member fits within the limit, possibly by displacing a newer instance."""
        identity = self._identities.get(node_id.identity) if node_id.instance else None
        if identity is None or len(identity.living) < self._most:
            return True
        is_counted = key in self._counted and key not in identity.gone
        return is_counted or (epoch, key) < identity.living[-1]

    def latest_living(self, node_id: NodeId) -> MemberKey | None:
        """Return the newest live instance of this member's identity if it exceeds the limit."""
        identity = self._identities.get(node_id.identity) if node_id.instance else None
        if identity is None or len(identity.living) <= self._most:
            return None
        return identity.living[-1][1]

    def first_gone(self, node_id: NodeId) -> MemberKey | None:
        """Return the earliest departed instance of this identity if it exceeds the limit."""
        identity = self._identities.get(node_id.identity) if node_id.instance else None
        if identity is None or len(identity.gone) <= self._most:
            return None
        return next(iter(identity.gone))
