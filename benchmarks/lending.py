"""The reports and function calls of a queue group without keys, against an older checkout.

    python -m benchmarks.lending --baseline ../old            about ten minutes
    python -m benchmarks.lending --baseline ../old "32 x"     the cases with this text

Real nodes run in virtual time, on an in-memory network without QUIC. Jobs arrive at random, and
their durations are exponential, unless they are instant. The counts cover all nodes, from the first
job until the last has arrived, or until a burst has ended. Function calls are counted only in the
small groups, because profiling is slow.
"""

import argparse
import asyncio
import cProfile
import json
import logging
import os
import subprocess
import sys
import time
from pathlib import Path
from random import Random
from typing import NamedTuple
from unittest import mock

from plumtree_quic.queues.replica import group
from plumtree_quic.testing import cluster, run_in_virtual_time

MAX_PROFILED_REPLICAS = 4
SETTLE_S = 5.0


class Case(NamedTuple):
    """`rate` is in jobs per second. Without one, the jobs are published at once."""

    replicas: int
    slots: int
    mean_s: float
    job_count: int
    rate: float | None = None

    def __str__(self) -> str:
        jobs = f"{1000 * self.mean_s:g} ms" if self.mean_s else "instant"
        arrivals = f"{self.rate:.3g}/s" if self.rate else "burst"
        return f"{self.replicas} x {self.slots} slots, {jobs}, {arrivals}"


def at_load(load: float, replicas: int, mean_s: float, job_count: int) -> Case:
    return Case(replicas, 1, mean_s, job_count, rate=load * replicas / mean_s)


CASES = (
    Case(1, 1, 0.0, 3_000),
    Case(3, 1, 0.0, 3_000),
    Case(3, 10, 0.0, 3_000),
    Case(3, 1, 0.002, 3_000),
    Case(3, 1, 0.0, 200, rate=2.0),
    Case(3, 10, 0.01, 2_000, rate=500.0),
    at_load(0.7, 4, 1.0, 400),
    at_load(0.7, 4, 0.1, 400),
    at_load(0.7, 4, 0.02, 1_500),
    at_load(0.9, 32, 0.02, 3_000),
    at_load(0.7, 32, 0.1, 700),
    at_load(0.7, 32, 1.0, 200),
    at_load(0.9, 32, 20.0, 100),
)


async def run(case: Case) -> dict[str, float]:
    """Return the counts per job."""
    rng = Random(str(case))
    durations = [case.mean_s * rng.expovariate(1) for _ in range(case.job_count)]
    finished_count = 0
    report_count = 0
    pack_report = group.pack_report

    def count_report(report: object) -> bytes:
        nonlocal report_count
        report_count += 1
        return pack_report(report)

    async def work(message: object) -> None:
        nonlocal finished_count
        if duration_s := durations[int(message.payload)]:
            await asyncio.sleep(duration_s)
        finished_count += 1

    async with cluster(0) as net:
        publisher = net.node("web")
        await publisher.start()
        workers = [net.node(f"worker#{number}") for number in range(case.replicas)]
        for worker in workers:
            worker.subscriber("jobs", work, group="jobs", concurrency=case.slots, durable=False)
        await asyncio.gather(*(each.start() for each in workers))
        await asyncio.sleep(SETTLE_S)
        profile = cProfile.Profile()
        if case.replicas <= MAX_PROFILED_REPLICAS:
            profile.enable()
        with mock.patch.object(group, "pack_report", count_report):
            due_at = time.monotonic()
            for number in range(case.job_count):
                if case.rate:
                    due_at += rng.expovariate(case.rate)
                    await asyncio.sleep(due_at - time.monotonic())
                await publisher.broadcast(b"%d" % number, "jobs")
            while not case.rate and finished_count < case.job_count:
                await asyncio.sleep(0.01)
        profile.disable()
        stats = [replica.stats() for each in workers for replica in each._runtime.queues]
        for node in (publisher, *workers):
            net.crash(node)
    totals = {
        "lent": sum(getattr(each, "lent", 0) for each in stats),
        "reports": report_count,
        "calls": sum(entry.callcount for entry in profile.getstats()),
    }
    return {name: total / case.job_count for name, total in totals.items()}


def measure(case: Case, checkout: Path) -> dict[str, float]:
    """Run a case in a new process, with the package from `checkout`."""
    environment = {**os.environ, "PYTHONPATH": str(checkout), "PYTHONHASHSEED": "0"}
    # -P keeps this directory, which has modules named like libraries, off the path.
    command = [sys.executable, "-P", __file__, "--child", json.dumps(case)]
    return json.loads(subprocess.check_output(command, env=environment))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("text", nargs="?", default="", help="run only the cases with this text")
    parser.add_argument("--baseline", metavar="DIR", type=Path, help="also run this checkout")
    parser.add_argument("--child", help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.child:
        logging.disable(logging.CRITICAL)
        case = Case(*json.loads(options.child))
        counts = run_in_virtual_time(run(case), seed=1, start_time=1.75e9, timeout=None)
        print(json.dumps(counts))
        return
    if options.baseline and not (options.baseline / "plumtree_quic").is_dir():
        parser.error(f"{options.baseline} is not a checkout of plumtree-quic")
    print(f"{'per job':36} {'lent':>5} {'reports':>9} {'ratio':>6} {'calls':>9} {'ratio':>6}")
    for case in [each for each in CASES if options.text in str(each)]:
        new = measure(case, Path(__file__).parents[1])
        old = measure(case, options.baseline.resolve()) if options.baseline else {}
        line = f"{case!s:36} {new['lent']:5.0%}"
        for name in ("reports", "calls"):
            count = f"{new[name]:.2f}" if new[name] else "-"
            ratio = f"{new[name] / old[name]:.3f}" if old.get(name) else "-"
            line += f" {count:>9} {ratio:>6}"
        print(line, flush=True)


if __name__ == "__main__":
    main()
