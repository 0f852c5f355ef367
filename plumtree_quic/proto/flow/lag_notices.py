"""Lag notices: tell slow members that a publisher's flow control no longer waits for them.

The publisher sends a notice directly to any lagging neighbors. For other lagging members, the
notice travels down the publisher's broadcast tree until it reaches a node with a link to them.
Notices identify members by a prefix of their key.
"""

from collections.abc import Callable, Sequence

from plumtree_quic.ids import MemberKey, NodeId, member_key
from plumtree_quic.messages.broadcast import Behind
from plumtree_quic.proto.effects import Effect, Send
from plumtree_quic.proto.flow.coverage import KEY_PREFIX_BYTES, split_prefixes

# Number of publishers whose latest notice is remembered for deduplication.
MAX_ORIGINS = 1_024


class LagNotices:
    """Sends and relays lag notices (Behind frames).

    Args:
        next_hops: given (publisher, all_links), returns all peers or the publisher's eager peers.
    """

    def __init__(
        self, local_key: MemberKey, next_hops: Callable[[MemberKey, bool], Sequence[NodeId]]
    ) -> None:
        self._local_key = local_key
        self._next_hops = next_hops
        self._round = 0
        self._latest_versions: dict[MemberKey, tuple[int, int]] = {}

    def notify(self, epoch: int, seq: int, members: Sequence[NodeId]) -> list[Effect]:
        """Notify `members` that they are lagging and are missing messages up to `seq`."""
        self._round += 1
        keys = b"".join(member_key(member)[:KEY_PREFIX_BYTES] for member in members)
        return self._forward(Behind(self._local_key, epoch, seq, self._round, keys), None)

    def on_notice(self, peer: NodeId, frame: Behind) -> tuple[bool, list[Effect]]:
        """Relay a notice. Return (whether it lists this node, the frames to send)."""
        notice_id = (frame.epoch, frame.round)
        latest_id = self._latest_versions.get(frame.origin, (0, 0))
        if frame.origin == self._local_key or notice_id <= latest_id:
            return False, []
        self._latest_versions.pop(frame.origin, None)
        if len(self._latest_versions) >= MAX_ORIGINS:
            del self._latest_versions[next(iter(self._latest_versions))]
        self._latest_versions[frame.origin] = notice_id
        is_listed = self._local_key[:KEY_PREFIX_BYTES] in split_prefixes(frame.keys)
        return is_listed, self._forward(frame, peer)

    def _forward(self, frame: Behind, source: NodeId | None) -> list[Effect]:
        lagging = set(split_prefixes(frame.keys)) - {self._local_key[:KEY_PREFIX_BYTES]}
        neighbors = [peer for peer in self._next_hops(frame.origin, True) if peer != source]
        targets = [peer for peer in neighbors if member_key(peer)[:KEY_PREFIX_BYTES] in lagging]
        if len(targets) < len(lagging):
            children = self._next_hops(frame.origin, False)
            targets += [peer for peer in children if peer != source and peer not in targets]
        return [Send(peer, frame) for peer in targets]
