"""Cold start scenario: many nodes start at once and know only a few seeds, as after an outage.

The seeds must not be overloaded, and a node's link count must not grow with the cluster size. A
join link is a temporary connection from a new node (a joiner) to a seed. An overlay link is a
long-lived connection that carries broadcasts.
"""

from plumtree_quic import structs
from plumtree_quic.ids import NodeId
from plumtree_quic.messages.link import Lane
from plumtree_quic.proto.effects import MemberFailed, MemberSuspected
from plumtree_quic.sim.cluster import Cluster
from plumtree_quic.sim.network import LinkEnd

POLL_INTERVAL_S = 0.01
"""The interval at which each node's member count is sampled."""
SETTLE_S = 10.0
"""How long to keep running after convergence, so that surplus links close and suspicions appear."""


@structs.frozen(kw_only=True)
class BootstrapResult:
    """The result of `bootstrap`.

    Attributes:
        convergence_s: Virtual time until membership converged, or None on timeout.
        distinct_sizes: How many different cluster sizes nodes saw (Rapid paper, section 7.1).
        seed_bytes_per_joiner: Bytes sent by the busiest seed, divided by the number of joiners.
        max_seed_bytes: The most bytes that a seed sent to one joiner over a join link.
        bytes_per_node: Average bytes sent per node.
        max_overlay_links: The peak number of overlay links on any node.
        max_join_links: The peak number of joiners served by any node.
        links_shed: The number of links that a node closed because it was at capacity.
        false_positives: The number of suspicions and failure declarations. No node really fails.
    """

    convergence_s: float | None
    distinct_sizes: int
    seed_bytes_per_joiner: float
    max_seed_bytes: int
    bytes_per_node: float
    max_overlay_links: int
    max_join_links: int
    links_shed: int
    false_positives: int


def bootstrap(
    cluster: Cluster, nodes: int, *, seeds: int = 3, timeout_s: float = 60.0
) -> BootstrapResult:
    """Start `nodes` nodes at once in an empty cluster, and run until membership converges.

    Traffic is counted until convergence. Link and suspicion counts include SETTLE_S more seconds.
    """
    bytes_sent: dict[str, int] = {}
    join_link_bytes: dict[tuple[NodeId, NodeId], int] = {}
    original_hook = cluster.network.on_frame

    def on_frame(
        now: float, source: LinkEnd, target: LinkEnd, lane: Lane | None, body: bytes
    ) -> None:
        name = source.owner.id.name
        bytes_sent[name] = bytes_sent.get(name, 0) + len(body)
        seed = seed_hosts.get(source.owner.id)
        if seed is not None and not (source.wanted_by_peer or seed.core.overlay.wants(source.peer)):
            pair = (source.owner.id, source.peer)
            join_link_bytes[pair] = join_link_bytes.get(pair, 0) + len(body)
        original_hook(now, source, target, lane, body)

    started_at = cluster.time.now
    hosts = cluster.start_many(nodes, seeds=seeds)
    seed_hosts = {host.id: host for host in hosts[:seeds]}
    cluster.network.on_frame = on_frame
    cluster_sizes: set[int] = set()
    converged = False
    while not converged and cluster.time.now < started_at + timeout_s:
        cluster.run(POLL_INTERVAL_S)
        cluster_sizes.update(host.core.table.alive_count() for host in hosts)
        converged = cluster.views_agree()
    convergence_s = cluster.time.now - started_at if converged else None
    cluster.network.on_frame = original_hook
    cluster.run(SETTLE_S)
    busiest_seed_bytes = max(bytes_sent.get(host.name, 0) for host in hosts[:seeds])
    events = [event for _, _, event in cluster.journal.member_events]
    return BootstrapResult(
        convergence_s=convergence_s,
        distinct_sizes=len(cluster_sizes),
        seed_bytes_per_joiner=busiest_seed_bytes / max(1, nodes - seeds),
        max_seed_bytes=max(join_link_bytes.values(), default=0),
        bytes_per_node=sum(bytes_sent.values()) / nodes,
        max_overlay_links=max(host.peak_overlay_links for host in hosts),
        max_join_links=max(host.peak_join_links for host in hosts),
        links_shed=sum(host.core.links_shed for host in hosts),
        false_positives=sum(type(event) in (MemberSuspected, MemberFailed) for event in events),
    )
