"""Measures how often messages cross between zones, and how a zone recovers that loses its bridges.

One copy of each message should cross into each zone. A bridge is a node that gets such copies.
"""

from collections.abc import Callable
from random import Random

import attrs

from plumtree_quic.config import PlumtreeConfig
from plumtree_quic.ids import MemberKey
from plumtree_quic.sim.cluster import Cluster
from plumtree_quic.sim.faults import CALM, Weather
from plumtree_quic.sim.host import Host

GAP_S = 0.05
"""The time between two broadcasts."""
ARRIVED_S = 3.0
"""The time for announcements after the last broadcast, and for the grafts that they cause."""
HEALED_S = 60.0
"""The longest time that a zone without bridges may take to recover."""
SETTLED_S = 20.0
"""After this time all nodes know of the killed ones, and have other links instead."""


@attrs.frozen
class Crossings:
    """The result of `cross_borders`.

    crossed: for each broadcast, how many pushed copies crossed between zones. lost, lost_after: the
    missing deliveries before and after the bridges were killed. bridges: how many there were.
    healed_s: how long it took after that until all nodes had the broadcasts of that moment; None:
    more than HEALED_S. crossed_after: as crossed, for later broadcasts of the same origins.
    """

    crossed: tuple[int, ...]
    lost: int
    bridges: int
    healed_s: float | None
    crossed_after: tuple[int, ...]
    lost_after: int


def zones_by_number(zones: int) -> Callable[[str], str]:
    """Return a function that puts the nodes n000, n001, ... into so many zones in turn."""
    return lambda name: f"z{int(name.lstrip('n')) % zones}"


def bridges(cluster: Cluster, zone: str, origin: MemberKey) -> list[Host]:
    """Return the nodes of `zone` that get the messages of this origin from another zone."""
    found = []
    for host in cluster.hosts.values():
        if host.config.zone == zone:
            parent = host.core.broadcasts.trees.parent(origin)
            if parent is not None and cluster.network.zones[parent] != zone:
                found.append(host)
    return found


def cross_borders(
    nodes: int = 1_000,
    zones: int = 4,
    *,
    broadcasts: int = 200,
    origins: int = 5,
    config: PlumtreeConfig | None = None,
    weather: Weather = CALM,
    seed: int = 0,
) -> Crossings:
    """Count border crossings, first messages included; then kill every bridge of one zone.

    Args:
        nodes, zones: how many. All zones have the same size.
        broadcasts: how many there are, by `origins` nodes in turn.
        config: of all nodes; `large_cluster` by default.
        weather, seed: as for `Cluster`.
    """
    zone_of = zones_by_number(zones)
    cluster = Cluster(
        config=config or PlumtreeConfig.large_cluster(),
        weather=weather,
        seed=seed,
        zone_of=zone_of,
    )
    cluster.converged(nodes)
    rng = Random(f"{seed} origins")
    # Origins are in other zones than the one that will lose its bridges.
    doomed_zone = zone_of("n000")
    names = [name for name in cluster.hosts if zone_of(name) != doomed_zone]
    chosen = rng.sample(names, origins)
    _broadcast_in_turn(cluster, chosen, broadcasts)
    crossed = tuple(cluster.journal.crossings())
    lost = cluster.report().lost

    doomed: dict[str, None] = {}
    for name in chosen:
        for host in bridges(cluster, doomed_zone, cluster.hosts[name].core.key):
            doomed[host.name] = None
    for name in doomed:
        cluster.crash(name)
    since, killed_at = cluster.journal.published(), cluster.time.now
    for name in chosen:
        cluster.hosts[name].publish()
    healed = cluster.run(HEALED_S, lambda: cluster.settled(since))
    healed_s = cluster.time.now - killed_at if healed else None
    cluster.run(SETTLED_S)

    after = cluster.journal.published()
    _broadcast_in_turn(cluster, chosen, broadcasts // 2)
    return Crossings(
        crossed=crossed,
        lost=lost,
        bridges=len(doomed),
        healed_s=healed_s,
        crossed_after=tuple(cluster.journal.crossings(after)),
        lost_after=cluster.report(since).lost,
    )


def _broadcast_in_turn(cluster: Cluster, names: list[str], count: int) -> None:
    for number in range(count):
        cluster.hosts[names[number % len(names)]].publish()
        cluster.run(GAP_S)
    cluster.run(ARRIVED_S)
