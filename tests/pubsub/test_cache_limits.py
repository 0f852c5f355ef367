"""By default, only bytes and time limit what a returning node can fetch from its peers' caches."""

import asyncio

import pytest

from plumtree_quic import PlumtreeConfig, TimedOut
from plumtree_quic.proto.broadcast.sync.pull import MAX_AHEAD_IDS
from plumtree_quic.testing import cluster
from tests.rigs.effects import shows_effect_of
from tests.rigs.private import virtual

pytestmark = pytest.mark.slow


async def publish(node, rate, seconds):
    for _ in range(seconds):
        await node.broadcast_many([b""] * rate, "events")
        await asyncio.sleep(1)


@pytest.mark.parametrize("preset", [PlumtreeConfig, PlumtreeConfig.large_cluster])
@virtual
async def test_node_that_restarts_gets_every_message_of_a_busy_outage(preset):
    async with cluster(1, config=preset()) as net:
        async with net.node("reader"):
            await asyncio.sleep(5)
        await asyncio.sleep(2)
        await publish(net[0], 5_000, 40)
        assert not any("cache" in reason for reason in net[0].health().reasons)
        reader = net.node("reader")
        reader.subscriber("other", print)
        async with reader:
            await asyncio.sleep(15)
            assert reader.stats()["messages_delivered"] == 200_000


@virtual
async def test_node_gets_what_is_left_however_many_messages_have_expired():
    async with cluster(2, config=PlumtreeConfig()) as net:
        publisher, reader = net
        await publish(publisher, 1, 1)
        with net.partition(reader):
            await asyncio.sleep(20)
            await publish(publisher, MAX_AHEAD_IDS + 1, 1)
            await asyncio.sleep(70)
            await publish(publisher, 2_000, 1)
        await asyncio.sleep(200)
        stats = reader.stats()
        assert (stats["messages_delivered"], stats["tree_ids_missed"]) == (2_001, MAX_AHEAD_IDS + 1)


@shows_effect_of("join_buffer_size")
@pytest.mark.parametrize(
    ("config", "size"),
    [
        (PlumtreeConfig(), 10_000),
        (PlumtreeConfig.wan(), 20_000),
        (PlumtreeConfig(join_buffer_size=5), 5),
        (PlumtreeConfig(message_cache_max_size=15_000), 15_000),
    ],
)
@virtual
async def test_join_buffer_keeps_its_count(config, size):
    async with cluster(1, config=config) as net:
        joiner = net.node("joiner")
        with net.partition(net[0]):
            await joiner.start()
            await joiner.broadcast_many([b""] * size, timeout=0.1)
            with pytest.raises(TimedOut, match="nothing was sent"):
                await joiner.broadcast(b"", timeout=0.1)
        await asyncio.sleep(30)
