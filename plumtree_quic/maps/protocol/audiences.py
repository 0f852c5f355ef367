"""Gives the entries of a writer's identity the audience that its policy names.

Nothing shows which of two instances has the newer policy. A running instance therefore decides for
the entries that it wrote. Another one waits until that author is gone, and then updates only the
entries that have not changed since its own policy took effect.
"""

from collections.abc import Collection

import attrs

from plumtree_quic.ids import NodeId
from plumtree_quic.maps.protocol.state import MapState, is_far_ahead
from plumtree_quic.messages.keys import Audience
from plumtree_quic.messages.maps import Attribution, MapItems


@attrs.define(eq=False, repr=False)
class AudienceUpdate:
    """The update for one policy. Call `begin` when it takes effect, then `apply` periodically.

    Attributes:
        deferred: the outdated entries of other instances, as of `begin`.
    """

    _state: MapState
    _local_id: NodeId
    _audience: Audience
    deferred: dict[Attribution, MapItems] = attrs.field(factory=dict)

    def _is_outdated(self, attribution: Attribution, now_us: int) -> bool:
        return attribution.audience != self._audience or is_far_ahead(attribution.stamp, now_us)

    def begin(self, now_us: int) -> None:
        """Note the entries of other instances that need an update."""
        for table in (self._state, self._state.evicted):
            for old, keys in table.keys_by_attribution.items():
                author = old.author or self._local_id
                is_sibling = author != self._local_id and author.identity == self._local_id.identity
                if is_sibling and self._is_outdated(old, now_us):
                    items = self.deferred.setdefault(old, [])
                    items += [(key, table.entries[key]) for key in keys]

    def apply(self, writers: Collection[NodeId], now_us: int) -> bool:
        """Update what may be updated, and return whether there was any. `writers` are alive."""
        state = self._state
        keys = [
            key
            for table in (state, state.evicted)
            for old, own_keys in table.keys_by_attribution.items()
            if old.author == self._local_id and self._is_outdated(old, now_us)
            for key in own_keys
        ]
        for old in [each for each in self.deferred if each.author not in writers]:
            keys += [
                key
                for key, entry in self.deferred.pop(old)
                if state.entry_of(key) == entry and state.table_of(key).attributions[key] == old
            ]
        for key in sorted(keys):
            state.set_audience(key, self._audience, now_us)
        return bool(keys)
