"""A reader without a store that restarts while it is behind counts what it then loses."""

import asyncio
from random import Random

import pytest

from plumtree_quic import PlumtreeConfig
from plumtree_quic.testing import cluster
from tests.pubsub.test_late_links import Reader
from tests.rigs.downlink import limit_downlink
from tests.rigs.private import filter_frames, virtual

pytestmark = pytest.mark.slow

CONFIG = PlumtreeConfig.lan()
TTL_S = CONFIG.message_cache_ttl


async def start_reader(net):
    reader = Reader(net)
    await reader.node.start()
    return reader


async def stop(node):
    await node.leave()
    await node.shutdown()


async def publish(node, sent, seconds):
    for _ in range(4 * seconds):
        sent.append(Random(len(sent)).randbytes(8_000))
        await node.broadcast(sent[-1], "data")
        await asyncio.sleep(0.25)


@pytest.mark.parametrize("has_read", [True, False], ids=["mid-stream", "whole stream"])
@pytest.mark.parametrize("has_new_neighbor", [False, True])
@virtual
async def test_backlog_that_a_live_message_overtakes_is_counted(has_read, has_new_neighbor):
    sent = []
    async with cluster(1, config=CONFIG) as net:
        first = await start_reader(net)
        await net.converged()
        await publish(net[0], sent, 2 * has_read)
        await asyncio.sleep(3)
        await stop(first.node)
        await asyncio.sleep(3)
        await publish(net[0], sent, 5)
        if has_new_neighbor:
            await net.node("neighbor").start()
            await asyncio.sleep(2)
            net.delay(0.1, "a")
        second = await start_reader(net)
        restore = filter_frames(second.node, lambda _, frame: type(frame).__name__ != "Repair")
        await publish(net[0], sent, 3)
        await asyncio.sleep(TTL_S + 5)
        restore()
        await asyncio.sleep(3 * TTL_S)
    missing = set(sent).difference(first.received, second.received)
    assert len(missing) >= 20
    assert second.counts == {"tree_ids_missed": len(missing)}


@virtual
async def test_slow_reader_gets_or_counts_every_message():
    sent = []
    async with cluster(2, config=CONFIG) as net:
        first = await start_reader(net)
        await net.converged()
        await publish(net[0], sent, 2)
        with limit_downlink("reader", 5_000):
            task = asyncio.create_task(publish(net[0], sent, 30))
            await asyncio.sleep(15)
            await stop(first.node)
            second = await start_reader(net)
            await task
            await asyncio.sleep(6 * TTL_S)
    missing = set(sent).difference(first.received, second.received)
    assert 0 < len(missing) <= (first.counts + second.counts)["tree_ids_missed"]


@virtual
async def test_restart_through_a_member_that_may_not_relay_counts_no_history(tmp_path):
    policy = tmp_path / "policy.toml"
    policy.write_text(
        '[[allow]]\nidentities = ["/node/*"]\nmay = ["join", "publish"]\n'
        '[[allow]]\nidentities = ["/node/a"]\nmay = ["relay"]\n'
    )
    sent = []
    async with cluster(2, config=CONFIG, policy=policy) as net:
        first = await start_reader(net)
        await net.converged()
        await publish(net[0], sent, 2)
        await asyncio.sleep(2 * TTL_S)
        await stop(first.node)
        net.delay(0.1, "a")
        second = await start_reader(net)
        await asyncio.sleep(3)
        await publish(net[0], sent, 2)
        await asyncio.sleep(3 * TTL_S)
    assert (first.received + second.received, second.counts) == (sent, {})
