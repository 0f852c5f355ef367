"""The verdicts of benchmarks/outbox.py."""

import pytest

from benchmarks import outbox

pytestmark = pytest.mark.soak


def phases(cpu_us, memory_bytes):
    return {"drain": outbox.Phase(cpu_us, memory_bytes, elapsed_s=1.0, stall_s=0.0)}


def test_only_growth_beyond_twofold_is_a_problem():
    small = phases(100, 300)
    assert outbox.excessive_growth(small, phases(199, 50)) == []
    assert outbox.excessive_growth(small, phases(250, 601)) == [
        "drain needs 2.5 times the CPU per job",
        "drain needs over 2 times the memory per job",
    ]


def test_only_the_replica_that_was_killed_may_be_suspected():
    members = ["spiffe://bench/node/billing#first", "spiffe://bench/node/web"]
    assert outbox.suspected(members) == ["spiffe://bench/node/web was suspected"]
