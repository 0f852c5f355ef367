"""Starting and stopping nodes, test clusters, scripts and commands."""

import contextlib
import itertools
import os
import subprocess
import sys
import tempfile

from benchmarks.compare.run import ROOT
from benchmarks.matrix.roles.nodes import environment
from benchmarks.matrix.run import TIMEOUT_S, Role, Run
from benchmarks.matrix.timing import Timed, measure_step
from plumtree_quic import Node
from plumtree_quic.testing import cluster

SCRIPT = """
import asyncio, plumtree_quic

async def main():
    async with plumtree_quic.Node.from_env(join=True) as node:
        await node.broadcast(b"x", "t.0")

asyncio.run(main())
"""


def step(run: Run, name: str, timed: Timed) -> contextlib.AbstractContextManager[None]:
    """Time a block only if it is the row's feature."""
    return timed() if run.row.feature == name else contextlib.nullcontext()


async def visitor(run: Run) -> None:
    """Start a node, join, publish once and stop."""
    numbers = itertools.count()

    async def scenario(timed: Timed) -> None:
        variables = environment(run, "caller", LISTEN="127.0.0.1:0", INSTANCE=next(numbers))
        with step(run, "join", timed):
            node = Node.from_env(variables, join=True)
            if run.row.options:
                node.subscriber("jobs", run.on_message, **run.row.options)
            await node.start()
            await node.ready()
        await node.broadcast(run.payload, "t.0")
        with step(run, "stop", timed):
            await node.leave()
            await node.shutdown()

    await measure_step(run, scenario)


async def test_kit(run: Run) -> None:
    async def scenario(timed: Timed) -> None:
        with timed():
            async with cluster(run.row.count):
                pass

    await measure_step(run, scenario)


async def script(run: Run) -> None:
    await measure_command(run, [sys.executable, "-c", SCRIPT], environment(run, "guest"))


def command(*arguments: str) -> Role:
    """Return a role that runs `plumtree-quic ARGUMENTS` beside the caller's `local_node`."""

    async def run_command(run: Run) -> None:
        variables = environment(run, "guest", STATE_DIR=run.directory / "caller")
        await measure_command(run, [sys.executable, "-m", "plumtree_quic", *arguments], variables)

    return run_command


async def measure_command(run: Run, arguments: list[str], variables: dict[str, str]) -> None:
    """Time a program, in a new directory each time."""
    variables = os.environ | variables | {"PYTHONPATH": str(ROOT)}

    async def scenario(timed: Timed) -> None:
        with tempfile.TemporaryDirectory(dir=run.directory) as directory, timed():
            process = subprocess.run(
                arguments,
                env=variables,
                cwd=directory,
                capture_output=True,
                text=True,
                timeout=TIMEOUT_S,
                check=False,
            )
        if process.returncode:
            raise SystemExit(f"{arguments} failed:\n{process.stderr}")

    await measure_step(run, scenario)
