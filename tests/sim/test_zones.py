"""One copy of a message enters each zone, and a zone that loses its bridges finds new ones.

The full-size scenario, four zones of 250 nodes, takes minutes:
`plumtree_quic.sim.scenarios.zones.measure_crossings()`.
"""

from random import Random
from statistics import median

import attrs
import pytest

from plumtree_quic.config import PlumtreeConfig
from plumtree_quic.messages.link import Lane
from plumtree_quic.sim.cluster import Cluster
from plumtree_quic.sim.faults import LAN_CONDITIONS
from plumtree_quic.sim.scenarios.zones import measure_crossings, round_robin_zones
from tests.rigs import inside

ZONES = 4


@pytest.fixture(scope="module", params=["lan", "large_cluster"])
def crossings(request):
    config = getattr(PlumtreeConfig, request.param)()
    # Latency is higher between zones than within them.
    conditions = attrs.evolve(LAN_CONDITIONS, inter_zone_s=0.02)
    return measure_crossings(
        ZONES * 6, ZONES, broadcasts=24, origins=4, config=config, conditions=conditions
    )


@pytest.mark.slow
def test_broadcast_reaches_all_zones_with_few_crossings(crossings):
    assert crossings.lost_before == 0, crossings
    # A zone may get a message by graft instead of push, and occasionally gets two copies.
    assert median(crossings.cross_zone_copies) <= ZONES, crossings
    assert max(crossings.cross_zone_copies) <= 2 * (ZONES - 1), crossings


@pytest.mark.slow
def test_zone_that_loses_all_bridges_catches_up_within_10_s(crossings):
    assert crossings.bridges_killed >= 1, crossings
    assert crossings.recovery_s is not None, crossings
    assert crossings.recovery_s <= 10.0, crossings
    assert crossings.lost_after == 0, crossings
    assert median(crossings.cross_zone_copies_after) <= 2 * (ZONES - 1), crossings


@pytest.mark.slow
def test_two_copies_cross_in_a_full_mesh_of_three_zones():
    cluster = Cluster(seed=1, zone_of=round_robin_zones(3))
    cluster.start_converged(12)
    for name in ("n000", "n001", "n005"):
        since = cluster.journal.published_count()
        for _ in range(3):
            cluster.hosts[name].publish()
            cluster.run(1.0)
        report = cluster.report(since)
        assert report.lost == 0
        assert report.rmr == 0.0
        assert cluster.journal.cross_zone_copies(since) == [2, 2, 2]


# Overhead of a frame in its own packet: IPv4, UDP and QUIC headers, and the AEAD tag.
PACKET_BYTES = 60


@pytest.mark.parametrize("preset", ["lan", "wan"])
@pytest.mark.slow
def test_inter_zone_ihaves_cost_less_than_the_payload(preset):
    """Three zones with one publisher each send a total of 20 KiB per second, for 10 s."""
    zones = ["eu"] * 4 + ["us"] * 3 + ["ap"] * 3
    cluster = Cluster(
        config=getattr(PlumtreeConfig, preset)(),
        conditions=attrs.evolve(LAN_CONDITIONS, inter_zone_s=0.03),
        seed=5,
        zone_of=lambda name: zones[int(name[1:])],
    )
    hosts = cluster.start_converged(len(zones))
    publishers = [hosts[0], hosts[4], hosts[7]]
    for host in publishers:
        host.publish()
    cluster.run(5.0)
    announced = 0
    real_on_frame = cluster.network.on_frame

    def on_frame(now, source, target, lane, body):
        nonlocal announced
        if (
            lane is Lane.IHAVE
            and source.network.zones[source.owner.id] != source.network.zones[target.owner.id]
        ):
            announced += len(body) + PACKET_BYTES
        real_on_frame(now, source, target, lane, body)

    cluster.network.on_frame = on_frame
    since = cluster.journal.published_count()
    rng = Random(5)
    for number in range(200):
        publishers[number % 3].publish(rng.randbytes(1024))
        cluster.run(0.05)
    cluster.run(2.0)
    assert cluster.report(since).lost == 0
    payload = sum(cluster.journal.cross_zone_copies(since)) * 1024
    assert payload == 200 * 2 * 1024
    # One IHAVE per interval on every inter-zone link would cost 1.2 (lan) and 0.5 (wan).
    assert announced / payload < {"lan": 0.7, "wan": 0.25}[preset]


@pytest.mark.parametrize("size", [1, 3])
@pytest.mark.slow
def test_trees_converge_across_many_small_zones(size):
    cluster = Cluster(seed=2, zone_of=lambda name: f"z{int(name[1:]) // size}")
    cluster.start_converged(30)
    origin = cluster.hosts["n007"]
    for _ in range(5):
        origin.publish()
        cluster.run(3.0)
    assert cluster.report().lost == 0
    assert min(len(host.links) for host in cluster.hosts.values()) >= 9
    needed = 30 // size - 1
    assert all(needed <= each <= needed + 2 for each in cluster.journal.cross_zone_copies()[2:])


@pytest.mark.slow
def test_node_restarted_in_another_zone_links_to_that_zone():
    zone_of = {f"n{number:03}": f"z{number % 2}" for number in range(24)}
    cluster = Cluster(seed=3, zone_of=lambda name: zone_of[name])
    cluster.start_converged(24)
    zone_of["n000"] = "z1"
    moved = cluster.start("n000", "n001", "n002")
    cluster.run(5.0)
    assert cluster.views_agree()
    near = [peer for peer in moved.links if cluster.network.zones[peer] == "z1"]
    # Two rings within its zone, plus any same-zone neighbors on the other rings.
    assert len(near) >= 4
    for host in cluster.hosts.values():
        assert {record.zone for record, _ in host.core.table.members()} == {"z0", "z1"}
        own = sum(zone == zone_of[host.name] for zone in zone_of.values())
        assert inside.overlay(host.core).rings.zone_size() == own
    since = cluster.journal.published_count()
    moved.publish()
    cluster.run(5.0)
    assert cluster.report(since).lost == 0


def test_latency_is_higher_between_zones():
    conditions = attrs.evolve(LAN_CONDITIONS, inter_zone_s=0.5)
    cluster = Cluster(seed=4, conditions=conditions, zone_of=round_robin_zones(2))
    ids = [cluster.start(f"n00{number}").id for number in range(3)]
    assert cluster.network.latencies(ids[0], ids[2])[0] < 0.1
    assert cluster.network.latencies(ids[0], ids[1])[0] > 0.5
