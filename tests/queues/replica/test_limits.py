"""The limits of a group's backlog."""

import asyncio
import random

import pytest

from plumtree_quic import CompressionConfig, PlumtreeConfig
from plumtree_quic.testing import cluster
from tests.rigs.effects import shows_effect_of
from tests.rigs.marks import group_kinds
from tests.rigs.private import virtual
from tests.rigs.workers import publish, start

pytestmark = pytest.mark.usefixtures("group_kind")


@shows_effect_of("group_max_messages")
@group_kinds("plain")
@virtual
async def test_overflow_drops_the_oldest_and_calls_on_gap():
    async with cluster(1, config=PlumtreeConfig(group_max_messages=5)) as net:
        gaps = []
        worker = await start(net, "w", on_gap=lambda: gaps.append(1))
        await net.converged()
        gaps.clear()
        sent = await publish(worker.node, 20)
        await asyncio.sleep(2.0)
        assert (worker.handled[-5:], gaps) == (sent[-5:], [1])
        assert worker.losses == {"group_dropped_overflow": 20 - len(worker.handled)}


@shows_effect_of("group_max_bytes")
@pytest.mark.parametrize("is_compressed", [False, True])
@group_kinds("plain")
@virtual
async def test_byte_limit_counts_each_payload_once_and_uncompressed(is_compressed):
    compression = CompressionConfig(enabled=is_compressed)
    config = PlumtreeConfig(group_max_bytes=105_000, compression=compression)
    async with cluster(1, config=config) as net:
        worker = await start(net, "w", is_open=False)
        for _ in range(15):
            payload = bytes(10_000) if is_compressed else random.Random(0).randbytes(10_000)
            await net[0].broadcast(payload, "orders")
            await asyncio.sleep(0.2)
        assert worker.node.stats()["group_dropped_overflow"] == 5
        worker.gate.set()


@pytest.mark.parametrize("size", [30_000, 300_000], ids=["one bundle", "chunks"])
@virtual
async def test_message_over_the_byte_limit_evicts_no_other(size):
    config = PlumtreeConfig(group_max_bytes=20_000, max_message_size=1 << 20)
    async with cluster(1, config=config) as net:
        worker = await start(net, "w", is_open=False)
        sent = await publish(net[0], 50)
        await asyncio.sleep(1.0)
        await net[0].broadcast(bytes(size), "orders")
        await asyncio.sleep(2.0)
        worker.gate.set()
        await net.converged()
        assert (worker.handled, worker.losses) == (sent, {"group_dropped_overflow": 1})
