"""The service that every node of `scripts/demo` runs: a toy shop on the public API."""

import asyncio
import random
import sys

from plumtree_quic import Message, Node, Request

PRICES = {"coffee": "4.20", "tea": "3.10", "cake": "5.50"}


async def record_order(_message: Message) -> None:
    """Stand in for a database write."""
    await asyncio.sleep(0.002)


async def reindex(_message: Message) -> None:
    """Process price changes slowly, so that a batch of them builds up a backlog."""
    await asyncio.sleep(0.1)


async def price(request: Request) -> bytes:
    """Look up the price of an item."""
    item = request.payload.decode(errors="replace")
    return (f"{item} costs {PRICES[item]}" if item in PRICES else f"{item} is sold out").encode()


async def charge(_request: Request) -> bytes:
    """Stand in for a payment provider, which is slow and occasionally fails."""
    await asyncio.sleep(random.uniform(0.02, 0.12))
    if random.random() < 0.05:
        raise ConnectionError("the payment provider is unavailable (simulated)")
    return b"paid"


async def wait_for_parent() -> None:
    """Return when stdin closes, so that the node stops even if the demo is killed."""
    reader = asyncio.StreamReader()
    await asyncio.get_running_loop().connect_read_pipe(
        lambda: asyncio.StreamReaderProtocol(reader), sys.stdin
    )
    await reader.read()


if __name__ == "__main__":
    node = Node.from_env()
    node.subscriber("orders.*", record_order)
    node.subscriber("prices.*", reindex)
    node.handler("price", price)
    node.handler("charge", charge)
    node.run(wait_for_parent)
