"""Throughput, CPU cost and recovery time of a queue group, in plumtree-quic, NATS and JetStream.

    python -m benchmarks.groups                        about ten minutes
    python -m benchmarks.groups --systems plumtree-turbo,nats
    python -m benchmarks.groups --replicas 3 --concurrency 10 --messages 10000
    python -m benchmarks.groups --replicas 3 --concurrency 10 --messages 2500 --rate 500 --backlog 0
    python -m benchmarks.groups --keepers confirm --messages 10000 --concurrency 100 --replicas 0 1
    python -m benchmarks.groups --keepers refill --backlog 99000
    python -m benchmarks.groups --waits --baseline ../old     about six minutes

One process publishes messages of 100 B, and each replica's function waits 10 ms. CPU is per
message, over all processes, including the NATS server. Core NATS keeps no copy of a message that it
has sent to a replica, so it loses that replica's backlog in a crash.

With a store and with JetStream, every publish is acknowledged once it is written, and up to 500 are
in flight. By default, neither waits for fsync.

The durable systems then recover a backlog: all replicas stop, the messages are published, and new
replicas start, whose function returns at once. Times count from the launch of their processes.

With --keepers, three named keepers have the stores, and the publisher has none:

    confirm  Each job waits for `kept_by` with two copies, or for the acknowledgment of a JetStream
             stream with three replicas on three servers, which also takes two. Rate and latency are
             those of the confirmations. CPU includes the workers (--replicas), if there are any.
             `--synchronous full` sets `sync_interval: always`, which needs nats-server 2.10.
    refill   No replica runs. The backlog is published one job at a time, each followed by a message
             on another topic. Then the publisher stops, and one keeper is killed and restarted
             without its store. Once it has refilled, the keepers idle for five minutes.

With --waits, p50 and p99 are waiting times, from when a job was due to the start of its first call.
Four replicas with one slot each get Poisson arrivals at 70% of their total capacity, and durations
are exponential with a mean of 100 ms. In the second workload, one replica is ten times slower. All
systems get the same jobs in a round. JetStream's replicas share one pull consumer, and fetch one
message per free slot. Jobs that have not started 5 s after the last one was due return at once.
They are counted, and a percentile above 5 s is then a lower bound.
"""

import argparse
import array
import asyncio
import contextlib
import time
from collections.abc import AsyncIterator
from functools import partial

import attrs

from benchmarks import waits
from benchmarks.cleanup import clean_exit
from benchmarks.compare import __main__ as broadcasts
from benchmarks.compare import report
from benchmarks.compare.replicas import POLL_INTERVAL_S, count_calls, roles_for, wait_until_handled
from benchmarks.compare.run import (
    DELIVERY_TIMEOUT_S,
    Case,
    Cluster,
    Process,
    Result,
    System,
    identity,
    percentiles_us,
    process_cpu_s,
    start,
    start_all,
    take_turns,
    utilization,
)

SIZE = 100
WORK_S = 0.01
# CPU time counts for this long after the last call, to include acknowledgments and the keeper's
# saving of its position, which happens once a second.
TAIL_S = 1.5
IN_FLIGHT = 500
# The messages that are handled before an outage, so that the publisher knows the group.
PRELUDE_COUNT = 100
STORE_ROLES = {"publisher": ["publisher"], "all": ["publisher", "replica"]}
KEEPER_ROLES = {f"keeper#{number}": "keeper" for number in range(3)}
# Jobs that are published before the benchmark waits for every keeper to have them.
FILL_STEP = 1_000
# Keepers compare their whole records once in this time, and their stores expire the messages.
IDLE_S = 300.0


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
) | {"plumtree-keepers": ("jetstream-r3",)}
KEEPER_SYSTEMS = {
    "plumtree-keepers": attrs.evolve(
        with_options(TURBO, durable=True, copies=2, stores=["keeper"]),
        title=f"{TURBO.title}, three keepers with SQLite stores",
    ),
    "jetstream-r3": attrs.evolve(
        with_options(JETSTREAM, stream_replicas=len(KEEPER_ROLES)),
        title=f"{JETSTREAM.title}, three replicas, pull consumer",
    ),
}
KEEPER_RUNS = {"confirm": list(KEEPER_SYSTEMS), "refill": ["plumtree-keepers"]}
WAITS_DEFAULTS = {
    "systems": ["plumtree-turbo", "jetstream"],
    "against": "jetstream",
    "replicas": [4],
    "messages": 400,
}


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


def configure_keepers(system: System, options: argparse.Namespace) -> System:
    system = with_options(system, work_s=WORK_S, concurrency=options.concurrency)
    if system.module == "jetstream":
        is_synced = options.synchronous == "full"
        return with_options(system, window=options.in_flight, is_synced=is_synced)
    # Without a replica, the jobs of all turns stay pending.
    jobs = (
        options.backlog if options.keepers == "refill" else (1 + options.repeats) * options.messages
    )
    store_options = {"synchronous": options.synchronous, "messages_max": max(100_000, jobs)}
    return with_options(system, store_options=store_options)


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


@contextlib.asynccontextmanager
async def start_replicated(system: System, replicas: int) -> AsyncIterator[Cluster]:
    """Like `start`, with keepers if the system uses them. They count as its servers."""
    roles = roles_for(replicas)
    keeper_roles = KEEPER_ROLES if "copies" in system.options else {}
    async with start(system, roles | keeper_roles) as cluster:
        servers = cluster.servers + [each.pid for each in cluster.members[len(roles) :]]
        yield attrs.evolve(cluster, members=cluster.members[: len(roles)], servers=servers)


async def confirm(case: Case, in_flight: int, cluster: Cluster) -> Result:
    """Measure confirmations. A job counts as lost if there are replicas and none handles it."""
    publisher, *replicas = cluster.members
    for each in replicas:
        await each.call("expect", count=case.count)
    await publisher.call("prepare", count=case.count, size=case.size)
    cpu_before_s = cluster.cpu_s()
    started_at = time.monotonic()
    await publisher.call("confirm", in_flight=in_flight, rate=case.rate)
    duration_s = time.monotonic() - started_at
    busy_s = cluster.cpu_s() - cpu_before_s
    if replicas:
        await wait_until_handled(case.count, cluster)
    await asyncio.sleep(TAIL_S)
    spent_s = cluster.cpu_s() - cpu_before_s
    handled = sum(map(any, zip(*[await cluster.times(each) for each in replicas], strict=True)))
    return Result(
        1e6 * spent_s / case.count,
        case.count / duration_s,
        *percentiles_us(await cluster.times(publisher)),
        lost=case.count - handled if replicas else 0,
        twice=await count_calls(case.count, replicas) - handled,
        utilization=utilization(busy_s, duration_s),
        missed_rate=int(case.is_rate_missed(duration_s)),
    )


async def wait_until_kept(count: int, keeper: Process) -> None:
    """Wait until a keeper has `count` pending jobs. Give up after a minute without progress."""
    most = 0
    progress_at = time.monotonic()
    while (pending := (await keeper.call("pending"))["pending"]) < count:
        if pending > most:
            most = pending
            progress_at = time.monotonic()
        elif time.monotonic() > progress_at + DELIVERY_TIMEOUT_S:
            raise SystemExit(f"error: a keeper has only {pending:,} of {count:,} jobs")
        await asyncio.sleep(POLL_INTERVAL_S)


async def idle_cores(processes: list[Process]) -> float:
    """Return the share of a core that the busiest process uses over IDLE_S."""
    await asyncio.sleep(TAIL_S)
    before = {each.pid: process_cpu_s(each.pid) for each in processes}
    started_at = time.monotonic()
    await asyncio.sleep(IDLE_S)
    spent_s = max(process_cpu_s(pid) - cpu_s for pid, cpu_s in before.items())
    return spent_s / (time.monotonic() - started_at)


async def refill(count: int, system: System) -> None:
    """Print the time to refill an empty keeper with `count` jobs, and the keepers' idle CPU use."""
    # The first process is the seed, so it must be one that stays.
    async with start(system, KEEPER_ROLES | roles_for(0)) as cluster:
        *keepers, publisher = cluster.members
        for first in range(0, count, FILL_STEP):
            step = min(FILL_STEP, count - first)
            await publisher.call("prepare", count=step, size=SIZE, first=first)
            await publisher.call("interleave")
            for each in keepers:
                await wait_until_kept(first + step, each)

        await cluster.members.pop().stop()
        await cluster.members.pop().kill()
        options = cluster.options | identity(list(KEEPER_ROLES)[-1])
        for path in cluster.directory.glob(f"{options['name']}{options['instance']}.db*"):
            path.unlink()
        launched_at = time.monotonic()
        empty = await Process.start(system, "keeper", options, cluster.supervisor)
        cluster.members.append(empty)
        await empty.receive()
        await wait_until_kept(count, empty)
        print(f"an empty keeper refilled {count:,} jobs in {time.monotonic() - launched_at:.1f} s")
        print(f"the busiest idle keeper uses {await idle_cores(cluster.members):.1%} of a core")


async def compare_keepers(options: argparse.Namespace) -> None:
    chosen = report.select(KEEPER_SYSTEMS, options)
    systems = {name: configure_keepers(system, options) for name, system in chosen.items()}
    if options.keepers == "refill":
        for system in systems.values():
            await refill(options.backlog, system)
        return
    output = report.Report(options, RIVALS)
    case = Case(SIZE, options.messages, options.rate)
    for replicas in options.replicas:
        async with contextlib.AsyncExitStack() as stack:
            clusters = {
                name: await stack.enter_async_context(start_replicated(system, replicas))
                for name, system in systems.items()
            }
            run = partial(confirm, case, options.in_flight)
            turns = await take_turns(clusters, run, options.repeats)
        output.add(f"{case}, in flight: {options.in_flight}, replicas: {replicas}", turns)


async def compare_waits(options: argparse.Namespace) -> None:
    chosen = report.select(SYSTEMS, options)
    systems = {
        name: with_options(configure(system, options), no_prefetch=True)
        for name, system in chosen.items()
    }
    await waits.compare(systems, report.Report(options, RIVALS), options)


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
    report.add_choices(parser, "--systems", SYSTEMS | KEEPER_SYSTEMS, DEFAULT_SYSTEMS)
    report.add_options(parser, against="nats", repeats=3)
    add = parser.add_argument
    modes = parser.add_mutually_exclusive_group()
    modes.add_argument("--keepers", choices=KEEPER_RUNS, help="measure named keepers instead")
    modes.add_argument("--waits", action="store_true", help="measure waiting times instead")
    add("--seed", type=int, default=1, help="of the jobs, with --waits (default: %(default)s)")
    add("--in-flight", type=report.positive, default=IN_FLIGHT, help="with --keepers confirm")
    add("--replicas", type=int, nargs="+", default=[1, 3])
    add("--concurrency", type=report.positive, default=1)
    add("--messages", type=report.positive, default=600, help="per turn")
    add("--rate", type=report.positive, help="messages per second (default: full speed)")
    add("--backlog", type=int, default=100_000, help="messages to recover, or 0 to skip recovery")
    add("--stores", choices=STORE_ROLES, default="publisher", help="the nodes that have a store")
    add(
        "--synchronous",
        choices=("normal", "full"),
        default="normal",
        help="with full, SQLite waits for fsync, and so does JetStream with --keepers",
    )
    parser.set_defaults(systems=None)
    if parser.parse_args(arguments).waits:
        parser.set_defaults(**WAITS_DEFAULTS)
    options = parser.parse_args(arguments)
    known = KEEPER_RUNS.get(options.keepers, SYSTEMS)
    if options.systems is None:
        options.systems = list(known) if options.keepers else DEFAULT_SYSTEMS.split(",")
    if not set(options.systems) <= set(known):
        parser.error(f"argument --systems: this measurement supports only {','.join(known)}")
    fewest = 0 if options.keepers else 1
    if min(options.replicas) < fewest:
        parser.error(f"argument --replicas: {min(options.replicas)} is less than {fewest}")
    if options.waits and options.rate:
        parser.error("argument --rate: not allowed with argument --waits")
    if options.backlog < 0:
        parser.error(f"argument --backlog: {options.backlog} is negative")
    return options


if __name__ == "__main__":
    with clean_exit():
        parsed = parse_arguments()
        if parsed.keepers:
            asyncio.run(compare_keepers(parsed))
        elif parsed.waits:
            asyncio.run(compare_waits(parsed))
        else:
            asyncio.run(compare(parsed))
