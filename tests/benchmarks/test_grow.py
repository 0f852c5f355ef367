"""Small runs of benchmarks/grow, and proof that it notices what it claims to check."""

import re
import subprocess
import sys
from pathlib import Path

import pytest

from benchmarks.grow import process
from benchmarks.grow.cluster import Observer
from benchmarks.grow.phases import find_faults

ROOT = Path(__file__).parents[2]

# Every subscriber ignores one message.
LOSSY_RUN = """
from benchmarks.grow import __main__, process

loop = process.prepare()
process.prepare = lambda: loop
from benchmarks.grow.cluster import Observer

async def receive(self, message):
    self.received[message.payload] += message.payload != b"message 17"

Observer.receive = receive
__main__.main()
"""


def run(*arguments):
    command = [sys.executable, *arguments]
    return subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)


@pytest.mark.soak  # CI runs the same phases with fewer nodes in the next test
@pytest.mark.slow
def test_cluster_beyond_a_full_mesh_survives_the_crash():
    result = run("-m", "benchmarks.grow", "--nodes", "22", "--wave", "8")
    assert result.returncode == 0, result.stdout + result.stderr
    assert "suspected: 2 crashed, 0 survivors" in result.stdout
    assert re.search(r"20 survivors received each of \d+ messages once", result.stdout)


@pytest.mark.slow
def test_lost_message_fails_the_run():
    result = run("-c", LOSSY_RUN, "--nodes", "10")
    assert result.returncode == 1
    assert "received message 17 0 times" in result.stderr


@pytest.mark.slow
@pytest.mark.parametrize(
    ("option", "reason"), [("--max-minutes", "minutes of CPU time"), ("--max-gb", "GB of memory")]
)
def test_exceeding_a_limit_fails_the_run(option, reason):
    result = run("-m", "benchmarks.grow", "--nodes", "10", option, "0.001")
    assert result.returncode == 1
    assert f"exceeded 0.001 {reason}" in result.stderr


@pytest.mark.parametrize(
    ("copies", "failed", "faults"),
    [
        (1, {"c"}, []),
        (0, {"c"}, ["a received m 0 times"]),
        (2, {"c"}, ["a received m 2 times"]),
        (1, set(), ["a missed the crash of c"]),
        (1, {"b", "c"}, ["a declared b dead"]),
    ],
)
def test_each_kind_of_fault_is_found(copies, failed, faults):
    observer = Observer()
    observer.received[b"m"] = copies
    observer.failed = failed
    assert find_faults({"a": observer}, sent={b"m": "b"}, crashed={"c"}) == faults


def test_each_node_has_its_own_caches():
    calls = []

    def verify(certificate):
        calls.append(certificate)

    verify.__module__ = "plumtree_quic.security"
    cached = process.lru_cache_per_node(maxsize=8)(verify)
    for _ in range(2):
        process.use_new_caches()
        cached("chain")
        cached("chain")
    assert calls == ["chain", "chain"]
