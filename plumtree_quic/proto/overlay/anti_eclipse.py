"""Eclipse attack defense: adds random peers when one identity dominates a node's neighbors.

Neighbors are the members adjacent to a node on several hash rings, and ring positions derive from
node IDs. Anyone with the private key of an identity can create any number of IDs, and about twenty
chosen IDs are enough to occupy every position next to a victim. Links to random members keep the
victim connected to the rest of the cluster.
"""

from collections import Counter
from collections.abc import Collection, Sequence
from random import Random

from plumtree_quic.ids import NodeId
from plumtree_quic.proto.overlay.rings import Rings

RANDOM_PEERS = 2
"""The number of extra links to members outside the dominant identity. Not measured."""


def dominant_identity(node_id: NodeId, neighbors: Collection[NodeId]) -> NodeId | None:
    """Return the identity shared by a majority of `neighbors`, or None if there is none.

    `node_id`'s own identity never counts as dominant, nor does one with only a single neighbor.
    """
    local_identity = node_id.identity
    for identity, count in Counter(peer.identity for peer in neighbors).most_common(1):
        if identity != local_identity and count > 1 and 2 * count > len(neighbors):
            return identity
    return None


def pick_link_to_shed(links: Sequence[NodeId]) -> NodeId:
    """Return the peer to disconnect: the last in `links` whose identity has the most links."""
    by_identity = Counter(peer.identity for peer in links)
    max_links = max(by_identity.values())
    return next(peer for peer in reversed(links) if by_identity[peer.identity] == max_links)


class RandomPeers:
    """The random members that a node links to in addition to its ring neighbors.

    Each is kept until it leaves or becomes unreachable, or until no identity dominates.
    """

    def __init__(self, local_id: NodeId, rng: Random, rings: Rings) -> None:
        self._local_id = local_id
        self._rng = rng
        self._rings = rings
        self._dominant: NodeId | None = None
        self._chosen: dict[NodeId, None] = {}
        self._has_new_candidate = False

    def on_candidate(self, node_id: NodeId) -> None:
        """Note a member that joined or became reachable, in case more random peers are needed."""
        if self._dominant is not None and len(self._chosen) < RANDOM_PEERS:
            self._has_new_candidate = self._has_new_candidate or node_id.identity != self._dominant

    def needs_update(self, members: Collection[NodeId]) -> bool:
        """Whether the selection must be redone even though the neighbors are unchanged."""
        return self._has_new_candidate or not all(
            self._is_eligible(peer, members) for peer in self._chosen
        )

    def _is_eligible(self, node_id: NodeId, members: Collection[NodeId]) -> bool:
        return node_id in members and self._rings.is_available(node_id)

    def select_peers(
        self, neighbors: Collection[NodeId], members: Collection[NodeId]
    ) -> list[NodeId]:
        """Return the members to link to in addition to `neighbors`."""
        self._has_new_candidate = False
        dominant = self._dominant = dominant_identity(self._local_id, neighbors)
        if dominant is None:
            self._chosen.clear()
            return []
        chosen = [
            peer
            for peer in self._chosen
            if peer.identity != dominant
            and peer not in neighbors
            and self._is_eligible(peer, members)
        ]
        if len(chosen) < RANDOM_PEERS:
            excluded = {self._local_id, *neighbors, *chosen}
            other_members = (
                peer for peer in members if peer.identity != dominant and peer not in excluded
            )
            candidates = [peer for peer in other_members if self._rings.is_available(peer)]
            chosen += self._rng.sample(candidates, min(RANDOM_PEERS - len(chosen), len(candidates)))
        self._chosen = dict.fromkeys(chosen)
        return chosen
