"""A short run of benchmarks/lending.py."""

from pathlib import Path

import pytest

from benchmarks.lending import Case, measure

pytestmark = pytest.mark.soak

ROOT = Path(__file__).parents[2]


def test_loans_reports_and_calls_are_counted():
    counts = measure(Case(replicas=2, slots=1, mean_s=0.1, job_count=30, rate=15.0), ROOT)
    assert 0 < counts["lent"] < 1 < counts["reports"] < counts["calls"]
