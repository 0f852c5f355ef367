"""Requests are queued and shed between this version and releases that cannot move them."""

import asyncio
import contextlib
import sys

import pytest

from plumtree_quic.node.rpc import shedding
from tests.compat.conftest import since
from tests.rigs.site import Site
from tests.rigs.waiting import until

pytestmark = [pytest.mark.slow, since("0.2.0")]

# It serves "work", and prints how a request ends that waits behind a stuck call.
OLD_NODE = """
import asyncio, sys
from plumtree_quic import Node, QuicConfig

async def main():
    node = Node(QuicConfig("old.crt", "old.key", "ca.crt"), listen="127.0.0.1:0")
    node.handler("work", lambda request: b"old")
    async with node:
        await node.join([sys.argv[1]])
        await asyncio.to_thread(sys.stdin.readline)
        try:
            await node.request(sys.argv[2], b"", 10, handler="work")
        except Exception as error:
            print(type(error).__name__, flush=True)
        await asyncio.to_thread(sys.stdin.readline)

asyncio.run(main())
"""


async def test_release_gets_only_the_frames_that_it_knows(released, tmp_path, monkeypatch):
    monkeypatch.setattr(shedding, "MARGIN_SHARE", 0.9)  # shed long before the deadline
    site = Site(tmp_path, "new", "old")
    finish = asyncio.Event()
    async with site.node("new") as new:

        @new.handler("work", concurrency=1)
        async def work(request):
            await finish.wait()
            return b"new"

        command = [sys.executable, "-c", OLD_NODE, new.address, str(new.id)]
        pipe = asyncio.subprocess.PIPE
        old = await asyncio.create_subprocess_exec(
            *command, cwd=tmp_path, env=released, stdin=pipe, stdout=pipe
        )
        try:
            await until(lambda: sum("work" in each.handlers for each in new.members()) == 2)
            stuck = asyncio.create_task(new.request(new.id, b"", 3_600, handler="work"))
            await until(lambda: new.stats()["handlers_running"])
            # Until both members have been measured, the balancer picks either.
            options = {"handler": "work", "own": True, "timeout": 3_600}
            calls = asyncio.gather(*(new.request_any(b"", **options) for _ in range(20)))
            await until(lambda: new.stats()["handlers_waiting"])
            old.stdin.write(b"\n")
            assert await old.stdout.readline() == b"HandlerBusy\n"
            finish.set()
            assert {await stuck, *await calls} == {b"new", b"old"}
            assert new.stats()["links_down"] == 0
            await old.communicate(b"\n")
        finally:
            with contextlib.suppress(ProcessLookupError):
                old.kill()
            await old.wait()
