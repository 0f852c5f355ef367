"""CPU, memory and traffic of the busiest node, by cluster size and message rate.

    python -m benchmarks.sizing --nodes 3 --rates 500 --publishers 1
    python -m benchmarks.sizing --nodes 10 50 --rates 500 --virtual --repeats 3 --baseline ../old
    python -m benchmarks.sizing --nodes 200 --rates 100 --simulate --publishers 50 --messages 100

Each node is a process, and Ethernet-sized packets go through sockets on 127.0.0.1. Publishers take
turns at even intervals, and every node reads every message. Nodes use the `lan` preset and aioquic,
unless PLUMTREE_ environment variables say otherwise. PLUMTREE_ENGINE=auto selects `turbo`.

Memory includes the message cache at its steady size. If the run is shorter than
`message_cache_ttl`, the rest of the cache is extrapolated. Values in parentheses come from the
formulas in docs/sizing.md. The last column is the share of the machine's cores that the nodes used.

--virtual and --simulate are for clusters that would saturate the machine. They measure traffic, but
not the CPU that a real process needs.
"""

import argparse
import itertools
import json
import os
import pickle
from collections.abc import Callable
from importlib.util import find_spec
from pathlib import Path

import attrs

from benchmarks.cleanup import clean_exit
from benchmarks.compare import report
from benchmarks.compare.run import ROOT
from benchmarks.counts import SETTLING_MESSAGES
from benchmarks.sizing import real_time, virtual
from benchmarks.sizing.formulas import estimate
from benchmarks.sizing.rows import Load, Usage, median

NODES = (3, 5)
RATES = (0.0, 10.0, 100.0)
# Defaults, which the environment overrides.
SETTINGS = {"PLUMTREE_PRESET": "lan", "PLUMTREE_ENGINE": "aioquic"}
# Each publisher's first message builds its tree, and the next ones settle it.
WARM_MESSAGES = 1 + SETTLING_MESSAGES
RUN_MESSAGES = 500
# Each process takes about 70 MB.
MAX_PROCESSES = 64
COLUMNS = ("nodes", "messages a second", "CPU", "memory", "links", "received", "sent", "machine")


def print_ratios(runs: dict[Load, list[Usage]], baseline: Path | None) -> None:
    """Print each row's CPU relative to the smallest cluster, and to the baseline."""
    smallest = min(runs, key=lambda load: load.nodes)
    for load, usages in runs.items():
        for other in (
            attrs.evolve(smallest, rate=load.rate, checkout=load.checkout),
            attrs.evolve(load, checkout=baseline),
        ):
            if other in runs and other != load:
                cores = ([each.cores for each in row] for row in (usages, runs[other]))
                ratio = report.format_ratio(*report.quartiles(*cores))
                print(f"CPU at {load.rate:,.9g}/s, {load.label} / {other.label} nodes: {ratio}")


def _in_range(least: float, most: float, kind: type = int) -> Callable[[str], float]:
    def number(text: str) -> float:
        if not least <= (value := kind(text)) <= most:
            raise argparse.ArgumentTypeError(f"{text} is not between {least:,} and {most:,}")
        return value

    return number


def main() -> None:
    from plumtree_quic import PlumtreeConfig
    from plumtree_quic.errors import ConfigError

    parser = argparse.ArgumentParser(
        prog="benchmarks.sizing",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    add = parser.add_argument
    add("--nodes", type=_in_range(2, 10_000), nargs="+", default=NODES, help="default: %(default)s")
    add(
        "--rates",
        type=_in_range(0, 100_000, float),
        nargs="+",
        default=RATES,
        help="default: %(default)s",
    )
    add(
        "--size",
        type=_in_range(0, 65_536),
        default=1_024,
        help="message size in bytes (default: %(default)s)",
    )
    add("--publishers", type=_in_range(1, 500), help="number of publishing nodes (default: all)")
    add(
        "--warm-up",
        type=report.positive,
        default=WARM_MESSAGES,
        help="messages per publisher before the run, to settle its tree (default: %(default)s)",
    )
    add(
        "--duration",
        type=_in_range(0.1, 3_600, float),
        default=10.0,
        help="seconds per run (default: %(default)s)",
    )
    add(
        "--messages",
        type=report.positive,
        help=f"end a run after this many (default: no limit, or {RUN_MESSAGES} in virtual time)",
    )
    add("--repeats", type=report.positive, default=1, help="report the median of this many runs")
    add("--baseline", metavar="DIR", type=report.checkout, help="also run this checkout")
    add("--virtual", action="store_true", help="run all nodes in one process, in virtual time")
    add("--simulate", action="store_true", help="use the simulator, for large clusters")
    add("--json", metavar="FILE", type=Path, help="write every run")
    options = parser.parse_args()
    is_virtual = options.virtual or options.simulate
    if not is_virtual and max(options.nodes) > MAX_PROCESSES:
        parser.error(f"more than {MAX_PROCESSES} nodes need --virtual or --simulate")
    try:
        config = PlumtreeConfig.from_env(SETTINGS | os.environ)
    except ConfigError as error:
        parser.error(str(error))
    ttl_s = config.message_cache_ttl
    turbo = config.engine != "aioquic" and find_spec("qh3") is not None
    runs: dict[Load, list[Usage]] = {}
    checkouts = [ROOT, options.baseline] if options.baseline else [ROOT]
    for checkout, nodes, rate in itertools.product(checkouts, options.nodes, options.rates):
        load = Load(
            nodes=nodes,
            rate=rate,
            size=options.size,
            publishers=min(options.publishers or nodes, nodes),
            warm_up=options.warm_up,
            messages=options.messages or (RUN_MESSAGES if is_virtual else rate * options.duration),
            duration_s=options.duration,
            checkout=checkout,
            config=pickle.dumps(config),
        )
        runs[load] = []
    for _ in range(options.repeats):
        if is_virtual:
            results = virtual.run_rows(list(runs), options.simulate)
        else:
            results = {load: real_time.measure(load) for load in runs}
        for load, usage in results.items():
            runs[load].append(usage)
    print(f"| {' | '.join(COLUMNS)} |\n|{' --- |' * len(COLUMNS)}")
    for load, usages in runs.items():
        is_current = load.checkout == ROOT
        formulas = (
            estimate(load.nodes, load.rate, load.size, load.publishers, turbo, ttl_s)
            if is_current
            else None
        )
        print(f"| {load.label} | {load.rate:,.9g} | {' | '.join(median(usages).cells(formulas))} |")
    if not options.simulate and (options.repeats > 1 or options.baseline):
        print_ratios(runs, options.baseline)
    if options.json:
        rows = [
            attrs.asdict(load, filter=lambda field, _: field.repr)
            | {"turbo": turbo, "runs": [attrs.asdict(each) for each in usages]}
            for load, usages in runs.items()
        ]
        options.json.write_text(json.dumps(rows, indent=1, default=str) + "\n")


if __name__ == "__main__":
    with clean_exit():
        main()
