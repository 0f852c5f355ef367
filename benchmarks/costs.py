"""Cost per delivery by size, rate, packet engine and `linger`.

    python -m benchmarks.costs                                   four minutes
    python -m benchmarks.costs --engines aioquic --repeats 1     one minute

Runs eight local processes, one of which publishes, with Ethernet-sized packets. Each result is the
median of the repeats. Keep the machine otherwise idle.
"""

import argparse
import asyncio
import sys
from functools import partial

from benchmarks.cleanup import clean_exit
from benchmarks.compare import report
from benchmarks.compare.__main__ import CASES
from benchmarks.compare.run import (
    Case,
    Result,
    System,
    broadcast,
    median,
    start_broadcasting,
    take_turns,
)

READERS = 7
LINGER_S = 0.02
LINGERING = CASES["100/s"]
ENGINES = ("aioquic", "qh3")


async def measure(engines: list[str], repeats: int) -> dict[tuple[Case, float], list[Result]]:
    """Return one result per engine for each case and `linger`."""
    rows = {}
    for linger, cases in ((0.0, CASES.values()), (LINGER_S, [LINGERING])):
        options = {"between_machines": True, "linger": linger}
        systems = {
            each: System(each, "plumtree", options=options | {"engine": each}) for each in engines
        }
        async with start_broadcasting(systems, READERS) as clusters:
            for case in cases:
                turns = await take_turns(clusters, partial(broadcast, case), repeats)
                rows[case, linger] = [median(each) for each in turns.values()]
                for engine, results in turns.items():
                    for caveat in report.caveats(results):
                        print(f"{engine}, {case}, linger={linger:g}: {caveat}")
    return rows


def cell(case: Case, result: Result) -> str:
    cpu = f"{result.cpu_us:,.0f} µs"
    # At full speed, latency is mostly queueing delay.
    return cpu if case.rate is None else f"{cpu}, {result.p50_us / 1e3:.1f} ms"


def main() -> None:
    parser = argparse.ArgumentParser(
        prog="benchmarks.costs",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    report.add_choices(parser, "--engines", ENGINES)
    parser.add_argument("--repeats", type=report.positive, default=9)
    options = parser.parse_args()
    engines = options.engines
    rows = asyncio.run(measure(engines, options.repeats))
    print("| messages | " + " | ".join(f'`engine="{engine}"`' for engine in engines) + " |")
    print("| --- |" + " --- |" * len(engines))
    for (case, linger), results in rows.items():
        label = f"{case}, `linger={linger:g}`" if linger else str(case)
        cells = (cell(case, each) for each in results)
        print(f"| {label} | " + " | ".join(cells) + " |")
    for (case, _), results in rows.items():
        for engine, result in zip(engines, results, strict=True):
            if result.lost or result.twice:
                sys.exit(f"{engine}, {case}: {result.lost} lost, {result.twice} duplicated")


if __name__ == "__main__":
    with clean_exit():
        main()
