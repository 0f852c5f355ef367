"""The features and policies that `scripts/soak system` selects for a seed."""

import attrs
import pytest

from tests.soak.system.__main__ import DEFAULT_SEEDS, main
from tests.soak.system.history import History
from tests.soak.system.plan import (
    DURABLE_FEATURES,
    FAULTS,
    FEATURES,
    JOB_FEATURES,
    REPLICA_FEATURES,
    make_plan,
)
from tests.soak.system.policies import Policies
from tests.soak.test_system import OVERLOAD

pytestmark = pytest.mark.soak


def test_graceful_plans_have_every_routine_feature_and_no_fault():
    plans = [make_plan(seed, is_graceful=True) for seed in range(100)]
    assert {name for plan in plans for name in plan.features} == FEATURES.keys() - set(FAULTS)


def test_most_seeds_have_a_default_group_and_some_have_each_other_kind():
    plans = [make_plan(seed) for seed in range(40)]
    assert sum(plan.has_default_group for plan in plans) > len(plans) / 2
    assert any("explicit" in plan for plan in plans)
    assert any("keeper" in plan for plan in plans)
    assert any("groups" in plan and "durable" not in plan for plan in plans)


def test_graceful_plan_with_restarts_never_stops_all_replicas():
    plans = [make_plan(seed, ["durable", "restarts"], is_graceful=True) for seed in range(20)]
    assert not any("all_stop" in plan for plan in plans)


@pytest.mark.parametrize(
    "arguments", [["--with", "crashes"], ["poison"], ["--with", "all_stop", "--with", "drain"]]
)
def test_graceful_cannot_be_combined_with_faults(arguments, capsys):
    with pytest.raises(SystemExit):
        main(["--graceful", *arguments])
    assert "error: --graceful" in capsys.readouterr().err


def test_default_seeds_select_every_feature_but_those_of_copies_several_times():
    plans = [make_plan(seed) for seed in range(DEFAULT_SEEDS)]
    rare = [name for name in FEATURES if sum(name in plan for plan in plans) < 4]
    assert rare == ["copies", "hung_disk"]


def test_seed_with_copies_hangs_a_disk_and_restarts_the_cluster():
    plans = [make_plan(seed, ["copies"], ["sites", "many_nodes"]) for seed in range(20)]
    assert all("hung_disk" in plan and "full_restart" in plan for plan in plans)


def test_features_can_be_forced_and_left_out():
    plans = [make_plan(seed, ["acks"], ["groups"]) for seed in range(20)]
    assert all("acks" in plan and "stores" in plan and "groups" not in plan for plan in plans)


def test_overload_leaves_the_rest_of_a_plan_as_it_is():
    for seed in range(DEFAULT_SEEDS):
        plan = make_plan(seed)
        rest = attrs.evolve(plan, features=plan.features.difference(OVERLOAD))
        assert rest == make_plan(seed, without=OVERLOAD)


def test_speeds_and_max_retrying_leave_the_rest_of_a_plan_as_it_is():
    for seed in range(DEFAULT_SEEDS):
        plan = make_plan(seed)
        rest = attrs.evolve(plan, features=plan.features - REPLICA_FEATURES.keys())
        assert rest == make_plan(seed, without=REPLICA_FEATURES)


def test_delays_and_failing_jobs_leave_the_rest_of_a_plan_as_it_is():
    for seed in range(DEFAULT_SEEDS):
        plan = make_plan(seed)
        rest = attrs.evolve(plan, features=plan.features - JOB_FEATURES.keys())
        assert rest == make_plan(seed, without=JOB_FEATURES)


def test_slow_readers_are_in_most_plans_and_leave_the_rest_as_it_is():
    plans = [make_plan(seed) for seed in range(DEFAULT_SEEDS)]
    assert sum("slow_readers" in plan for plan in plans) > DEFAULT_SEEDS / 2
    for plan in plans:
        rest = attrs.evolve(plan, features=plan.features - {"slow_readers"})
        assert rest == make_plan(plan.seed, without=["slow_readers"])


def test_durability_leaves_the_rest_of_a_plan_as_it_is():
    for seed in range(DEFAULT_SEEDS):
        plan = make_plan(seed)
        rest = attrs.evolve(plan, features=plan.features - {*DURABLE_FEATURES, "retry_for"})
        plain = make_plan(seed, without=["durable"])
        assert attrs.evolve(rest, backlog_age_s=plain.backlog_age_s) == plain


def test_own_policies_differ_on_every_node(tmp_path):
    policies = Policies(History(make_plan(0, ["own_policies"])), tmp_path)
    names = ["hub", "witness", "spy", "api-1", "api-2", "reader-1", "worker#1", "worker#2"]
    rules = {policies.file_for(name).read_text().partition("[[allow]]")[2] for name in names}
    assert len(rules) == len(names)
