"""The lists of expensive tests that `scripts/test` prints; see tests/rigs/cpu_times.py."""

import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.soak

# Replaces the clock, so that the result does not depend on the machine.
CLOCK = """
import os
from tests.rigs import cpu_times

used = {"user": 0.0, "system": 0.0, "children_user": 0.0, "children_system": 0.0}
cpu_times.times = lambda: os.times_result((*used.values(), 0.0))

def spend(seconds, kind="user"):
    used[kind] += seconds
"""
TESTS = """
import pytest
from clock import spend

@pytest.fixture(scope="module")
def shared():
    spend(10)
    yield
    spend(10)

@pytest.fixture
def own():
    spend(1)
    yield
    spend(2, "system")

@pytest.mark.slow
def test_marked(): spend(5)
def test_with_own_fixture(own): pass
def test_with_child(): spend(0.5, "children_user"); spend(0.25, "children_system")
def test_at_the_limit(): spend(0.2)
def test_with_import(): import heavy
def test_with_shared_fixture(shared): pass
"""
MARKED = ("5.00", "test_marked")
UNMARKED = [("3.00", "test_with_own_fixture"), ("0.75", "test_with_child")]


@pytest.mark.parametrize("workers", [0, 2])
@pytest.mark.parametrize(
    ("option", "expected"),
    [("--unmarked-slow", UNMARKED), ("--most-expensive=2", [MARKED, UNMARKED[0]])],
    ids=["unmarked", "most expensive"],
)
def test_tests_are_listed_by_their_own_cpu_time(tmp_path, option, expected, workers):
    shutil.copy(Path(__file__).parent / "conftest.py", tmp_path)
    (tmp_path / "pytest.ini").write_text("[pytest]\nmarkers = slow\n")
    (tmp_path / "clock.py").write_text(CLOCK)
    (tmp_path / "heavy.py").write_text("import clock\nclock.spend(10)\n")
    (tmp_path / "test_costs.py").write_text(TESTS)
    result = subprocess.run(
        [sys.executable, "-m", "pytest", "-q", f"-n{workers}", option],
        cwd=tmp_path,
        capture_output=True,
        text=True,
        check=False,
    )
    assert result.returncode == 0, result.stdout
    assert re.findall(r"(\S+) s  test_costs\.py::(\w+)", result.stdout) == expected
