"""A rolling update under load, and the quality of the broadcast trees before and after it."""

from statistics import fmean, median

import attrs

from plumtree_quic.sim.cluster import Cluster
from plumtree_quic.sim.graph import Graph

PUBLISHERS = 5
PUBLISH_INTERVAL_S = 0.5
DOWNTIME_S = 1.0
# The time between a node's restart and the next node's shutdown.
READY_AFTER_S = 1.0
SETTLE_S = 45.0
MEASURE_S = 10.0


@attrs.frozen
class TreeQuality:
    """How well the publishers' trees worked during one period.

    Attributes:
        last_delivery_s: each publisher's median time until the last delivery, averaged.
        flooding_s: the same for flooding, without jitter.
        rmr: the duplicate copies per delivery.
        parent_changes: the number of times that any node changed a parent.
    """

    last_delivery_s: float
    flooding_s: float
    rmr: float
    parent_changes: int


def rolling_update(cluster: Cluster) -> tuple[TreeQuality, TreeQuality]:
    """Restart each node in turn, including the publishers. Return the quality before and after."""
    names = list(cluster.hosts)
    publishers = names[:: max(1, len(names) // PUBLISHERS)][:PUBLISHERS]
    before = _measure(cluster, publishers)
    for name in names:
        cluster.hosts[name].leave()
        others = [each for each in publishers if each != name]
        _publish(cluster, others, DOWNTIME_S)
        cluster.start(name, *[each for each in names if each != name][:3])
        _publish(cluster, others, READY_AFTER_S)
    return before, _measure(cluster, publishers)


def _publish(cluster: Cluster, publishers: list[str], seconds: float) -> None:
    for _ in range(round(seconds / PUBLISH_INTERVAL_S)):
        for name in publishers:
            cluster.hosts[name].publish()
            cluster.run(PUBLISH_INTERVAL_S / len(publishers))


def _measure(cluster: Cluster, publishers: list[str]) -> TreeQuality:
    _publish(cluster, publishers, SETTLE_S)
    first_index = cluster.journal.published_count()
    changes_before = _count_parent_changes(cluster)
    _publish(cluster, publishers, MEASURE_S)
    cluster.run(5.0, lambda: cluster.all_delivered(first_index))
    # The publishers take turns, so every n-th bundle is from the same one.
    latencies = cluster.journal.last_latencies(first_index)
    step = len(publishers)
    graph = Graph.from_cluster(cluster)
    return TreeQuality(
        last_delivery_s=fmean(median(latencies[turn::step]) for turn in range(step)),
        flooding_s=fmean(graph.flood(name).seconds for name in publishers),
        rmr=cluster.report(first_index).rmr_total,
        parent_changes=_count_parent_changes(cluster) - changes_before,
    )


def _count_parent_changes(cluster: Cluster) -> int:
    return sum(host.core.broadcasts.counters.parents_changed for host in cluster.hosts.values())
