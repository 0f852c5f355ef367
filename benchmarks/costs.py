"""Cost per delivery by size, rate, packet engine and `linger`.

    python -m benchmarks.costs                                   seven minutes
    python -m benchmarks.costs --engines aioquic --repeats 1     one minute

Runs eight local processes, one of which publishes, with Ethernet-sized packets. Each result is the
median of the repeats. Keep the machine otherwise idle.
"""

import argparse
import asyncio
import sys

from benchmarks.compare.__main__ import CASES
from benchmarks.compare.run import Case, Result, System, measure, median

READERS = 7
LINGER_S = 0.02
LINGERING = Case(256, 1_000, 100.0)
ENGINES = ("aioquic", "qh3")


async def cost(engine: str) -> dict[tuple[Case, float], Result]:
    """Measure each row of the table with this engine."""
    found = {}
    for linger, cases in ((0.0, CASES), (LINGER_S, (LINGERING,))):
        options = {"engine": engine, "between_machines": True, "linger": linger}
        results = await measure(System(engine, "plumtree", options=options), READERS, cases)
        found |= {(case, linger): result for case, result in zip(cases, results, strict=True)}
    return found


async def cost_all(engines: list[str], repeats: int) -> dict[str, dict[tuple, Result]]:
    runs: dict[str, list] = {engine: [] for engine in engines}
    for repeat in range(repeats):
        for engine in engines if repeat % 2 == 0 else reversed(engines):
            print(f"{repeat + 1} of {repeats}: {engine}", file=sys.stderr)
            runs[engine].append(await cost(engine))
    return {
        engine: {row: median([each[row] for each in found]) for row in found[0]}
        for engine, found in runs.items()
    }


def cell(case: Case, result: Result) -> str:
    cpu = f"{result.cpu_us:,.0f} µs"
    # At full speed, latency is mostly queueing delay.
    return cpu if case.rate is None else f"{cpu}, {result.last_ms_p50:.1f} ms"


def main() -> None:
    parser = argparse.ArgumentParser(
        prog="benchmarks.costs",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("--engines", default=",".join(ENGINES), help="any of: %(default)s")
    parser.add_argument("--repeats", type=int, default=3)
    options = parser.parse_args()
    engines = options.engines.split(",")
    if unknown := set(engines) - set(ENGINES):
        parser.error(
            f"unknown engine {', '.join(sorted(unknown))}; choose from {', '.join(ENGINES)}"
        )
    found = asyncio.run(cost_all(engines, options.repeats))
    print("| messages | " + " | ".join(f'`engine="{engine}"`' for engine in engines) + " |")
    print("| --- |" + " --- |" * len(engines))
    for case, linger in sorted(found[engines[0]], key=lambda row: CASES.index(row[0])):
        label = f"{case}, `linger={linger:g}`" if linger else str(case)
        cells = (cell(case, found[engine][case, linger]) for engine in engines)
        print(f"| {label} | " + " | ".join(cells) + " |")
    for engine, rows in found.items():
        for (case, _), result in rows.items():
            if result.lost or result.twice:
                sys.exit(f"{engine}, {case}: {result.lost} lost, {result.twice} duplicated")


if __name__ == "__main__":
    main()
