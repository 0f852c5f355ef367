"""One copy of a message crosses into each zone, and a zone that loses its bridges finds others.

The full size, four zones of 250 nodes, takes minutes:
`plumtree_quic.sim.scenarios.zones.cross_borders()`.
"""

from random import Random
from statistics import median

import attrs
import pytest

from plumtree_quic.config import PlumtreeConfig
from plumtree_quic.messages import Lane
from plumtree_quic.sim.cluster import Cluster
from plumtree_quic.sim.faults import LAN_CONDITIONS
from plumtree_quic.sim.scenarios.zones import measure_crossings, zones_by_number
from tests.rigs import inside

ZONES = 4


@pytest.fixture(scope="module", params=["lan", "large_cluster"])
def crossings(request):
    config = getattr(PlumtreeConfig, request.param)()
    # Zones are further apart than their members.
    weather = attrs.evolve(LAN_CONDITIONS, inter_zone_s=0.02)
    return measure_crossings(
        ZONES * 8, ZONES, broadcasts=40, origins=4, config=config, conditions=weather
    )


@pytest.mark.slow
@pytest.mark.timeout(400)
def test_a_broadcast_crosses_few_borders_and_reaches_all(crossings):
    assert crossings.lost == 0, crossings
    # A zone may get one without a push, by a graft; and seldom it gets two.
    assert median(crossings.crossed) <= ZONES, crossings
    assert max(crossings.crossed) <= 2 * (ZONES - 1), crossings


@pytest.mark.slow
@pytest.mark.timeout(400)
def test_a_zone_that_loses_all_bridges_has_everything_within_10_s(crossings):
    assert crossings.bridges >= 1, crossings
    assert crossings.healed_s is not None, crossings
    assert crossings.healed_s <= 10.0, crossings
    assert crossings.lost_after == 0, crossings
    assert median(crossings.crossed_after) <= 2 * (ZONES - 1), crossings


def test_in_a_full_mesh_of_three_zones_two_copies_cross():
    cluster = Cluster(seed=1, zone_of=zones_by_number(3))
    cluster.start_converged(12)
    for name in ("n000", "n001", "n005"):
        since = cluster.journal.published()
        for _ in range(3):
            cluster.hosts[name].publish()
            cluster.run(1.0)
        report = cluster.report(since)
        assert report.lost == 0
        assert report.rmr == 0.0
        assert cluster.journal.crossings(since) == [2, 2, 2]


# What a frame of its own costs beside its bytes: IPv4, UDP and QUIC headers, and the QUIC tag.
PACKET_BYTES = 60


@pytest.mark.parametrize("preset", ["lan", "wan"])
def test_announcements_across_borders_cost_less_than_the_payload(preset):
    """Three zones with a publisher each; 20 messages of 1 KiB a second in all, for 10 s."""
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
    note = cluster.network.on_frame

    def on_frame(now, source, target, lane, body):
        nonlocal announced
        if (
            lane is Lane.IHAVE
            and source.network.zones[source.owner.id] != source.network.zones[target.owner.id]
        ):
            announced += len(body) + PACKET_BYTES
        note(now, source, target, lane, body)

    cluster.network.on_frame = on_frame
    since = cluster.journal.published()
    rng = Random(5)
    for number in range(200):
        publishers[number % 3].publish(rng.randbytes(1024))
        cluster.run(0.05)
    cluster.run(2.0)
    assert cluster.report(since).lost == 0
    payload = sum(cluster.journal.crossings(since)) * 1024
    assert payload == 200 * 2 * 1024
    # One announcement an interval on each link across was 1.2 (lan) and 0.5 (wan).
    assert announced / payload < {"lan": 0.7, "wan": 0.25}[preset]


@pytest.mark.parametrize("size", [1, 3])
def test_many_small_zones_get_everything_and_their_trees_settle(size):
    cluster = Cluster(seed=2, zone_of=lambda name: f"z{int(name[1:]) // size}")
    cluster.start_converged(30)
    origin = cluster.hosts["n007"]
    for _ in range(5):
        origin.publish()
        cluster.run(3.0)
    assert cluster.report().lost == 0
    assert min(len(host.links) for host in cluster.hosts.values()) >= 9
    needed = 30 // size - 1
    assert all(needed <= each <= needed + 2 for each in cluster.journal.crossings()[2:])


def test_a_node_that_comes_back_in_another_zone_is_linked_there():
    zone_of = {f"n{number:03}": f"z{number % 2}" for number in range(24)}
    cluster = Cluster(seed=3, zone_of=lambda name: zone_of[name])
    cluster.start_converged(24)
    zone_of["n000"] = "z1"
    moved = cluster.start("n000", "n001", "n002")
    cluster.run(5.0)
    assert cluster.views_agree()
    near = [peer for peer in moved.links if cluster.network.zones[peer] == "z1"]
    # Two rings of its zone, and what the others bring.
    assert len(near) >= 4
    for host in cluster.hosts.values():
        assert {record.zone for record, _ in host.core.table.members()} == {"z0", "z1"}
        own = sum(zone == zone_of[host.name] for zone in zone_of.values())
        assert inside.overlay(host.core).rings.zone_size() == own
    since = cluster.journal.published()
    moved.publish()
    cluster.run(5.0)
    assert cluster.report(since).lost == 0


def test_the_way_between_zones_is_longer():
    weather = attrs.evolve(LAN_CONDITIONS, inter_zone_s=0.5)
    cluster = Cluster(seed=4, conditions=weather, zone_of=zones_by_number(2))
    ids = [cluster.start(f"n00{number}").id for number in range(3)]
    assert cluster.network.latencies(ids[0], ids[2])[0] < 0.1
    assert cluster.network.latencies(ids[0], ids[1])[0] > 0.5
