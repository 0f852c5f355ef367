"""Time and memory per job in a durable group's backlog, by its size, with real processes.

    python -m benchmarks.outbox --jobs 10000 100000    about ten minutes
    python -m benchmarks.outbox --jobs 100000 1000000 --groups declared --patterns mixed

A publisher with an SQLite store goes through these phases:

    keep     it publishes jobs of 100 B, 500 at a time, while no replica runs
    drain    it restarts, and new replicas handle the jobs
    expire   it restarts from a copy of the same store, and the jobs expire (or, if the group is
             declared, it calls forget_group)

The patterns are:

    plain    nothing else is published, and every job succeeds
    single   like plain, but jobs are published one at a time, so each has its own bundle
    mixed    a message on another topic follows each job, every third job fails, and the first one
             runs until all others have finished
    stalled  like mixed, but a replica that finishes nothing runs during keep, and crashes while the
             publisher is down, so that every job is redelivered

CPU is that of the publisher and the replicas. Memory is the growth of the publisher's peak RSS, and
"stall" is the longest pause of its event loop. The exit status is 1 if a running member was
suspected, if a job did not run exactly once, or if the CPU time or memory per job of a phase grows
more than twofold from the smallest backlog to the largest.
"""

import argparse
import asyncio
import json
import logging
import os
import shutil
import sys
import time
from collections.abc import Callable
from pathlib import Path

import attrs

from benchmarks.backlog import Suspicions, make_node
from benchmarks.cleanup import clean_exit
from benchmarks.compare import report
from benchmarks.processes import Supervisor, read_line, supervise
from plumtree_quic import GiveUp, Message, Node, PlumtreeConfig, SqliteStore, StorageConfig
from plumtree_quic.node.application import ApplicationStatus
from plumtree_quic.security.certs import DevCa

GROUPS = ("declared", "undeclared")
PATTERNS = ("plain", "single", "mixed", "stalled")
SIZE = 100
IN_FLIGHT = 500
CONCURRENCY = 10
MAX_RATIO = 2.0
# Smaller amounts of memory are mostly the store's caches, and the allocator's noise.
MIN_COMPARED_BYTES = 100
POLL_INTERVAL_S = 0.1
TIMEOUT_S = 3_600.0


@attrs.frozen
class Run:
    """One backlog. `seed` is the address of the member that watches for suspicions."""

    folder: str
    seed: str
    group: str
    pattern: str
    jobs: int

    @property
    def is_mixed(self) -> bool:
        return self.pattern in ("mixed", "stalled")

    def fails(self, number: int) -> bool:
        return self.is_mixed and number % 3 == 1


@attrs.frozen
class Phase:
    """The cost of one phase. CPU and memory are per job."""

    cpu_us: float
    memory_bytes: float
    elapsed_s: float
    stall_s: float


# --- the child processes --------------------------------------------------------------------------


def peak_rss_mb() -> float:
    """Unlike `getrusage`, this does not start at the peak of the parent process."""
    status = Path("/proc/self/status").read_text()
    return int(status.partition("VmHWM:")[2].split()[0]) / 1_000


async def until(condition: Callable[[], object]) -> None:
    while not condition():
        await asyncio.sleep(POLL_INTERVAL_S)


class Child:
    """A node that runs the methods that its standard input names."""

    node: Node

    def __init__(self, run: Run, name: str) -> None:
        self.run = run
        self.name = name
        self.suspicions = Suspicions()
        self.stall_s = 0.0

    async def serve(self) -> None:
        watcher = asyncio.create_task(self._watch_loop())
        while method := (await asyncio.to_thread(sys.stdin.readline)).strip():
            await getattr(self, method)()
            state = {
                "cpu_s": time.process_time(),
                "memory_mb": peak_rss_mb(),
                "stall_s": self.stall_s,
                "suspected": self.suspicions.members,
            }
            print(json.dumps(state), flush=True)
        watcher.cancel()

    async def _watch_loop(self) -> None:
        while True:
            due_at = time.monotonic() + POLL_INTERVAL_S
            await asyncio.sleep(POLL_INTERVAL_S)
            self.stall_s = max(self.stall_s, time.monotonic() - due_at)

    async def measure(self) -> None:
        """Only report the state."""

    async def start(self) -> None:
        await self.node.start()
        await self.node.ready(TIMEOUT_S)
        self.stall_s = 0.0

    async def stop(self) -> None:
        await self.node.leave()
        await self.node.shutdown()


class Publisher(Child):
    def __init__(self, run: Run, name: str) -> None:
        super().__init__(run, name)
        folder = Path(run.folder)
        # The short retention leaves the jobs to the outbox.
        store = SqliteStore(
            folder / ("copy" if name == "expire" else "store") / "web.db",
            retention_s=5,
            messages_max=2 * run.jobs,
            bytes_max=1 << 36,
            synchronous="normal",
        )
        storage = StorageConfig(work_retention=1 if name == "expire" else 86_400)
        options = {"config": PlumtreeConfig.lan(storage=storage), "store": store}
        self.node = make_node(folder, "web", self.suspicions, seeds=[run.seed], **options)
        if run.group == "declared":
            self.node.keep_for("billing", topics="charges", replicas="/node/billing")

    def _pending(self) -> int:
        return sum(each.pending for each in ApplicationStatus(self.node).kept_groups())

    async def meet_group(self) -> None:
        await until(lambda: any(e.replicas for e in ApplicationStatus(self.node).kept_groups()))

    async def keep(self) -> None:
        step = 1 if self.run.pattern == "single" else IN_FLIGHT
        for first in range(0, self.run.jobs, step):
            calls = []
            for number in range(first, min(first + step, self.run.jobs)):
                payload = number.to_bytes(4, "big") + os.urandom(SIZE - 4)
                calls.append(self.node.broadcast(payload, "charges"))
                if self.run.is_mixed:
                    calls.append(self.node.broadcast(b"", "audit"))
            await asyncio.gather(*calls)
        await until(lambda: self._pending() == self.run.jobs)

    async def drain_but_one(self) -> None:
        await until(lambda: self._pending() > 1)
        await until(lambda: self._pending() <= 1)

    async def drain(self) -> None:
        await until(lambda: not self._pending())

    async def expire(self) -> None:
        if self.run.group == "declared":
            self.node.forget_group("billing")

        def is_empty() -> bool:
            stats = self.node.stats()
            lost_count = stats["kept_expired"] + stats["kept_abandoned"]
            size = stats["outbox_bytes"] + stats["outbox_undeclared_bytes"]
            return lost_count == self.run.jobs and not size

        await until(is_empty)


class Replica(Child):
    def __init__(self, run: Run, name: str) -> None:
        super().__init__(run, name)
        self.calls = bytearray(run.jobs)
        self.is_released = asyncio.Event()
        folder = Path(run.folder)
        self.node = make_node(folder, "billing", self.suspicions, seeds=[run.seed], instance=name)
        options = {"group": "billing", "durable": True, "concurrency": CONCURRENCY}
        self.node.subscriber("charges", self._work, **options)

    async def _work(self, message: Message) -> None:
        number = int.from_bytes(message.payload[:4], "big")
        self.calls[number] += 1
        if self.name == "first" or (number == 0 and self.run.is_mixed):
            await self.is_released.wait()
        if self.run.fails(number):
            raise GiveUp

    async def release(self) -> None:
        self.is_released.set()

    async def save_calls(self) -> None:
        Path(self.run.folder, "calls").write_bytes(self.calls)


# --- the parent process ---------------------------------------------------------------------------


@attrs.define
class Process:
    process: asyncio.subprocess.Process
    supervisor: Supervisor
    initial: dict = attrs.field(factory=dict)
    state: dict = attrs.field(factory=dict)

    async def call(self, *methods: str) -> None:
        for method in methods:
            self.process.stdin.write(f"{method}\n".encode())
            self.state = json.loads(await read_line(self.process))

    async def kill(self) -> None:
        self.supervisor.expect_exit(self.process)
        self.process.kill()
        await self.process.wait()

    def growth(self, name: str) -> float:
        return self.state[name] - self.initial[name]


async def measure(run: Run, replica_count: int, problems: list[str]) -> dict[str, Phase]:
    folder = Path(run.folder)
    processes = []

    async def launch(role: str, name: str) -> Process:
        arguments = ("--serve", role, name, json.dumps(attrs.asdict(run)))
        pipe = asyncio.subprocess.PIPE
        child = await asyncio.create_subprocess_exec(
            sys.executable, "-m", "benchmarks.outbox", *arguments, stdin=pipe, stdout=pipe
        )
        supervisor.watch(f"{role} {name}", child)
        processes.append(process := Process(child, supervisor))
        await process.call("measure")
        process.initial = process.state
        return process

    async def stop(*stopping: Process) -> None:
        for each in stopping:
            await each.call("stop")
            await each.kill()

    def phase(started_at: float, web: Process, *others: Process) -> Phase:
        return Phase(
            cpu_us=1e6 * sum(each.growth("cpu_s") for each in (web, *others)) / run.jobs,
            memory_bytes=1e6 * web.growth("memory_mb") / run.jobs,
            elapsed_s=time.monotonic() - started_at,
            stall_s=web.state["stall_s"],
        )

    phases = {}
    (folder / "store").mkdir()
    async with asyncio.timeout(TIMEOUT_S), supervise() as supervisor:
        web = await launch("publisher", "keep")
        await web.call("start")
        # Only a declared group is kept before it has had a replica.
        if run.group == "undeclared" or run.pattern == "stalled":
            first = await launch("replica", "first")
            await first.call("start")
            await web.call("meet_group")
            if run.pattern != "stalled":
                await stop(first)
        started_at = time.monotonic()
        await web.call("keep")
        phases["keep"] = phase(started_at, web)
        await stop(web)
        if run.pattern == "stalled":
            await first.call("measure")
            await first.kill()
        shutil.copytree(folder / "store", folder / "copy")

        web = await launch("publisher", "drain")
        replicas = [await launch("replica", f"new{index}") for index in range(replica_count)]
        started_at = time.monotonic()
        await web.call("start")
        await asyncio.gather(web.call("drain_but_one"), *(each.call("start") for each in replicas))
        calls = [0] * run.jobs
        for each in replicas:
            await each.call("release")
        await web.call("drain")
        for each in replicas:
            await each.call("save_calls")
            calls = list(map(int.__add__, calls, (folder / "calls").read_bytes(), strict=True))
        phases["drain"] = phase(started_at, web, *replicas)
        if count := run.jobs - calls.count(1):
            problems.append(f"{count:,} jobs did not run exactly once")
        await stop(*replicas, web)

        web = await launch("publisher", "expire")
        started_at = time.monotonic()
        await web.call("start", "expire")
        phases["expire"] = phase(started_at, web)
        await stop(web)
    for name in ("store", "copy"):
        shutil.rmtree(folder / name)
    problems += [problem for each in processes for problem in suspected(each.state["suspected"])]
    return phases


def suspected(members: list[str]) -> list[str]:
    """The first replica is either stopped or killed."""
    return [f"{each} was suspected" for each in members if not each.endswith("#first")]


def excessive_growth(smallest: dict[str, Phase], largest: dict[str, Phase]) -> list[str]:
    problems = []
    for name, small in smallest.items():
        large = largest[name]
        if large.cpu_us > MAX_RATIO * small.cpu_us:
            problems.append(f"{name} needs {large.cpu_us / small.cpu_us:.1f} times the CPU per job")
        if large.memory_bytes > MAX_RATIO * max(MIN_COMPARED_BYTES, small.memory_bytes):
            problems.append(f"{name} needs over {MAX_RATIO:g} times the memory per job")
    return problems


async def compare(options: argparse.Namespace, folder: Path) -> list[str]:
    ca = DevCa.create(folder, trust_domain="bench")
    for name in ("observer", "web", "billing"):
        ca.issue(name)
    problems: list[str] = []
    print("group       pattern       jobs  phase   CPU/job  memory/job   elapsed   stall")
    for group in options.groups:
        for pattern in options.patterns:
            results = []
            for jobs in sorted(options.jobs):
                suspicions = Suspicions()
                async with make_node(folder, "observer", suspicions) as observer:
                    run = Run(str(folder), observer.address, group, pattern, jobs)
                    results.append(await measure(run, options.replicas, problems))
                problems += suspected(suspicions.members)
                for name, each in results[-1].items():
                    print(
                        f"{group:11} {pattern:8} {jobs:9,}  {name:6} {each.cpu_us:5.0f} us "
                        f"{each.memory_bytes:9,.0f} B {each.elapsed_s:7.1f} s "
                        f"{each.stall_s:5.2f} s",
                        flush=True,
                    )
            growth = excessive_growth(results[0], results[-1])
            problems += [f"{group}, {pattern}: {each}" for each in growth]
    return problems


async def serve(role: str, name: str, run: str) -> None:
    child = Publisher if role == "publisher" else Replica
    await child(Run(**json.loads(run)), name).serve()


def main(arguments: list[str] | None = None) -> int:
    parser = argparse.ArgumentParser(
        prog="benchmarks.outbox",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    add = parser.add_argument
    add("--jobs", type=report.positive, nargs="+", default=[100_000, 1_000_000])
    add("--groups", choices=GROUPS, nargs="+", default=GROUPS)
    add("--patterns", choices=PATTERNS, nargs="+", default=PATTERNS)
    add("--replicas", type=report.positive, default=1, help="that drain the backlog")
    add("--serve", nargs=3, help=argparse.SUPPRESS)
    options = parser.parse_args(arguments)
    if min(options.jobs) < IN_FLIGHT:
        parser.error(f"argument --jobs: the minimum is {IN_FLIGHT}")
    logging.disable(logging.ERROR)  # failed jobs and outages are expected
    if options.serve:
        asyncio.run(serve(*options.serve))
        return 0
    with clean_exit() as folder:
        problems = asyncio.run(compare(options, folder))
    print("\n".join(problems) or "Every job ran once, and no running member was suspected.")
    return int(bool(problems))


if __name__ == "__main__":
    sys.exit(main())
