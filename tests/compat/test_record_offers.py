"""A node of the last release accepts the frames that offer a changed record."""

import asyncio
import sys

import pytest

from plumtree_quic.messages.membership import Records
from tests.rigs import inside
from tests.rigs.site import Site
from tests.rigs.waiting import WAIT_S, linked, until

OLD_NODE = """
import asyncio, sys
from plumtree_quic import Node, QuicConfig

async def main():
    async with Node(QuicConfig("old.crt", "old.key", "ca.crt"), listen="127.0.0.1:0") as node:
        messages = node.subscribe()
        await node.join([sys.argv[1]])
        await anext(messages)
        stats = node.stats()
        print(node.peer_count(), stats["links_up"], stats["swim_facts_refused"])

asyncio.run(main())
"""


@pytest.mark.slow
async def test_old_node_keeps_its_links_after_an_offer(released, tmp_path, monkeypatch):
    site, offered = Site(tmp_path, "a", "b", "old"), []
    async with site.node("a") as a, site.node("b") as b:
        await b.join([a.address])
        await linked([a, b])
        old = await asyncio.create_subprocess_exec(
            *(sys.executable, "-c", OLD_NODE, a.address),
            cwd=tmp_path,
            env=released,
            stdout=asyncio.subprocess.PIPE,
        )
        try:
            await until(lambda: len(a.peers()) == len(b.peers()) == 2 and not b.unsettled())
            send = inside.driver(b)._send

            def watch(effect):
                if isinstance(effect.message, Records) and not effect.message.records:
                    offered.append(effect.peer.name)
                send(effect)

            monkeypatch.setattr(inside.driver(b), "_send", watch)
            await a.describe(role="primary")
            await until(lambda: "old" in offered)
            await b.broadcast(b"report")
            output = await asyncio.wait_for(old.stdout.read(), WAIT_S)
        finally:
            if old.returncode is None:
                old.kill()
            await old.wait()
    assert output == b"2 2 0\n"
