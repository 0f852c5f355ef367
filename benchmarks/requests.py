"""RPC throughput and latency among seven processes, in plumtree-quic and in NATS.

    python -m benchmarks.requests
    python -m benchmarks.requests --askers 1 --repeats 1 --systems plumtree

Seven processes on 127.0.0.1 serve requests over mutual TLS. All of them send requests, or only the
first `--askers`, and any other process may reply. NATS also runs its server, and its clients form a
queue group. Runs are interleaved, and each result is the median of the repeats.
"""

import argparse
import array
import asyncio
import statistics
import sys
import tempfile
import time
from pathlib import Path

import attrs
from rich import box
from rich.console import Console
from rich.table import Table

from benchmarks.compare.__main__ import SYSTEMS
from benchmarks.compare.run import Process, System, cpu_s, make_keys
from benchmarks.compare.servers import server

WARM_UP = {"count": 700, "at_once": 7, "size": 100}


@attrs.frozen
class Load:
    """A workload. `count` and `at_once` are totals over all callers."""

    count: int
    at_once: int
    size: int
    askers: int


@attrs.frozen
class Result:
    """The results. CPU covers all processes, including any server.

    `lost` counts requests without the correct reply, and `twice` those handled more than once.
    """

    per_s: float
    p50_ms: float
    p99_ms: float
    cpu_us: float
    lost: int
    twice: int


async def measure(system: System, processes: int, load: Load) -> Result:
    names = [f"worker{number}" for number in range(processes)]
    with tempfile.TemporaryDirectory() as scratch:
        directory = Path(scratch)
        make_keys(system, directory, names)
        async with server(system.module, directory) as (servers, server_options):
            members: list[Process] = []
            address = None
            try:
                for name in names:
                    member_options = server_options | {
                        "certs": scratch,
                        "name": name,
                        "address": address,
                    }
                    members.append(await Process.start(system, "worker", member_options))
                    at = await members[-1].receive("address")
                    address = address or at
                for each in members:
                    each.send("settle", others=processes - 1)
                    await each.receive("settled")
                await run_load(members, [], attrs.evolve(load, **WARM_UP), directory)
                pids = [*servers, *(each.pid for each in members)]
                return await run_load(members, pids, load, directory)
            finally:
                await asyncio.gather(*(each.stop() for each in members))


def share(total: int, parts: int, number: int) -> int:
    """Return the size of part `number` when `total` is split evenly."""
    return total * (number + 1) // parts - total * number // parts


async def run_load(members: list[Process], pids: list[int], load: Load, directory: Path) -> Result:
    for each in members:
        each.send("expect", count=load.count)
        await each.receive("expecting")
    askers = members[: load.askers]
    before, started_at, first = sum(map(cpu_s, pids)), time.monotonic(), 0
    for number, each in enumerate(askers):
        count = share(load.count, load.askers, number)
        at_once = share(load.at_once, load.askers, number)
        each.send("ask", first=first, count=count, size=load.size, at_once=at_once)
        first += count
    for each in askers:
        await each.receive("asked")
    took_s, spent_s = time.monotonic() - started_at, sum(map(cpu_s, pids)) - before
    times = array.array("d")
    for each in askers:
        each.send("times", path=str(directory / "times"))
        await each.receive("written")
        times.frombytes((directory / "times").read_bytes())
    handled = 0
    for each in members:
        each.send("arrived", within_s=0)
        counted = await each.receive("counted")
        handled += load.count - counted["lost"] + counted["twice"]
    replied = sorted(filter(None, times))
    return Result(
        per_s=len(replied) / took_s,
        p50_ms=1e3 * statistics.median(replied),
        p99_ms=1e3 * replied[int(0.99 * len(replied))],
        cpu_us=1e6 * spent_s / load.count,
        lost=load.count - len(replied),
        twice=max(0, handled - load.count),
    )


async def compare(names: list[str], processes: int, repeats: int, load: Load) -> Table:
    runs: dict[str, list[Result]] = {name: [] for name in names}
    for repeat in range(repeats):
        for name in names if repeat % 2 == 0 else reversed(names):
            print(f"{repeat + 1} of {repeats}: {SYSTEMS[name].title}", file=sys.stderr)
            runs[name].append(await measure(SYSTEMS[name], processes, load))
    table = Table(box=box.SIMPLE_HEAD, padding=(0, 1, 0, 0))
    table.add_column("", no_wrap=True)
    for title in (
        "requests\nper second",
        "p50\nms",
        "p99\nms",
        "CPU per\nrequest, µs",
        "lost",
        "twice",
    ):
        table.add_column(title, justify="right")
    for name, results in runs.items():
        fields = ("per_s", "p50_ms", "p99_ms", "cpu_us")
        medians = [statistics.median(getattr(each, field) for each in results) for field in fields]
        bad = [sum(getattr(each, field) for each in results) for field in ("lost", "twice")]
        table.add_row(name, *(f"{each:,.0f}" for each in (*medians, *bad)))
    return table


def main() -> None:
    parser = argparse.ArgumentParser(
        prog="benchmarks.requests",
        description=__doc__,
        formatter_class=argparse.RawTextHelpFormatter,
    )
    parser.add_argument("--systems", default="plumtree,nats", help="default: %(default)s")
    parser.add_argument("--processes", type=int, default=7)
    parser.add_argument("--askers", type=int, help="processes that send requests (default: all)")
    parser.add_argument("--requests", type=int, default=10_000)
    parser.add_argument("--at-once", type=int, default=100)
    parser.add_argument("--size", type=int, default=100, help="bytes of request and reply")
    parser.add_argument("--repeats", type=int, default=3)
    options = parser.parse_args()
    names = options.systems.split(",")
    known = [name for name, each in SYSTEMS.items() if each.module in ("plumtree", "nats")]
    if unknown := set(names) - set(known):
        parser.error(f"unknown system {', '.join(sorted(unknown))}; choose from {', '.join(known)}")
    askers = options.askers or options.processes
    if not 1 <= askers <= options.processes or options.processes < 2:
        parser.error("--processes must be at least 2, and --askers from 1 to --processes")
    load = Load(options.requests, options.at_once, options.size, askers)
    Console(highlight=False).print(
        asyncio.run(compare(names, options.processes, options.repeats, load))
    )


if __name__ == "__main__":
    main()
