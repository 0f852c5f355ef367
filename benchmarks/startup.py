"""CPU time of a process that starts and stops an idle node, against importing nats-py.

    python -m benchmarks.startup                       all programs, about a minute
    python -m benchmarks.startup --baseline ../old     also an older checkout
    python -m benchmarks.startup --programs node,libraries

Each run is a fresh interpreter with cached bytecode, and counts from its start to its exit. The
programs take turns, and ratios are taken within each round. The node loads its certificates, runs
its self-tests and binds a socket. nats-py only loads its certificates: it does not connect.

nats-py is installed under build/compared. It imports aiohttp if that is installed too, which
doubles its time, so both environments are measured.
"""

import argparse
import os
import resource
import statistics
import subprocess
from pathlib import Path

import attrs

from benchmarks.cleanup import clean_exit
from benchmarks.compare import report
from benchmarks.compare.__main__ import SYSTEMS
from benchmarks.compare.run import System, python_of
from benchmarks.memory import LIBRARIES
from plumtree_quic.security.certs import DevCa

SCRIPTS = {
    "plumtree": """
import asyncio
from plumtree_quic import Node, PlumtreeConfig, QuicConfig

async def main():
    quic = QuicConfig("a.crt", "a.key", "ca.crt")
    async with Node(quic, PlumtreeConfig.lan(engine={engine!r}), listen="127.0.0.1:0"):
        pass

asyncio.run(main())
""",
    "nats": """
import nats, ssl
ssl.create_default_context(cafile="ca.crt").load_cert_chain("a.crt", "a.key")
""",
    "libraries": f"import {LIBRARIES}",
}
NATS = SYSTEMS["nats"].package
PROGRAMS = {
    "node": System("An idle node", "plumtree", options={"engine": "aioquic"}),
    "turbo": System("An idle node with `turbo`", "plumtree", options={"engine": "qh3"}),
    "libraries": System("Importing our dependencies", "libraries"),
    "nats": System("nats-py", "nats", NATS),
    "nats-aiohttp": System("nats-py with aiohttp", "nats", f"{NATS} aiohttp==3.14.5"),
}


def cpu_ms(program: System, directory: Path) -> float:
    """Run the program once in `directory`, and return its user and system time."""
    command = [python_of(program), "-c", SCRIPTS[program.module].format(**program.options)]
    # A cache of its own works for read-only checkouts too.
    environment = {"PYTHONPYCACHEPREFIX": str(directory / "bytecode"), **os.environ}
    environment.pop("PYTHONDONTWRITEBYTECODE", None)
    environment["PYTHONPATH"] = str(program.checkout)
    before = resource.getrusage(resource.RUSAGE_CHILDREN)
    subprocess.run(command, cwd=directory, env=environment, check=True)
    after = resource.getrusage(resource.RUSAGE_CHILDREN)
    return 1000 * (after.ru_utime + after.ru_stime - before.ru_utime - before.ru_stime)


def measure(programs: dict[str, System], repeats: int, directory: Path) -> dict[str, list[float]]:
    DevCa.create(directory).issue("a")
    for program in programs.values():
        cpu_ms(program, directory)  # compiles the bytecode
    times = {name: [] for name in programs}
    for _ in range(repeats):
        for name, program in programs.items():
            times[name].append(cpu_ms(program, directory))
    return times


def print_table(programs: dict[str, System], times: dict[str, list[float]]) -> None:
    references = [name for name in programs if programs[name].module != "plumtree"]
    rows = [["Program", "CPU, ms", *(f"Ratio to {name}" for name in references)]]
    rows.append(["---"] * len(rows[0]))
    for name, program in programs.items():
        ratios = [report.quartiles(times[name], times[other]) for other in references]
        median = f"{statistics.median(times[name]):.0f}"
        rows.append([program.title, median, *(report.format_ratio(*each) for each in ratios)])
    for row in rows:
        print("|", " | ".join(row), "|")
    print("Figures are medians, with quartiles in parentheses.")


def main() -> None:
    parser = argparse.ArgumentParser(
        prog="benchmarks.startup",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    report.add_choices(parser, "--programs", PROGRAMS)
    parser.add_argument("--baseline", metavar="DIR", type=report.checkout, help="another checkout")
    parser.add_argument("--repeats", type=report.positive, default=21)
    options = parser.parse_args()
    programs = {}
    for name in options.programs:
        program = programs[name] = PROGRAMS[name]
        if options.baseline and program.module == "plumtree":
            programs[name + report.BASE] = attrs.evolve(
                program, title=f"{program.title}, baseline", checkout=options.baseline
            )
    with clean_exit() as directory:
        print_table(programs, measure(programs, options.repeats, directory))


if __name__ == "__main__":
    main()
