"""Failure detection under process stalls and packet loss.

`plumtree_quic.sim.scenarios.detection` runs the same scenarios for hours, with more nodes.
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


@pytest.mark.slow
def test_stalling_nodes_cause_no_false_failures():
    result = detection.stalls(1, nodes=24, degraded=2, seconds=30.0, max_gap_s=10.0)
    assert result.failed_healthy == result.failed_degraded == 0
    # The stalling nodes were rightly suspected, and healthy nodes almost never.
    assert result.suspected_degraded > 0
    assert result.suspected_healthy < result.suspected_degraded / 20
    assert result.max_health_multiplier > 1


@pytest.mark.slow
def test_crash_is_detected_in_time_while_other_nodes_stall():
    result = detection.crashes(1, nodes=24, degraded=2, count=1)
    assert result.failed_healthy == 0
    assert result.known_to_healthy_s[0] <= 10.0
    assert result.known_to_all_s[0] <= 20.0
    assert 0 < result.suspected_s[0] < 4.0


@pytest.mark.slow
def test_20_percent_packet_loss_causes_no_false_failures():
    result = detection.losses(1, nodes=20, seconds=40.0)
    assert result.failed_healthy == 0
    # A probe is up to five pings, and QUIC retransmits lost packets.
    assert result.probes_failed < 0.007 * result.pings
    assert result.pings > 0


@pytest.mark.slow
def test_local_health_score_rises_and_recovers_under_40_percent_loss():
    cluster = Cluster(seed=5)
    hosts = cluster.start_converged(12)
    cluster.network.conditions = attrs.evolve(LAN_CONDITIONS, loss=0.4)
    worst = 0
    for _ in range(100):
        cluster.run(0.3)
        worst = max(worst, *(host.core.swim.health.score for host in hosts))
    assert worst > 0
    assert not _events(cluster, MemberFailed)
    cluster.heal_network()
    assert cluster.run(60.0, cluster.views_agree)
    assert cluster.run(60.0, lambda: not any(host.core.swim.health.score for host in hosts))


@pytest.mark.slow
def test_stalling_node_raises_its_local_health_score():
    cluster = Cluster(seed=6)
    hosts = cluster.start_converged(8)
    for _ in range(10):
        hosts[3].pause(2.0)
        cluster.run(4.0)
    assert hosts[3].core.swim.health.score >= 6
    assert all(host.core.swim.health.score <= 1 for host in hosts if host is not hosts[3])
    assert not _events(cluster, MemberFailed)
    cluster.run(20.0)
    assert hosts[3].core.swim.health.score == 0


@pytest.mark.slow
def test_isolated_node_raises_its_health_score_before_failing_others():
    cluster = Cluster(seed=7)
    hosts = cluster.start_converged(12)
    isolated, *others = hosts
    cluster.partition((isolated.name,), [host.name for host in others])
    cluster.run(20.0)
    assert all(host.state_of(isolated.name).name == "DEAD" for host in others)
    assert not [run for run, _ in _events(cluster, MemberFailed) if run == isolated.name]
    assert isolated.core.swim.health.score > 0
    cluster.heal_network()
    assert cluster.run(60.0, cluster.views_agree)


@pytest.mark.slow
def test_every_link_shows_activity_within_three_probe_intervals():
    config = PlumtreeConfig.lan()
    cluster = Cluster(seed=8, config=config)
    hosts = cluster.start_converged(20)
    longest = 0.0
    for _ in range(200):
        cluster.run(0.1)
        for host in hosts:
            for end in host.links.values():
                link = inside.swim(host.core)._prober.links[end.peer]
                longest = max(longest, cluster.time.now - link.active_at)
    assert 1.0 < longest <= 3 * config.probe_interval


@pytest.mark.slow
@pytest.mark.parametrize("kind", detection.BAD_PATHS)
def test_member_unreachable_from_only_some_peers_is_not_suspected(kind):
    result = detection.bad_paths(3, kind)
    assert result.failed_healthy == result.failed_degraded == 0
    assert result.suspected_healthy == result.suspected_degraded == 0
    if kind == "lossy":
        # QUIC retransmits, so nearly every probe is acked in time: over 120 seeds, 29 of 32,386
        # were not.
        assert result.probes_failed <= result.pings / 100
    else:
        # Suspicions were raised, and refuted before any application saw them.
        assert result.suspicions > 0
        assert result.refutations > 0


@pytest.mark.slow
def test_crash_is_detected_in_time_after_repeated_refutations():
    cluster = Cluster(seed=9)
    one, *others = cluster.start_converged(5)
    for other in others[:3]:
        cluster.cut(one.name, other.name)
    cluster.run(40.0)
    assert not _events(cluster, MemberFailed)
    cluster.crash(one.name)
    # Three times the minimum suspicion timeout (no confirmations), plus the time to probe.
    cluster.run(3 * cluster.config.suspicion_timeout + 4.0)
    assert len(_events(cluster, MemberFailed)) == 4


@pytest.mark.parametrize("fraction", [0.0, 0.5, 0.99, 1.0])
def test_quantile_returns_one_of_the_values(fraction):
    values = [float(number) for number in range(100, 0, -1)]
    result = quantile(values, fraction)
    assert result in values
    assert sum(value <= result for value in values) >= fraction * 100
    assert sum(value < result for value in values) < max(1, fraction * 100)


def _events(cluster, kind):
    return [
        (run.name, event)
        for _, run, event in cluster.journal.member_events
        if isinstance(event, kind)
    ]
