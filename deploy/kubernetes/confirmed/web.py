"""An HTTP API that accepts a charge once two keepers have it on disk. It needs no disk itself."""

import asyncio
import logging
import os

from aiohttp import web
from shop import CHARGES

from plumtree_quic import Node, NotCovered, NotSent

logger = logging.getLogger("web")
node = Node.from_env()


async def charge(request: web.Request) -> web.Response:
    """Enqueue a charge. The client chooses the order number, so that it can repeat the request."""
    order = request.match_info["order"]
    try:
        await CHARGES.enqueue(node, order.encode())
    except NotSent:
        return web.Response(status=503, text="not sent\n")
    except NotCovered as error:
        logger.error("Charge for order %r is unconfirmed: %s", order, error)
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


if __name__ == "__main__":
    node.run(serve)
