"""Idle CPU time with delayed jobs between finished ones, relative to an empty queue.

    python -m benchmarks.sleeping [--jobs 10000] [--seconds 600] [--publishers 1] [--profile FILE]

Three keepers, two workers and a publisher run in one process, with virtual time and an in-memory
network. The process's CPU time is measured while they idle, first with an empty queue, and then
with the sleeping jobs. Each of those follows a job that has finished, so it has a range of its own.
With several publishers, each process enqueues its share and stops, except for the last.
"""

import argparse
import asyncio
import cProfile
import gc
import time

from plumtree_quic import Queue
from plumtree_quic.testing import cluster, run_in_virtual_time

QUEUE = Queue("mail", int, publishers="web", workers="mailer")
DELAY_S = 20 * 3_600
BATCH_JOBS = 100
# Longer than the message cache and the stores retain the finished jobs.
SETTLE_S = 360


async def idle_cores(seconds: float, profile: str | None = None) -> float:
    """Return the CPU time per virtual second."""
    await asyncio.sleep(SETTLE_S)
    gc.collect()
    profiler = cProfile.Profile()
    if profile:
        profiler.enable()
    started_at = time.process_time()
    await asyncio.sleep(seconds)
    cores = (time.process_time() - started_at) / seconds
    if profile:
        profiler.dump_stats(profile)
    return cores


async def measure(options: argparse.Namespace) -> tuple[float, float]:
    """Return the idle cores without and with the sleeping jobs."""

    async def send(_job: int) -> None:
        pass

    async with cluster(0) as net:
        keepers = await net.keepers(QUEUE)
        for name in ("mailer#1", "mailer#2"):
            worker = net.node(name)
            QUEUE.worker(worker, concurrency=20)(send)
            await worker.start()
        web = net.node("web#0")
        await web.start()
        await net.converged()
        await QUEUE.enqueue(web, 0)
        empty = await idle_cores(options.seconds)
        for number in range(options.publishers):
            if number:
                await web.leave()
                await web.shutdown()
                web = net.node(f"web#{number}")
                await web.start()
                await web.ready()
            jobs = range(number, options.jobs, options.publishers)
            for start in range(0, len(jobs), BATCH_JOBS):
                await asyncio.gather(
                    *(
                        QUEUE.enqueue(web, job, delay=delay_s)
                        for job in jobs[start : start + BATCH_JOBS]
                        for delay_s in (0, DELAY_S)
                    )
                )
        sleeping = await idle_cores(options.seconds, options.profile)
        assert len(await keepers[0].pending(QUEUE.name)) == options.jobs
    return empty, sleeping


def main() -> None:
    """Print both figures, and their ratio."""
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--jobs", type=int, default=10_000)
    parser.add_argument("--seconds", type=float, default=600, help="virtual time per measurement")
    parser.add_argument("--publishers", type=int, default=1)
    parser.add_argument("--profile", help="write cProfile data here, which inflates the ratio")
    options = parser.parse_args()
    empty, sleeping = run_in_virtual_time(measure(options), seed=1, timeout=None)
    print(f"empty queue: {empty:.4f} cores")
    print(f"{options.jobs:,} sleeping jobs: {sleeping:.4f} cores, {sleeping / empty:.2f} times")


if __name__ == "__main__":
    main()
