"""The formulas in docs/sizing.md are the benchmark's, and agree with the page's table."""

import inspect
import itertools
import re
from pathlib import Path

import pytest

from benchmarks.formulas import estimate

PAGE = (Path(__file__).parents[2] / "docs/sizing.md").read_text(encoding="utf-8")


def rows():
    lines = PAGE[PAGE.index("| Nodes |") :].splitlines()
    header, _, *body = (line.strip("| ").split(" | ") for line in itertools.takewhile(bool, lines))
    return [dict(zip(header, cells, strict=True)) for cells in body]


def number(cell):
    return float(re.search(r"\d[\d,.]*", cell)[0].replace(",", ""))


def test_page_quotes_the_formulas():
    assert inspect.getsource(estimate) in PAGE


@pytest.mark.parametrize("row", rows(), ids=lambda row: " ".join(list(row.values())[:5]))
def test_row_is_within_a_quarter_of_the_formulas(row):
    workload = (number(row[name]) for name in ("Nodes", "Messages/s", "Size", "Publishers"))
    estimates = estimate(*workload, turbo=row["Engine"] == "turbo")
    for name, value in zip(("Cores", "Memory", "Received", "Sent"), estimates, strict=True):
        if row[name].startswith("<"):
            assert value < number(row[name]), name
        elif row[name] != "-":  # The simulator has no CPU or memory figures.
            assert value == pytest.approx(number(row[name]), rel=0.25), name
