"""A node leaves its undelivered messages to its next process if any peer knows that it has left."""

import asyncio
from collections import Counter

import pytest

from plumtree_quic.proto.core import Core
from plumtree_quic.resume.undelivered import HOLD_GRACE_S
from plumtree_quic.testing import cluster
from tests.pubsub.test_graceful import (
    CONFIG,
    POLICY,
    SETTLE_S,
    Reader,
    publish_large_then_small,
    readers,
)
from tests.rigs.private import drop_keys, virtual

pytestmark = pytest.mark.slow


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


@readers
@virtual
async def test_long_wait_for_an_earlier_process_is_passed_on(is_iterator, monkeypatch):
    async with cluster(2, config=CONFIG) as net:
        reader = await Reader(net, is_iterator=is_iterator).start(settle_s=3)
        with monkeypatch.context() as patch:
            patch.setattr(Core, "expects_earlier", lambda *_: True)  # as while a repair is slow
            await net[0].broadcast(b"first", "news")
            await asyncio.sleep(HOLD_GRACE_S + 1)
            await reader.leave()
        assert reader.received == []
        await reader.start(settle_s=SETTLE_S)
        assert (reader.received, reader.alarms) == ([b"first"], [])


@readers
@virtual
async def test_long_wait_for_one_publisher_repeats_nothing_of_another(is_iterator):
    async with cluster(2, config=CONFIG, policy=POLICY) as net:
        net.delay(0.05, net[1])
        reader = await Reader(net, is_iterator=is_iterator).start(settle_s=3)
        drop_keys(reader.node)
        await net[0].broadcast(b"4.20", "pay.eu")
        await asyncio.sleep(1)
        await net[1].broadcast(b"early", "news")
        await asyncio.sleep(3)
        sending = await publish_large_then_small(net[1])
        await reader.leave()
        await reader.start()
        await sending
        await asyncio.sleep(SETTLE_S)
        assert Counter(reader.received) == Counter([b"early", b"4.20", "large", b"small"])
        assert reader.alarms == []


@readers
@virtual
async def test_each_publisher_is_repeated_only_from_its_own_wait_for_a_key(is_iterator):
    async with cluster(2, config=CONFIG, policy=POLICY) as net:
        reader = await Reader(net, is_iterator=is_iterator).start(settle_s=3)
        drop_keys(reader.node)
        await net[0].broadcast(b"4.20", "pay.eu")
        await asyncio.sleep(1)
        await net[1].broadcast(b"early", "news")
        await asyncio.sleep(2)
        await net[1].broadcast(b"9.99", "pay.eu")
        await reader.leave()
        await reader.start(settle_s=SETTLE_S)
        assert (sorted(reader.received), reader.alarms) == ([b"4.20", b"9.99", b"early"], [])
