"""benchmarks.isolation injects its faults into a bystander, and measures only the subscriber."""

import time

import pytest

from benchmarks import isolation
from benchmarks.compare.run import Case, start

pytestmark = pytest.mark.soak

SYSTEM = isolation.SYSTEMS["plumtree"]


@pytest.fixture(autouse=True)
def short_faults(monkeypatch):
    monkeypatch.setattr(isolation, "FAULT_AFTER_S", 0)
    monkeypatch.setattr(isolation, "BLOCKED_S", 0.05)
    monkeypatch.setattr(isolation, "UNBLOCKED_S", 0)


async def test_victim_blocks_and_crashes_without_ending_the_run():
    async with start(SYSTEM, {"victim": "bystander"}) as cluster:
        started_at = time.monotonic()
        await isolation.block(*cluster.members)
        assert time.monotonic() - started_at >= 0.15
        await isolation.crash(*cluster.members)
        with pytest.raises(OSError, match="Invalid argument"):
            cluster.cpu_s()


async def test_subscriber_is_measured_before_and_during_a_crash():
    turns = await isolation.measure(SYSTEM, Case(100, 8, 20.0), isolation.crash)
    assert [(each.lost, each.twice) for each in turns] == [(0, 0), (0, 0)]
