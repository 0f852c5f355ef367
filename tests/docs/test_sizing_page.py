"""The formulas in docs/sizing.md are the benchmark's, and agree with the measured rows."""

import inspect
import re

import pytest

from benchmarks.sizing.formulas import estimate
from tests.rigs.pages import ROOT

SIZING = (ROOT / "docs/sizing.md").read_text(encoding="utf-8")
MEASUREMENTS = (ROOT / "docs/measurements.md").read_text(encoding="utf-8")


def tables(page, first_column):
    for block in page.split("\n\n"):
        if block.startswith(f"| {first_column} |"):
            header, _, *body = (line.strip("| ").split(" | ") for line in block.splitlines())
            yield [dict(zip(header, cells, strict=True)) for cells in body]


def number(cell):
    return float(re.search(r"\d[\d,.]*", cell)[0].replace(",", ""))


def workload(row):
    return tuple(number(row[name]) for name in ("Nodes", "Messages/s", "Size", "Publishers"))


def assert_estimated(row, **tolerances):
    values = estimate(*workload(row), turbo=row.get("Engine") == "turbo", ttl=30)
    estimates = dict(zip(("Cores", "Memory", "Received", "Sent"), values, strict=True))
    for name, tolerance in tolerances.items():
        assert estimates[name] == pytest.approx(number(row[name]), rel=tolerance), (name, row)


FITTED, HELD_OUT, VIRTUAL = tables(MEASUREMENTS, "Nodes")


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
    for row in FITTED:
        assert_estimated(row, Cores=0.25, Memory=0.05, Received=0.25, Sent=0.25)
        assert_estimated(row | {"Engine": "turbo", "Cores": row["Cores with turbo"]}, Cores=0.3)


def test_formulas_predict_workloads_that_were_not_fitted():
    assert len(HELD_OUT) >= 3
    assert set(map(workload, HELD_OUT)).isdisjoint(map(workload, FITTED))
    for row in HELD_OUT:
        assert_estimated(row, Cores=0.15, Memory=0.05, Received=0.25, Sent=0.25)
        assert_estimated(row | {"Cores": row["Estimated cores"]}, Cores=0.01)


def test_formulas_predict_the_traffic_of_larger_clusters():
    for row in VIRTUAL:
        assert_estimated(row, Received=0.25, Sent=0.25)
