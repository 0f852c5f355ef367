"""Starts many nodes at once that know only a few seeds, as after an outage.

Seeds must not be overloaded, and the number of a node's links must not grow with the cluster.
"""

import attrs

from plumtree_quic.ids import NodeId
from plumtree_quic.messages import Lane
from plumtree_quic.proto.effects import MemberFailed, MemberSuspected
from plumtree_quic.sim.cluster import Cluster
from plumtree_quic.sim.network import End

LOOK_S = 0.01
"""How often to look how many members each node knows."""
SETTLED_S = 10.0
"""After this time unwanted links are closed, and wrong suspicions would have shown."""


@attrs.frozen(kw_only=True)
class Bootstrap:
    """The result.

    Attributes:
        seconds: virtual time until all nodes knew each other; None: it was not enough.
        sizes: how many different numbers of members nodes have seen (as in section 7.1 of Rapid).
        seed_bytes_per_joiner: the bytes that the busiest seed sent, divided by the joiners.
        seed_bytes_most: the most bytes that a seed sent to one joiner on a join link.
        bytes_per_node: the bytes that a node sent on average.
        overlay_links_most: the most links for the overlay that one node had at a time.
        join_links_most: the most joiners that one node served at a time.
        turned_away: how many links were refused for lack of room.
        suspected: how often a node was suspected or declared failed. All were alive.
    """

    seconds: float | None
    sizes: int
    seed_bytes_per_joiner: float
    seed_bytes_most: int
    bytes_per_node: float
    overlay_links_most: int
    join_links_most: int
    turned_away: int
    suspected: int


def bootstrap(cluster: Cluster, nodes: int, *, seeds: int = 3, within_s: float = 60.0) -> Bootstrap:
    """Start `nodes` nodes at once in an empty cluster, and run until they know each other.

    Bytes are counted until then, everything else until links have settled.
    """
    sent: dict[str, int] = {}
    served: dict[tuple[NodeId, NodeId], int] = {}
    note = cluster.network.on_frame

    def on_frame(now: float, source: End, target: End, lane: Lane | None, body: bytes) -> None:
        name = source.owner.id.name
        sent[name] = sent.get(name, 0) + len(body)
        seed = seed_hosts.get(source.owner.id)
        if seed is not None and not (source.wanted_by_peer or seed.core.overlay.wants(source.peer)):
            pair = (source.owner.id, source.peer)
            served[pair] = served.get(pair, 0) + len(body)
        note(now, source, target, lane, body)

    started_at = cluster.time.now
    hosts = cluster.grow(nodes, seeds=seeds)
    seed_hosts = {host.id: host for host in hosts[:seeds]}
    cluster.network.on_frame = on_frame
    sizes: dict[int, None] = {}
    agreed = False
    while not agreed and cluster.time.now < started_at + within_s:
        cluster.run(LOOK_S)
        sizes.update((host.core.table.alive_count(), None) for host in hosts)
        agreed = cluster.agreed()
    seconds = cluster.time.now - started_at if agreed else None
    cluster.network.on_frame = note
    cluster.run(SETTLED_S)
    return Bootstrap(
        seconds=seconds,
        sizes=len(sizes),
        seed_bytes_per_joiner=max(sent.get(host.name, 0) for host in hosts[:seeds])
        / max(1, nodes - seeds),
        seed_bytes_most=max(served.values(), default=0),
        bytes_per_node=sum(sent.values()) / nodes,
        overlay_links_most=max(host.overlay_links_most for host in hosts),
        join_links_most=max(host.join_links_most for host in hosts),
        turned_away=sum(host.core.turned_away for host in hosts),
        suspected=sum(
            type(effect) in (MemberSuspected, MemberFailed)
            for _, _, effect in cluster.journal.facts
        ),
    )
