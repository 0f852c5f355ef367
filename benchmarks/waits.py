"""The waiting times of a queue group's jobs. `python -m benchmarks.groups --waits` runs this."""

import argparse
import asyncio
import json
import random
import statistics
import time
from collections.abc import Awaitable, Iterator
from typing import NamedTuple

import attrs

from benchmarks.compare import report
from benchmarks.compare.replicas import count_calls, roles_for, wait_until_handled
from benchmarks.compare.run import (
    Cluster,
    Result,
    System,
    Turns,
    percentiles_us,
    start_all,
    take_turns,
    utilization,
)

SIZE = 100
MEAN_DURATION_S = 0.1
LOAD = 0.7
# Each workload's title, and how many times longer a job takes on its first replica.
WORKLOADS = {"uneven jobs": 1, "one slow worker": 10}
WARM_UP_COUNT = 30
# Jobs that start this long after the last one was due return at once. Otherwise, a slow worker
# with an equal share of the jobs would need over a minute per turn for its backlog.
CUTOFF_S = 5.0


class Job(NamedTuple):
    offset_s: float
    duration_s: float


@attrs.frozen
class Workload:
    """`slowness` has each replica's factor for the duration of a job."""

    slowness: tuple[float, ...]
    concurrency: int

    @property
    def rate(self) -> float:
        """The jobs per second that use LOAD of the replicas' total capacity."""
        return LOAD * sum(self.concurrency / (MEAN_DURATION_S * each) for each in self.slowness)

    def make_jobs(self, count: int, seed: int) -> list[Job]:
        """Return jobs with Poisson arrivals and exponential durations.

        A short sample can miss the intended load by far, so its length and mean are fixed. Given
        their number, the arrivals of a Poisson process are uniform over its length.
        """
        rng = random.Random(seed)
        offsets = sorted(rng.uniform(0, count / self.rate) for _ in range(count))
        durations = [rng.expovariate(1) for _ in range(count)]
        scale_s = MEAN_DURATION_S / statistics.mean(durations)
        return [Job(at, scale_s * each) for at, each in zip(offsets, durations, strict=True)]


async def earliest_times(cluster: Cluster, kind: str) -> list[float]:
    """Return each job's earliest time over all replicas, or 0 if none recorded one."""
    recorded = [await cluster.times(each, kind) for each in cluster.members[1:]]
    return [min(filter(None, times), default=0) for times in zip(*recorded, strict=True)]


async def run_jobs(workload: Workload, jobs: list[Job], cluster: Cluster) -> Result:
    publisher, *replicas = cluster.members
    count = len(jobs)
    path = cluster.directory / "jobs.json"
    path.write_text(json.dumps(jobs))
    cutoff_at = time.monotonic() + jobs[-1].offset_s + CUTOFF_S
    for replica, slowness in zip(replicas, workload.slowness, strict=True):
        await replica.call("expect_jobs", count=count, slowness=slowness, cutoff_at=cutoff_at)

    cpu_before_s = cluster.cpu_s()
    started_at = time.monotonic()
    publisher.send("publish_jobs", path=str(path), size=SIZE)
    # A long turn would exceed the timeout for the reply.
    await asyncio.sleep(jobs[-1].offset_s)
    await publisher.receive()
    await wait_until_handled(count, cluster)
    spent_s = cluster.cpu_s() - cpu_before_s
    elapsed_s = time.monotonic() - started_at

    due = await cluster.times(publisher)
    starts = await earliest_times(cluster, "starts")
    ends = await earliest_times(cluster, "times")
    waits = [at - due_at for due_at, at in zip(due, starts, strict=True) if at]
    completions = [at - due_at for due_at, at in zip(due, ends, strict=True) if at]
    p50_us, p99_us = percentiles_us(waits)
    completion_p50_us, completion_p99_us = percentiles_us(completions)
    cut_off = sum(at >= cutoff_at for at in starts)
    return Result(
        cpu_us=1e6 * spent_s / count,
        per_s=(len(completions) - cut_off) / (max(ends) - started_at),
        p50_us=p50_us,
        p99_us=p99_us,
        lost=count - len(completions),
        twice=await count_calls(count, replicas) - len(completions),
        utilization=utilization(spent_s, elapsed_s),
        completion_p50_us=completion_p50_us,
        completion_p99_us=completion_p99_us,
        cut_off=cut_off,
    )


async def measure(
    workload: Workload, clusters: dict[str, Cluster], options: argparse.Namespace
) -> Turns:
    """Give every system the same jobs in a round, and different ones in the next."""
    counts = [min(WARM_UP_COUNT, options.messages)] + [options.messages] * options.repeats
    rounds = [workload.make_jobs(count, options.seed + n) for n, count in enumerate(counts)]

    def turns_of(cluster: Cluster) -> Iterator[Awaitable[Result]]:
        return (run_jobs(workload, jobs, cluster) for jobs in rounds)

    turns = {name: turns_of(cluster) for name, cluster in clusters.items()}
    return await take_turns(turns, next, options.repeats)


async def compare(
    systems: dict[str, System], output: report.Report, options: argparse.Namespace
) -> None:
    for replicas in options.replicas:
        async with start_all(systems, roles_for(replicas)) as clusters:
            for title, slowness in WORKLOADS.items():
                workload = Workload((slowness,) + (1,) * (replicas - 1), options.concurrency)
                turns = await measure(workload, clusters, options)
                setup = f"replicas: {replicas}, concurrency: {options.concurrency}"
                output.add(f"waits with {title}, {setup}, {workload.rate:,.1f} a second", turns)
