"""Throughput and CPU cost of a queue group in plumtree-quic and in NATS, side by side.

    python -m benchmarks.groups                        about a minute
    python -m benchmarks.groups --replicas 3 --concurrency 10 --messages 3000

One process publishes messages of 100 B at full speed, and each replica's function waits 10 ms. CPU
is per message, over all processes, including the NATS server. NATS keeps no copy of a message that
it has sent to a replica, so it loses that replica's backlog in a crash.
"""

import argparse
import asyncio
import time
from functools import partial

import attrs

from benchmarks.compare import report
from benchmarks.compare.__main__ import SYSTEMS
from benchmarks.compare.run import (
    DELIVERY_TIMEOUT_S,
    Cluster,
    Result,
    percentiles_us,
    start_all,
    take_turns,
)

WORK_S = 0.01
POLL_INTERVAL_S = 0.2


async def work_off(count: int, cluster: Cluster) -> Result:
    publisher, *replicas = cluster.members
    for each in replicas:
        await each.call("expect", count=count)
    before, deadline, calls = cluster.cpu_s(), time.monotonic() + DELIVERY_TIMEOUT_S, 0
    await publisher.call("publish", size=100, count=count, rate=None)
    while calls < count and time.monotonic() < deadline:
        await asyncio.sleep(POLL_INTERVAL_S)
        counted = [await each.call("arrived", within_s=0) for each in replicas]
        calls = sum(count - each["lost"] + each["twice"] for each in counted)
    spent_s = cluster.cpu_s() - before
    sent, *handled = [await cluster.times(each) for each in cluster.members]
    latencies = [max(at) - sent_at for sent_at, *at in zip(sent, *handled, strict=True) if any(at)]
    return Result(
        1e6 * spent_s / count,
        len(latencies) / (max(map(max, handled)) - sent[0]),
        *percentiles_us(latencies),
        lost=count - len(latencies),
        twice=calls - len(latencies),
    )


async def compare(options: argparse.Namespace) -> None:
    output, work = report.Report(options), {"work_s": WORK_S, "concurrency": options.concurrency}
    systems = {
        name: attrs.evolve(system, options=system.options | work)
        for name, system in report.select(SYSTEMS, options).items()
    }
    for count in options.replicas:
        roles = {"publisher": "publisher"} | {f"replica{n}": "replica" for n in range(count)}
        async with start_all(systems, roles) as clusters:
            turns = await take_turns(clusters, partial(work_off, options.messages), options.repeats)
        output.add(f"replicas: {count}, concurrency: {options.concurrency}", turns)


def main() -> None:
    parser = argparse.ArgumentParser(
        prog="benchmarks.groups",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    known = ("plumtree-1452", "plumtree-turbo", "nats")
    report.add_choices(parser, "--systems", known, "plumtree-turbo,nats")
    report.add_options(parser, against="nats", repeats=3)
    parser.add_argument("--replicas", type=report.positive, nargs="+", default=[1, 3])
    parser.add_argument("--concurrency", type=report.positive, default=1)
    parser.add_argument("--messages", type=report.positive, default=600, help="per turn")
    asyncio.run(compare(parser.parse_args()))


if __name__ == "__main__":
    main()
