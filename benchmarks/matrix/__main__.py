"""Times each feature through each interface, next to a baseline from the same run.

    python -m benchmarks.matrix --list
    python -m benchmarks.matrix 'rpc/*' map/put        rows by name or pattern, and their baselines
    python -m benchmarks.matrix --repeats 3 --json figures.json     all rows, seven minutes a round
    python -m benchmarks.matrix pub/node --no-baselines --profile profiles

Every role is a process, and all traffic uses mutual TLS on 127.0.0.1, except between the servers of
a NATS cluster. A row has up to two phases, of `--seconds` each:

    one at a time   An operation ends once its call has returned and its message has arrived. The
                    columns are the median and p99 of that time, and CPU time per operation.
    bulk            Operations start as fast as the interface allows, in a loop or several at once.
                    The columns are CPU time per operation, and operations per second.

CPU time covers every process, including brokers, and changes less on a busy machine than the other
columns. Compare the ratios (row / baseline, lower is better). With `--repeats`, rows and baselines
take turns, and each figure is a median.

nats-server does not wait for fsync, so only the rows named "fsync" and the maps on disk do. Those
are compared with Redis and `appendfsync always`. Rows use the turbo engine, if it is installed,
unless their name says "aioquic".

The clients of NATS and Redis are installed under build/compared. Their rows also need the servers
(Debian: apt install nats-server redis-server).
"""

import argparse
import fnmatch
import json
import os
import sys
from pathlib import Path

from benchmarks.cleanup import clean_exit
from benchmarks.compare.report import positive
from benchmarks.matrix import report
from benchmarks.matrix.launch import run_row
from benchmarks.matrix.rows import ROWS


def with_baselines(names: list[str]) -> list[str]:
    """Return the rows to run, each after its baseline."""
    ordered: dict[str, None] = {}
    for name in names:
        if baseline := ROWS[name].baseline:
            ordered[baseline] = None
        ordered[name] = None
    return list(ordered)


def run_rounds(names: list[str], options: argparse.Namespace) -> dict[str, report.Result]:
    """Run the rows in turns, and print each one during the last round."""
    rounds: dict[str, list[report.Result]] = {name: [] for name in names}
    results: dict[str, report.Result] = {}
    print(report.HEADER, flush=True)
    for number in range(1, options.repeats + 1):
        for name in names:
            rounds[name].append(run_row(name, ROWS[name], options.seconds, options.profile))
            if number == options.repeats:
                results[name] = report.median(rounds[name])
                print(report.line(name, ROWS[name].baseline, results), flush=True)
    return results


def main() -> None:
    parser = argparse.ArgumentParser(
        prog="benchmarks.matrix",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    add = parser.add_argument
    add("rows", nargs="*", default=["*"], help="names or patterns (default: all)")
    add("--list", action="store_true", help="list the rows and their baselines")
    add("--seconds", type=float, default=1.0, help="length of each phase (default: 1)")
    add("--repeats", type=positive, default=1, help="number of rounds (default: 1)")
    add("--no-baselines", action="store_true", help="run only the named rows")
    add("--json", type=Path, metavar="FILE", help="also save the results, in seconds")
    add("--profile", type=Path, metavar="DIR", help="save each process's cProfile data")
    options = parser.parse_args()
    chosen: set[str] = set()
    for pattern in options.rows:
        matches = fnmatch.filter(ROWS, pattern)
        if not matches:
            parser.error(f"no row matches {pattern!r}; see --list")
        chosen.update(matches)
    names = [name for name in ROWS if name in chosen]
    if options.list:
        for name in names:
            print(f"{name:{report.NAME_WIDTH}}{ROWS[name].baseline}".rstrip())
        return
    if options.profile:
        options.profile.mkdir(parents=True, exist_ok=True)
    results = run_rounds(names if options.no_baselines else with_baselines(names), options)
    print(f"load average: {os.getloadavg()[0]:.1f}")
    if options.json:
        options.json.write_text(json.dumps(results, indent=1))
    sys.exit(any("error" in each for each in results.values()))


if __name__ == "__main__":
    with clean_exit():
        main()
