"""Membership in small simulated clusters, and the traffic of an idle cluster."""

import pytest

from plumtree_quic.config import PlumtreeConfig
from plumtree_quic.proto.effects import MemberFailed, MemberJoined, MemberSuspected
from plumtree_quic.sim.cluster import Cluster

pytestmark = pytest.mark.slow


def events(cluster, kind):
    """Return the events of this type that nodes reported to their applications."""
    return [event for _, _, event in cluster.journal.member_events if type(event) is kind]


@pytest.mark.parametrize("size", [2, 10, 20])
def test_every_node_reports_each_join_exactly_once(size):
    cluster = Cluster(seed=size)
    cluster.start_many(size, interval_s=0.05)
    assert cluster.run(5.0, cluster.views_agree)
    cluster.run(20.0)
    assert cluster.views_agree()
    assert len(events(cluster, MemberJoined)) == size * (size - 1)
    assert not events(cluster, MemberSuspected)


def test_node_with_seeds_in_two_clusters_merges_them():
    cluster = Cluster(seed=4)
    for side in "ab":
        cluster.start(f"{side}0")
        for number in range(1, 8):
            cluster.start(f"{side}{number}", f"{side}0")
    cluster.run(5.0)
    assert len(cluster.hosts["a3"].alive_names()) == len(cluster.hosts["b3"].alive_names()) == 8
    cluster.start("bridge", "a5", "b2")
    assert cluster.run(10.0, cluster.views_agree)


def test_suspicions_from_a_short_partition_are_refuted():
    cluster = Cluster(seed=12)
    names = [host.name for host in cluster.start_joined(6)]
    cluster.partition(names[:3], names[3:])
    cluster.run(4.0)
    cluster.heal_network()
    assert cluster.run(20.0, cluster.views_agree)
    assert events(cluster, MemberSuspected)
    assert not events(cluster, MemberFailed)


def test_idle_cluster_sends_only_probes_and_table_syncs():
    cluster = Cluster(seed=17)
    cluster.start_joined(10)
    cluster.run(30.0)
    before = cluster.journal.frames
    cluster.run(60.0)
    # Pings and acks: at most two frames per second on each of 45 links. Each of the ten nodes also
    # syncs its member table with one peer per second.
    assert cluster.journal.frames - before <= (2 * 45 + 10) * 60


def test_streams_of_departed_publishers_expire():
    cluster = Cluster(config=PlumtreeConfig.lan(message_cache_ttl=60.0))
    cluster.start_joined(3)
    for number in range(6):
        job = cluster.start(f"job{number}", "n000")
        cluster.run(3.0)
        job.publish(b"done")
        cluster.run(1.0)
        job.leave()
        cluster.run(3.0)
    streams = cluster.hosts["n000"].core.broadcasts.streams
    assert len(streams.origins) == 7
    cluster.run(600.0)
    assert len(streams.origins) == 1
