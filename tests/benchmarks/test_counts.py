"""What a message costs, counted: a rise above the stored baseline fails (benchmarks/counts.py)."""

import json
import os
import subprocess
import sys
import warnings

import pytest

from benchmarks.counts import BASELINE, WRITE, compare, count_all
from tests.rigs.engines import needs_qh3

# An untouched node, but for a second look at each signature and a second turn after each packet.
WASTEFUL = """
import asyncio, json
from benchmarks.compare.run import Case
from benchmarks.counts import Socket, count
from plumtree_quic.security import cert_cache as keyring

verify, arrive = keyring.verify, Socket._arrive

def arrive_and_wake_again(self, at):
    arrive(self, at)
    asyncio.get_running_loop().call_later(0.0001, len, ())

keyring.verify = lambda *signed: verify(*signed) and verify(*signed)
Socket._arrive = arrive_and_wake_again
print(json.dumps(count("aioquic", [Case(100, 50, 100.0)])))
"""


@pytest.mark.slow
@needs_qh3
# What fell is told in pytest's summary, and fails nothing.
@pytest.mark.filterwarnings("default:a message costs less")
def test_a_message_costs_no_more_than_the_baseline():
    rose, fell = compare(json.loads(BASELINE.read_text()), count_all())
    if fell:
        told = "\n".join(fell)
        warnings.warn(f"a message costs less now; keep that: {WRITE}\n{told}", stacklevel=1)
    assert not rose, "\n".join(
        ["a message costs more now:", *rose, f"if that is meant, write a new baseline: {WRITE}"]
    )


def test_one_more_signature_check_or_turn_for_a_message_is_noticed():
    environment = os.environ | {"PYTHONHASHSEED": "0"}
    command = [sys.executable, "-c", WASTEFUL]
    done = subprocess.run(command, env=environment, stdout=subprocess.PIPE, text=True, check=True)
    rose, _ = compare(json.loads(BASELINE.read_text()), json.loads(done.stdout))
    case = "aioquic, 100 B, 100 a second"
    assert f"{case}, reader: verified from 1 to 2 a message" in rose
    assert any(each.startswith(f"{case}, reader: turns from ") for each in rose)


def test_a_count_that_rose_or_fell_is_named_with_both_values():
    stored = {"a case": {"reader": {"turns": 2.0, "calls": 800.0, "signed": 0.0}}}
    same = {"a case": {"reader": {"turns": 2.1, "calls": 780.0, "signed": 0.001}}}
    moved = {"a case": {"reader": {"turns": 2.3, "calls": 700.0, "signed": 0.01}}}
    assert compare(stored, same) == ([], [])
    assert compare(stored, moved) == (
        [
            "a case, reader: turns from 2 to 2.3 a message",
            "a case, reader: signed from 0 to 0.01 a message",
        ],
        ["a case, reader: calls from 800 to 700 a message"],
    )
