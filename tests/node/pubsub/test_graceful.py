"""Joins, leaves and restarts lose nothing and report nothing. These tests run in virtual time."""

import asyncio

import pytest

from plumtree_quic import Delegate, Gap, MemoryStore, PlumtreeConfig
from plumtree_quic.testing import cluster
from tests.rigs import inside
from tests.rigs.private import virtual

LARGE = bytes(range(256)) * (8 << 10)
CONFIG = PlumtreeConfig.lan(max_message_size=len(LARGE))
# Long enough for every timeout to expire, and for its loss to be reported.
SETTLE_S = 2.5 * CONFIG.message_cache_ttl

stores = pytest.mark.parametrize("has_store", [False, True], ids=["no store", "store"])
readers = pytest.mark.parametrize("is_iterator", [False, True], ids=["callback", "iterator"])


class Reader(Delegate):
    """The successive processes of a FIFO subscriber, and what they received or reported."""

    def __init__(self, net, name="r", *, has_store=False, is_iterator=False):
        self.net = net
        self.name = name
        self.store = MemoryStore() if has_store else None
        self.is_iterator = is_iterator
        self.received = []
        self.alarms = []

    def on_loss(self, loss):
        if loss.is_final:
            self.alarms.append(loss.reason)

    async def handle(self, item):
        if isinstance(item, Gap):
            self.alarms.append(item)
        else:
            self.received.append("large" if item.payload == LARGE else item.payload)

    async def iterate(self, subscription):
        async for item in subscription:
            await self.handle(item)

    async def start(self, seed=None, settle_s=0.0):
        self.node = self.net.node(self.name, store=self.store, delegate=self)
        if seed is not None:
            inside.set_seeds(self.node, seed.address)
        if not self.is_iterator:
            self.node.subscriber("**", self.handle, order="fifo")
        await self.node.start()
        if self.is_iterator:
            self.task = asyncio.create_task(self.iterate(self.node.subscribe(order="fifo")))
        await asyncio.sleep(settle_s)
        return self

    async def leave(self):
        await self.node.leave()
        await self.node.shutdown()


async def publish_large_then_small(publisher, topic="news"):
    """Return the task of a large message that is still in transit, behind a later small one."""
    sending = asyncio.create_task(publisher.broadcast(LARGE, topic))
    await asyncio.sleep(0.4)
    await publisher.broadcast(b"small", topic)
    await asyncio.sleep(0.15)
    assert not sending.done()
    return sending


@readers
@virtual
async def test_catch_up_of_one_subscriber_repeats_nothing_at_another(is_iterator):
    async with cluster(2, config=CONFIG) as net:
        early = await Reader(net, "early", is_iterator=is_iterator).start(settle_s=2)
        late = await Reader(net, "late", is_iterator=is_iterator).start(settle_s=2)
        sent = []
        for step in (early.leave, late.leave, late.start, early.start):
            await step()
            await asyncio.sleep(2)
            sent.append(b"%d" % len(sent))
            await net[0].broadcast(sent[-1], "news")
            await asyncio.sleep(2)
        await asyncio.sleep(SETTLE_S)
        for reader in (early, late):
            assert (reader.received, reader.alarms) == (sent, [])


@stores
@virtual
async def test_node_that_joins_during_a_large_message_receives_it(has_store):
    async with cluster(2, config=CONFIG) as net:
        net.delay(0.05, net[1])
        sending = await publish_large_then_small(net[1])
        reader = await Reader(net, has_store=has_store).start()
        await sending
        await net[1].broadcast(b"later", "news")
        await asyncio.sleep(SETTLE_S)
        assert (reader.received, reader.alarms) == (["large", b"later"], [])
