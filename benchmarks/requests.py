"""RPC cost, throughput and latency in plumtree-quic and in NATS, side by side.

    python -m benchmarks.requests                           all cases, about two minutes
    python -m benchmarks.requests --baseline ../old         also an older checkout
    python -m benchmarks.requests --cases serial --handlers return --systems plumtree-turbo,nats
    python -m benchmarks.requests --processes 5 --askers 2 --at-once 20       your own case

    many      7 processes, all of them callers, 100 requests in flight
    one       3 processes, one caller, 100 requests in flight
    serial    3 processes, one caller, one request at a time

Every process serves requests over mutual TLS on 127.0.0.1, with a handler that returns at once and
with one that awaits once. NATS also runs its server, whose CPU is included. Its clients form a
queue group, so a caller also serves some of its own requests.

All systems stay up and take short turns. CPU is per request, and figures are medians of the turns.
The load is a closed loop: each reply triggers the next request, so latency is that at a fixed
concurrency, not at a fixed rate.
"""

import argparse
import asyncio
import itertools
import time

import attrs

from benchmarks.cleanup import clean_exit
from benchmarks.compare import report
from benchmarks.compare.__main__ import SYSTEMS
from benchmarks.compare.member import NUMBER_BYTES
from benchmarks.compare.run import (
    Cluster,
    Result,
    percentiles_us,
    start_all,
    take_turns,
    utilization,
)

HANDLERS = {"return": "handler returns at once", "await": "handler awaits once"}


@attrs.frozen
class Load:
    """The workload of one turn. `count` and `at_once` are totals over all callers."""

    processes: int
    askers: int
    at_once: int
    count: int
    size: int = 100
    handler: str = "return"

    def __str__(self) -> str:
        callers = "one caller" if self.askers == 1 else f"{self.askers} callers"
        workload = f"{self.processes} processes, {callers}, {self.at_once} in flight"
        return f"{workload}, {HANDLERS[self.handler]}"

    async def run(self, cluster: Cluster) -> Result:
        members = cluster.members
        askers = cluster.members[: self.askers]
        for each in members:
            await each.call("expect", count=self.count)
        first = 0
        for number, each in enumerate(askers):
            count = share(self.count, self.askers, number)
            await each.call("prepare", count=count, size=self.size, first=first)
            first += count
        before = cluster.cpu_s()
        started_at = time.monotonic()
        for number, each in enumerate(askers):
            each.send("ask", handler=self.handler, at_once=share(self.at_once, self.askers, number))
        for each in askers:
            await each.receive()
        took_s = time.monotonic() - started_at
        spent_s = cluster.cpu_s() - before
        replied = [latency for each in askers for latency in await cluster.times(each) if latency]
        counted = [await each.call("arrived", within_s=0) for each in members]
        handled = sum(self.count - each["lost"] + each["twice"] for each in counted)
        return Result(
            1e6 * spent_s / self.count,
            len(replied) / took_s,
            *percentiles_us(replied),
            lost=self.count - len(replied),
            twice=max(0, handled - self.count),
            utilization=utilization(spent_s, took_s),
        )


CASES = {
    "many": Load(7, 7, 100, 2_000),
    "one": Load(3, 1, 100, 2_000),
    "serial": Load(3, 1, 1, 300),
}


def share(total: int, parts: int, number: int) -> int:
    """Return the size of part `number` when `total` is split evenly."""
    return total * (number + 1) // parts - total * number // parts


async def compare(loads: list[Load], options: argparse.Namespace) -> None:
    systems = report.select(SYSTEMS, options)
    output = report.Report(options)
    for processes, group in itertools.groupby(loads, lambda load: load.processes):
        roles = {f"worker{number}": "worker" for number in range(processes)}
        async with start_all(systems, roles) as clusters:
            for load in group:
                output.add(str(load), await take_turns(clusters, load.run, options.repeats))


def main() -> None:
    parser = argparse.ArgumentParser(
        prog="benchmarks.requests",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    known = [
        name
        for name, each in SYSTEMS.items()
        if each.module in ("plumtree", "nats") and not each.options.get("batch")
    ]
    report.add_choices(parser, "--systems", known, "plumtree-1452,plumtree-turbo,nats")
    report.add_choices(parser, "--cases", CASES)
    report.add_choices(parser, "--handlers", HANDLERS)
    report.add_options(parser, against="nats", repeats=9)
    parser.add_argument("--requests", type=report.positive, help="requests per turn")
    parser.add_argument("--size", type=int, default=100, help="bytes of request and reply")
    add = parser.add_argument_group("your own case, instead of --cases").add_argument
    add("--processes", type=report.positive, help="default: 7")
    add("--askers", type=report.positive, help="processes that send requests (default: all)")
    add("--at-once", type=report.positive, help="requests in flight (default: 100)")
    options = parser.parse_args()
    if options.size < NUMBER_BYTES:
        parser.error(f"--size must be at least {NUMBER_BYTES}")
    cases = [CASES[name] for name in options.cases]
    if options.processes or options.askers or options.at_once:
        processes = options.processes or 7
        at_once = options.at_once or 100
        askers = options.askers or min(processes, at_once)
        if processes < 2 or askers > min(processes, at_once):
            parser.error("--processes must be at least 2, and --askers at most it and --at-once")
        cases = [Load(processes, askers, at_once, 2_000)]
    loads = [
        attrs.evolve(case, count=options.requests or case.count, size=options.size, handler=handler)
        for case in cases
        for handler in options.handlers
    ]
    asyncio.run(compare(loads, options))


if __name__ == "__main__":
    with clean_exit():
        main()
