"""The scenarios of `plumtree-quic sim` pass at small sizes, and fail when a bound is missed."""

from types import SimpleNamespace

import pytest

from plumtree_quic import PlumtreeConfig
from plumtree_quic.sim.cluster import Cluster
from plumtree_quic.sim.graph import Graph
from plumtree_quic.sim.journal import Violation
from plumtree_quic.sim.scenarios.catalog import (
    SCENARIOS,
    Metric,
    ScenarioResult,
    ScenarioRun,
    run_scenario,
)
from tests.rigs.marks import rest_slow, scaled


def metrics(outcome):
    return {each.label: each.value for each in outcome.metrics}


@pytest.mark.slow
def test_stable_scenario_delivers_once_and_nearly_as_fast_as_flooding():
    run = ScenarioRun(nodes=20, seed=1)
    outcome = run_scenario(SCENARIOS["stable"], run)
    assert outcome.passed, outcome
    values = metrics(outcome)
    assert values["reliability"] == 100.0
    assert values["rmr"] <= 0.02
    assert values["last delivery, median"] <= 1.5 * values["last delivery with flooding"]
    assert values["links per node, max"] <= 12
    assert len(outcome.curves["redundancy of each message"]) == 70


@pytest.mark.slow
def test_origins_scenario_has_no_redundancy_once_trees_have_formed():
    outcome = run_scenario(SCENARIOS["origins"], ScenarioRun(nodes=10, seed=2))
    assert outcome.passed, outcome
    assert (
        metrics(outcome)["rmr of the first bundles"]
        > metrics(outcome)["rmr after the first bundles"]
    )


@pytest.mark.slow
def test_crash_scenario_delivers_everything_to_the_survivors():
    outcome = run_scenario(SCENARIOS["crash"], ScenarioRun(nodes=20, seed=3, fraction=0.5))
    assert outcome.passed, outcome
    assert metrics(outcome)["survivors"] == 10


@pytest.mark.slow
@scaled("nodes", ci=35, soak=100)
def test_large_cluster_preset_delivers_within_a_second_after_most_nodes_crash(nodes):
    """With this seed, the links between the survivors still connect them all."""
    run = ScenarioRun(nodes=nodes, seed=1, preset="large_cluster", fraction=0.8)
    outcome = run_scenario(SCENARIOS["crash"], run)
    assert outcome.passed, outcome


@pytest.mark.slow
def test_survivor_whose_neighbors_all_crashed_catches_up_a_second_later():
    """With this seed, that happens to one of the 11 survivors: the one that does not publish."""
    run = ScenarioRun(nodes=55, seed=27, preset="large_cluster", fraction=0.8)
    (curve,) = run_scenario(SCENARIOS["crash"], run).curves.values()
    assert [fraction for _, fraction in curve[:2]] == pytest.approx([9 / 10, 1.0])


@pytest.mark.slow
def test_busy_cluster_on_rings_sends_little_more_than_one_frame_per_delivery():
    cluster = Cluster(config=PlumtreeConfig.lan(), seed=1)
    hosts = cluster.start_converged(20)

    def publish_rounds(count):
        for host in hosts[:5] * count:
            host.publish()
            cluster.run(0.01)
        return cluster.report()

    before, after = publish_rounds(5), publish_rounds(10)
    assert after.frames - before.frames < 1.25 * (after.delivered - before.delivered)


@pytest.mark.slow
def test_partition_scenario_converges():
    outcome = run_scenario(SCENARIOS["partition"], ScenarioRun(nodes=12, seed=4))
    assert outcome.passed, outcome


@pytest.mark.parametrize(
    ("name", "nodes", "seconds"),
    rest_slow(
        [("losses", 8, 30.0), ("stalls", 12, 30.0), ("borders", 12, None), ("paths", 8, 10.0)]
    ),
)
def test_other_scenarios_pass_at_small_sizes(name, nodes, seconds):
    outcome = run_scenario(
        SCENARIOS[name], ScenarioRun(nodes=nodes, seed=1, seconds=seconds, preset="default")
    )
    assert outcome.passed, outcome


@pytest.mark.slow
def test_run_is_determined_by_its_seed():
    traces = []
    for seed in (5, 5, 6):
        run = ScenarioRun(nodes=6, seed=seed)
        run_scenario(SCENARIOS["origins"], run)
        traces.append(run.cluster.journal.trace_hash())
    assert traces[0] == traces[1] != traces[2]


def test_invariant_violation_fails_the_scenario():
    def broken(run):
        raise Violation("twice")

    outcome = run_scenario(SimpleNamespace(run=broken), ScenarioRun(nodes=2, seed=0))
    assert outcome.violation == "twice"
    assert not outcome.passed


@pytest.mark.parametrize(
    ("metric", "passes"),
    [
        (Metric("a", 1.0), True),
        (Metric("a", 1.0, bound=1.0), True),
        (Metric("a", 1.1, bound=1.0), False),
        (Metric("a", 0.9, bound=1.0, at_least=True), False),
        (Metric("a", float("inf"), bound=30.0), False),
    ],
)
def test_scenario_passes_only_if_metrics_are_within_bounds(metric, passes):
    assert ScenarioResult([metric]).passed is passes


def test_flood_follows_shortest_paths_and_counts_their_hops():
    graph = Graph({"a": {"b": 1.0, "c": 5.0}, "b": {"a": 1.0, "c": 1.0}, "c": {"a": 5.0, "b": 1.0}})
    flood = graph.flood("a")
    assert (flood.seconds, flood.hops, flood.reached) == (2.0, 2, 3)
    assert graph.is_connected()
    assert list(graph.edges()) == [("a", "b"), ("a", "c"), ("b", "c")]
    assert not Graph({"a": {}, "b": {}}).is_connected()


@pytest.mark.slow
def test_preloaded_cluster_has_the_same_overlay_as_a_joined_one():
    grown = Cluster(seed=7)
    grown.start_joined(20)
    grown.run(30.0)
    converged = Cluster(seed=7)
    converged.start_converged(20)
    assert converged.views_agree()
    for name, host in converged.hosts.items():
        assert set(host.links) == set(grown.hosts[name].links), name


def test_trace_log_describes_events_in_text():
    lines = []
    cluster = Cluster(seed=8)
    cluster.journal.log = lines.append
    cluster.start_converged(3)
    cluster.hosts["n000"].publish(b"x")
    cluster.run(1.0)
    cluster.crash("n002")
    cluster.run(30.0)
    text = "\n".join(lines)
    assert "n000 broadcasts n000/" in text
    assert "n001 received n000/" in text
    assert "n002 is killed" in text
    assert "n001 MemberFailed n002" in text
    assert float(lines[0].split()[0]) >= 1000.0
