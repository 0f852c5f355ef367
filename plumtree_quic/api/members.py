"""What a node reports of its cluster: members, links, and its place in each tree."""

from collections.abc import Iterable, Mapping
from typing import Any

import attrs

from plumtree_quic import wire
from plumtree_quic.config.arguments import check_node_id, refuse
from plumtree_quic.ids import NodeId
from plumtree_quic.messages import MemberState


@attrs.frozen
class Member:
    """A member of the cluster, as this node knows it.

    meta: the bytes of `data`. handlers: the names by which it answers requests.
    policy_digest: 16 hex digits that are equal on members with the same policy and revocations, as
    they report them; "" before release 0.3.0.

    Example::

        print([member.node_id for member in node.members() if member.state is MemberState.ALIVE])
    """

    node_id: NodeId
    state: MemberState
    addresses: tuple[str, ...]
    epoch: int
    incarnation: int
    zone: str
    meta: bytes
    handlers: tuple[str, ...] = ()
    policy_digest: str = ""

    @property
    def data(self) -> Mapping[str, Any]:
        """The values that the member has spread with `Node.describe`; {} until they arrive."""
        return wire.read_data(self.meta)


@attrs.frozen
class Peer:
    """A link to another member.

    eager: whether this node pushes the messages of at least one origin on it. rtt_s: the smoothed
    round trip.
    score: 1 / (1 + the mean milliseconds of a frame there and back, lost packets included).
    zone: the peer's; "" for none, or while it is unknown.
    version: the wire version of this link, like "1.0": that of its older end.
    undialable: the "ip:port" that the peer advertises, if its link comes from another one, and this
    node could not dial it; or "".
    engine: the packet engine of this link, like "qh3".
    key_exchange: the TLS group of this link: the post-quantum "X25519MLKEM768", or "X25519" with
    releases before 0.3.0.

    Example::

        for peer in node.peers():
            print(f"{peer.node_id.name}: {peer.rtt_s * 1000:.1f} ms")
    """

    node_id: NodeId
    address: str
    eager: bool
    rtt_s: float
    score: float
    zone: str
    version: str
    undialable: str = ""
    engine: str = ""
    key_exchange: str = ""


@attrs.frozen
class Branch:
    """This node's place in the tree along which the messages of one origin travel.

    parent: the peer from which this node expects the messages; None for the node's own, and while
    there is no such peer.
    children: the peers to which this node pushes them.
    hops: how many links the last accepted live message crossed, 0 for the node's own. age_s: how
    many seconds ago it came.

    Example::

        for branch in other.tree():
            print(f"messages of {branch.origin} come from {branch.parent}")
    """

    origin: NodeId
    parent: NodeId | None
    children: tuple[NodeId, ...]
    hops: int
    age_s: float


def check_among(among: object) -> tuple[NodeId, ...] | None:
    """Take members, or their ids. None: all of them."""
    if among is None:
        return None
    if isinstance(among, str | bytes | Member) or not isinstance(among, Iterable):
        raise refuse("among", among, "a list of members, like node.members(identity=...)")
    ids = (each.node_id if isinstance(each, Member) else each for each in among)
    return tuple(dict.fromkeys(check_node_id("among", each) for each in ids))
