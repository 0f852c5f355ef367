"""Starts the processes of the compared systems, and measures them in turns."""

import array
import asyncio
import contextlib
import json
import os
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from pathlib import Path

import attrs

from benchmarks.compare import keys
from benchmarks.compare.servers import jetstream_cluster, server
from benchmarks.processes import Supervisor, read_line, supervise

HERE = Path(__file__).parent
ROOT = HERE.parents[1]
ENVIRONMENTS = ROOT / "build/compared"
DELIVERY_TIMEOUT_S = 60.0
REPLY_TIMEOUT_S = 180.0
# Lets the previous system finish its acknowledgments before the next turn starts.
PAUSE_S = 0.03
# A turn has missed its rate if it delivers less than this share of it.
MIN_RATE_SHARE = 0.95
# The utilization at which the cores count as saturated, as in `plumtree-quic cluster`.
SATURATED = 0.8


@attrs.frozen
class System:
    """A system under test.

    `package` lists the requirements of its own virtual environment. Without one, it imports
    plumtree_quic from `checkout`.
    """

    title: str
    module: str
    package: str = ""
    options: dict[str, object] = attrs.field(factory=dict)
    checkout: Path = ROOT


@attrs.frozen
class Case:
    """The broadcasts of one turn. `rate` is in messages per second, or None for full speed."""

    size: int
    count: int
    rate: float | None = None

    def __str__(self) -> str:
        speed = "full speed" if self.rate is None else f"{self.rate:,.0f} a second"
        return f"{self.size:,} B, {speed}"

    def duration_s(self, elapsed_s: float) -> float:
        """Return a turn's length, given the time from its start to its last delivery."""
        return elapsed_s if self.rate is None else max(elapsed_s, self.count / self.rate)

    def is_rate_missed(self, duration_s: float) -> bool:
        return self.rate is not None and self.count / duration_s < MIN_RATE_SHARE * self.rate


@attrs.frozen
class Result:
    """One turn, over all processes including any server.

    CPU and rate are per delivery or request. A broadcast's latency is to its last subscriber.
    `utilization` is the share of the available cores that the processes used.
    `publisher_us` is the publisher's part of a broadcast's `cpu_us`.

    If the latency is a job's waiting time, the `completion` fields give its time to completion,
    and `cut_off` counts the jobs that had not started by the turn's cutoff.
    """

    cpu_us: float
    per_s: float
    p50_us: float
    p99_us: float
    lost: int
    twice: int
    utilization: float = 0.0
    missed_rate: int = 0
    publisher_us: float = 0.0
    completion_p50_us: float = 0.0
    completion_p99_us: float = 0.0
    cut_off: int = 0


Turns = dict[str, list[Result]]
"""Each system's results, in the order of the rounds."""


def process_cpu_s(pid: int) -> float:
    # The clock ID that clock_getcpuclockid(3) returns on Linux. /proc has only 10 ms ticks.
    return time.clock_gettime(~pid << 3 | 2)


def utilization(cpu_s: float, duration_s: float) -> float:
    return min(1.0, cpu_s / duration_s / len(os.sched_getaffinity(0)))


def percentiles_us(latencies_s: list[float]) -> tuple[float, float]:
    """Return the median and the 99th percentile."""
    if not latencies_s:
        raise SystemExit("error: every message of a turn was lost")
    ordered = sorted(latencies_s)
    return 1e6 * statistics.median(ordered), 1e6 * ordered[int(0.99 * len(ordered))]


def median(results: list[Result]) -> Result:
    """Return the median of each metric, and the sum of each count."""
    summed = ("lost", "twice", "missed_rate", "cut_off")
    rows = [attrs.asdict(each) for each in results]
    columns = {name: [row[name] for row in rows] for name in rows[0]}
    return Result(
        **{
            name: sum(values) if name in summed else statistics.median(values)
            for name, values in columns.items()
        }
    )


class Process:
    def __init__(
        self, name: str, process: asyncio.subprocess.Process, supervisor: Supervisor
    ) -> None:
        self._name = name
        self._process = process
        self._supervisor = supervisor
        supervisor.watch(name, process)

    @classmethod
    async def start(
        cls, system: System, role: str, options: dict[str, object], supervisor: Supervisor
    ) -> "Process":
        command = (python_of(system), str(HERE / "member.py"), system.module, role)
        options = options | system.options | {"checkout": str(system.checkout)}
        path = {} if system.package else {"PYTHONPATH": str(system.checkout)}
        pipe = asyncio.subprocess.PIPE
        process = await asyncio.create_subprocess_exec(
            *command, json.dumps(options), stdin=pipe, stdout=pipe, env=os.environ | path
        )
        return cls(f"{options['name']} ({system.title})", process, supervisor)

    async def receive(self) -> dict:
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(REPLY_TIMEOUT_S):
                return json.loads(await read_line(self._process))
        raise SystemExit(f"error: {self._name} did not reply within {REPLY_TIMEOUT_S:.0f} s")

    def send(self, command_name: str, **fields: object) -> None:
        self._process.stdin.write(json.dumps({"do": command_name, **fields}).encode() + b"\n")

    async def call(self, command_name: str, **fields: object) -> dict:
        self.send(command_name, **fields)
        return await self.receive()

    async def stop(self) -> None:
        self._supervisor.expect_exit(self._process)
        self._process.stdin.close()
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(10):
                await self._process.wait()
        if self._process.returncode is None:
            await self.kill()

    async def kill(self) -> None:
        self._supervisor.expect_exit(self._process)
        self._process.kill()
        await self._process.wait()

    @property
    def pid(self) -> int:
        return self._process.pid


@attrs.frozen
class Cluster:
    """The running processes of one system.

    `servers` holds the pids of its brokers, and `options` what a further member needs to connect.
    """

    members: list[Process]
    servers: list[int]
    directory: Path
    options: dict[str, object]
    supervisor: Supervisor

    def cpu_s(self) -> float:
        """Return the user and system CPU time of all threads of these processes."""
        return sum(map(process_cpu_s, [*self.servers, *(each.pid for each in self.members)]))

    async def times(self, member: Process, kind: str = "times") -> array.array:
        """Return the times that a member recorded in the last turn, or its jobs' "starts"."""
        path = self.directory / "times"
        await member.call(kind, path=str(path))
        return array.array("d", path.read_bytes())


def python_of(system: System) -> str:
    """Return the interpreter for this system, creating its environment if necessary."""
    if not system.package:
        return sys.executable
    home = ENVIRONMENTS / system.package.replace(" ", "+")
    python = home / "bin/python"
    marker = home / "installed"
    if not marker.exists():
        print(f"installing {system.package}", file=sys.stderr)
        pip = [python, "-m", "pip", "install", "--quiet", "--disable-pip-version-check"]
        subprocess.run([sys.executable, "-m", "venv", "--clear", home], check=True)
        subprocess.run([*pip, *system.package.split()], check=True)
        marker.touch()
    return str(python)


def identity(name: str) -> dict[str, str]:
    """Return a member's options for NAME or NAME#INSTANCE."""
    return dict(zip(("name", "instance"), name.split("#"), strict=False))


@contextlib.asynccontextmanager
async def start(system: System, roles: dict[str, str]) -> AsyncIterator[Cluster]:
    """Run one process for each name in `roles`. The others connect to the first.

    Names of the form NAME#INSTANCE share the certificate of NAME.
    """
    with tempfile.TemporaryDirectory() as scratch:
        directory = Path(scratch)
        make_keys(system, directory, sorted({identity(name)["name"] for name in roles}))
        if count := system.options.get("stream_replicas"):
            brokers = jetstream_cluster(count, system.options["is_synced"], directory)
        else:
            brokers = server(system.module, directory)
        async with brokers as (servers, server_options), supervise() as supervisor:
            for name, process in servers.items():
                supervisor.watch(name, process)
            members: list[Process] = []
            options = server_options | {"certs": scratch}
            for name, role in roles.items():
                member = await Process.start(system, role, options | identity(name), supervisor)
                members.append(member)
                if len(members) == 1:
                    options |= await members[0].receive()
            for each in members[1:]:
                await each.receive()
            for each in members:
                await each.call("settle", others=len(members) - 1)
            pids = [each.pid for each in servers.values()]
            yield Cluster(members, pids, directory, options, supervisor)
            await asyncio.gather(*(each.stop() for each in members))


@contextlib.asynccontextmanager
async def start_all(
    systems: dict[str, System], roles: dict[str, str]
) -> AsyncIterator[dict[str, Cluster]]:
    async with contextlib.AsyncExitStack() as stack:
        yield {
            name: await stack.enter_async_context(start(system, roles))
            for name, system in systems.items()
        }


async def take_turns[T](
    clusters: dict[str, T], run: Callable[[T], Awaitable[Result]], rounds: int
) -> Turns:
    """Run the systems in the order A B C, C B A, and so on, after one round of warm-up.

    A shared machine changes its speed within seconds, so only adjacent turns are comparable.
    """
    turns: Turns = {name: [] for name in clusters}
    for number in range(1 + rounds):
        for name in reversed(clusters) if number % 2 else clusters:
            await asyncio.sleep(PAUSE_S)
            turns[name].append(await run(clusters[name]))
    for results in turns.values():
        # Losses and duplicates count even during the warm-up.
        warm_up, first = results[:2]
        lost = warm_up.lost + first.lost
        twice = warm_up.twice + first.twice
        results[:2] = [attrs.evolve(first, lost=lost, twice=twice)]
    return turns


@contextlib.asynccontextmanager
async def start_broadcasting(
    systems: dict[str, System], readers: int
) -> AsyncIterator[dict[str, Cluster]]:
    """Start a publisher and its subscribers for each system."""
    roles = {"publisher": "publisher"} | {f"reader{number}": "reader" for number in range(readers)}
    async with start_all(systems, roles) as clusters:
        for each in clusters.values():
            # The first messages build the broadcast tree.
            await broadcast(Case(100, 300, 300.0), each)
        yield clusters


def make_keys(system: System, directory: Path, names: list[str]) -> None:
    if system.module == "plumtree":
        from plumtree_quic.security.certs import DevCa

        ca = DevCa.create(directory / "ca")
        for name in names:
            ca.issue(name)
        for each in (directory / "ca").iterdir():
            each.rename(directory / each.name)
    elif system.module == "zeromq":
        make = "import sys, zmq.auth; zmq.auth.create_certificates(*sys.argv[1:])"
        for name in names:
            subprocess.run([python_of(system), "-c", make, directory, name], check=True)
    else:
        keys.issue(directory, [*names, "server"])


async def broadcast(case: Case, cluster: Cluster) -> Result:
    publisher, *readers = cluster.members
    for each in readers:
        await each.call("expect", count=case.count)
    await publisher.call("prepare", count=case.count, size=case.size)
    before = cluster.cpu_s()
    publisher_before = process_cpu_s(publisher.pid)
    await publisher.call("publish", rate=case.rate)
    for each in readers:
        each.send("arrived", within_s=DELIVERY_TIMEOUT_S)
    counted = [await each.receive() for each in readers]
    spent_s = cluster.cpu_s() - before
    publisher_s = process_cpu_s(publisher.pid) - publisher_before
    due, *received = [await cluster.times(each) for each in cluster.members]
    # Latency to the last subscriber is undefined for a message that one of them missed.
    latencies = [max(at) - due_at for due_at, *at in zip(due, *received, strict=True) if all(at)]
    p50_us, p99_us = percentiles_us(latencies)
    lost = sum(each["lost"] for each in counted)
    deliveries = case.count * len(readers) - lost
    duration_s = case.duration_s(max(map(max, received)) - due[0])
    return Result(
        cpu_us=1e6 * spent_s / deliveries,
        per_s=deliveries / duration_s,
        p50_us=p50_us,
        p99_us=p99_us,
        lost=lost,
        twice=sum(each["twice"] for each in counted),
        utilization=utilization(spent_s, duration_s),
        missed_rate=int(case.is_rate_missed(duration_s)),
        publisher_us=1e6 * publisher_s / deliveries,
    )
