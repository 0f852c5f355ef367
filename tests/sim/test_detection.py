"""Failure detection while nodes stand still and packets get lost.

`plumtree_quic.sim.scenarios.detection` runs the same for hours, with more nodes.
"""

import attrs
import pytest

from plumtree_quic.config import PlumtreeConfig
from plumtree_quic.proto.effects import MemberFailed
from plumtree_quic.sim.cluster import Cluster
from plumtree_quic.sim.faults import LAN_CONDITIONS
from plumtree_quic.sim.journal import quantile
from plumtree_quic.sim.scenarios import detection
from tests.rigs import inside

# A busy machine takes its time over so many nodes.
pytestmark = pytest.mark.timeout(400)


@pytest.mark.slow
def test_two_of_fifty_stand_still_and_no_healthy_node_is_declared_failed():
    found = detection.stalls(1, nodes=50, degraded=2, seconds=30.0, gap_s_max=10.0)
    assert found.failed_healthy == found.failed_degraded == 0
    # They were suspected, rightly; and hardly ever suspected others.
    assert found.suspected_degraded > 0
    assert found.suspected_healthy < found.suspected_degraded / 20
    assert found.health_multiplier_max > 1


@pytest.mark.slow
def test_a_crash_of_one_of_fifty_is_known_to_all_in_time_while_two_stand_still():
    found = detection.crashes(1, nodes=50, degraded=2, count=1)
    assert found.failed_healthy == 0
    assert found.known_to_healthy_s[0] <= 10.0
    assert found.known_to_all_s[0] <= 20.0
    assert 0 < found.suspected_s[0] < 4.0


@pytest.mark.slow
def test_a_fifth_of_all_packets_of_fifty_nodes_is_lost_and_nobody_is_declared_failed():
    found = detection.losses(1, seconds=40.0)
    assert found.failed_healthy == 0
    # A probe is up to five pings, and QUIC sends what is lost again.
    assert found.probes_failed < 0.007 * found.pings
    assert found.pings > 0


def test_under_twice_that_loss_local_health_rises_and_recovers():
    cluster = Cluster(seed=5)
    hosts = cluster.start_converged(20)
    cluster.network.conditions = attrs.evolve(LAN_CONDITIONS, loss=0.4)
    worst = 0
    for _ in range(100):
        cluster.run(0.3)
        worst = max(worst, *(host.core.swim.health.score for host in hosts))
    assert worst > 0
    assert not _told(cluster, MemberFailed)
    cluster.heal_network()
    assert cluster.run(60.0, cluster.views_agree)
    assert cluster.run(60.0, lambda: not any(host.core.swim.health.score for host in hosts))


def test_a_node_that_stands_still_half_of_the_time_raises_its_local_health():
    cluster = Cluster(seed=6)
    hosts = cluster.start_converged(12)
    for _ in range(10):
        hosts[3].pause(2.0)
        cluster.run(4.0)
    assert hosts[3].core.swim.health.score >= 6
    assert all(host.core.swim.health.score <= 1 for host in hosts if host is not hosts[3])
    assert not _told(cluster, MemberFailed)
    cluster.run(20.0)
    assert hosts[3].core.swim.health.score == 0


def test_a_node_that_nobody_reaches_any_more_doubts_itself_for_long():
    cluster = Cluster(seed=7)
    hosts = cluster.start_converged(12)
    alone, *others = hosts
    cluster.partition((alone.name,), [host.name for host in others])
    cluster.run(20.0)
    assert all(host.state_of(alone.name).name == "DEAD" for host in others)
    assert not [life for life, _ in _told(cluster, MemberFailed) if life == alone.name]
    assert alone.core.swim.health.score > 0
    cluster.heal_network()
    assert cluster.run(60.0, cluster.views_agree)


def test_each_monitor_probes_at_least_once_in_three_intervals_or_heard_something_fresh():
    config = PlumtreeConfig.lan()
    cluster = Cluster(seed=8, config=config)
    hosts = cluster.start_converged(30)
    longest = 0.0
    for _ in range(200):
        cluster.run(0.1)
        for host in hosts:
            for end in host.links.values():
                link = inside.swim(host.core)._prober.links[end.peer]
                longest = max(longest, cluster.time.now - link.active_at)
    assert 1.0 < longest <= 3 * config.probe_interval


@pytest.mark.parametrize("kind", detection.BAD_PATHS)
def test_a_member_whom_some_cannot_reach_and_others_hear_is_not_suspected(kind):
    found = detection.bad_paths(3, kind)
    assert found.failed_healthy == found.failed_degraded == 0
    assert found.suspected_healthy == found.suspected_degraded == 0
    if kind == "lossy":
        # QUIC sends lost packets again, so nearly every probe is answered in time: with 120 seeds,
        # 29 of 32,386 were not.
        assert found.probes_failed <= found.pings / 100
    else:
        # They asked for it, and it has answered.
        assert found.suspicions > 0
        assert found.refutations > 0


def test_a_member_whom_nobody_hears_any_more_is_failed_in_time_after_it_has_answered_often():
    cluster = Cluster(seed=9)
    one, *others = cluster.start_converged(5)
    for other in others[:3]:
        cluster.cut(one.name, other.name)
    cluster.run(40.0)
    assert not _told(cluster, MemberFailed)
    cluster.crash(one.name)
    # Three times the shortest suspicion, with one accuser, and what silence takes to be noticed.
    cluster.run(3 * cluster.config.suspicion_timeout + 4.0)
    assert len(_told(cluster, MemberFailed)) == 4


@pytest.mark.parametrize("share", [0.0, 0.5, 0.99, 1.0])
def test_a_quantile_is_one_of_the_values(share):
    values = [float(number) for number in range(100, 0, -1)]
    found = quantile(values, share)
    assert found in values
    assert sum(value <= found for value in values) >= share * 100
    assert sum(value < found for value in values) < max(1, share * 100)


def _told(cluster, kind):
    return [
        (life.name, fact)
        for _, life, fact in cluster.journal.member_events
        if isinstance(fact, kind)
    ]
