"""The workloads and the counting of `benchmarks.groups --waits`."""

import asyncio
import math

import pytest

from benchmarks import groups, waits
from benchmarks.compare import member, report, run

pytestmark = pytest.mark.soak


@pytest.mark.parametrize(
    ("slowness", "concurrency", "capacity"), [((1, 1, 1, 1), 1, 4), ((10, 1, 1, 1), 2, 6.2)]
)
def test_jobs_use_70_percent_of_the_total_capacity(slowness, concurrency, capacity):
    jobs = waits.Workload(slowness, concurrency).make_jobs(1_000, seed=1)
    load = sum(job.duration_s for job in jobs) / jobs[-1].offset_s / capacity
    assert load == pytest.approx(0.7, rel=0.01)
    assert jobs == sorted(jobs)


async def test_systems_get_the_same_jobs_within_a_round(monkeypatch):
    given = {"a": [], "b": []}

    async def run_jobs(_, jobs, rounds):
        rounds.append(jobs)
        return run.Result(1, 1, 1, 1, 0, 0)

    monkeypatch.setattr(waits, "run_jobs", run_jobs)
    monkeypatch.setattr(run, "PAUSE_S", 0)
    options = groups.parse_arguments(["--waits", "--repeats", "2"])
    await waits.measure(waits.Workload((1, 1), 1), given, options)
    assert given["a"] == given["b"]
    _, first, second = given["a"]
    assert first != second


@pytest.mark.parametrize(("cutoff_at", "expected"), [(math.inf, [2.5]), (0, [])])
async def test_job_takes_its_duration_times_the_slowness_until_the_cutoff(
    cutoff_at, expected, monkeypatch
):
    slept = []

    async def sleep(duration_s):
        slept.append(duration_s)

    monkeypatch.setattr(asyncio, "sleep", sleep)
    jobs = member.Jobs(1, slowness=10, cutoff_at=cutoff_at)
    await member.publish_jobs(jobs.run, [waits.Job(0, 0.25)], waits.SIZE)
    assert slept == expected
    assert jobs.starts.left == 0


def test_table_shows_completion_times_and_jobs_that_were_cut_off():
    result = run.Result(
        1, 1, 1, 1, 0, 0, completion_p50_us=11e6, completion_p99_us=22e6, cut_off=600
    )
    table = report.table("a case", report.summarize({"a": [result, result]}, "a"))
    assert "11,000,000       22,000,000" in table
    assert "1,200 jobs had not started" in table


def test_waits_has_its_own_defaults_which_arguments_override():
    options = groups.parse_arguments(["--messages", "7", "--waits"])
    assert (options.replicas, options.against, options.messages) == ([4], "jetstream", 7)


@pytest.mark.parametrize("arguments", [("--rate", "5"), ("--keepers", "confirm")])
def test_waits_rejects_conflicting_options(arguments, capsys):
    with pytest.raises(SystemExit):
        groups.parse_arguments(["--waits", *arguments])
    assert "not allowed with argument --waits" in capsys.readouterr().err


async def test_backlog_is_drained_and_counted_after_the_cutoff(monkeypatch):
    monkeypatch.setattr(waits, "CUTOFF_S", -1)
    options = groups.parse_arguments(["--waits"])
    system = groups.configure(groups.SYSTEMS["plumtree-1452"], options)
    jobs = [waits.Job(offset_s=0, duration_s=3_600)] * 10
    async with run.start(system, groups.roles_for(2)) as cluster:
        result = await waits.run_jobs(waits.Workload((10, 1), 1), jobs, cluster)
    assert (result.lost, result.cut_off) == (0, 10)
