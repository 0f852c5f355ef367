"""Chaos runs lose no accepted message, and their invariant checks catch injected bugs."""

import attrs
import pytest
from click.testing import CliRunner

from plumtree_quic.cli.sim import seeds
from plumtree_quic.config import PlumtreeConfig, StorageConfig
from plumtree_quic.driver.persistence import Persistence
from plumtree_quic.pubsub import catchup
from plumtree_quic.pubsub.fifo import HoldBackQueue
from plumtree_quic.sim.cluster import Cluster
from plumtree_quic.sim.disks import Disk
from plumtree_quic.sim.faults import Fault, FaultSchedule
from plumtree_quic.sim.scenarios.chaos import ConsumerLogs, run_chaos
from plumtree_quic.store.contract import Recovered


@pytest.mark.slow
@pytest.mark.parametrize("seed", [1, 3])
def test_chaos_delivers_every_accepted_message_once_and_in_order(seed):
    outcome = run_chaos(seed)
    assert outcome.violation == "", outcome.replay


@pytest.mark.slow
def test_replay_command_reproduces_the_trace():
    outcome = run_chaos(2)
    assert outcome.violation == "", outcome.replay
    assert outcome.replay == "python -m plumtree_quic.sim --chaos --seed 2"
    ran = CliRunner().invoke(seeds, ["--chaos", "--seed", "2"])
    assert ran.exit_code == 0
    assert outcome.report.trace in ran.stdout


def durable_cluster(nodes=3, **config):
    """Return a fault-free cluster with disks, and its consumer logs."""
    config = PlumtreeConfig.lan(storage=StorageConfig(enabled=True), **config)
    cluster = Cluster(config=config, disks=True)
    logs = ConsumerLogs(cluster)
    cluster.start_joined(nodes)
    return cluster, logs


@pytest.mark.slow
@pytest.mark.parametrize(
    ("kind", "counter"),
    [("flood", "peers_cut"), ("debt", "peers_cut"), ("busy_disk", "store_full")],
)
def test_chaos_faults_trigger_node_limits(kind, counter):
    cluster, logs = durable_cluster()
    cluster.inject(FaultSchedule(30.0, (Fault(0.0, kind, ("n000", "n001"), 30.0),)))
    for _ in range(60):
        cluster.hosts["n001"].publish(b"x")
        cluster.run(0.5)
    assert sum(getattr(host.driver.counters, counter) for host in cluster.hosts.values()) == 1
    assert cluster.run(120.0, lambda: not logs.missing())


@pytest.mark.slow
def test_durable_message_is_delivered_after_its_origin_restarts():
    cluster, logs = durable_cluster()
    cluster.partition(["n000"])
    cluster.hosts["n000"].publish(b"x")
    cluster.run(1.0)
    assert len(cluster.accepted) == 1
    assert len(logs.missing()) == 2
    cluster.crash("n000")
    cluster.partition()
    cluster.run(1.0)
    cluster.restart("n000")
    assert cluster.run(30.0, lambda: not logs.missing())


@pytest.mark.slow
def test_uncommitted_message_is_not_accepted_if_its_origin_crashes():
    cluster, logs = durable_cluster()
    cluster.hosts["n000"].publish(b"x")
    cluster.crash("n000")
    cluster.run(1.0)
    cluster.restart("n000")
    cluster.run(5.0)
    assert cluster.accepted == []
    assert logs.missing() == []


@pytest.mark.slow
def test_node_offline_beyond_the_cache_ttl_catches_up_from_stores():
    cluster, logs = durable_cluster(message_cache_ttl=1.0)
    cluster.crash("n002")
    for _ in range(50):
        cluster.hosts["n000"].publish(b"x")
        cluster.run(0.1)
    cluster.run(5.0)
    assert sum(host.core.broadcasts.cached_message_count() for host in cluster.hosts.values()) == 0
    cluster.restart("n002")
    assert cluster.run(30.0, lambda: not logs.missing())


@pytest.mark.slow
def test_messages_from_many_epochs_of_one_origin_are_all_delivered():
    cluster, logs = durable_cluster()
    cluster.crash("n002")
    for _ in range(12):
        cluster.hosts["n000"].publish(b"x")
        cluster.run(1.0)
        cluster.crash("n000")
        cluster.run(1.0)
        cluster.restart("n000")
        cluster.run(3.0)
    assert len({bundle.epoch for bundle in cluster.accepted}) == 12
    cluster.restart("n002")
    assert cluster.run(60.0, lambda: not logs.missing())


def test_messages_of_a_dead_origin_reach_a_node_that_never_saw_it():
    cluster, logs = durable_cluster(4)
    cluster.partition(["n003"])
    cluster.hosts["n000"].publish(b"x")
    cluster.run(1.0)
    # The origin never returns, and all other nodes restart.
    for name in ("n000", "n001", "n002", "n003"):
        cluster.crash(name)
    cluster.partition()
    for name in ("n001", "n002", "n003"):
        cluster.start(name, "n001", "n002")

    def lacking():
        return [each for each in logs.missing() if not each.startswith("n000")]

    assert lacking()
    assert cluster.run(60.0, lambda: len(cluster.hosts) == 3 and not lacking())


# --- invariant checks -----------------------------------------------------------------------------


def violations_with(monkeypatch, target, name, value, seeds=(2, 1, 0, 3)):
    """Inject a bug by replacing an attribute, and yield the resulting violations."""
    monkeypatch.setattr(target, name, value)
    return (violation for seed in seeds if (violation := run_chaos(seed).violation))


@pytest.mark.slow
def test_checker_detects_a_store_that_sends_no_repairs(monkeypatch):
    violations = violations_with(
        monkeypatch, Persistence, "_queue_repairs", lambda self, effect: None
    )
    assert any("gave a strike" in each or each.startswith("same: ") for each in violations)


@pytest.mark.slow
def test_checker_detects_an_unmarked_redelivery(monkeypatch):
    with_ack = catchup.with_ack
    violations = violations_with(
        monkeypatch, catchup, "with_ack",
        lambda message, acknowledge, redelivered: with_ack(
            message, acknowledge, redelivered=False
        ),
    )  # fmt: skip
    assert any(each.startswith("again: ") and "not marked" in each for each in violations)


@pytest.mark.slow
def test_checker_detects_a_store_that_loses_acknowledgments(monkeypatch):
    reader = Disk.reader
    violations = violations_with(
        monkeypatch, Disk, "reader",
        lambda self, name, begin=None: attrs.evolve(reader(self, name, begin), acked=()),
    )  # fmt: skip
    assert any(each.startswith("again: ") and "after acknowledging" in each for each in violations)


@pytest.mark.slow
def test_checker_detects_a_node_that_recovers_no_state(monkeypatch):
    attach = Persistence.attach

    def attach_empty(self, recovered, on_commit):
        attach(self, Recovered(chains=recovered.chains), on_commit)

    violations = violations_with(monkeypatch, Persistence, "attach", attach_empty)
    assert any(violations)


@pytest.mark.slow
def test_checker_detects_out_of_order_delivery(monkeypatch):
    violations = violations_with(
        monkeypatch, HoldBackQueue, "put",
        lambda self, origin, epoch, first, last, items, now, *_, **__: list(items),
    )  # fmt: skip
    assert any("order: " in each or "FIFO: " in each for each in violations)
