"""Busy `covered()` callers stay within the quotas of the last release, and it within ours."""

import asyncio
import contextlib
import sys

import pytest

from plumtree_quic.security.certs import DevCa
from tests.rigs.waiting import WAIT_S

pytestmark = pytest.mark.slow

# Given a line, it publishes and prints how many calls were confirmed. At EOF, it prints how many
# frames it has dropped.
MEMBER = """
import asyncio, sys
from plumtree_quic import Node, NotCovered, QuicConfig

async def confirm(node, delay_s, timeout_s):
    await asyncio.sleep(delay_s)
    try:
        await (await node.broadcast(b"order")).covered(1, timeout_s)
    except NotCovered:
        return False
    return True

async def main(name, *seeds):
    quic = QuicConfig(f"ca/{name}.crt", f"ca/{name}.key", "ca/ca.crt")
    async with Node(quic, listen="127.0.0.1:0", seeds=seeds) as node:
        print(node.address, flush=True)
        while line := await asyncio.to_thread(sys.stdin.readline):
            await node.wait_for_peers(1)
            calls = [confirm(node, each / 2_000, float(line)) for each in range(3_000)]
            print(sum(await asyncio.gather(*calls)), flush=True)
        print(node.stats()["frames_throttled"], flush=True)

asyncio.run(main(*sys.argv[1:]))
"""


@contextlib.asynccontextmanager
async def member(directory, environ, *arguments):
    pipes = dict.fromkeys(("stdin", "stdout"), asyncio.subprocess.PIPE)
    process = await asyncio.create_subprocess_exec(
        sys.executable, "-c", MEMBER, *arguments, cwd=directory, env=environ, **pipes
    )
    try:
        yield process
    finally:
        with contextlib.suppress(ProcessLookupError):
            process.kill()
        await process.communicate()


async def read(process):
    async with asyncio.timeout(2 * WAIT_S):
        return (await process.stdout.readline()).decode().strip()


async def test_neither_version_throttles_the_other(released, current, tmp_path):
    ca = DevCa.create(tmp_path / "ca")
    for name in ("old", "new"):
        ca.issue(name)
    async with (
        member(tmp_path, released, "old") as old,
        member(tmp_path, current, "new", await read(old)) as new,
    ):
        await read(new)
        for each in (new, old):
            each.stdin.write(b"%d\n" % WAIT_S)
            assert await read(each) == "3000"
        for each in (old, new):
            each.stdin.close()
            assert await read(each) == "0"
