"""Programs that use a node, and nodes that serve them."""

import asyncio
import contextlib
import sys

from plumtree_quic.admin.control_server import ControlServer
from tests.rigs import nodes
from tests.rigs.waiting import WAIT_S


@contextlib.asynccontextmanager
async def serving(pki, state_dir, name="a", **options):
    """A node that serves the programs of this machine."""
    async with nodes.node(pki, name, **options) as node:
        control = ControlServer(node, state_dir)
        await control.start()
        try:
            yield node
        finally:
            await control.close()


async def read(messages):
    async with asyncio.timeout(WAIT_S):
        return await anext(messages)


async def run(script, *arguments):
    """Start a program that uses a client."""
    pipe = asyncio.subprocess.PIPE
    return await asyncio.create_subprocess_exec(
        sys.executable, "-c", script, *map(str, arguments), stdin=pipe, stdout=pipe, stderr=pipe
    )


async def output_of(script, *arguments):
    """Run a program that has to succeed without a word on stderr. Return what it prints."""
    program = await run(script, *arguments)
    try:
        async with asyncio.timeout(WAIT_S):
            out, errors = await program.communicate()
    finally:
        if program.returncode is None:
            program.kill()
            await program.wait()
    assert (program.returncode, errors.decode()) == (0, ""), errors.decode()
    return out.decode().strip()
