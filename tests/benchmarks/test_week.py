"""A short run of benchmarks/week.py, in which a node outlives many short-lived publishers."""

import pytest

from benchmarks.week import simulate


@pytest.mark.slow
def test_short_lived_instances_expire_without_duplicate_deliveries():
    short, long = simulate(0.05, 350), simulate(0.15, 1_050)
    assert short.twice == long.twice == 0
    assert long.delivered > 0.9 * 3 * 1_050
    # The node retains dead members for an hour, and publishers for a few minutes.
    assert long.members_most < 500
    assert long.held_mb < 1.5 * short.held_mb
