"""A broadcast tree's depth does not depend on the order of joins, or on past faults."""

from collections import Counter

import pytest

from plumtree_quic import PlumtreeConfig
from plumtree_quic.sim.cluster import Cluster
from plumtree_quic.sim.faults import NetworkConditions
from plumtree_quic.sim.scenarios import rolling
from plumtree_quic.sim.scenarios.catalog import SCENARIOS, ScenarioRun, run_scenario
from tests.rigs.marks import scaled

pytestmark = pytest.mark.slow

# No detour is faster than a direct link.
EVEN = NetworkConditions(latency_s=(0.001, 0.0015), inter_zone_s=0.03)


def publish(cluster, seconds, interval_s=0.25):
    for _ in range(round(seconds / interval_s)):
        cluster.hosts["n0"].publish()
        cluster.run(interval_s)


def grow(count, *, interval_s=0.25, zone_of=None, **settings):
    """Return a cluster whose nodes have joined one by one, while the first was publishing."""
    cluster = Cluster(config=PlumtreeConfig(**settings), conditions=EVEN, zone_of=zone_of, seed=2)
    cluster.start("n0")
    for number in range(1, count):
        cluster.start(f"n{number}", f"n{number - 1}")
        publish(cluster, max(1.0, interval_s), interval_s)
    return cluster


def depths(cluster):
    """Count the nodes by the hop count of their latest message."""
    return Counter(
        host.core.broadcasts.trees.snapshots()[0].hops for host in cluster.hosts.values()
    )


@pytest.mark.parametrize("interval_s", [0.25, 5.0])
def test_late_joiners_in_a_mesh_receive_directly(interval_s):
    cluster = grow(8, interval_s=interval_s)
    publish(cluster, 2 * interval_s, interval_s)
    assert depths(cluster) == {0: 1, 1: 7}
    assert cluster.report().rmr == 0


def test_readers_return_to_the_publisher_after_packet_loss():
    cluster = grow(6)
    publish(cluster, 25.0)
    for name in ("n1", "n2", "n3"):
        cluster.cut("n0", name)
        cluster.time.after(2.0, cluster.heal_cut, "n0", name)
    publish(cluster, 2.0)
    assert depths(cluster)[1] == 2
    publish(cluster, 25.0)
    assert depths(cluster) == {0: 1, 1: 5}


def test_capped_mesh_settles_on_a_balanced_tree_without_delaying_a_message():
    cluster = grow(12, max_eager_peers=3)
    publish(cluster, 3.0)
    first_index = cluster.journal.published_count()
    publish(cluster, 40.0)
    assert depths(cluster) == {0: 1, 1: 3, 2: 8}
    report = cluster.report(first_index)
    assert (report.lost, report.rmr) == (0, 0.0)
    assert max(report.latency_s) < 0.05


def test_late_joiners_in_another_zone_attach_to_its_bridge():
    cluster = grow(10, zone_of=lambda name: f"z{int(name[1:]) % 2}")
    publish(cluster, 20.0)
    first_index = cluster.journal.published_count()
    publish(cluster, 10.0)
    assert depths(cluster) == {0: 1, 1: 4 + 1, 2: 4}
    assert set(cluster.journal.cross_zone_copies(first_index)) == {1}


@scaled(("nodes", "publishers"), ci=(18, 2), soak=(20, 5))
def test_trees_are_as_fast_after_a_rolling_update(monkeypatch, nodes, publishers):
    monkeypatch.setattr(rolling, "PUBLISHERS", publishers)
    outcome = run_scenario(SCENARIOS["rolling"], ScenarioRun(nodes=nodes, seed=1))
    assert outcome.passed, outcome
