"""CPU cost and latency of a broadcast in plumtree-quic and in other systems, side by side.

    python -m benchmarks.compare                       all systems, about ten minutes
    python -m benchmarks.compare --systems plumtree-turbo,zenoh --cases 100B,1KiB,100/s
    python -m benchmarks.compare --readers 1           latency without competition for cores
    python -m benchmarks.compare --baseline ../old     also an older checkout
    python -m benchmarks.compare --json figures.json --plot figures.png

One Python process publishes and seven subscribe, all on this machine, with encryption and mutual
authentication on every connection. All systems stay up and take short turns. CPU is per delivery,
latency is from the time when a message was due to its last subscriber, and figures are medians of
the turns. Compare ratios: they depend far less on the machine than absolute numbers.

Each system's Python client is installed into its own environment under build/compared. NATS and
Redis also need their servers (Debian: apt install nats-server redis-server), whose CPU is included.
"""

import argparse
import asyncio
from functools import partial

from benchmarks.cleanup import clean_exit
from benchmarks.compare import report
from benchmarks.compare.run import Case, System, broadcast, start_broadcasting, take_turns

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
    "plumtree-batch": System(
        "plumtree-quic, packets of 1,452 B, engine qh3, broadcast_many and batches()",
        "plumtree",
        options={"engine": "qh3", "between_machines": True, "batch": True},
    ),
    "plumtree-linger": System(
        "plumtree-quic, packets of 1,452 B, engine qh3, linger=0.005",
        "plumtree",
        options={"engine": "qh3", "between_machines": True, "linger": 0.005},
    ),
    "zenoh": System("Zenoh, QUIC and mutual TLS", "zenoh", "eclipse-zenoh==1.10.2"),
    "nats": System("NATS, mutual TLS", "nats", "nats-py==2.17.0"),
    "redis": System("Redis pub/sub, mutual TLS", "redis", "redis==8.2.1 hiredis==3.5.0"),
    "zeromq": System("ZeroMQ, CURVE", "zeromq", "pyzmq==27.3.0"),
}
CASES = {
    "1KiB": Case(1_024, 10_000),
    "100B": Case(100, 40_000),
    "1000/s": Case(256, 1_000, 1_000.0),
    "100/s": Case(256, 200, 100.0),
    "10/s": Case(256, 20, 10.0),
}


def plot(cases: dict[str, dict[str, dict]], systems: dict[str, System], path: str) -> None:
    from matplotlib import pyplot

    figure, axes = pyplot.subplots(1, 2, figsize=(14, 5), layout="constrained")
    for axis, field, label in (
        (axes[0], "cpu_us", "CPU per delivery, all processes (µs)"),
        (axes[1], "p50_us", "latency to the last subscriber, median (µs)"),
    ):
        width = 0.8 / len(systems)
        for number, (name, system) in enumerate(systems.items()):
            at = [index + number * width for index in range(len(cases))]
            values = [each[name][field] if name in each else 0 for each in cases.values()]
            axis.bar(at, values, width, label=system.title)
        middle = [index + 0.4 - width / 2 for index in range(len(cases))]
        axis.set_xticks(middle, [each.replace(", ", "\n") for each in cases])
        axis.set_yscale("log")
        axis.yaxis.set_major_formatter("{x:,g}")
        axis.set_title(label)
    names = axes[0].get_legend_handles_labels()
    figure.legend(*names, loc="outside lower center", ncols=3)
    pyplot.savefig(path, dpi=120)


async def compare(options: argparse.Namespace) -> None:
    systems = report.select(SYSTEMS, options)
    output = report.Report(options)
    async with start_broadcasting(systems, options.readers) as clusters:
        for case in map(CASES.get, options.cases):
            # At a fixed rate, messages are due one at a time, so there is nothing to batch.
            running = {
                name: cluster
                for name, cluster in clusters.items()
                if case.rate is None or not systems[name].options.get("batch")
            }
            turns = await take_turns(running, partial(broadcast, case), options.repeats)
            output.add(str(case), turns)
    if options.plot:
        plot(output.cases, systems, options.plot)


def main() -> None:
    parser = argparse.ArgumentParser(
        prog="benchmarks.compare",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    report.add_choices(parser, "--systems", SYSTEMS)
    report.add_choices(parser, "--cases", CASES)
    report.add_options(parser, against="zenoh", repeats=11)
    parser.add_argument("--readers", type=report.positive, default=7)
    parser.add_argument("--plot", metavar="FILE")
    asyncio.run(compare(parser.parse_args()))


if __name__ == "__main__":
    with clean_exit():
        main()
