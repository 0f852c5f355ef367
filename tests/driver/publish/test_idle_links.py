"""Large payloads use an idle link, and yield as soon as small messages appear. Virtual time."""

import asyncio
import contextlib
import random
import time

import pytest

from plumtree_quic import PlumtreeConfig
from plumtree_quic.testing import cluster, run_in_virtual_time

pytestmark = pytest.mark.slow

MIB = 1 << 20
RTT_S = 0.01
PAYLOAD = random.Random(1).randbytes(MIB)
CONFIG = PlumtreeConfig(max_message_size=MIB)
each_kind = pytest.mark.parametrize("kind", ["broadcast", "request", "reply"])


async def download(_request):
    return PAYLOAD


async def upload(_request):
    return b""


@contextlib.asynccontextmanager
async def idle_cluster(count):
    async with cluster(count, config=CONFIG) as net:
        with net.delay(RTT_S / 2):
            for node in net:
                node.handler("download", download)
                node.handler("upload", upload)
                await node.broadcast(b"forms the tree")
            await asyncio.sleep(3.0)
            yield net


async def transfer(kind, sender, receiver, count):
    messages = receiver.subscribe("large")
    for _ in range(count):
        if kind == "broadcast":
            await sender.broadcast(PAYLOAD, "large")
            assert (await anext(messages)).payload == PAYLOAD
        elif kind == "request":
            await sender.request(receiver.id, PAYLOAD, handler="upload")
        else:
            assert await receiver.request(sender.id, b"", handler="download") == PAYLOAD


def pieces_sent(node):
    stats = node.stats()
    return stats["chunks_sent"] + stats["pieces_sent"]


@each_kind
def test_large_payloads_use_an_idle_link_without_filling_it(kind):
    async def main():
        async with idle_cluster(2) as (a, b):
            started_at = time.monotonic()
            await transfer(kind, a, b, count=4)
            rate = 4 * MIB / (time.monotonic() - started_at)
            # No message size can exceed one window per round trip.
            assert rate > CONFIG.lane_window / RTT_S / 3
            assert a.stats()["blocked"] == 0

    run_in_virtual_time(main(), seed=1)


@each_kind
def test_large_payloads_yield_to_small_messages_that_start_in_mid_transfer(kind):
    async def main():
        async with idle_cluster(3) as (a, b, c):
            sending = asyncio.create_task(transfer(kind, a, b, count=100))
            for send_small in (
                lambda: a.broadcast(b""),
                lambda: c.broadcast(b""),
                lambda: a.send(b.id, b""),
                lambda: c.send(a.id, b""),
                lambda: a.request(b.id, b"", handler="upload"),
                lambda: c.request(a.id, b"", handler="upload"),
            ):
                before = pieces_sent(a)
                await asyncio.sleep(10 * RTT_S)
                assert pieces_sent(a) - before > 10
                await send_small()
                await asyncio.sleep(RTT_S)
                before = pieces_sent(a)
                await asyncio.sleep(8 * RTT_S)
                assert 0 < pieces_sent(a) - before <= 4
            sending.cancel()

    run_in_virtual_time(main(), seed=1)
