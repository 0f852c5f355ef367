"""CPU cost and latency of a broadcast in plumtree-quic and in other systems, side by side.

    python -m benchmarks.compare                       all systems, about ten minutes
    python -m benchmarks.compare --systems plumtree,zenoh --repeats 1
    python -m benchmarks.compare --json figures.json --plot figures.png

One Python process publishes and seven subscribe, all on this machine, with encryption and mutual
authentication on every connection. Runs of the systems are interleaved, and each result is the
median of the repeats. Compare ratios: they depend far less on the machine than absolute numbers.

Each system's Python client is installed into its own environment under build/compared. NATS and
Redis also need their servers (Debian: apt install nats-server redis-server), whose CPU is included.
"""

import argparse
import asyncio
import json
import sys
from pathlib import Path

import attrs
from rich import box
from rich.console import Console
from rich.table import Table

from benchmarks.compare.run import Case, Result, System, measure, median

SYSTEMS = {
    "plumtree": System(
        "plumtree-quic, packets of 16,000 B", "plumtree", options={"engine": "aioquic"}
    ),
    "plumtree-1452": System(
        "plumtree-quic, packets of 1,452 B",
        "plumtree",
        options={"engine": "aioquic", "between_machines": True},
    ),
    "plumtree-turbo": System(
        "plumtree-quic, packets of 1,452 B, engine qh3",
        "plumtree",
        options={"engine": "qh3", "between_machines": True},
    ),
    "zenoh": System("Zenoh, QUIC and mutual TLS", "zenoh", "eclipse-zenoh==1.10.2"),
    "nats": System("NATS, mutual TLS", "nats", "nats-py==2.17.0"),
    "redis": System("Redis pub/sub, mutual TLS", "redis", "redis==8.2.1 hiredis==3.5.0"),
    "zeromq": System("ZeroMQ, CURVE", "zeromq", "pyzmq==27.3.0"),
}
CASES = (
    Case(1_024, 20_000),
    Case(100, 50_000),
    Case(256, 4_000, 1_000.0),
    Case(256, 1_000, 100.0),
    Case(256, 100, 10.0),
)


def short(value: float) -> str:
    """Format with at least two significant digits and no needless decimals."""
    return f"{value:,.0f}" if value >= 99.5 else f"{value:,.1f}" if value >= 1 else f"{value:.2f}"


def table(title: str, found: dict[str, list[Result]], show: object) -> Table:
    """Build a table that fits in 80 columns."""
    rendered = Table(title=title, title_justify="left", box=box.SIMPLE_HEAD, padding=(0, 1, 0, 0))
    rendered.add_column("", no_wrap=True)
    for case in CASES:
        speed = "full speed" if case.rate is None else f"{case.rate:,.0f}/s"
        rendered.add_column(f"{case.size:,} B\n{speed}", justify="right")
    for name, results in found.items():
        rendered.add_row(name, *(show(*each) for each in enumerate(results)))
    return rendered


def plot(found: dict[str, list[Result]], path: str) -> None:
    from matplotlib import pyplot

    figure, axes = pyplot.subplots(1, 2, figsize=(14, 5), layout="constrained")
    for axis, field, label in (
        (axes[0], "cpu_us", "CPU per delivery, all processes (µs)"),
        (axes[1], "last_ms_p50", "latency to the last subscriber, median (ms)"),
    ):
        width = 0.8 / len(found)
        for number, (name, results) in enumerate(found.items()):
            at = [index + number * width for index in range(len(CASES))]
            axis.bar(
                at, [getattr(each, field) for each in results], width, label=SYSTEMS[name].title
            )
        middle = [index + 0.4 - width / 2 for index in range(len(CASES))]
        axis.set_xticks(middle, [str(each).replace(", ", "\n") for each in CASES])
        axis.set_yscale("log")
        axis.yaxis.set_major_formatter("{x:,g}")
        axis.set_title(label)
    names = axes[0].get_legend_handles_labels()
    figure.legend(*names, loc="outside lower center", ncols=3)
    pyplot.savefig(path, dpi=120)


async def compare(names: list[str], readers: int, repeats: int) -> dict[str, list[Result]]:
    runs: dict[str, list[list[Result]]] = {name: [] for name in names}
    for repeat in range(repeats):
        for name in names if repeat % 2 == 0 else reversed(names):
            print(f"{repeat + 1} of {repeats}: {SYSTEMS[name].title}", file=sys.stderr)
            runs[name].append(await measure(SYSTEMS[name], readers, CASES))
    return {
        name: [median(list(each)) for each in zip(*results, strict=True)]
        for name, results in runs.items()
    }


def main() -> None:
    parser = argparse.ArgumentParser(
        prog="benchmarks.compare",
        description=__doc__,
        formatter_class=argparse.RawTextHelpFormatter,
    )
    parser.add_argument("--systems", default=",".join(SYSTEMS), help="any of: %(default)s")
    parser.add_argument("--against", default="zenoh", help="baseline system for ratios")
    parser.add_argument("--readers", type=int, default=7)
    parser.add_argument("--repeats", type=int, default=3)
    parser.add_argument("--json", metavar="FILE", type=Path)
    parser.add_argument("--plot", metavar="FILE")
    options = parser.parse_args()
    names = options.systems.split(",")
    if unknown := set(names) - set(SYSTEMS):
        parser.error(
            f"unknown system {', '.join(sorted(unknown))}; choose from {', '.join(SYSTEMS)}"
        )
    found = asyncio.run(compare(names, options.readers, options.repeats))
    console = Console(highlight=False)
    for name in found:
        console.print(f"{name}: {SYSTEMS[name].title}")
    base = found.get(options.against)
    if base is not None:
        title = f"CPU per delivery, relative to {options.against}"
        console.print(
            table(title, found, lambda at, result: f"{result.cpu_us / base[at].cpu_us:.2f}")
        )
    console.print(table("CPU per delivery, µs", found, lambda _, result: short(result.cpu_us)))
    for title, field in (
        ("latency to the last subscriber, median, ms", "last_ms_p50"),
        ("latency to the last subscriber, p99, ms", "last_ms_p99"),
        ("deliveries per second", "deliveries_per_s"),
    ):
        console.print(
            table(title, found, lambda _, result, field=field: short(getattr(result, field)))
        )
    for name, results in found.items():
        for case, result in zip(CASES, results, strict=True):
            if result.lost or result.twice:
                console.print(f"{name}, {case}: {result.lost} lost, {result.twice} duplicated")
    if options.json:
        by_system = {
            name: [attrs.asdict(each) for each in result] for name, result in found.items()
        }
        cases = [attrs.asdict(each) for each in CASES]
        options.json.write_text(json.dumps({"cases": cases, "systems": by_system}, indent=1) + "\n")
    if options.plot:
        plot(found, options.plot)


if __name__ == "__main__":
    main()
