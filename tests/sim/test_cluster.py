"""Small simulated clusters: joining, crashes, restarts and presets."""

import subprocess
import sys

import pytest

from plumtree_quic.config import PlumtreeConfig
from plumtree_quic.messages.broadcast import IHave
from plumtree_quic.messages.signed import MemberState
from plumtree_quic.proto.effects import MemberFailed, MemberJoined, MemberSuspected, MemberUpdated
from plumtree_quic.sim.cluster import Cluster
from plumtree_quic.sim.faults import WAN_CONDITIONS
from plumtree_quic.sim.network import LinkEnd

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("preset", ["lan", "wan", "large_cluster"])
@pytest.mark.parametrize("size", [2, 8, 18])
def test_first_broadcast_after_joining_reaches_all_members(preset, size):
    config = getattr(PlumtreeConfig, preset)()
    cluster = Cluster(config=config, conditions=WAN_CONDITIONS, seed=size)
    hosts = cluster.start_many(size)
    assert cluster.run(30.0, cluster.views_agree)
    hosts[-1].publish()
    assert cluster.run(10.0, cluster.all_delivered)
    assert cluster.report().expected == size - 1


@pytest.mark.parametrize("fanout", [2, 3])
def test_first_broadcast_on_rings_is_pushed_on_eager_fanout_links(fanout):
    cluster = Cluster(config=PlumtreeConfig(eager_fanout=fanout), seed=fanout)
    hosts = cluster.start_converged(30)
    hosts[-1].publish()
    assert cluster.run(10.0, cluster.all_delivered)
    report = cluster.report()
    assert report.lost == 0
    # Each node pushes on at most `fanout` links. Flooding the rings would cost about 10.
    assert fanout - 1.5 < report.rmr_total < fanout


def test_crashed_node_is_suspected_within_4_s_and_declared_failed():
    cluster = Cluster(seed=8)
    cluster.start_joined(8)
    cluster.crash("n005")
    cluster.run(20.0)
    (detection,) = cluster.report().detections
    assert detection.suspected_s is not None
    assert detection.suspected_s <= 4.0
    assert detection.failed_s is not None
    assert detection.failed_s <= 4.0 + cluster.config.suspicion_timeout + 0.1
    assert all(host.state_of("n005") is MemberState.DEAD for host in cluster.hosts.values())
    assert cluster.views_agree()


@pytest.mark.parametrize("pause_s", [0.5, 20.0])
def test_crashed_node_rejoins_with_the_same_id_and_a_higher_epoch(pause_s):
    cluster = Cluster(seed=14)
    cluster.start_joined(8)
    before = cluster.hosts["n005"]
    before.publish()
    cluster.run(1.0)
    cluster.crash("n005")
    cluster.run(pause_s)
    restarted_at = cluster.time.now
    after = cluster.start("n005", "n000")
    assert (after.id, after.epoch > before.epoch) == (before.id, True)
    assert cluster.run(2.0, cluster.views_agree)
    since = cluster.journal.published_count()
    after.publish()
    cluster.hosts["n000"].publish()
    assert cluster.run(3.0, cluster.all_delivered)
    assert cluster.report(since).expected == 14
    cluster.run(30.0)
    assert cluster.views_agree()
    event_types = {
        type(effect)
        for now, _, effect in cluster.journal.member_events
        if now > restarted_at and _member_name(effect) == "n005"
    }
    failed_before = pause_s > 10
    assert event_types <= ({MemberJoined} if failed_before else {MemberUpdated, MemberJoined})


def _member_name(effect):
    node_id = effect.record.node_id if hasattr(effect, "record") else effect.node_id
    return node_id.name


def test_graceful_leave_causes_no_loss_and_no_suspicion():
    cluster = Cluster(seed=2)
    cluster.start_joined(8)
    leaver = cluster.hosts["n003"]
    cluster.hosts["n000"].publish()
    cluster.run(1.0)
    for _ in range(20):
        cluster.hosts["n000"].publish()
        cluster.run(0.01)
    leaver.leave()
    for _ in range(20):
        cluster.hosts["n000"].publish()
        cluster.run(0.05)
    assert cluster.run(5.0, cluster.all_delivered)
    cluster.run(20.0)
    assert cluster.views_agree()
    kinds = {type(effect) for _, _, effect in cluster.journal.member_events}
    assert not kinds & {MemberSuspected, MemberFailed}


def test_mid_stream_joiner_receives_everything_after_its_first_link():
    cluster = Cluster(seed=12)
    hosts = cluster.start_joined(12)
    for step in range(120):
        hosts[step % 3].publish()
        if step == 40:
            cluster.start("late", "n007")
        cluster.run(0.02)
    assert cluster.run(10.0, cluster.all_delivered)
    late = cluster.hosts["late"]
    assert len(late.run.delivered) >= 70


def test_lazy_link_usually_carries_ihaves_in_one_direction(monkeypatch):
    cluster = Cluster(config=PlumtreeConfig.lan(), seed=4)
    hosts = cluster.start_converged(30)
    for _ in range(22):
        hosts[0].publish()
        cluster.run(1.0)
    announced = []
    send = LinkEnd.send

    def spy(end, message):
        announced.extend(message.announcements if isinstance(message, IHave) else ())
        send(end, message)

    monkeypatch.setattr(LinkEnd, "send", spy)
    for _ in range(10):
        hosts[0].publish()
        cluster.run(1.0)
    links = sum(len(host.links) for host in hosts) // 2
    lazy = links - (len(hosts) - 1)
    # At least one end must announce each bundle. If both did, the ratio would be 2.
    assert 1.0 <= len(announced) / (10 * lazy) < 1.4


def test_simultaneous_dials_leave_one_link_per_pair():
    cluster = Cluster(seed=6)
    hosts = cluster.start_joined(8)
    for host in hosts:
        assert len(host.links) == 7
        for peer, end in host.links.items():
            assert cluster.hosts[peer.name].links[host.id] is end.other


def test_trace_does_not_depend_on_the_hash_seed():
    outputs = {
        subprocess.run(
            [sys.executable, "-m", "plumtree_quic.sim", "--seed", "6"],
            env={"PYTHONHASHSEED": hash_seed, "PYTHONPATH": ":".join(sys.path)},
            check=True,
            capture_output=True,
            text=True,
        ).stdout
        for hash_seed in ("1", "2")
    }
    assert len(outputs) == 1
    assert "trace " in outputs.pop()
