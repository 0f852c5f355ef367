"""Clusters recover from suspended machines, wall-clock jumps and slow nodes."""

import pytest

from plumtree_quic import PlumtreeConfig
from plumtree_quic.config import SyncConfig
from plumtree_quic.driver.publish.publisher import CHUNK_BYTES
from plumtree_quic.proto.effects import MemberFailed
from plumtree_quic.sim.cluster import Cluster
from plumtree_quic.sim.world import sim_id

OTHERS = 5


def joined_cluster(seed=1):
    # The cache outlasts every suspension here. By design, expired messages cannot be repaired.
    config = PlumtreeConfig.lan(message_cache_ttl=600.0, sync=SyncConfig(sync_interval=5.0))
    cluster = Cluster(config=config, seed=seed)
    hosts = cluster.start_joined(OTHERS + 1)
    return cluster, hosts


def failed_by(cluster, host):
    return [
        event
        for _, run, event in cluster.journal.member_events
        if run is host.run and isinstance(event, MemberFailed)
    ]


@pytest.mark.slow
@pytest.mark.parametrize("seconds", [1.0, 4.0, 60.0])
def test_resumed_node_declares_no_failures_and_catches_up(seconds):
    cluster, hosts = joined_cluster()
    sleeper, sender = hosts[2], hosts[0]
    before = sleeper.now()
    sleeper.suspend(seconds)
    for _ in range(4):
        sender.publish(b"while it slept")
        cluster.run(seconds / 4)
    # Nothing has run, and the monotonic clock has not advanced.
    assert sleeper.core.swim.counters.slept_ms == round(1000 * seconds)
    assert sleeper.now() == pytest.approx(before)
    cluster.run(60.0, lambda: cluster.views_agree() and cluster.all_delivered(), poll_s=1.0)
    assert cluster.views_agree()
    assert cluster.all_delivered()
    assert failed_by(cluster, sleeper) == []


@pytest.mark.slow
def test_monotonic_clock_stops_only_on_the_suspended_machine():
    cluster, hosts = joined_cluster()
    awake, sleeper = hosts[0].now(), hosts[1].now()
    hosts[1].suspend(3.0)
    cluster.run(10.0)
    assert hosts[0].now() - awake == pytest.approx(10.0)
    assert hosts[1].now() - sleeper == pytest.approx(7.0)


@pytest.mark.slow
@pytest.mark.parametrize("ahead_s", [-29.0, 29.0])
def test_clock_jump_within_the_allowed_skew_is_harmless(ahead_s):
    cluster, hosts = joined_cluster()
    hosts[1].set_clock(ahead_s)
    assert hosts[1].wall_ms() - hosts[0].wall_ms() == 1000 * ahead_s
    # A node checks its clocks at least once per second.
    cluster.run(1.1)
    assert hosts[1].core.swim.counters.slept_ms == pytest.approx(29_000, abs=2)
    for host in hosts:
        host.publish(b"signed under its own clock")
        cluster.run(1.0)
    cluster.run(30.0)
    assert cluster.all_delivered()
    assert cluster.views_agree()
    assert not any(failed_by(cluster, host) for host in hosts)
    assert not any(host.rejections for host in hosts)


@pytest.mark.slow
def test_clock_jump_beyond_the_allowed_skew_causes_rejections():
    cluster, hosts = joined_cluster()
    hosts[1].set_clock(120.0)
    hosts[1].publish(b"from the future")
    with pytest.raises(AssertionError, match="rejected a message from an honest peer"):
        cluster.run(5.0)


@pytest.mark.slow
def test_slow_node_lags_but_loses_nothing():
    cluster, hosts = joined_cluster()
    slow, sender = hosts[3], hosts[0]
    slow.slow_down(0.25, 20.0)
    backlog = []
    for _ in range(20):
        bundle = sender.publish(bytes(500))
        cluster.run(0.5)
        backlog.append(len(cluster.journal.missing()))
    # At four frames per second, the node falls behind.
    assert max(backlog) >= 1
    cluster.run(60.0, lambda: cluster.all_delivered() and cluster.views_agree(), poll_s=1.0)
    assert cluster.all_delivered()
    assert cluster.views_agree()
    assert len(cluster.journal.stats_of(bundle).latencies) == OTHERS


# --- clocks that are days off ---------------------------------------------------------------------

DAYS_S = 3 * 86_400


def start_with_clock(cluster, name, ahead_s, *seeds):
    """Start a node whose wall clock is already wrong."""

    def set_clock(host):
        host.set_clock(ahead_s)
        host._clocks.check()
        host.driver.signer.epoch = host.wall_ms()

    # Nodes reject each other's signatures until the clock is corrected.
    cluster.malicious.update(sim_id(each) for each in (*cluster.hosts, name))
    cluster.on_start = set_clock
    return cluster.start(name, *seeds)


def check_joined(cluster, hosts):
    assert cluster.run(5.0, cluster.views_agree)
    cluster.run(2.0)
    for host in hosts:
        assert host.superseded_by_epoch is None
        assert abs(host.epoch - cluster.wall_ms()) < 3_600_000
        received = []
        cluster.hosts["n000"].consumer = received.append
        bundle = host.publish(b"with the right clock")
        cluster.run(1.0)
        assert [each.bundle.raw for each in received] == [bundle.raw]


@pytest.mark.slow
@pytest.mark.parametrize("ahead_s", [DAYS_S, -DAYS_S])
def test_node_restarted_with_a_wrong_clock_rejoins_after_correction(ahead_s):
    cluster, _ = joined_cluster()
    cluster.crash("n003")
    host = start_with_clock(cluster, "n003", ahead_s, "n000")
    host.publish(b"with the wrong clock")
    cluster.run(120.0)
    assert host.alive_names() == {"n003"}
    host.set_clock(0.0)
    check_joined(cluster, [host])


def test_two_nodes_sharing_a_wrong_clock_both_join_after_correction():
    cluster, _ = joined_cluster()
    hosts = [start_with_clock(cluster, name, DAYS_S, "n000", "x") for name in "xy"]
    cluster.run(20.0)
    hosts[0].publish(b"with the wrong clock")
    cluster.run(20.0)
    assert hosts[0].alive_names() == {"x", "y"}
    for host in hosts:
        host.set_clock(0.0)
    check_joined(cluster, hosts)


@pytest.mark.slow
@pytest.mark.parametrize("ahead_s", [DAYS_S, -DAYS_S])
def test_member_with_a_temporarily_wrong_clock_keeps_its_epoch(ahead_s):
    cluster, hosts = joined_cluster()
    cluster.malicious.update(host.id for host in hosts)
    epoch = hosts[3].epoch
    hosts[3].set_clock(ahead_s)
    cluster.run(60.0)
    hosts[3].set_clock(0.0)
    cluster.start("late", "n003")
    cluster.run(10.0)
    check_joined(cluster, [hosts[3]])
    assert hosts[3].epoch == epoch


@pytest.mark.slow
def test_partly_sent_large_message_is_resent_under_the_new_epoch():
    cluster, hosts = joined_cluster()
    host = start_with_clock(cluster, "x", DAYS_S, "n000")
    publisher, received = host.driver.publisher, []
    publisher._may_send_chunk = lambda _now: (
        publisher._large.next_index < 2 or cluster.views_agree()
    )
    done = publisher.accept_large("", bytes(4 * CHUNK_BYTES))[2]
    cluster.run(5.0)
    hosts[0].consumer = received.append
    host.set_clock(0.0)
    cluster.run(10.0)
    assert sorted(each.bundle.first for each in received) == [1, 2, 3, 4]
    assert done.result()
