"""Counts the wakeups in an idle cluster, in virtual time (benchmarks/turns.py)."""

import json
import subprocess
import sys

import pytest

NODES, SECONDS = 8, 30


@pytest.mark.slow
def test_idle_node_wakes_only_for_due_work():
    command = ["-m", "benchmarks.turns", "--json", "--nodes", str(NODES), "--idle", str(SECONDS)]
    command += ["--count", "20"]
    done = subprocess.run([sys.executable, *command], stdout=subprocess.PIPE, text=True, check=True)
    per_second = json.loads(done.stdout)["reader"]
    # Each of seven links is probed about once a second from one end, plus push-pull syncs.
    assert 3 < per_second["turns"] < 12.5
    assert per_second["spurious timers"] < 1.0
    # Acknowledgments ride on other packets, so they need no timer.
    assert per_second.get("turn, timer: ACK", 0.0) < 0.2
    # A ping needs no reply other than its QUIC acknowledgment.
    assert per_second["datagrams"] < 8.0
