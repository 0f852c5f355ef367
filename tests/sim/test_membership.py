"""Small simulated clusters: what nodes learn of one another, and what a quiet cluster costs."""

import pytest

from plumtree_quic.config import PlumtreeConfig
from plumtree_quic.proto.effects import MemberFailed, MemberJoined, MemberSuspected
from plumtree_quic.sim.cluster import Cluster


def told(cluster, kind):
    """Return the facts of this kind that nodes reported to their applications."""
    return [fact for _, _, fact in cluster.journal.member_events if type(fact) is kind]


@pytest.mark.parametrize("size", [2, 10, 30])
def test_every_node_is_told_once_of_each_other_node_that_joins(size):
    cluster = Cluster(seed=size)
    cluster.start_many(size, interval_s=0.05)
    assert cluster.run(5.0, cluster.views_agree)
    cluster.run(20.0)
    assert cluster.views_agree()
    assert len(told(cluster, MemberJoined)) == size * (size - 1)
    assert not told(cluster, MemberSuspected)


def test_a_node_with_seeds_in_two_clusters_makes_them_one():
    cluster = Cluster(seed=4)
    for side in "ab":
        cluster.start(f"{side}0")
        for number in range(1, 8):
            cluster.start(f"{side}{number}", f"{side}0")
    cluster.run(5.0)
    assert len(cluster.hosts["a3"].view()) == len(cluster.hosts["b3"].view()) == 8
    cluster.start("bridge", "a5", "b2")
    assert cluster.run(10.0, cluster.views_agree)


def test_after_a_short_partition_suspects_prove_that_they_live_and_nobody_is_declared_dead():
    cluster = Cluster(seed=12)
    names = [host.name for host in cluster.start_joined(6)]
    cluster.partition(names[:3], names[3:])
    cluster.run(4.0)
    cluster.heal_network()
    assert cluster.run(20.0, cluster.views_agree)
    assert told(cluster, MemberSuspected)
    assert not told(cluster, MemberFailed)


def test_an_idle_cluster_sends_little_but_probes():
    cluster = Cluster(seed=17)
    cluster.start_joined(10)
    cluster.run(30.0)
    before = cluster.journal.frames
    cluster.run(60.0)
    # Pings and their answers: at most two frames a second on each of 45 links. And each of the ten
    # nodes compares its member table with one peer a second.
    assert cluster.journal.frames - before <= (2 * 45 + 10) * 60


def test_a_cluster_forgets_the_senders_that_have_left_it():
    cluster = Cluster(config=PlumtreeConfig.lan(message_cache_ttl=60.0))
    cluster.start_joined(3)
    for number in range(6):
        job = cluster.start(f"job{number}", "n000")
        cluster.run(3.0)
        job.publish(b"done")
        cluster.run(1.0)
        job.leave()
        cluster.run(3.0)
    stays = cluster.hosts["n000"].core.broadcasts.streams
    assert len(stays.origins) == 7
    cluster.run(600.0)
    assert len(stays.origins) == 1
