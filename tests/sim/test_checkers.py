"""The simulator detects a core that violates an invariant, and names the invariant."""

from random import Random
from typing import get_args

import attrs
import pytest
from click.testing import CliRunner

from plumtree_quic.cli.sim import seeds
from plumtree_quic.messages.signed import MemberState
from plumtree_quic.proto.core import Core
from plumtree_quic.proto.effects import Deliver, Strike
from plumtree_quic.sim.cluster import Cluster
from plumtree_quic.sim.faults import LAN_CONDITIONS, FaultSchedule, NetworkFaultKind, NodeFaultKind
from plumtree_quic.sim.journal import Violation
from plumtree_quic.sim.scenarios import randomized
from plumtree_quic.wire import build_bundle


def cluster_of(size, seed=1):
    cluster = Cluster(seed=seed)
    cluster.start_joined(size)
    return cluster


def test_duplicate_delivery_is_detected():
    cluster = cluster_of(4)
    host = cluster.hosts["n002"]
    real_receive = host.core.receive
    deliveries = []

    def receive(peer, message, now):
        effects = real_receive(peer, message, now)
        deliveries.extend(each for each in effects if isinstance(each, Deliver))
        return [*effects, *deliveries]

    host.core.receive = receive
    cluster.hosts["n000"].publish()
    with pytest.raises(Violation, match=r"n002 delivered n000/\d+/1..1 a second time"):
        cluster.run(5.0)


def test_bundle_that_was_never_broadcast_is_detected():
    cluster = cluster_of(4)
    host = cluster.hosts["n000"]
    forged = build_bundle(
        origin=host.core.key, epoch=host.epoch, first=1, messages=[("", b"forged")]
    )
    now = cluster.time.now
    with pytest.raises((Violation, KeyError)):
        host.driver.perform(Core.broadcast(host.core, forged, now), now)


def test_bundle_modified_in_transit_is_detected():
    cluster = cluster_of(4)
    host = cluster.hosts["n002"]
    real_receive = host.core.receive

    def receive(peer, message, now):
        return [
            attrs.evolve(each, bundle=attrs.evolve(each.bundle, raw=each.bundle.raw[:-1] + b"y"))
            if isinstance(each, Deliver)
            else each
            for each in real_receive(peer, message, now)
        ]

    host.core.receive = receive
    cluster.hosts["n000"].publish()
    with pytest.raises(Violation, match=r".* delivered but was never broadcast"):
        cluster.run(1.0)


@pytest.mark.slow
def test_missing_ihave_is_detected():
    cluster = cluster_of(18)
    cluster.hosts["n000"].publish()
    cluster.run(1.0)
    # Disable both ends of each link, because one IHAVE per link satisfies the check.
    for host in cluster.hosts.values():
        host.core.broadcasts._send_ihaves = lambda frames, effects: None

    def stream():
        for _ in range(40):
            cluster.hosts["n000"].publish()
            cluster.run(0.1)

    with pytest.raises(Violation, match=r"n0\d\d has n000/\d+/\d+..\d+ but neither pushed"):
        stream()


def test_timer_loop_is_detected():
    cluster = cluster_of(3)
    host = cluster.hosts["n001"]
    host.core.advance = lambda now: []
    with pytest.raises(Violation, match="n001 is stuck in a timer loop"):
        cluster.run(5.0)


def test_missing_delivery_is_detected():
    cluster = cluster_of(4)
    host = cluster.hosts["n002"]
    real_receive = host.core.receive
    host.core.receive = lambda peer, message, now: [
        each for each in real_receive(peer, message, now) if not isinstance(each, Deliver)
    ]
    cluster.hosts["n000"].publish()
    cluster.run(5.0)
    assert not cluster.all_delivered()
    assert [(run.name, bundle.first) for run, bundle in cluster.journal.missing()] == [("n002", 1)]
    assert cluster.report().lost == 1


def test_node_that_considers_itself_dead_is_detected():
    cluster = cluster_of(3)
    host = cluster.hosts["n001"]
    host.core.table.local_member.state = MemberState.DEAD
    with pytest.raises(Violation, match="n001 considers itself"):
        cluster.run(2.0)


def test_decreasing_incarnation_is_detected():
    cluster = cluster_of(3)
    host = cluster.hosts["n001"]
    entry = host.core.table.local_member
    cluster.journal.check_incarnation(host.run, entry.epoch, entry.incarnation + 1)
    with pytest.raises(Violation, match=f"the incarnation of n001 fell to {entry.incarnation}"):
        cluster.run(2.0)


def test_strike_against_an_honest_peer_is_detected():
    cluster = cluster_of(3)
    host = cluster.hosts["n001"]
    host.driver.perform([Strike(cluster.hosts["n000"].id, "looks odd")], cluster.time.now)
    with pytest.raises(Violation, match="n001 gave a strike to an honest peer"):
        cluster.run(2.0)


def test_report_counts_redundant_copies_and_hops():
    cluster = cluster_of(5)
    cluster.hosts["n000"].publish()
    cluster.run(1.0)
    report = cluster.report()
    assert (report.published, report.expected, report.delivered, report.lost) == (1, 4, 4, 0)
    item = cluster.journal._published[0]
    assert report.rmr_total == item.copies / 4 - 1 > 0
    assert report.max_hops_flooded >= 1
    assert (report.rmr, report.max_hops) == (0.0, 0)
    assert report.latency_s[0] <= report.latency_s[1] <= report.latency_s[2] < 0.02
    assert "delivered 4 of 4, lost 0" in report.lines()


# --- randomized runs ------------------------------------------------------------------------------


# The cheapest of the first 25 seeds, except the two that test_golden.py runs.
@pytest.mark.slow
@pytest.mark.parametrize("seed", [6, 10, 16, 1, 7, 11])
def test_randomized_run_holds_all_invariants_and_converges(seed):
    outcome = randomized.run_randomized(seed)
    assert not outcome.violation, f"{outcome.violation}\n{outcome.options}\n{outcome.replay}"


def test_failing_seed_prints_its_replay_command(monkeypatch):
    def fail(cluster, *rest):
        cluster.start_many(2)
        raise Violation("injected failure")

    monkeypatch.setattr(randomized, "_simulate", fail)
    result = CliRunner().invoke(seeds, ["--seed", "41"])
    assert result.exit_code == 1
    output = result.stdout
    assert "seed 41: injected failure" in output
    assert "replay: python -m plumtree_quic.sim --seed 41" in output
    assert "1 seeds from 41, 0 deliveries: 1 failed" in output


def test_exception_in_the_core_fails_the_seed(monkeypatch):
    monkeypatch.setattr(randomized, "_simulate", lambda *rest: {}["missing"])
    outcome = randomized.run_randomized(3)
    assert outcome.violation == "KeyError: 'missing'"


def test_fault_schedule_is_deterministic_and_crashes_at_most_a_third():
    names = tuple(f"n{i}" for i in range(12))
    kinds = set()
    for seed in range(60):
        schedule = FaultSchedule.generate(Random(seed), names, 60.0)
        assert schedule == FaultSchedule.generate(Random(seed), names, 60.0)
        assert [fault.at for fault in schedule.faults] == sorted(
            fault.at for fault in schedule.faults
        )
        assert sum(fault.kind == "crash" for fault in schedule.faults) <= 4
        kinds |= {fault.kind for fault in schedule.faults}
    assert kinds == {*get_args(NodeFaultKind), *get_args(NetworkFaultKind)}


@pytest.mark.slow
def test_heal_network_restores_conditions_and_ends_partitions():
    cluster = Cluster(conditions=attrs.evolve(LAN_CONDITIONS, loss=0.5))
    cluster.partition(("a",), ("b",))
    cluster.heal_network()
    assert cluster.conditions == LAN_CONDITIONS
    hosts = cluster.start_joined(3)
    assert all(len(host.links) == 2 for host in hosts)
