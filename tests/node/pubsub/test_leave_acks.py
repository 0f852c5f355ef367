"""A node leaves its undelivered messages to its next process if any peer knows that it has left."""

import asyncio

import pytest

from plumtree_quic.testing import cluster
from tests.node.pubsub.test_graceful import CONFIG, POLICY, SETTLE_S, Reader, readers
from tests.rigs.private import drop_keys, virtual


@readers
@pytest.mark.parametrize("is_cut_off", [False, True], ids=["one peer is cut off", "all are"])
@virtual
async def test_one_acknowledgment_of_the_leave_is_enough(is_iterator, is_cut_off):
    async with cluster(3, config=CONFIG, policy=POLICY) as net:
        reader = await Reader(net, is_iterator=is_iterator).start(settle_s=3)
        drop_keys(reader.node)
        await net[0].broadcast(b"4.20", "pay.eu")
        await net[0].broadcast(b"public", "news")
        await asyncio.sleep(2)
        with net.partition(reader.node if is_cut_off else net[2]):
            await reader.leave()
        if is_cut_off:
            assert {"sealed_unreadable", "order_gaps"} <= set(reader.alarms)
        else:
            await reader.start(settle_s=SETTLE_S)
            assert (reader.received, reader.alarms) == ([b"4.20", b"public"], [])
