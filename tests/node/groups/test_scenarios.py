"""The promises of queue groups, in seeded runs; see tests/rigs/groups.py."""

import pytest

from tests.rigs.groups import run
from tests.rigs.marks import rest_slow

SEEDS = [0, *(pytest.param(seed, marks=pytest.mark.slow) for seed in (1, 2))]


@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize("scenario", rest_slow(["rolling", "backlog", "churn"]))
def test_joins_and_leaves_handle_each_message_once_and_in_order(scenario, seed):
    outcome = run(scenario, seed)
    assert outcome.pop("sent") > 30
    assert outcome == {"lost": 0, "twice": 0, "reordered": 0, "overlapped": 0}


@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize("scenario", rest_slow(["crash", "restart"]))
def test_crash_loses_nothing_and_repeats_only_the_last_calls(scenario, seed):
    outcome = run(scenario, seed)
    assert (outcome["lost"], outcome["reordered"], outcome["overlapped"]) == (0, 0, 0)
    assert outcome["twice"] <= 5


@pytest.mark.parametrize("seed", SEEDS)
def test_partition_loses_nothing(seed):
    outcome = run("partition", seed)
    assert outcome["lost"] == 0
    assert outcome["twice"] < outcome["sent"] / 5
