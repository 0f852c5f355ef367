"""A draining publisher waits only for the messages that a remaining member needs."""

import asyncio

from plumtree_quic.testing import cluster
from tests.rigs import inside
from tests.rigs.private import virtual


async def publish(node, seconds):
    for _ in range(10 * seconds):
        await node.broadcast(b"tea", "orders")
        await asyncio.sleep(0.1)


async def replace_only_peer(net):
    """Replace the publisher's peer under traffic. The old one stops with data in flight."""
    old = net.node("api#1")
    new = net.node("api#2")
    await old.start()
    await net.converged()
    await publish(net[0], 3)
    await new.start()
    await publish(net[0], 3)
    net.delay(0.1, old)
    async with asyncio.TaskGroup() as tasks:
        tasks.create_task(publish(net[0], 6))
        await old.leave()
        await asyncio.sleep(1.0)
        await old.shutdown()
    assert inside.core(net[0]).tracker.unreplicated_range()
    return new


@virtual
async def test_messages_from_before_every_remaining_member_do_not_delay_the_drain(caplog):
    async with cluster(1) as net:
        await replace_only_peer(net)
        started = asyncio.get_running_loop().time()
        assert await net[0].drain()
        assert asyncio.get_running_loop().time() - started < 1.0
    assert "no other member has confirmed" not in caplog.text


@virtual
async def test_new_member_that_lacks_a_later_message_still_fails_the_drain():
    async with cluster(1) as net:
        new = await replace_only_peer(net)
        with net.partition(new):
            await net[0].broadcast(b"last", "orders")
            deadline = asyncio.get_running_loop().time() + 3.0
            assert not await inside.drain(net[0])._wait_any_coverage(deadline)
