"""Benchmark members and reports of the last release, together with current ones."""

import json

import pytest

from tests.compat.conftest import between
from tests.rigs.bench import finished, members, run_cluster

pytestmark = [pytest.mark.slow, between("0.4.0", "0.4.0")]


@pytest.mark.parametrize("old", ["ab", "a"])
def test_both_releases_merge_the_reports_of_old_and_mixed_runs(released, tmp_path, old):
    options = ("--messages=101", "--publishers=2", *(["--rate=inf"] if old == "ab" else []))
    with members(tmp_path, *options, environs=dict.fromkeys(old, released), a=(), b=()) as started:
        (tmp_path / "log").write_text("".join(finished(each)[0] for each in started))
    before = run_cluster("--merge", "log", env=released, cwd=tmp_path)
    now = run_cluster("--merge", "log", "--plot=plot.svg", cwd=tmp_path)
    del now["latency_ms"]["p999"]
    assert {key: now[key] for key in before} == before
    assert now["delivered"] == now["expected"] == 101
    assert (now["offered_rate"], now["rate_missed"]) == (None, False)
    assert "before 0.5.0" in json.dumps(now["warnings"])
    assert "Latency by percentile" in (tmp_path / "plot.svg").read_text()
