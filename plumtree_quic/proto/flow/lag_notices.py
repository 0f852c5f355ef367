"""Tells members that a publisher has left them behind. Knows links, and no members.

A named member that is a neighbour is told directly. For the others the notice travels down the
publisher's tree, as a question about coverage does, until a node has a link to them.
"""

from collections.abc import Callable, Sequence

from plumtree_quic.ids import MemberKey, NodeId, member_key
from plumtree_quic.messages import Behind
from plumtree_quic.proto.effects import Effect, Send
from plumtree_quic.proto.flow.coverage import KEY_BYTES

# Of so many publishers the newest notice is remembered, so that none is passed on twice.
ORIGINS_MAX = 1_024


class Notices:
    """The notices that one node has sent, or has been sent.

    Args:
        me: the key of this node.
        links: the links on which it pushes an origin, or all of them: (origin, all).
    """

    def __init__(self, me: MemberKey, links: Callable[[MemberKey, bool], Sequence[NodeId]]) -> None:
        self._me = me
        self._links = links
        self._round = 0
        self._newest: dict[MemberKey, tuple[int, int]] = {}

    def tell(self, epoch: int, seq: int, members: Sequence[NodeId]) -> list[Effect]:
        """Tell these members that this node publishes on without them; they lack messages up to
        `seq`.
        """
        self._round += 1
        keys = b"".join(member_key(each)[:KEY_BYTES] for each in members)
        return self._spread(Behind(self._me, epoch, seq, self._round, keys), None)

    def on_behind(self, peer: NodeId, message: Behind) -> tuple[bool, list[Effect]]:
        """A neighbour passes on a notice. Returns whether it is for this node, and what to send."""
        number = (message.epoch, message.round)
        if message.origin == self._me or number <= self._newest.get(message.origin, (0, 0)):
            return False, []
        self._newest.pop(message.origin, None)
        if len(self._newest) >= ORIGINS_MAX:
            del self._newest[next(iter(self._newest))]
        self._newest[message.origin] = number
        return self._me[:KEY_BYTES] in _begins(message), self._spread(message, peer)

    def _spread(self, message: Behind, source: NodeId | None) -> list[Effect]:
        named = _begins(message) - {self._me[:KEY_BYTES]}
        others = [peer for peer in self._links(message.origin, True) if peer != source]
        told = [peer for peer in others if member_key(peer)[:KEY_BYTES] in named]
        if len(told) < len(named):
            told += [
                peer
                for peer in self._links(message.origin, False)
                if peer != source and peer not in told
            ]
        return [Send(peer, message) for peer in told]


def _begins(message: Behind) -> set[bytes]:
    keys = message.keys
    return {keys[at : at + KEY_BYTES] for at in range(0, len(keys), KEY_BYTES)}
