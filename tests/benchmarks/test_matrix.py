"""Short runs of benchmarks/matrix, without the brokers of its baselines."""

import json
import os
import subprocess
import sys

import pytest

from benchmarks.compare.run import ROOT
from benchmarks.matrix import report
from benchmarks.matrix.__main__ import with_baselines
from benchmarks.matrix.rows import ROWS

pytestmark = pytest.mark.linux

WITH_A_BROKEN_ROW = """
import os
from benchmarks.matrix.__main__ import ROWS, clean_exit, main
from benchmarks.matrix.run import Row

async def crash(run):
    os._exit(41)

ROWS["pub/node"] = Row((crash,))
with clean_exit():
    main()
"""


@pytest.fixture
def matrix(tmp_path, tmp_path_factory):
    """Run some rows briefly, and return the process and its results."""

    def run(*rows, program=("-m", "benchmarks.matrix")):
        scratch = tmp_path_factory.mktemp("run")  # short enough for a Unix socket
        output = tmp_path / "results.json"
        options = ["--no-baselines", "--seconds", "0.01", "--json", output]
        process = subprocess.run(
            [sys.executable, *program, *rows, *options],
            cwd=ROOT,
            env=os.environ | {"TMPDIR": str(scratch)},
            capture_output=True,
            text=True,
            check=False,
        )
        assert output.exists(), process.stderr
        assert list(scratch.iterdir()) == []
        return process, json.loads(output.read_text())

    return run


@pytest.mark.slow
def test_rows_report_the_figures_of_their_phases(matrix):
    process, results = matrix("pub/node", "rpc/client", "scale/put-many-1k")
    assert process.returncode == 0, process.stdout + process.stderr
    assert {name: set(figures) for name, figures in results.items()} == {
        "pub/node": {"p50", "p99", "cpu", "bulk_cpu", "bulk_rate"},
        "rpc/client": {"p50", "p99", "cpu"},
        "scale/put-many-1k": {"p50", "p99", "cpu"},
    }


@pytest.mark.soak
def test_failed_row_names_its_process_and_later_rows_still_run(matrix):
    process, results = matrix("pub/node", "map/get", program=("-c", WITH_A_BROKEN_ROW))
    assert process.returncode == 1
    assert results["pub/node"] == {"error": "error: crash (process 0) exited with status 41"}
    assert "cpu" in results["map/get"]


def test_every_baseline_is_a_row_that_runs_first():
    order = with_baselines(list(ROWS))
    assert sorted(order) == sorted(ROWS)
    for name, row in ROWS.items():
        assert not row.baseline or order.index(row.baseline) < order.index(name)


def test_line_shows_medians_and_their_ratios_to_the_baseline():
    rounds = [{"p50": 0.002, "p99": 1.5, "cpu": cpu} for cpu in (9e-6, 1e-6, 3e-6)]
    results = {"a": report.median(rounds), "b": {"p50": 0.004, "p99": 1.0, "cpu": 2e-6}}
    assert " ".join(report.line("a", "b", results).split()) == "a 2 ms 0.50x 1.5 s 3 µs 1.50x b"


def test_one_failed_round_fails_the_row():
    assert report.median([{"cpu": 1.0}, {"error": "timed out"}]) == {"error": "timed out"}
