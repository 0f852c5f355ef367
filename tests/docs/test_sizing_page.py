"""The formulas in docs/sizing.md are the benchmark's, and agree with the measured rows."""

import csv
import inspect
import re

import pytest

from benchmarks.sizing.formulas import estimate
from tests.rigs.pages import ROOT

SIZING = (ROOT / "docs/sizing.md").read_text(encoding="utf-8")
RUNS = list(csv.DictReader((ROOT / "benchmarks/sizing/runs.csv").read_text().splitlines()))
FITTED = [run for run in RUNS if run["use"] == "fit"]
HELD_OUT = [run for run in RUNS if run["use"] == "check"]
VIRTUAL = [run for run in RUNS if run["use"] == "virtual"]


def tables(page, first_column):
    for block in page.split("\n\n"):
        if block.startswith(f"| {first_column} |"):
            header, _, *body = (line.strip("| ").split(" | ") for line in block.splitlines())
            yield [dict(zip(header, cells, strict=True)) for cells in body]


def number(cell):
    return float(re.search(r"\d[\d,.]*", cell)[0].replace(",", ""))


def workload(run):
    return tuple(int(run[name]) for name in ("nodes", "rate", "size", "publishers"))


def assert_estimated(run, **tolerances):
    values = estimate(*workload(run), turbo=run["turbo"] == "1", ttl=30)
    estimates = dict(zip(("cores", "memory_mb", "received_kb_s", "sent_kb_s"), values, strict=True))
    for name, tolerance in tolerances.items():
        assert estimates[name] == pytest.approx(float(run[name]), rel=tolerance), (name, run)


def test_page_quotes_the_formulas():
    assert inspect.getsource(estimate) in SIZING


def test_table_of_cores_comes_from_the_formulas():
    (rows,) = tables(SIZING, "Cluster")
    for row in rows:
        cluster = row.pop("Cluster")
        nodes = number(cluster)
        publishers = nodes if "all publish" in cluster else 1
        for rate, cell in row.items():
            cores, *_ = estimate(nodes, number(rate), 1024, publishers, turbo=False)
            assert number(cell) == round(cores, 2), (cluster, rate)


def test_formulas_match_the_fitted_runs():
    assert len(FITTED) >= 12
    for run in FITTED:
        assert_estimated(run, cores=0.2, memory_mb=0.05, received_kb_s=0.25, sent_kb_s=0.3)


def test_formulas_predict_workloads_that_were_not_fitted():
    assert len(HELD_OUT) >= 3
    assert set(map(workload, HELD_OUT)).isdisjoint(map(workload, FITTED))
    for run in HELD_OUT:
        assert_estimated(run, cores=0.15, memory_mb=0.05, received_kb_s=0.25, sent_kb_s=0.25)


def test_formulas_predict_the_traffic_of_larger_clusters():
    assert VIRTUAL
    for run in VIRTUAL:
        assert_estimated(run, received_kb_s=0.25, sent_kb_s=0.25)
