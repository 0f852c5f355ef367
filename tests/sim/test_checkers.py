"""The journal notices a core that breaks a rule, and names the rule."""

from random import Random
from typing import get_args

import attrs
import pytest
from click.testing import CliRunner

from plumtree_quic.cli.sim import seeds
from plumtree_quic.messages import MemberState
from plumtree_quic.proto.core import Core
from plumtree_quic.proto.effects import Deliver, Strike
from plumtree_quic.sim.cluster import Cluster
from plumtree_quic.sim.faults import LAN_CONDITIONS, FaultSchedule, NetworkFaultKind, NodeFaultKind
from plumtree_quic.sim.journal import Violation
from plumtree_quic.sim.scenarios import randomized as storms
from plumtree_quic.wire import build_bundle


def cluster_of(size, seed=1):
    cluster = Cluster(seed=seed)
    cluster.start_joined(size)
    return cluster


def test_a_second_delivery_is_found():
    cluster = cluster_of(4)
    host = cluster.hosts["n002"]
    honest = host.core.receive
    said = []

    def receive(peer, message, now):
        effects = honest(peer, message, now)
        said.extend(each for each in effects if isinstance(each, Deliver))
        return [*effects, *said]

    host.core.receive = receive
    cluster.hosts["n000"].publish()
    with pytest.raises(Violation, match=r"n002 delivers n000/\d+/1..1 twice"):
        cluster.run(5.0)


def test_a_bundle_that_nobody_broadcast_is_found():
    cluster = cluster_of(4)
    host = cluster.hosts["n000"]
    forged = build_bundle(
        origin=host.core.key, epoch=host.epoch, first=1, messages=[("", b"forged")]
    )
    now = cluster.time.now
    with pytest.raises((Violation, KeyError)):
        host.driver._perform(Core.broadcast(host.core, forged, now), now)


def test_a_bundle_that_was_changed_on_its_way_is_found():
    cluster = cluster_of(4)
    host = cluster.hosts["n002"]
    honest = host.core.receive

    def receive(peer, message, now):
        return [
            attrs.evolve(each, bundle=attrs.evolve(each.bundle, raw=each.bundle.raw[:-1] + b"y"))
            if isinstance(each, Deliver)
            else each
            for each in honest(peer, message, now)
        ]

    host.core.receive = receive
    cluster.hosts["n000"].publish()
    with pytest.raises(Violation, match=r".* is delivered and was never broadcast"):
        cluster.run(1.0)


def test_told_an_announcement_that_is_never_sent_is_found():
    cluster = cluster_of(18)
    cluster.hosts["n000"].publish()
    cluster.run(1.0)
    # At both ends of a link: one announcement on it is enough.
    for host in cluster.hosts.values():
        host.core.broadcasts._send_ihaves = lambda frames, effects: None

    def stream():
        for _ in range(40):
            cluster.hosts["n000"].publish()
            cluster.run(0.1)

    with pytest.raises(Violation, match=r"n0\d\d has n000/\d+/\d+..\d+ and neither pushed"):
        stream()


def test_a_deadline_that_never_passes_is_found():
    cluster = cluster_of(3)
    host = cluster.hosts["n001"]
    host.core.advance = lambda now: []
    with pytest.raises(Violation, match="n001 is due again and again"):
        cluster.run(5.0)


def test_a_message_that_somebody_lacks_is_found():
    cluster = cluster_of(4)
    host = cluster.hosts["n002"]
    honest = host.core.receive
    host.core.receive = lambda peer, message, now: [
        each for each in honest(peer, message, now) if not isinstance(each, Deliver)
    ]
    cluster.hosts["n000"].publish()
    cluster.run(5.0)
    assert not cluster.all_delivered()
    assert [(life.name, bundle.first) for life, bundle in cluster.journal.missing()] == [
        ("n002", 1)
    ]
    assert cluster.report().lost == 1


def test_who_holds_itself_for_dead_is_found():
    cluster = cluster_of(3)
    host = cluster.hosts["n001"]
    host.core.table.local_member.state = MemberState.DEAD
    with pytest.raises(Violation, match="n001 considers itself"):
        cluster.run(2.0)


def test_an_incarnation_that_falls_is_found():
    cluster = cluster_of(3)
    host = cluster.hosts["n001"]
    row = host.core.table.local_member
    cluster.journal.check_incarnation(host.run, row.epoch, row.incarnation + 1)
    with pytest.raises(Violation, match=f"the incarnation of n001 fell to {row.incarnation}"):
        cluster.run(2.0)


def test_a_strike_among_honest_nodes_is_found():
    cluster = cluster_of(3)
    host = cluster.hosts["n001"]
    host.driver._perform([Strike(cluster.hosts["n000"].id, "looks odd")], cluster.time.now)
    with pytest.raises(Violation, match="n001 strikes an honest peer"):
        cluster.run(2.0)


def test_the_report_counts_extra_copies_and_hops():
    cluster = cluster_of(5)
    cluster.hosts["n000"].publish()
    cluster.run(1.0)
    report = cluster.report()
    assert (report.published, report.expected, report.delivered, report.lost) == (1, 4, 4, 0)
    item = cluster.journal._published[0]
    assert report.rmr_total == item.copies / 4 - 1 > 0
    assert report.hop_flooded >= 1
    assert (report.rmr, report.hop_last) == (0.0, 0)
    assert report.latency_s[0] <= report.latency_s[1] <= report.latency_s[2] < 0.02
    assert "delivered 4 of 4, lost 0" in report.lines()


# --- storms -------------------------------------------------------------------------------------


# Those of the first 25 that take least.
@pytest.mark.parametrize("seed", [0, 1, 3, 5, 6, 7, 10, 11, 12, 16, 19, 20, 21, 22, 24])
def test_every_rule_holds_in_a_storm_and_all_agree_after_it(seed):
    outcome = storms.run_randomized(seed)
    assert not outcome.violation, f"{outcome.violation}\n{outcome.options}\n{outcome.replay}"


def test_a_failing_seed_ends_with_the_command_that_replays_it(monkeypatch):
    def fail(cluster, *rest):
        cluster.start_many(2)
        raise Violation("told: the sky is falling")

    monkeypatch.setattr(storms, "_run", fail)
    ran = CliRunner().invoke(seeds, ["--seed", "41"])
    assert ran.exit_code == 1
    said = ran.stdout
    assert "seed 41: told: the sky is falling" in said
    assert "replay: python -m plumtree_quic.sim --seed 41" in said
    assert "1 seeds from 41, 0 deliveries: 1 failed" in said


def test_whatever_a_core_raises_is_a_failed_seed(monkeypatch, capsys):
    monkeypatch.setattr(storms, "_run", lambda *rest: {}["missing"])
    outcome = storms.run_randomized(3)
    assert outcome.violation == "KeyError: 'missing'"


def test_a_storm_is_drawn_from_its_seed_and_spares_two_thirds():
    names = tuple(f"n{i}" for i in range(12))
    kinds = set()
    for seed in range(60):
        storm = FaultSchedule.generate(Random(seed), names, 60.0)
        assert storm == FaultSchedule.generate(Random(seed), names, 60.0)
        assert [blow.at for blow in storm.faults] == sorted(blow.at for blow in storm.faults)
        assert sum(blow.kind == "crash" for blow in storm.faults) <= 4
        kinds |= {blow.kind for blow in storm.faults}
    assert kinds == {*get_args(NodeFaultKind), *get_args(NetworkFaultKind)}


def test_after_a_storm_all_is_calm():
    cluster = Cluster(conditions=attrs.evolve(LAN_CONDITIONS, loss=0.5))
    cluster.partition(("a",), ("b",))
    cluster.heal_network()
    assert cluster.conditions == LAN_CONDITIONS
    hosts = cluster.start_joined(3)
    assert all(len(host.links) == 2 for host in hosts)
