"""Measures cross-zone traffic, and how a zone recovers from losing its bridges.

Ideally, one copy of each message enters each zone. The node that receives it is a bridge.
"""

from collections.abc import Callable
from random import Random

from plumtree_quic import structs
from plumtree_quic.config import PlumtreeConfig
from plumtree_quic.ids import MemberKey
from plumtree_quic.sim.cluster import Cluster
from plumtree_quic.sim.faults import LAN_CONDITIONS, NetworkConditions
from plumtree_quic.sim.host import Host

BROADCAST_INTERVAL_S = 0.05
DRAIN_S = 3.0
"""The time allowed after the last broadcast for IHAVEs and the grafts they trigger."""
RECOVERY_TIMEOUT_S = 60.0
"""The deadline for a zone to recover after losing its bridges."""
SETTLE_S = 20.0
"""The time for all nodes to detect the crashes and replace their links."""


@structs.frozen
class CrossZoneResult:
    """The result of `measure_crossings`.

    Attributes:
        cross_zone_copies: For each broadcast, how many pushed copies crossed a zone boundary.
        lost_before, lost_after: Missing deliveries before and after the bridges were killed.
        recovery_s: How long the first broadcasts after the kill took to arrive; None on timeout.
        cross_zone_copies_after: Like `cross_zone_copies`, for the broadcasts after the recovery.
    """

    cross_zone_copies: tuple[int, ...]
    lost_before: int
    bridges_killed: int
    recovery_s: float | None
    cross_zone_copies_after: tuple[int, ...]
    lost_after: int


def round_robin_zones(zones: int) -> Callable[[str], str]:
    """Return a function that assigns the nodes n000, n001, ... to zones round-robin."""
    return lambda name: f"z{int(name.lstrip('n')) % zones}"


def bridges(cluster: Cluster, zone: str, origin: MemberKey) -> list[Host]:
    """Return the nodes in `zone` whose parent in `origin`'s broadcast tree is outside it."""
    return [
        host
        for host in cluster.hosts.values()
        if host.config.zone == zone
        and (parent := host.core.broadcasts.trees.parent(origin)) is not None
        and cluster.network.zones[parent] != zone
    ]


def measure_crossings(
    nodes: int = 1_000,
    zones: int = 4,
    *,
    broadcasts: int = 200,
    origins: int = 5,
    config: PlumtreeConfig | None = None,
    conditions: NetworkConditions = LAN_CONDITIONS,
    seed: int = 0,
) -> CrossZoneResult:
    """Count each broadcast's cross-zone copies, then kill one zone's bridges and count again.

    The zones are of equal size. `origins` is the number of nodes that take turns publishing.
    """
    zone_of = round_robin_zones(zones)
    config = config or PlumtreeConfig.large_cluster()
    cluster = Cluster(config=config, conditions=conditions, seed=seed, zone_of=zone_of)
    cluster.start_converged(nodes)
    rng = Random(f"{seed} origins")
    # Choose origins outside the zone that will lose its bridges.
    target_zone = zone_of("n000")
    candidates = [name for name in cluster.hosts if zone_of(name) != target_zone]
    publishers = rng.sample(candidates, origins)
    _broadcast_round_robin(cluster, publishers, broadcasts)
    cross_zone_copies = tuple(cluster.journal.cross_zone_copies())
    lost_before = cluster.report().lost

    victims: dict[str, None] = {}
    for name in publishers:
        for host in bridges(cluster, target_zone, cluster.hosts[name].core.key):
            victims[host.name] = None
    for name in victims:
        cluster.crash(name)
    first_after_kill = cluster.journal.published_count()
    killed_at = cluster.time.now
    for name in publishers:
        cluster.hosts[name].publish()
    recovered = cluster.run(RECOVERY_TIMEOUT_S, lambda: cluster.all_delivered(first_after_kill))
    recovery_s = cluster.time.now - killed_at if recovered else None
    cluster.run(SETTLE_S)

    first_after_recovery = cluster.journal.published_count()
    _broadcast_round_robin(cluster, publishers, broadcasts // 2)
    return CrossZoneResult(
        cross_zone_copies=cross_zone_copies,
        lost_before=lost_before,
        bridges_killed=len(victims),
        recovery_s=recovery_s,
        cross_zone_copies_after=tuple(cluster.journal.cross_zone_copies(first_after_recovery)),
        lost_after=cluster.report(first_after_kill).lost,
    )


def _broadcast_round_robin(cluster: Cluster, names: list[str], count: int) -> None:
    for number in range(count):
        cluster.hosts[names[number % len(names)]].publish()
        cluster.run(BROADCAST_INTERVAL_S)
    cluster.run(DRAIN_S)
