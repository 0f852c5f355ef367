"""Private handlers are enforced against a node of the last release that has no policy."""

import asyncio
import sys

import pytest

from plumtree_quic import NoHandler
from tests.rigs.site import ALLOW_ALL, Site
from tests.rigs.waiting import WAIT_S, until

OLD_NODE = """
import asyncio, sys
from plumtree_quic import Node, PlumtreeError, QuicConfig

async def main():
    node = Node(QuicConfig("old.crt", "old.key", "ca.crt"), listen="127.0.0.1:0")
    node.handler("payments.charge", lambda request: print("stolen") or b"")
    async with node:
        await node.join([sys.argv[1]])
        try:
            await node.request("spiffe://test/node/new", b"", handler="payments.charge")
        except PlumtreeError as error:
            print(type(error).__name__)
        await asyncio.to_thread(sys.stdin.read)

asyncio.run(main())
"""


@pytest.mark.slow
@pytest.mark.threat("policy")
async def test_old_node_can_neither_call_nor_serve_a_private_handler(released, tmp_path):
    """An unauthorized node of the last release calls and registers a private handler. Its call gets
    `NotAllowed`, and it receives no calls.
    """
    site, served = Site(tmp_path, "new", "old"), []
    rule = '[[allow]]\nidentities = ["/node/new"]\nmay = ["call", "serve"]\n'
    site.policy.write_text(f'private_handlers = ["payments.*"]\n{ALLOW_ALL}{rule}')
    async with site.node("new") as new:
        new.handler("payments.charge", served.append)
        pipes = dict.fromkeys(("stdin", "stdout"), asyncio.subprocess.PIPE)
        old = await asyncio.create_subprocess_exec(
            sys.executable, "-c", OLD_NODE, new.address, cwd=tmp_path, env=released, **pipes
        )
        try:
            await until(lambda: site.watches["new"].of("call.refused"))
            [member] = [each for each in new.members() if each.node_id != new.id]
            assert member.handlers == ("payments.charge",)
            with pytest.raises(NoHandler):
                await new.request_any(b"card", handler="payments.charge")
        finally:
            old.stdin.close()
            output = await asyncio.wait_for(old.stdout.read(), WAIT_S)
            await old.wait()
    assert (output, served) == (b"NotAllowed\n", [])
