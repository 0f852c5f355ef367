"""An HTTP API that accepts a charge once two keepers have it on disk. It needs no disk itself."""

import asyncio
import logging
import os
import time

from aiohttp import web

from plumtree_quic import MemberState, Node, TimedOut

KEEPERS = f"/{os.environ['POD_NAMESPACE']}/node/keeper"
COPIES = 2
# Only sending a charge reveals that running keepers refuse it. Pausing after such a charge limits
# how many have an unknown outcome.
PAUSE_S = 5

logger = logging.getLogger("web")
node = Node.from_env()
paused_until = 0.0


def live_keepers() -> int:
    """Count the keepers that this node considers alive."""
    return sum(
        member.state is MemberState.ALIVE and member.node_id.path == KEEPERS
        for member in node.members()
    )


async def charge(request: web.Request) -> web.Response:
    """Publish a charge. The client chooses the order number, so that it can repeat the request."""
    global paused_until
    order = request.match_info["order"]
    if live_keepers() < COPIES or time.monotonic() < paused_until:
        return web.Response(status=503, text="not sent\n")
    try:
        receipt = await node.broadcast(order.encode(), topic="charges", timeout=10)
        await receipt.kept_by(KEEPERS, group="billing", copies=COPIES, timeout=10)
    except TimedOut as error:  # includes NotCovered
        logger.error("Charge for order %r is unconfirmed: %s", order, error)
        paused_until = time.monotonic() + PAUSE_S
        # The charge may still be billed. HTTP clients would treat 202 as success.
        return web.Response(status=504, text="outcome unknown\n")
    return web.Response(text="accepted\n")


async def serve() -> None:
    """Serve the API until the node begins to shut down, which cancels this task."""
    app = web.Application()
    app.router.add_post("/charges/{order}", charge)
    runner = web.AppRunner(app)
    await runner.setup()
    try:
        await web.TCPSite(runner, os.environ["API_HOST"], 8000).start()
        await asyncio.Event().wait()
    finally:
        # Finishes the running requests. The node waits for this before it leaves the cluster.
        await runner.cleanup()


node.run(serve)
