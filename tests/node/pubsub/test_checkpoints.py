"""After a graceful restart, only the last moment's messages are repeated. In virtual time."""

import asyncio

import pytest

from plumtree_quic import testing
from plumtree_quic.testing import run_in_virtual_time
from tests.node.pubsub.test_repeated_outages import leave, publish, start_service


@pytest.mark.parametrize("is_seed", [False, True])
def test_peer_that_catches_up_during_the_outage_causes_no_duplicates(is_seed):
    async def restart_both():
        async with testing.cluster(2) as net:
            publisher, peer = net
            service = await start_service(net)
            await leave(peer)
            sent = await publish(publisher, 5)
            await asyncio.sleep(3)
            await service.leave()
            await publisher.broadcast(b"missed", "events")
            async with net.node(peer.id.name) as peer:
                await asyncio.sleep(3)
                await service.start(peer if is_seed else publisher)
                await asyncio.sleep(5)
        assert sorted(service.received) == sorted([*sent, b"missed"])

    run_in_virtual_time(restart_both())


def test_node_that_leaves_before_it_has_confirmed_its_catch_up_does_not_repeat_it():
    async def restart_twice():
        async with testing.cluster(2) as net:
            service = await start_service(net)
            await service.leave()
            sent = await publish(net[0], 5)
            await asyncio.sleep(3)
            await service.start()
            await asyncio.sleep(1)
            await service.leave()
            await service.start()
            await asyncio.sleep(5)
        assert sorted(service.received) == sorted(sent)

    run_in_virtual_time(restart_twice())


def test_peer_that_catches_up_after_a_partition_causes_no_duplicates():
    async def restart_in_partition():
        async with testing.cluster(2) as net:
            publisher, peer = net
            service = await start_service(net)
            with net.partition(peer):
                sent = await publish(publisher, 5)
                await asyncio.sleep(8)
                await service.leave()
            await asyncio.sleep(8)
            await service.start(peer)
            await asyncio.sleep(10)
        assert sorted(service.received) == sorted(sent)

    run_in_virtual_time(restart_in_partition())
