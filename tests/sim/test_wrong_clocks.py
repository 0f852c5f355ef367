"""Clusters get over machines that sleep, wall clocks that are set, and slow nodes."""

import pytest

from plumtree_quic import PlumtreeConfig
from plumtree_quic.config import SyncConfig
from plumtree_quic.driver.publish.publisher import CHUNK_BYTES
from plumtree_quic.proto.effects import MemberFailed
from plumtree_quic.sim.cluster import Cluster
from plumtree_quic.sim.host import sim_id

OTHERS = 5


def ready(seed=1):
    # Longer than anybody sleeps: what is not kept is lost to whoever slept, by design.
    config = PlumtreeConfig.lan(message_cache_ttl=600.0, sync=SyncConfig(sync_interval=5.0))
    cluster = Cluster(config=config, seed=seed)
    hosts = cluster.start_joined(OTHERS + 1)
    return cluster, hosts


def failed_by(cluster, host):
    return [
        fact
        for _, life, fact in cluster.journal.member_events
        if life is host.run and isinstance(fact, MemberFailed)
    ]


@pytest.mark.parametrize("seconds", [1.0, 4.0, 60.0])
def test_a_machine_that_slept_accuses_nobody_and_gets_what_it_missed(seconds):
    cluster, hosts = ready()
    sleeper, sender = hosts[2], hosts[0]
    before = sleeper.now()
    sleeper.suspend(seconds)
    for _ in range(4):
        sender.publish(b"while it slept")
        cluster.run(seconds / 4)
    # Nothing has run, and its timers' clock has stood still.
    assert sleeper.core.swim.counters.slept_ms == round(1000 * seconds)
    assert sleeper.now() == pytest.approx(before)
    cluster.run(60.0, lambda: cluster.views_agree() and cluster.all_delivered(), poll_s=1.0)
    assert cluster.views_agree()
    assert cluster.all_delivered()
    assert failed_by(cluster, sleeper) == []


def test_while_a_machine_sleeps_its_timers_clock_stands_still_and_the_others_do_not():
    cluster, hosts = ready()
    awake, sleeper = hosts[0].now(), hosts[1].now()
    hosts[1].suspend(3.0)
    cluster.run(10.0)
    assert hosts[0].now() - awake == pytest.approx(10.0)
    assert hosts[1].now() - sleeper == pytest.approx(7.0)


@pytest.mark.parametrize("ahead_s", [-29.0, 29.0])
def test_a_wall_clock_that_is_set_harms_nobody_within_what_signatures_allow(ahead_s):
    cluster, hosts = ready()
    hosts[1].set_clock(ahead_s)
    assert hosts[1].wall_ms() - hosts[0].wall_ms() == 1000 * ahead_s
    # A node looks at its clocks at least once a second.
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


def test_a_wall_clock_beyond_that_is_refused_and_the_watch_says_so():
    cluster, hosts = ready()
    hosts[1].set_clock(120.0)
    hosts[1].publish(b"from the future")
    with pytest.raises(AssertionError, match="refuses what an honest peer says"):
        cluster.run(5.0)


def test_a_slow_node_takes_its_time_and_loses_nothing():
    cluster, hosts = ready()
    slow, sender = hosts[3], hosts[0]
    slow.slow_down(0.25, 20.0)
    late = []
    for _ in range(20):
        bundle = sender.publish(bytes(500))
        cluster.run(0.5)
        late.append(len(cluster.journal.missing()))
    # It falls behind while it is slow: four frames a second are not enough for it.
    assert max(late) >= 1
    cluster.run(60.0, lambda: cluster.all_delivered() and cluster.views_agree(), poll_s=1.0)
    assert cluster.all_delivered()
    assert cluster.views_agree()
    assert len(cluster.journal.stats_of(bundle).latencies) == OTHERS


# --- clocks that are days off ---------------------------------------------------------------------

DAYS_S = 3 * 86_400


def start_with_clock(cluster, name, ahead_s, *seeds):
    """Start a node on a machine whose clock is wrong from the beginning."""

    def set_clock(host):
        host.set_clock(ahead_s)
        host._clocks.check()
        host.driver.signer.epoch = host.wall_ms()

    # Nodes reject each other's signatures meanwhile.
    cluster.malicious.update(sim_id(each) for each in (*cluster.hosts, name))
    cluster.on_start = set_clock
    return cluster.start(name, *seeds)


def check_joined(cluster, hosts):
    assert cluster.run(5.0, cluster.views_agree)
    cluster.run(2.0)
    for host in hosts:
        assert host.superseded is None
        assert abs(host.epoch - cluster.wall_ms()) < 3_600_000
        got = []
        cluster.hosts["n000"].consumer = got.append
        bundle = host.publish(b"with the right clock")
        cluster.run(1.0)
        assert [each.bundle.raw for each in got] == [bundle.raw]


@pytest.mark.parametrize("ahead_s", [DAYS_S, -DAYS_S])
def test_a_member_that_restarted_with_a_wrong_clock_rejoins_after_the_correction(ahead_s):
    cluster, _ = ready()
    cluster.crash("n003")
    host = start_with_clock(cluster, "n003", ahead_s, "n000")
    host.publish(b"with the wrong clock")
    cluster.run(120.0)
    assert host.view() == {"n003"}
    host.set_clock(0.0)
    check_joined(cluster, [host])


def test_two_nodes_that_have_met_under_one_wrong_clock_both_join():
    cluster, _ = ready()
    hosts = [start_with_clock(cluster, name, DAYS_S, "n000", "x") for name in "xy"]
    cluster.run(20.0)
    hosts[0].publish(b"with the wrong clock")
    cluster.run(20.0)
    assert hosts[0].view() == {"x", "y"}
    for host in hosts:
        host.set_clock(0.0)
    check_joined(cluster, hosts)


@pytest.mark.parametrize("ahead_s", [DAYS_S, -DAYS_S])
def test_a_member_whose_clock_goes_wrong_for_a_while_keeps_its_epoch(ahead_s):
    cluster, hosts = ready()
    cluster.malicious.update(host.id for host in hosts)
    epoch = hosts[3].epoch
    hosts[3].set_clock(ahead_s)
    cluster.run(60.0)
    hosts[3].set_clock(0.0)
    cluster.start("late", "n003")
    cluster.run(10.0)
    check_joined(cluster, [hosts[3]])
    assert hosts[3].epoch == epoch


def test_a_large_message_in_progress_is_sent_again_under_the_new_epoch():
    cluster, hosts = ready()
    host = start_with_clock(cluster, "x", DAYS_S, "n000")
    publisher, got = host.driver.publisher, []
    publisher._may_send_chunk = lambda _now: (
        publisher._large.next_index < 2 or cluster.views_agree()
    )
    done = publisher.accept_large("", bytes(4 * CHUNK_BYTES))[2]
    cluster.run(5.0)
    hosts[0].consumer = got.append
    host.set_clock(0.0)
    cluster.run(10.0)
    assert sorted(each.bundle.first for each in got) == [1, 2, 3, 4]
    assert done.result()
