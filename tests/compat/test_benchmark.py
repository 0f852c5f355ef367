"""Benchmark members of both versions run together, and saved reports can still be merged."""

import json

import pytest

from tests.compat.conftest import HERE
from tests.rigs.bench import finished, members, run_cluster

pytestmark = pytest.mark.slow


def test_both_versions_merge_the_reports_of_a_mixed_run(released, tmp_path):
    options = ("--messages=101", "--publishers=2")
    with members(tmp_path, *options, environs={"a": released}, a=(), b=()) as started:
        (tmp_path / "log").write_text("".join(finished(each)[0] for each in started))
    before = run_cluster("--merge", "log", env=released, cwd=tmp_path)
    now = run_cluster("--merge", "log", cwd=tmp_path)
    del before["warnings"]  # their wording may change
    assert {key: now[key] for key in before} == before
    assert now["delivered"] == now["expected"] == 101


def test_reports_saved_by_0_9_0_are_merged(tmp_path):
    stored = HERE / "stored-0.9.0-benchmark"
    before = json.loads((stored / "expected.json").read_text())
    now = run_cluster("--merge", stored / "reports.jsonl", cwd=tmp_path)
    del before["warnings"]
    assert {key: now[key] for key in before} == before


def test_reports_saved_before_0_5_0_are_merged_and_plotted(tmp_path):
    # The output of two members of 0.4.0, and that release's `cluster --merge --json` of it.
    stored = HERE / "stored-0.4.0-benchmark"
    before = json.loads((stored / "expected.json").read_text())
    now = run_cluster("--merge", stored / "reports.jsonl", "--plot=plot.svg", cwd=tmp_path)
    del now["latency_ms"]["p999"]
    assert {key: now[key] for key in before} == before
    assert (now["offered_rate"], now["rate_missed"]) == (None, False)
    assert "before 0.5.0" in json.dumps(now["warnings"])
    assert "Latency by percentile" in (tmp_path / "plot.svg").read_text()
