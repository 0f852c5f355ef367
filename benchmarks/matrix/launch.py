"""Starts the brokers and processes of one row, and collects its result."""

import asyncio
import contextlib
import cProfile
import os
import signal
import sys
import tempfile
import time
from collections.abc import Iterator
from multiprocessing.connection import Connection
from pathlib import Path

# Imported before the fork, so that each process need not.
import plumtree_quic.admin.server
import plumtree_quic.node.lifecycle  # noqa: F401
from benchmarks.compare import servers
from benchmarks.compare.__main__ import SYSTEMS
from benchmarks.compare.run import System, make_keys, python_of
from benchmarks.matrix.report import Result
from benchmarks.matrix.run import TIMEOUT_S, Role, Row, Run
from benchmarks.processes import process_group

IDENTITIES = ["caller", "worker", "keeper", "guest"]
SYSTEM_OF_BROKER = {"": "plumtree", "jetstream": "nats", "redis": "redis", "redis-fsync": "redis"}
PROFILE_TIMEOUT_S = 5.0


def run_row(name: str, row: Row, seconds: float, profiles: Path | None = None) -> Result:
    """Run a row once. A failure is its result, so that the other rows still run."""
    system = SYSTEMS[SYSTEM_OF_BROKER[row.broker]]
    _make_importable(system)
    with (
        tempfile.TemporaryDirectory() as directory,
        contextlib.closing(Run(row, Path(directory), seconds)) as run,
    ):
        make_keys(system, run.directory, IDENTITIES)
        try:
            with _brokers(run):
                return _run_roles(run, profiles and profiles / name.replace("/", "-"))
        except SystemExit as error:
            return {"error": str(error)}


def _make_importable(system: System) -> None:
    """Add the system's client to the import path. The roles import it lazily."""
    if system.package:
        (packages,) = Path(python_of(system)).parents[1].glob("lib/*/site-packages")
        if str(packages) not in sys.path:
            sys.path.insert(0, str(packages))


@contextlib.contextmanager
def _brokers(run: Run) -> Iterator[None]:
    """Run the row's brokers. Their event loop does not run in the block, which forks."""
    row = run.row
    if row.servers > 1:
        # Routes without TLS favor NATS.
        brokers = servers.jetstream_cluster(row.servers, False, run.directory, has_route_tls=False)
    else:
        brokers = servers.server(row.broker, run.directory)
    stack = contextlib.AsyncExitStack()
    with contextlib.closing(asyncio.new_event_loop()) as loop:
        processes, options = loop.run_until_complete(stack.enter_async_context(brokers))
        try:
            run.pids += [each.pid for each in processes.values()]
            run.broker_address = options.get("server", "")
            yield
        finally:
            loop.run_until_complete(stack.aclose())


def _run_roles(run: Run, profile_stem: Path | None) -> Result:
    deadline = time.monotonic() + TIMEOUT_S + 4 * run.seconds
    with process_group("fork") as group:
        for index, role in enumerate(run.row.roles):
            run.index = index
            name = f"{role.__name__} (process {index})"
            profile = profile_stem and Path(f"{profile_stem}.{index}.prof")
            pipe = group.start(name, _play, run, role, profile)
            run.pids.append(group.processes[-1].pid)
            if not pipe.poll(max(0.0, deadline - time.monotonic())):
                raise SystemExit(f"error: {name} timed out")
            result = pipe.recv()
        if profile_stem:
            for process in reversed(group.processes):
                process.terminate()
                process.join(PROFILE_TIMEOUT_S)
        return result


def _play(parent: Connection, run: Run, role: Role, profile: Path | None) -> None:
    # The inherited handlers would watch the parent's children, and delete its files.
    for number in signal.valid_signals():
        if callable(signal.getsignal(number)):
            signal.signal(number, signal.SIG_DFL)
    run.parent = parent
    if profile:
        _profile_until_terminated(profile)

    async def main() -> None:
        await role(run)
        await asyncio.Event().wait()

    asyncio.run(main())


def _profile_until_terminated(path: Path) -> None:
    profiler = cProfile.Profile()

    def save(*_: object) -> None:
        profiler.dump_stats(path)
        os._exit(0)

    signal.signal(signal.SIGTERM, save)
    profiler.enable()
