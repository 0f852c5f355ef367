"""Take the README's screenshot of the live page, from a real five-node cluster under traffic.

    python -m benchmarks.screenshot docs/images/live-page.png

The nodes run in this process, on loopback, and play the services of a small shop. Needs Chromium
and Pillow. The page uses the system font; the committed image has DejaVu Sans.
"""

import argparse
import asyncio
import contextlib
import math
import random
import tempfile
from pathlib import Path

from benchmarks.cleanup import clean_exit
from plumtree_quic import Node, PlumtreeConfig, QuicConfig
from plumtree_quic.admin.http import HttpServer
from plumtree_quic.security.certs import DevCa
from tests.rigs.browser import browser
from tests.rigs.nodes import running

NAMES = ("orders", "storefront", "payments", "inventory", "shipping")
# (publisher, topic, messages per second)
TOPICS = (
    ("storefront", "cart.updated", 45),
    ("inventory", "stock.changed", 28),
    ("orders", "orders.created", 12),
    ("payments", "payments.settled", 9),
    ("shipping", "shipments.sent", 4),
)
# (handler, mean seconds of work, calls per second)
HANDLERS = (
    ("cart.price", 0.001, 30),
    ("orders.get", 0.003, 18),
    ("orders.place", 0.015, 12),
    ("orders.cancel", 0.008, 2),
)


def add_application(orders):
    """Register the handlers and subscribers of the node whose page is shown."""
    for name, work_s, _ in HANDLERS:

        @orders.handler(name)
        async def handle(_request, work_s=work_s):
            await asyncio.sleep(work_s * random.lognormvariate(0, 0.5))
            return b"ok"

    @orders.subscriber("payments.*")
    async def send_receipt(_message):
        await asyncio.sleep(0.12)  # slightly too slow for its topic, so a backlog builds up

    @orders.subscriber("stock.changed")
    async def update_stock(_message):
        pass

    @orders.subscriber("shipments.*")
    async def track_parcel(_message):
        pass


async def repeat(per_s, function, *args, **kwargs):
    """Call `function` at random times, at a rate that slowly swings around `per_s`."""
    loop = asyncio.get_running_loop()
    due_at = loop.time()
    phase = random.uniform(0, math.tau)
    while True:
        due_at += random.expovariate(per_s * (1 + 0.3 * math.sin(phase + due_at / 5)))
        await asyncio.sleep(due_at - loop.time())
        await function(*args, **kwargs)


@contextlib.asynccontextmanager
async def shop(directory):
    """Run the cluster and its traffic, and yield the URL of one node's live page."""
    ca = DevCa.create(directory, trust_domain="shop.example")
    nodes = {}
    for name in NAMES:
        cert = ca.issue(name)
        quic = QuicConfig(cert.cert_path, cert.key_path, directory / "ca.crt")
        nodes[name] = Node(quic, PlumtreeConfig.lan(), listen="127.0.0.1:0")
    orders = nodes["orders"]
    request = nodes["storefront"].request
    add_application(orders)
    async with running(*nodes.values()), asyncio.TaskGroup() as group:
        server = HttpServer(orders, "127.0.0.1:0")
        await server.start()
        traffic = [
            *(
                repeat(rate, nodes[name].broadcast, bytes(200), topic)
                for name, topic, rate in TOPICS
            ),
            *(repeat(rate, request, orders.id, b"", handler=name) for name, _, rate in HANDLERS),
        ]
        tasks = [group.create_task(each) for each in traffic]
        try:
            yield f"http://{server.address}/"
        finally:
            for task in tasks:
                task.cancel()
            await server.close()


async def main(path, seconds):
    with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as directory:
        # Start the browser first, so that its startup does not show in the latencies.
        async with browser(Path(directory) / "profile") as tab, shop(Path(directory) / "ca") as url:
            await asyncio.sleep(seconds)
            await tab.show(url, width=1280)
            await tab.wait_for("document.querySelector('#topics tr')")
            # End the picture below the graph.
            bottom = await tab.value("byId('graph').parentNode.getBoundingClientRect().bottom")
            await tab.screenshot(path, clip=(1280, round(bottom) + 15))


if __name__ == "__main__":
    from PIL import Image

    parser = argparse.ArgumentParser(
        prog="benchmarks.screenshot",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("path", type=Path, help="the PNG file to write")
    parser.add_argument("--seconds", type=float, default=60, help="how long the traffic runs first")
    options = parser.parse_args()
    with clean_exit():
        asyncio.run(main(options.path, options.seconds))
    # A palette cuts the file size by more than half. The default method can merge the two light
    # backgrounds.
    image = Image.open(options.path).convert("RGB").quantize(256, Image.Quantize.MAXCOVERAGE)
    image.save(options.path, optimize=True)
