"""Latency of a healthy subscriber while an unrelated process fails, in plumtree-quic and NATS.

    python -m benchmarks.isolation                     about eight minutes
    python -m benchmarks.isolation --systems plumtree-turbo --cases crash --baseline ../old

One process publishes, one subscribes, and two bystanders are connected but subscribe to nothing.
In each round, every system starts new processes, warms up, and runs one turn without a fault and
one in which a bystander fails. Latency is from the time when a message was due. CPU is per
delivery, over all processes except one that crashes.
"""

import argparse
import asyncio
from collections.abc import Awaitable, Callable

import attrs

from benchmarks.cleanup import clean_exit
from benchmarks.compare import report
from benchmarks.compare.__main__ import SYSTEMS
from benchmarks.compare.run import Case, Process, Result, System, Turns, broadcast, start

ROLES = {"publisher": "publisher", "reader": "reader", "victim": "bystander", "other": "bystander"}
FAULT_AFTER_S = 1.0
BLOCKED_S = 1.5
UNBLOCKED_S = 0.5


async def crash(victim: Process) -> None:
    await asyncio.sleep(FAULT_AFTER_S)
    await victim.kill()


async def block(victim: Process) -> None:
    await asyncio.sleep(FAULT_AFTER_S)
    for _ in range(3):
        await victim.call("block", duration_s=BLOCKED_S)
        await asyncio.sleep(UNBLOCKED_S)


CASES = {"crash": (Case(1_024, 1_600, 200.0), crash), "block": (Case(8_192, 1_600, 200.0), block)}


async def measure(
    system: System, case: Case, fault: Callable[[Process], Awaitable[None]]
) -> tuple[Result, Result]:
    """Return one turn without the fault, and one with it."""
    async with start(system, ROLES) as cluster:
        publisher, reader, victim, other = cluster.members
        # Like a broker, a bystander uses CPU but has no deliveries to report.
        pids = [*cluster.servers, other.pid, victim.pid]
        measured = attrs.evolve(cluster, members=[publisher, reader], servers=pids)
        await broadcast(attrs.evolve(case, count=case.count // 4), measured)  # warm-up
        healthy = await broadcast(case, measured)
        if fault is crash:
            measured.servers.remove(victim.pid)  # a dead process has no CPU clock
        faulty, _ = await asyncio.gather(broadcast(case, measured), fault(victim))
        return healthy, faulty


async def compare(options: argparse.Namespace) -> None:
    systems = report.select(SYSTEMS, options)
    output = report.Report(options)
    for case, fault in map(CASES.get, options.cases):
        healthy: Turns = {name: [] for name in systems}
        faulty: Turns = {name: [] for name in systems}
        for _ in range(options.repeats):
            for name, system in systems.items():
                before, during = await measure(system, case, fault)
                healthy[name].append(before)
                faulty[name].append(during)
        output.add(f"{case}, no fault", healthy)
        output.add(f"{case}, fault: {fault.__name__}", faulty)


def main() -> None:
    parser = argparse.ArgumentParser(
        prog="benchmarks.isolation",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    report.add_choices(parser, "--systems", ("plumtree-1452", "plumtree-turbo", "nats"))
    report.add_choices(parser, "--cases", CASES)
    report.add_options(parser, against="nats", repeats=3)
    asyncio.run(compare(parser.parse_args()))


if __name__ == "__main__":
    with clean_exit():
        main()
