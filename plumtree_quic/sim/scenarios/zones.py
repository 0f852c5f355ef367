"""Measures cross-zone traffic, and how a zone recovers from losing its bridges.

One copy of each message should enter each zone. A bridge is a node that receives that copy.
"""

from collections.abc import Callable
from random import Random

import attrs

from plumtree_quic.config import PlumtreeConfig
from plumtree_quic.ids import MemberKey
from plumtree_quic.sim.cluster import Cluster
from plumtree_quic.sim.faults import LAN_CONDITIONS, NetworkConditions
from plumtree_quic.sim.host import Host

BROADCAST_INTERVAL_S = 0.05
"""The interval between broadcasts."""
DRAIN_S = 3.0
"""The time allowed after the last broadcast for IHAVEs and the grafts they trigger."""
HEAL_TIMEOUT_S = 60.0
"""The deadline for a zone to recover after losing its bridges."""
SETTLE_S = 20.0
"""By this time all nodes have detected the crashes and replaced their links."""


@attrs.frozen
class Crossings:
    """The result of `measure_crossings`.

    Attributes:
        crossed: For each broadcast, the number of pushed copies that crossed a zone boundary.
        lost, lost_after: Missing deliveries before and after the bridges were killed.
        bridges: The number of bridges killed.
        healed_s: Time until the broadcasts sent right after the kill arrived, or None on timeout.
        crossed_after: Like `crossed`, for later broadcasts from the same origins.
    """

    crossed: tuple[int, ...]
    lost: int
    bridges: int
    healed_s: float | None
    crossed_after: tuple[int, ...]
    lost_after: int


def zones_by_number(zones: int) -> Callable[[str], str]:
    """Return a function that assigns the nodes n000, n001, ... to zones round-robin."""
    return lambda name: f"z{int(name.lstrip('n')) % zones}"


def bridges(cluster: Cluster, zone: str, origin: MemberKey) -> list[Host]:
    """Return the nodes in `zone` whose parent in this origin's tree is in another zone."""
    result = []
    for host in cluster.hosts.values():
        if host.config.zone == zone:
            parent = host.core.broadcasts.trees.parent(origin)
            if parent is not None and cluster.network.zones[parent] != zone:
                result.append(host)
    return result


def measure_crossings(
    nodes: int = 1_000,
    zones: int = 4,
    *,
    broadcasts: int = 200,
    origins: int = 5,
    config: PlumtreeConfig | None = None,
    conditions: NetworkConditions = LAN_CONDITIONS,
    seed: int = 0,
) -> Crossings:
    """Count zone crossings, including those of the first messages, then kill one zone's bridges.

    Args:
        nodes, zones: The number of nodes and of equally sized zones.
        broadcasts, origins: The number of broadcasts and of nodes that take turns sending them.
        config: The configuration of all nodes. Defaults to `large_cluster`.
        conditions, seed: As for `Cluster`.
    """
    zone_of = zones_by_number(zones)
    cluster = Cluster(
        config=config or PlumtreeConfig.large_cluster(),
        conditions=conditions,
        seed=seed,
        zone_of=zone_of,
    )
    cluster.start_converged(nodes)
    rng = Random(f"{seed} origins")
    # Choose origins outside the zone that will lose its bridges.
    target_zone = zone_of("n000")
    names = [name for name in cluster.hosts if zone_of(name) != target_zone]
    publishers = rng.sample(names, origins)
    _broadcast_round_robin(cluster, publishers, broadcasts)
    crossed = tuple(cluster.journal.crossings())
    lost = cluster.report().lost

    victims: dict[str, None] = {}
    for name in publishers:
        for host in bridges(cluster, target_zone, cluster.hosts[name].core.key):
            victims[host.name] = None
    for name in victims:
        cluster.crash(name)
    since, killed_at = cluster.journal.published(), cluster.time.now
    for name in publishers:
        cluster.hosts[name].publish()
    healed = cluster.run(HEAL_TIMEOUT_S, lambda: cluster.all_delivered(since))
    healed_s = cluster.time.now - killed_at if healed else None
    cluster.run(SETTLE_S)

    after = cluster.journal.published()
    _broadcast_round_robin(cluster, publishers, broadcasts // 2)
    return Crossings(
        crossed=crossed,
        lost=lost,
        bridges=len(victims),
        healed_s=healed_s,
        crossed_after=tuple(cluster.journal.crossings(after)),
        lost_after=cluster.report(since).lost,
    )


def _broadcast_round_robin(cluster: Cluster, names: list[str], count: int) -> None:
    for number in range(count):
        cluster.hosts[names[number % len(names)]].publish()
        cluster.run(BROADCAST_INTERVAL_S)
    cluster.run(DRAIN_S)
