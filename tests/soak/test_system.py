"""The scenarios and a few seeds of `scripts/soak system`; see tests/soak/system/."""

import asyncio

import attrs
import pytest

from tests.rigs.marks import sweep
from tests.soak.system.__main__ import describe
from tests.soak.system.plan import (
    JOB_FEATURES,
    SLOW_BYSTANDER,
    Plan,
    make_plan,
    with_needs,
)
from tests.soak.system.run import run
from tests.soak.system.scenarios import SCENARIOS

pytestmark = pytest.mark.slow

MAX_EXAMPLES = 3
# These have tests of their own, and would make the other seeds slower.
OVERLOAD = ("slow_member", "bursts")
SEPARATE = (*OVERLOAD, *JOB_FEATURES, "releases")
CLUSTER_RESTARTS = ("everything_restarts", "everything_restarts_with_keepers")


def run_scenario(name, seed=0):
    scenario = SCENARIOS[name]
    return run(scenario.plan(seed), scenario.script)


def sized(name, values, *, ci):
    """Like `sweep`, but CI runs its values at a smaller `size`; see `run_seed`."""
    small = [(value, "small") for value in ci]
    full = [(value, "full") for value in values]
    return pytest.mark.parametrize((name, "size"), sweep([*small, *full], ci=small))


def run_seed(plan, size):
    """A small run has little traffic, and injects each of the plan's kinds of fault only once."""
    return run(attrs.evolve(plan, rate=1.0, steps=0) if size == "small" else plan)


def assert_passed(outcome):
    assert not outcome.violations, describe(outcome, MAX_EXAMPLES)
    assert outcome.counts["handled"] > 0


@pytest.mark.parametrize("seed", sweep(range(3), ci=[0]))
@pytest.mark.parametrize("name", [name for name in SCENARIOS if name not in CLUSTER_RESTARTS])
def test_scenario_keeps_every_invariant(name, seed):
    outcome = run_scenario(name, seed)
    assert_passed(outcome)
    if name in ("crash", "restart"):
        assert outcome.counts["repeated"] <= 5
    elif name == "kept_messages_expire":
        assert outcome.counts["lost"] > 0
    elif name == "publisher_starts_in_outage":
        assert outcome.counts["exits with jobs"] == 1
    elif name == "jobs_outlast_the_cache":
        assert not outcome.counts["lost"]
    elif name == "failed_jobs_in_memory":
        assert outcome.counts["retries of failed jobs"] > 0
    elif name == "outbox_of_failed_jobs":
        assert outcome.counts["refused by a full outbox"] > 0
        assert outcome.counts["retries of failed jobs"] > 0
    elif name == "canceled_jobs":
        assert outcome.counts["canceled jobs"] == 10
        assert outcome.counts["canceled before any call"] > 5
        assert outcome.counts["jobs read"] == 30
    elif name == "fewer_instances":
        assert outcome.counts["adoptions"] == 1
    elif name == "every_disk_is_lost":
        assert outcome.counts["disks lost"] == 3
        assert outcome.counts["jobs to refill"] > 0
        assert outcome.counts["listed as failed"] > 0
    elif name == "one_disk_hangs":
        assert outcome.counts["hung disks"] == 1
        assert not outcome.counts["kept_by NotCovered"]
    elif name == "overdue_jobs":
        assert outcome.counts["delayed"] >= 15
    elif name == "broken_worker":
        assert outcome.counts["retries that moved"] > 0
        assert not outcome.counts["last attempts spared"]
    elif name == "lent_poison":
        assert outcome.counts["poison lent"]
    elif name == "slow_replicas":
        assert outcome.counts["lent"] > 0
        assert outcome.counts["rested"] > 0
    elif name == "slow_readers":
        assert outcome.counts["stops with a backlog"] >= 2
    elif name == "release":
        assert not outcome.counts["lost"]
        assert not outcome.counts["loss reports"]
    elif name == "partition":
        assert outcome.counts["repeated"] < outcome.counts["messages"] / 5


@pytest.mark.parametrize(
    "features",
    sweep(
        ["private latency", "durable loss", "declared", "keeper private", "copies"],
        ci=["keeper private"],
    ),
)
def test_every_kind_of_group_lends_jobs(features):
    scenario = SCENARIOS["slow_replicas"]
    outcome = run(scenario.plan(0, features.split()), scenario.script)
    assert_passed(outcome)
    assert outcome.counts["lent"] > 0


@pytest.mark.parametrize(
    "features",
    sweep(
        ["fifo", "stores", "acks fifo", "private large keys", "stores private large fifo drain"],
        ci=["private large keys"],
    ),
)
def test_every_kind_of_reader_resumes_its_backlog(features):
    scenario = SCENARIOS["slow_readers"]
    outcome = run(scenario.plan(0, features.split()), scenario.script)
    assert_passed(outcome)
    assert outcome.counts["stops with a backlog"] >= 2


@pytest.mark.parametrize("features", sweep(["private", "delays", "copies"], ci=["private"]))
def test_jobs_outlast_a_broken_worker_with_retry_for(features):
    scenario = SCENARIOS["broken_worker"]
    outcome = run(scenario.plan(0, ["retry_for", *features.split()]), scenario.script)
    assert_passed(outcome)
    assert outcome.counts["broken calls"] > 0
    assert outcome.counts["retries that slept"] > outcome.counts["broken calls"]


# With these seeds, both scenarios leave jobs pending.
@pytest.mark.parametrize("seed", sweep([1, 2, 5], ci=[1]))
@pytest.mark.parametrize("name", CLUSTER_RESTARTS)
def test_cluster_restart_repeats_no_finished_job_and_reports_nothing(name, seed):
    outcome = run_scenario(name, seed)
    assert_passed(outcome)
    assert outcome.counts["finished at a cluster restart"]
    assert outcome.counts["pending at a cluster restart"]


# CI's other tests in this file cover every feature of the omitted seeds.
@sized("seed", [8, 39, 3, 6, 7, 11, 13, 15, 19, 29, 40, 134], ci=[19, 40])
def test_seed_keeps_every_invariant(seed, size):
    plan = make_plan(seed, without=["durable", "threads", "names", *SEPARATE])
    assert_passed(run_seed(plan, size))


@pytest.mark.parametrize("seed", sweep([5, 4, 9], ci=[5]))
def test_graceful_seed_reports_no_loss(seed):
    outcome = run(make_plan(seed, without=["threads", *SEPARATE], is_graceful=True))
    assert_passed(outcome)
    assert not outcome.counts["loss reports"]


@pytest.mark.parametrize("fault", ["restarts", "crashes"])
def test_seeds_that_are_given_by_name_keep_every_invariant(fault):
    assert_passed(run(make_plan(8, ["names", fault], without=["durable", "threads", *SEPARATE])))


def test_synchronous_callbacks_keep_every_invariant():
    assert_passed(run(make_plan(8, ["threads"], without=["durable", *SEPARATE])))


def test_saturated_links_keep_every_invariant_among_many_features():
    plan = make_plan(57, without=["durable", "threads", "names", *SEPARATE])
    outcome = run(attrs.evolve(plan, rate=2.0))  # the full rate takes three times as long
    assert_passed(outcome)
    assert outcome.counts["saturations"]


@sized("seed", [2, 39, 12, 40, 74], ci=[39, 12, 40])
def test_durable_seed_keeps_every_invariant(seed, size):
    without = ["threads", "names", "full_restart", *SEPARATE]
    outcome = run_seed(make_plan(seed, ["durable"], without), size)
    assert_passed(outcome)
    assert outcome.counts["blackouts"]


@pytest.mark.parametrize("seed", sweep(range(4), ci=[0]))
def test_seed_with_copies_keeps_every_invariant(seed):
    features = with_needs({"copies", "crashes", "large", "failed_jobs"})
    outcome = run(Plan(seed, features, publishers=1, readers=0, replicas=1, rate=2.0, steps=2))
    assert_passed(outcome)
    assert outcome.counts["kept_by ok"]
    assert outcome.counts["publishers killed"]
    assert outcome.counts["disks lost"] > 3


@pytest.mark.parametrize(
    ("feature", "event"),
    [
        ("pauses", "pauses"),
        ("relapses", "outages in a row"),
        ("bandwidth", "saturations"),
        ("renewal", "renewals"),
    ],
)
def test_core_fault_keeps_every_invariant(feature, event):
    outcome = run(Plan(1, {feature, "fifo", "keys", "rpc"}, replicas=0, steps=2))
    assert_passed(outcome)
    assert outcome.counts[event]


def test_slow_reader_reports_the_lost_end_of_a_burst():
    plan = Plan(11, OVERLOAD, replicas=0)
    assert plan.slow_member == "reader-1"
    outcome = run(plan)
    assert_passed(outcome)
    assert outcome.counts["lost"]


def test_slow_bystander_costs_the_readers_nothing_of_a_burst():
    plan = Plan(34, OVERLOAD, replicas=0)
    assert plan.slow_member == SLOW_BYSTANDER
    outcome = run(plan)
    assert_passed(outcome)
    assert outcome.counts["bursts while joining"]
    assert not outcome.counts["lost"]


def test_paused_process_runs_no_code():
    async def script(system):
        deployment, history = system.deployment, system.history
        reader, publisher = deployment.process("reader-2"), deployment.process("api-1")
        running = await system.workload.publish(publisher)
        while not history.calls_of(reader.name, running):
            await asyncio.sleep(0.001)
        pause = deployment.spawn(deployment.pause(reader, 3.0))
        later = await system.workload.publish(publisher)
        await pause
        assert history.calls_of(reader.name, running)[0].outcome == "running"
        assert history.calls_of("reader-1", later)
        assert later.number not in reader.arrivals

    assert_passed(run(Plan(0, {"pauses"}, replicas=0), script))


def test_durable_reader_keeps_running_although_it_cannot_read_old_messages():
    scenario = attrs.evolve(
        SCENARIOS["down_for_hours"], settings={"publishers": 2, "readers": 1, "replicas": 1}
    )
    # With this seed, the policy of api-2 keeps a topic from reader-1.
    assert_passed(run(scenario.plan(42043, ["acks", "own_policies"]), scenario.script))
