"""The sizing benchmark reports the busiest node, and warns of runs that understate its CPU."""

import json
import subprocess
import sys

import pytest

from benchmarks.compare.run import ROOT
from benchmarks.sizing.real_time import problems
from benchmarks.sizing.rows import Load, Usage

pytestmark = pytest.mark.soak


@pytest.mark.parametrize("mode", ["", "--virtual", "--simulate"])
def test_row_has_the_traffic_of_the_busiest_node(mode, tmp_path):
    options = f"--nodes 3 --publishers 1 --rates 20 --size 8000 --duration 0.5 {mode}".split()
    path = tmp_path / "rows.json"
    command = [sys.executable, "-m", "benchmarks.sizing", *options, "--json", path]
    subprocess.run(command, cwd=ROOT, check=True, capture_output=True)
    (row,) = json.loads(path.read_text())
    (usage,) = row["runs"]
    assert usage["links"] == 2
    # The publisher sends 320 KB/s, and the mean of the three nodes would be a third of that.
    assert usage["sent_kb_s"] >= 160
    assert (usage["utilization"] is None) == bool(mode)


@pytest.mark.parametrize(
    ("cores", "utilization", "elapsed_s", "expected"),
    [
        (0.4, 0.6, 10.1, []),
        (0.4, 0.6, 11.0, ["missed its rate"]),
        (0.9, 0.6, 10.1, ["saturated a node's core"]),
        (0.4, 0.9, 10.1, ["saturated the machine's cores"]),
    ],
)
def test_unreliable_run_is_named(cores, utilization, elapsed_s, expected):
    load = Load(
        nodes=3,
        rate=100,
        size=1024,
        publishers=1,
        warm_up=1,
        messages=1000,
        duration_s=10,
        checkout=ROOT,
        config=b"",
    )
    usage = Usage(cores, 70, links=2, received_kb_s=120, sent_kb_s=240, utilization=utilization)
    assert problems(load, usage, elapsed_s) == expected
