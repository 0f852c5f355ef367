"""Operation counts per message must not rise above the baseline (benchmarks/counts.py)."""

import json
import os
import subprocess
import sys
import warnings

import pytest

from benchmarks.counts import BASELINE, WRITE, compare, count_all
from tests.rigs.engines import needs_qh3

# A node that verifies each signature twice and wakes up twice for each packet.
WASTEFUL = """
import asyncio, json
from benchmarks.compare.run import Case
from benchmarks.counts import Socket, count
from plumtree_quic.security import cert_cache

verify, arrive = cert_cache.verify, Socket._arrive

def arrive_and_wake_again(self, at):
    arrive(self, at)
    asyncio.get_running_loop().call_later(0.0001, len, ())

cert_cache.verify = lambda *signed: verify(*signed) and verify(*signed)
Socket._arrive = arrive_and_wake_again
print(json.dumps(count("aioquic", [Case(100, 50, 100.0)])))
"""
# A machine so slow that minutes of real time pass between two readings of the real clock.
SLOW_MACHINE = """
import datetime, itertools, types
from benchmarks import counts
counts.WARM_UP_MESSAGES = 1
install = counts.Clock.install

def install_and_slow_down(clock):
    install(clock)
    from plumtree_quic.net import engine

    minutes = itertools.count(step=2)
    now = lambda zone: datetime.datetime.now(zone) + datetime.timedelta(minutes=next(minutes))
    slow = types.SimpleNamespace(now=now)
    engine.datetime = types.SimpleNamespace(datetime=slow, UTC=datetime.UTC)

counts.Clock.install = install_and_slow_down
counts.count("aioquic", [counts.Case(100, 1)])
"""


@pytest.mark.slow
@needs_qh3
# An improvement appears as a warning in pytest's summary, and does not fail the test.
@pytest.mark.filterwarnings("default:cost per message fell")
def test_cost_per_message_does_not_exceed_the_baseline():
    rose, fell = compare(json.loads(BASELINE.read_text()), count_all())
    if fell:
        details = "\n".join(fell)
        warnings.warn(
            f"cost per message fell; update the baseline: {WRITE}\n{details}", stacklevel=1
        )
    assert not rose, "\n".join(
        ["cost per message rose:", *rose, f"if intended, update the baseline: {WRITE}"]
    )


@pytest.mark.slow
def test_extra_signature_check_or_wakeup_is_detected():
    environment = os.environ | {"PYTHONHASHSEED": "0"}
    command = [sys.executable, "-c", WASTEFUL]
    done = subprocess.run(command, env=environment, stdout=subprocess.PIPE, text=True, check=True)
    rose, _ = compare(json.loads(BASELINE.read_text()), json.loads(done.stdout))
    case = "aioquic, 100 B, 100 a second"
    assert f"{case}, reader: verified from 1 to 2 per message" in rose
    assert any(each.startswith(f"{case}, reader: turns from ") for each in rose)


@pytest.mark.slow
def test_nodes_do_not_see_real_time_pass():
    """They would report a clock jump, and sign and spread new records."""
    command = [sys.executable, "-c", SLOW_MACHINE]
    done = subprocess.run(command, capture_output=True, text=True, check=True)
    assert "clock.jump" not in done.stderr


def test_changed_count_is_reported_with_both_values():
    stored = {"a case": {"reader": {"turns": 2.0, "calls": 800.0, "signed": 0.0}}}
    same = {"a case": {"reader": {"turns": 2.1, "calls": 780.0, "signed": 0.001}}}
    moved = {"a case": {"reader": {"turns": 2.3, "calls": 700.0, "signed": 0.01}}}
    assert compare(stored, same) == ([], [])
    assert compare(stored, moved) == (
        [
            "a case, reader: turns from 2 to 2.3 per message",
            "a case, reader: signed from 0 to 0.01 per message",
        ],
        ["a case, reader: calls from 800 to 700 per message"],
    )
