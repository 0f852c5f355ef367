"""`plumtree-quic sim`: its table, JSON, plots, trace and errors."""

import json

import pytest

from plumtree_quic.cli.main import run
from plumtree_quic.sim.scenarios import catalog as scenarios
from plumtree_quic.sim.scenarios.catalog import SCENARIOS, Metric, ScenarioResult


@pytest.mark.slow
def test_json_is_one_object_on_the_last_line(capsys):
    assert run(["sim", "stable", "--nodes", "8", "--seed", "3", "--json"]) == 0
    out = capsys.readouterr()
    summary = json.loads(out.out.splitlines()[-1])
    assert summary["scenario"] == "stable"
    assert (summary["nodes"], summary["seed"], summary["holds"]) == (8, 3, True)
    assert summary["figures"]["reliability"] == 100.0
    assert summary["virtual_s"] > 70
    assert len(summary["trace"]) == 32
    assert "links stable" in out.err


@pytest.mark.slow
def test_table_ends_with_the_replay_command(capsys):
    assert run(["sim", "stable", "--nodes", "4"]) == 0
    out = capsys.readouterr().out
    assert "reliability" in out
    assert "replay: plumtree-quic sim stable --nodes 4 --seed 1" in out


@pytest.mark.slow
def test_rings_option_sets_the_number_of_links(capsys):
    most = {}
    for rings in (5, 7):
        assert run(["sim", "bootstrap", "--nodes", "40", "--rings", str(rings)]) == 0
        out = capsys.readouterr().out
        assert f"--rings {rings}" in out
        (line,) = [each for each in out.splitlines() if "links per node, max" in each]
        most[rings] = int(line.split("│")[2])
    assert most == {5: 12, 7: 16}


def test_missed_bound_is_marked_and_exits_with_1(capsys, monkeypatch):
    def bad(_run):
        return ScenarioResult([Metric("lost", 3, bound=0), Metric("after", float("inf"), "s")])

    monkeypatch.setitem(scenarios.SCENARIOS, "stable", scenarios.Scenario(bad, 4, 2, "bad"))
    assert run(["sim", "stable"]) == 1
    out = capsys.readouterr().out
    assert "MISSED" in out
    assert "never" in out
    assert run(["sim", "stable", "--json"]) == 1
    summary = json.loads(capsys.readouterr().out.splitlines()[-1])
    assert summary["figures"]["after"] is None
    assert summary["missed"] == ["lost"]


@pytest.mark.slow
def test_plots_and_trace_are_written(capsys, tmp_path):
    trace, folder = tmp_path / "trace.txt", tmp_path / "pictures"
    options = ["--nodes", "8", "--trace", str(trace), "--pictures", str(folder)]
    assert run(["sim", "origins", *options]) == 0
    assert "n000 broadcasts" in trace.read_text()
    drawn = {path.name for path in folder.iterdir()}
    assert "overlay.png" in drawn
    assert len(drawn) == 2
    assert all(path.read_bytes().startswith(b"\x89PNG") for path in folder.iterdir())


def test_plots_without_matplotlib_name_the_extra(capsys, tmp_path, monkeypatch):
    find = __import__("importlib.util").util.find_spec
    monkeypatch.setattr(
        "importlib.util.find_spec", lambda name: None if name == "matplotlib" else find(name)
    )
    assert run(["sim", "stable", "--nodes", "4", "--pictures", str(tmp_path)]) == 2
    assert "install the sim extra with: " in capsys.readouterr().err


@pytest.mark.parametrize(
    "scenario",
    [
        pytest.param(name, marks=[pytest.mark.slow] if name in ("churn", "crashes") else [])
        for name in SCENARIOS
        if name != "borders"
    ],
)
def test_scenario_runs_with_its_minimum_node_count(capsys, scenario):
    nodes = str(SCENARIOS[scenario].min_nodes)
    assert run(["sim", scenario, "--nodes", nodes, "--share", "0.95", "--seconds", "1"]) in (0, 1)
    assert f"replay: plumtree-quic sim {scenario}" in capsys.readouterr().out


@pytest.mark.parametrize(
    ("arguments", "expected"),
    [
        (["nothing"], "'nothing' is not one of"),
        (["stable", "--nodes", "1"], "1 is not in the range"),
        (["borders", "--nodes", "6"], "--nodes 6: borders needs at least 7"),
        (["stable", "--preset", "lunar"], "'lunar' is not one of"),
        (["stable", "--trace", "/nowhere/at/all"], "/nowhere/at/all"),
    ],
)
def test_invalid_arguments_are_reported(capsys, arguments, expected):
    assert run(["sim", *arguments]) != 0
    assert expected in capsys.readouterr().err
