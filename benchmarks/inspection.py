"""How long listing, reading and canceling jobs blocks a keeper's event loop.

    python -m benchmarks.inspection --jobs 100000    about three minutes

A publisher with an SQLite store keeps jobs of 100 B for a declared group. One replica, in another
process, has them in its backlog and finishes none. The patterns are those of benchmarks.outbox:

    plain    jobs are published 500 at a time
    single   each job has its own bundle
    mixed    a message on another topic follows each job

The operations run in this order. The last two go through the command and the control socket:

    list         `pending` returns all jobs
    read         `read_jobs` returns all jobs
    cancel IDs   `cancel_pending` gets every other ID, in random order; then the jobs are replaced
    command      `plumtree-quic pending --payloads` prints all jobs
    cancel all   `plumtree-quic pending --cancel --all`

"stall" is the longest pause of the event loop without garbage collection, and "with GC" includes
it. For comparison, the row "idle" is one full collection while the node only holds the jobs. The
IDs of canceled jobs are logged to a file. The exit status is 1 if a "stall" reaches 50 ms.
"""

import argparse
import asyncio
import gc
import json
import logging
import os
import random
import sys
import time
from collections.abc import Awaitable
from pathlib import Path
from typing import TypeVar

import attrs

from benchmarks.backlog import Suspicions, make_node
from benchmarks.cleanup import clean_exit
from benchmarks.compare import report
from benchmarks.outbox import IN_FLIGHT, SIZE, TIMEOUT_S, Process, Run
from benchmarks.processes import supervise
from plumtree_quic import Node, SqliteStore
from plumtree_quic.admin.control_server import ControlServer
from plumtree_quic.security.certs import DevCa

PATTERNS = ("plain", "single", "mixed")
MAX_STALL_S = 0.05
TICK_S = 0.001
# Lets the replica and the keeper's record catch up with a burst.
SETTLE_S = 3.0

_T = TypeVar("_T")


@attrs.define
class Stalls:
    """Measures operations, and prints a row for each."""

    pattern: str
    longest_s: float = 0.0
    _gc_s: float = 0.0
    _gc_started_at: float | None = None

    def on_collection(self, phase: str, _info: object) -> None:
        if phase == "start":
            self._gc_started_at = time.monotonic()
        elif (started_at := self._gc_started_at) is not None:
            self._gc_s += time.monotonic() - started_at
            self._gc_started_at = None

    def _total_gc_s(self) -> float:
        """The store's thread collects too, and the loop can resume before its callback has run."""
        started_at = self._gc_started_at
        return self._gc_s + (0.0 if started_at is None else time.monotonic() - started_at)

    async def measure(self, name: str, operation: Awaitable[_T]) -> _T:
        task = asyncio.ensure_future(operation)
        started_at = time.monotonic()
        stall_s = 0.0
        with_gc_s = 0.0
        while not task.done():
            due_at = time.monotonic() + TICK_S
            gc_before_s = self._total_gc_s()
            await asyncio.sleep(TICK_S)
            late_s = time.monotonic() - due_at
            stall_s = max(stall_s, late_s - (self._total_gc_s() - gc_before_s))
            with_gc_s = max(with_gc_s, late_s)
        elapsed_s = time.monotonic() - started_at
        stalls = f"{1000 * stall_s:5.0f} ms {1000 * with_gc_s:6.0f} ms"
        print(f"{self.pattern:8} {name:11} {elapsed_s:6.2f} s {stalls}", flush=True)
        self.longest_s = max(self.longest_s, stall_s)
        return task.result()


async def publish(node: Node, run: Run, count: int) -> None:
    step = 1 if run.pattern == "single" else IN_FLIGHT
    for first in range(0, count, step):
        calls = []
        for number in range(first, min(first + step, count)):
            payload = number.to_bytes(4, "big") + os.urandom(SIZE - 4)
            calls.append(node.broadcast(payload, "charges"))
            if run.is_mixed:
                calls.append(node.broadcast(b"", "audit"))
        await asyncio.gather(*calls)
    await asyncio.sleep(SETTLE_S)


async def command(state_dir: Path, *words: str) -> bytes:
    """Run `plumtree-quic pending billing`, and return the end of its output."""
    arguments = ("-m", "plumtree_quic", "pending", "billing", "--state-dir", state_dir, *words)
    with (state_dir / "output").open("w+b") as output:
        child = await asyncio.create_subprocess_exec(
            sys.executable, *arguments, stdout=output, stderr=output
        )
        await child.wait()
        output.seek(max(0, output.seek(0, os.SEEK_END) - 300))
        return output.read()


def expect(operation: str, is_right: bool) -> None:
    if not is_right:
        raise SystemExit(f"{operation} gave a wrong result")


async def collect() -> None:
    gc.collect()


async def operate(node: Node, run: Run, state_dir: Path, stalls: Stalls) -> None:
    await publish(node, run, run.jobs)
    await stalls.measure("idle", collect())
    ids = [job.id for job in await stalls.measure("list", node.pending("billing"))]
    expect("list", len(ids) == run.jobs)
    expect("read", len(await stalls.measure("read", node.read_jobs("billing", ids))) == run.jobs)
    ids = ids[1::2]
    random.Random(0).shuffle(ids)
    count = await stalls.measure("cancel IDs", node.cancel_pending("billing", ids))
    expect("cancel IDs", count == len(ids))
    await publish(node, run, count)
    total = f": {run.jobs:,}\n".encode()
    output = await stalls.measure("command", command(state_dir, "--payloads"))
    expect("command", output.endswith(total))
    output = await stalls.measure("cancel all", command(state_dir, "--cancel", "--all"))
    expect("cancel all", output.endswith(total))


async def measure(folder: Path, pattern: str, jobs: int) -> float:
    """Return the longest stall."""
    stalls = Stalls(pattern)
    state_dir = folder / pattern
    state_dir.mkdir(mode=0o700)
    store = SqliteStore(
        state_dir / "web.db", messages_max=4 * jobs, bytes_max=1 << 36, synchronous="normal"
    )
    node = make_node(folder, "web", Suspicions(), store=store)
    node.keep_for("billing", topics="charges", replicas="/node/billing")
    async with asyncio.timeout(TIMEOUT_S), node, supervise() as supervisor:
        run = Run(str(folder), node.address, "declared", pattern, jobs)
        arguments = ("--serve", "replica", "first", json.dumps(attrs.asdict(run)))
        pipe = asyncio.subprocess.PIPE
        child = await asyncio.create_subprocess_exec(
            sys.executable, "-m", "benchmarks.outbox", *arguments, stdin=pipe, stdout=pipe
        )
        supervisor.watch("replica", child)
        replica = Process(child, supervisor)
        await replica.call("start")
        control = ControlServer(node, state_dir, ())
        await control.start()
        gc.collect()
        gc.freeze()  # as `plumtree-quic node` does
        gc.callbacks.append(stalls.on_collection)
        try:
            await operate(node, run, state_dir, stalls)
        finally:
            gc.callbacks.remove(stalls.on_collection)
            await control.close()
            await replica.kill()
    return stalls.longest_s


def main(arguments: list[str] | None = None) -> int:
    parser = argparse.ArgumentParser(
        prog="benchmarks.inspection",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("--jobs", type=report.positive, default=100_000)
    parser.add_argument("--patterns", choices=PATTERNS, nargs="+", default=PATTERNS)
    options = parser.parse_args(arguments)
    with clean_exit() as folder:
        logging.basicConfig(filename=folder / "log")
        ca = DevCa.create(folder, trust_domain="bench")
        for name in ("web", "billing"):
            ca.issue(name)
        print("pattern  operation    elapsed    stall   with GC")
        stalls_s = [
            asyncio.run(measure(folder, pattern, options.jobs))
            for pattern in dict.fromkeys(options.patterns)
        ]
    return int(max(stalls_s) >= MAX_STALL_S)


if __name__ == "__main__":
    sys.exit(main())
