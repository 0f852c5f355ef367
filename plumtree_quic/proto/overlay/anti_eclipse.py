"""Chooses links beside the ring neighbours when most of these have one foreign identity.

Ring places follow from names, and whoever has the key of an identity can make any number of names.
About twenty chosen ones take all places next to a member. Links to members drawn at random keep it
in touch with the others.
"""

from collections import Counter
from collections.abc import Collection, Sequence
from random import Random

from plumtree_quic.ids import NodeId
from plumtree_quic.proto.overlay.rings import Rings

OUTSIDERS = 2
"""Links to members of other identities. A guess."""


def find_crowd(me: NodeId, neighbours: Collection[NodeId]) -> NodeId | None:
    """The foreign identity of more than half of these neighbours, if there is one.

    A single neighbour is no crowd.
    """
    own = me.identity
    for identity, count in Counter(each.identity for each in neighbours).most_common(1):
        if identity != own and count > 1 and 2 * count > len(neighbours):
            return identity
    return None


def most_crowded(links: Sequence[NodeId]) -> NodeId:
    """Of the identity that has most of these links, the last one."""
    by_identity = Counter(each.identity for each in links)
    most = max(by_identity.values())
    return next(each for each in reversed(links) if by_identity[each.identity] == most)


class Outsiders:
    """The members that one node links with beside its neighbours.

    They stay until they are gone or cannot be reached, or until there is no crowd.
    """

    def __init__(self, me: NodeId, rng: Random, rings: Rings) -> None:
        self._me = me
        self._rng = rng
        self._rings = rings
        self._crowd: NodeId | None = None
        self._chosen: dict[NodeId, None] = {}
        self._is_met = False

    def meet(self, node_id: NodeId) -> None:
        """A member has joined, or can be reached again. There may have been too few to choose."""
        if self._crowd is not None and len(self._chosen) < OUTSIDERS:
            self._is_met = self._is_met or node_id.identity != self._crowd

    def must_change(self, members: Collection[NodeId]) -> bool:
        """Whether to choose anew, though the neighbours are the same."""
        return self._is_met or not all(self._is_good(each, members) for each in self._chosen)

    def _is_good(self, node_id: NodeId, members: Collection[NodeId]) -> bool:
        return node_id in members and self._rings.is_fit(node_id)

    def choose(self, neighbours: Collection[NodeId], members: Collection[NodeId]) -> list[NodeId]:
        """Return the members to link with beside these neighbours."""
        self._is_met = False
        crowd = self._crowd = find_crowd(self._me, neighbours)
        if crowd is None:
            self._chosen.clear()
            return []
        kept = [
            each
            for each in self._chosen
            if each.identity != crowd and each not in neighbours and self._is_good(each, members)
        ]
        if len(kept) < OUTSIDERS:
            taken = {self._me, *neighbours, *kept}
            others = [
                each
                for each in members
                if each.identity != crowd and each not in taken and self._rings.is_fit(each)
            ]
            kept += self._rng.sample(others, min(OUTSIDERS - len(kept), len(others)))
        self._chosen = dict.fromkeys(kept)
        return kept
