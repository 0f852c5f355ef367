"""Throughput, CPU cost and recovery time of a queue group, in plumtree-quic, NATS and JetStream.

    python -m benchmarks.groups                        about ten minutes
    python -m benchmarks.groups --systems plumtree-turbo,nats
    python -m benchmarks.groups --replicas 3 --concurrency 10 --messages 10000
    python -m benchmarks.groups --replicas 3 --concurrency 10 --messages 2500 --rate 500 --backlog 0

One process publishes messages of 100 B, and each replica's function waits 10 ms. CPU is per
message, over all processes, including the NATS server. Core NATS keeps no copy of a message that it
has sent to a replica, so it loses that replica's backlog in a crash.

With a store and with JetStream, every publish is acknowledged once it is written, and up to 500 are
in flight. By default, neither waits for fsync.

The durable systems then recover a backlog: all replicas stop, the messages are published, and new
replicas start, whose function returns at once. Times count from the launch of their processes.
"""

import argparse
import array
import asyncio
import time
from functools import partial

import attrs

from benchmarks.cleanup import clean_exit
from benchmarks.compare import __main__ as broadcasts
from benchmarks.compare import report
from benchmarks.compare.run import (
    DELIVERY_TIMEOUT_S,
    Case,
    Cluster,
    Process,
    Result,
    System,
    percentiles_us,
    start,
    start_all,
    take_turns,
    utilization,
)

SIZE = 100
WORK_S = 0.01
POLL_INTERVAL_S = 0.2
# CPU time counts for this long after the last call, to include acknowledgments and the keeper's
# saving of its position, which happens once a second.
TAIL_S = 1.5
IN_FLIGHT = 500
# The messages that are handled before an outage, so that the publisher knows the group.
PRELUDE_COUNT = 100
STORE_ROLES = {"publisher": ["publisher"], "all": ["publisher", "replica"]}


def with_options(system: System, **options: object) -> System:
    return attrs.evolve(system, options=system.options | options)


TURBO = broadcasts.SYSTEMS["plumtree-turbo"]
NATS = broadcasts.SYSTEMS["nats"]
STORED = with_options(TURBO, in_flight=IN_FLIGHT)
JETSTREAM = System(
    "NATS JetStream, mutual TLS, work queue on file storage",
    "jetstream",
    NATS.package,
    options={"window": IN_FLIGHT, "durable": True},
)
SYSTEMS = {
    "plumtree-1452": broadcasts.SYSTEMS["plumtree-1452"],
    "plumtree-turbo": TURBO,
    "nats": NATS,
    "plumtree-stored": attrs.evolve(STORED, title=f"{TURBO.title}, SQLite store"),
    "plumtree-durable": attrs.evolve(
        with_options(STORED, durable=True), title=f"{TURBO.title}, SQLite store, durable group"
    ),
    "plumtree-declared": attrs.evolve(
        with_options(STORED, durable=True, declared=True),
        title=f"{TURBO.title}, SQLite store, declared group",
    ),
    "jetstream": attrs.evolve(JETSTREAM, title=f"{JETSTREAM.title}, pull consumer"),
    "jetstream-push": attrs.evolve(
        with_options(JETSTREAM, push=True), title=f"{JETSTREAM.title}, push consumer"
    ),
}
DEFAULT_SYSTEMS = (
    "plumtree-turbo,nats,plumtree-stored,plumtree-durable,plumtree-declared,"
    "jetstream,jetstream-push"
)
RIVALS = dict.fromkeys(
    ("plumtree-durable", "plumtree-declared"), ("plumtree-stored", "jetstream", "jetstream-push")
)


def configure(system: System, options: argparse.Namespace) -> System:
    system = with_options(system, work_s=WORK_S, concurrency=options.concurrency)
    if "in_flight" not in system.options:
        return system
    store_options = {
        "synchronous": options.synchronous,
        # A keeper warns once pending messages have used a third of the store.
        "messages_max": max(100_000, 4 * options.messages, 4 * options.backlog),
    }
    return with_options(system, stores=STORE_ROLES[options.stores], store_options=store_options)


def roles_for(replicas: int) -> dict[str, str]:
    return {"publisher": "publisher"} | {f"replica{n}": "replica" for n in range(replicas)}


async def count_calls(count: int, replicas: list[Process]) -> int:
    counted = [await each.call("arrived", within_s=0) for each in replicas]
    return sum(count - each["lost"] + each["twice"] for each in counted)


async def wait_until_handled(count: int, cluster: Cluster) -> None:
    """Wait until every message is handled, or no call was made for DELIVERY_TIMEOUT_S."""
    replicas = cluster.members[1:]
    calls = 0
    progress_at = time.monotonic()
    while time.monotonic() < progress_at + DELIVERY_TIMEOUT_S:
        await asyncio.sleep(POLL_INTERVAL_S)
        previous = calls
        calls = await count_calls(count, replicas)
        if calls == previous:
            continue
        progress_at = time.monotonic()
        # Duplicates also count as calls, so the total alone does not prove completion.
        if calls >= count:
            handled = [await cluster.times(each) for each in replicas]
            if all(map(any, zip(*handled, strict=True))):
                return


async def measure(
    cluster: Cluster, due: array.array, cpu_before_s: float, rate: float | None = None
) -> Result:
    """Return the result of a turn that has ended. Each message's latency counts from `due`."""
    busy_s = cluster.cpu_s() - cpu_before_s
    await asyncio.sleep(TAIL_S)
    spent_s = cluster.cpu_s() - cpu_before_s
    count = len(due)
    replicas = cluster.members[1:]
    calls = await count_calls(count, replicas)
    handled = [await cluster.times(each) for each in replicas]
    latencies = [max(at) - due_at for due_at, *at in zip(due, *handled, strict=True) if any(at)]
    case = Case(SIZE, count, rate)
    duration_s = case.duration_s(max(map(max, handled)) - due[0])
    return Result(
        1e6 * spent_s / count,
        len(latencies) / duration_s,
        *percentiles_us(latencies),
        lost=count - len(latencies),
        twice=calls - len(latencies),
        utilization=utilization(busy_s, duration_s),
        missed_rate=int(case.is_rate_missed(duration_s)),
    )


async def work_off(count: int, rate: float | None, cluster: Cluster) -> Result:
    publisher, *replicas = cluster.members
    for each in replicas:
        await each.call("expect", count=count)
    await publisher.call("prepare", count=count, size=SIZE)
    cpu_before_s = cluster.cpu_s()
    await publisher.call("publish", rate=rate)
    await wait_until_handled(count, cluster)
    return await measure(cluster, await cluster.times(publisher), cpu_before_s, rate)


async def recover(count: int, replicas: int, system: System) -> Result:
    """Publish while no replica runs, and measure how new replicas work off that backlog."""
    system = with_options(system, work_s=0)
    roles = roles_for(replicas)
    async with start(system, roles) as cluster:
        await work_off(PRELUDE_COUNT, None, cluster)
        publisher, *old = cluster.members
        await asyncio.gather(*(each.stop() for each in old))
        del cluster.members[1:]
        await publisher.call("prepare", count=count, size=SIZE)
        await publisher.call("publish", rate=None)
        await publisher.call("settle", others=0)
        await asyncio.sleep(TAIL_S)

        cpu_before_s = cluster.cpu_s()
        launched_at = time.monotonic()
        for name in list(roles)[1:]:
            options = cluster.options | {"name": name, "instance": "new", "expect": count}
            replica = await Process.start(system, "replica", options, cluster.supervisor)
            cluster.members.append(replica)
        for each in cluster.members[1:]:
            await each.receive()
        await wait_until_handled(count, cluster)
        return await measure(cluster, array.array("d", [launched_at] * count), cpu_before_s)


async def compare(options: argparse.Namespace) -> None:
    output = report.Report(options, RIVALS)
    chosen = report.select(SYSTEMS, options)
    systems = {name: configure(system, options) for name, system in chosen.items()}
    pace = f", {options.rate:,} a second" if options.rate else ""
    for replicas in options.replicas:
        async with start_all(systems, roles_for(replicas)) as clusters:
            run = partial(work_off, options.messages, options.rate)
            turns = await take_turns(clusters, run, options.repeats)
        output.add(f"replicas: {replicas}, concurrency: {options.concurrency}{pace}", turns)

    durable = {name: system for name, system in systems.items() if system.options.get("durable")}
    if durable and options.backlog:
        replicas = max(options.replicas)
        run = partial(recover, options.backlog, replicas)
        title = f"backlog: {options.backlog:,}, replicas: {replicas}"
        output.add(title, await take_turns(durable, run, options.repeats))
        for name, found in output.cases[title].items():
            if not found["lost"]:
                print(f"{name} recovered in {options.backlog / found['per_s']:.1f} s")


def parse_arguments(arguments: list[str] | None = None) -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        prog="benchmarks.groups",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    report.add_choices(parser, "--systems", SYSTEMS, DEFAULT_SYSTEMS)
    report.add_options(parser, against="nats", repeats=3)
    add = parser.add_argument
    add("--replicas", type=report.positive, nargs="+", default=[1, 3])
    add("--concurrency", type=report.positive, default=1)
    add("--messages", type=report.positive, default=600, help="per turn")
    add("--rate", type=report.positive, help="messages per second (default: full speed)")
    add("--backlog", type=int, default=100_000, help="messages to recover, or 0 to skip recovery")
    add("--stores", choices=STORE_ROLES, default="publisher", help="the nodes that have a store")
    add(
        "--synchronous",
        choices=("normal", "full"),
        default="normal",
        help="with full, every SQLite commit waits for fsync; JetStream is not affected",
    )
    options = parser.parse_args(arguments)
    if options.backlog < 0:
        parser.error(f"argument --backlog: {options.backlog} is negative")
    return options


if __name__ == "__main__":
    with clean_exit():
        asyncio.run(compare(parse_arguments()))
