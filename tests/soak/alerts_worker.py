"""A service of the shop in alerts.py, configured through the environment and stopped by SIGTERM.

Usage: ``python -m tests.soak.alerts_worker ROLE RATE``. Warnings and losses go to standard error.
"""

import asyncio
import itertools
import logging
import sys

from plumtree_quic import Delegate, Node

CALL_S = 0.005
KEEPER = "/node/keeper"
# A shipper handles one job at a time, at twice the rate at which checkout publishes them.
SHIPPING_SPEED = 2
# How long the backlog lasts at those rates. The keepers must restart within this time.
BACKLOG_S = 90

logger = logging.getLogger("shop")


class LossLog(Delegate):
    """Logs losses, because Prometheus misses those that are counted after the last scrape."""

    def on_loss(self, loss):
        if loss.is_final:
            logger.warning("lost %d: %s", loss.count, loss.reason)


async def record(message):
    pass


async def charge(message):
    await asyncio.sleep(CALL_S)


async def price(request):
    await asyncio.sleep(CALL_S)
    return b"420"


async def place_orders(node, rate):
    await node.ready()
    for number in itertools.count():
        await node.request_any(b"tea", handler="price")
        await node.broadcast(b"%d" % number, "orders")
        await asyncio.sleep(1 / rate)


async def check_out(node, rate):
    """Publish a backlog, and then a steady stream. One keeper of the three may be down."""

    async def publish(number):
        # Another topic splits the backlog into more ranges than a saved ledger lists.
        await node.broadcast(b"%d" % number, "tracking")
        return await node.broadcast(b"%d" % number, "parcels")

    def confirm(receipt):
        return receipt.kept_by(KEEPER, group="shipping", copies=2)

    await node.ready()
    backlog = round(BACKLOG_S * rate * (SHIPPING_SPEED - 1))
    receipts = [await publish(number) for number in range(backlog)]
    await asyncio.gather(*map(confirm, receipts))
    for number in itertools.count(backlog):
        await asyncio.gather(confirm(await publish(number)), asyncio.sleep(1 / rate))


async def overflow(node):
    """Lose messages at once, before Prometheus has found this process."""
    async with node.subscribe("lost", own=True, buffer=1, when_full="drop_oldest"):
        await node.broadcast_many([b"1", b"2", b"3"], "lost")
        await asyncio.Event().wait()


def main(role, rate):
    logging.basicConfig(level=logging.WARNING, format="%(message)s")
    node = Node.from_env(delegate=LossLog())
    match role:
        case "web":
            node.run(place_orders(node, float(rate)))
        case "audit":
            node.subscriber("orders", record)
            node.run()
        case "billing":
            node.subscriber("orders", charge, group="billing", concurrency=8)
            node.handler("price", price)
            node.run()
        case "keeper":
            node.keep_for(
                "shipping", topics="parcels", replicas="/node/shipper", publishers="/node/checkout"
            )
            node.run()
        case "checkout":
            node.run(check_out(node, float(rate)))
        case "shipper":

            @node.subscriber("parcels", group="shipping", keepers=KEEPER, concurrency=1)
            async def ship(message):
                await asyncio.sleep(1 / (SHIPPING_SPEED * float(rate)))

            node.run()
        case "lossy":
            node.run(overflow(node))


if __name__ == "__main__":
    main(*sys.argv[1:])
