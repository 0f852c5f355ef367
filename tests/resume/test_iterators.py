"""An iterator resumes over a restart, also if it closes a little early or reopens a little late."""

import asyncio
import time
from itertools import islice

import attrs
import pytest

from plumtree_quic import Delegate
from plumtree_quic.api.subscribe import SubscribeOptions
from plumtree_quic.messages.broadcast import Repair
from plumtree_quic.resume.backlogs import CLOSE_GRACE_S
from plumtree_quic.testing import cluster
from tests.pubsub.test_handover import CONFIG, ORDERS, Shop, storages
from tests.rigs import inside
from tests.rigs.private import filter_frames, payloads, take_all, virtual

pytestmark = pytest.mark.slow


async def read(orders, count):
    return [(await anext(orders)).payload for _ in range(count)]


@storages
@pytest.mark.parametrize("order", [{}, {"order": "fifo"}], ids=list)
@virtual
async def test_iterator_that_closes_early_and_reopens_late_misses_nothing(storage, order):
    async with cluster(1, config=CONFIG) as net:
        shop = Shop(net, storage)
        await shop.start(shop.mail)
        async with shop.node.subscribe("orders", **order) as orders:
            await asyncio.sleep(3)
            await net[0].broadcast_many(ORDERS[:20], "orders")
            received = await read(orders, 5)
        await net[0].broadcast_many(ORDERS[20:30], "orders")
        await asyncio.sleep(CLOSE_GRACE_S - 2)
        await shop.stop()
        await net[0].broadcast_many(ORDERS[30:], "orders")
        await shop.start(shop.mail)
        await asyncio.sleep(25)
        received += payloads(await take_all(shop.node.subscribe("orders", **order), 5))
        assert received == shop.mailed == ORDERS
        assert not shop.alarms


@storages
@virtual
async def test_iterator_without_a_backlog_gets_the_restarts_messages_when_it_reopens(storage):
    async with cluster(1, config=CONFIG) as net:
        shop = Shop(net, storage)
        await shop.start()
        orders = shop.node.subscribe("orders")
        await asyncio.sleep(3)
        await shop.stop()
        del orders
        await net[0].broadcast_many(ORDERS, "orders")
        await shop.start()
        await asyncio.sleep(20)
        assert payloads(await take_all(shop.node.subscribe("orders"))) == ORDERS


@pytest.mark.parametrize("storage", ["none", "disk"])
@pytest.mark.parametrize(("closed_s", "down_s"), [(CLOSE_GRACE_S + 2, 1), (1, 70)])
@virtual
async def test_iterator_that_closed_long_ago_starts_with_new_messages(storage, closed_s, down_s):
    async with cluster(1, config=CONFIG) as net:
        shop = Shop(net, storage)
        await shop.start()
        async with shop.node.subscribe("orders") as orders:
            await asyncio.sleep(3)
            await net[0].broadcast_many(ORDERS, "orders")
            await read(orders, 5)
        await asyncio.sleep(closed_s)
        await shop.stop()
        await asyncio.sleep(down_s)
        await shop.start()
        assert await take_all(shop.node.subscribe("orders"), 5) == []
        await asyncio.sleep(400)
        await shop.stop()
        assert not shop.alarms
        assert not net[0].stats()["messages_unclaimed"]


@virtual
async def test_script_that_takes_one_price_never_falls_behind():
    async def publish():
        while True:
            await net[0].broadcast(b"%f" % time.time(), "price")
            await asyncio.sleep(1)

    async with cluster(1, config=CONFIG) as net:
        publishing = asyncio.create_task(publish())
        for _ in range(5):
            async with net.node("script") as node:
                await asyncio.sleep(3)
                async with node.subscribe("price") as prices:
                    assert time.time() - float((await anext(prices)).payload) < 1
                    await asyncio.sleep(2)
            await asyncio.sleep(10)
        publishing.cancel()


@pytest.mark.parametrize(("read_count", "lost_count"), [(1, 0), (2, len(ORDERS) - 2)])
@virtual
async def test_open_iterator_raises_an_alarm_unless_it_took_one_message(read_count, lost_count):
    async with cluster(1, config=CONFIG) as net:
        async with net.node("script#1") as node:
            orders = node.subscribe("orders")
            await asyncio.sleep(3)
            await net[0].broadcast_many(ORDERS, "orders")
            await read(orders, read_count)
            await asyncio.sleep(1)
        await asyncio.sleep(310)
        assert net[0].stats()["messages_unclaimed"] == lost_count


@virtual
async def test_subscription_of_a_command_does_not_resume():
    options = attrs.evolve(
        SubscribeOptions.parse(
            topic="orders", own=False, order=None, since=None, ack="auto", name=None
        ),
        is_command=True,
    )
    async with cluster(1, config=CONFIG) as net:
        async with net.node("shop") as node, inside.subscribe(node, options) as orders:
            await asyncio.sleep(3)
            await net[0].broadcast_many(ORDERS, "orders")
            await read(orders, 5)
        async with net.node("shop") as node:
            await asyncio.sleep(3)
            assert await take_all(inside.subscribe(node, options)) == []


@virtual
async def test_iterator_that_reads_during_a_subscribers_stop_repeats_nothing():
    async def publish():
        for payload in ORDERS:
            await net[0].broadcast(payload, "orders")
            await asyncio.sleep(0.1)

    async def consume(orders):
        received.extend([each.payload async for each in orders])

    received = []
    async with cluster(1, config=CONFIG) as net:
        shop = Shop(net)
        await shop.start(shop.index)
        reading = asyncio.create_task(consume(shop.node.subscribe("orders")))
        await asyncio.sleep(3)
        publishing = asyncio.create_task(publish())
        await asyncio.sleep(1.05)
        await shop.stop()
        await reading
        await shop.start(shop.index)
        await publishing
        received += payloads(await take_all(shop.node.subscribe("orders"), 15))
        assert received == shop.indexed == ORDERS


@storages
@virtual
async def test_slow_iterator_reads_nothing_that_its_next_process_gets(storage):
    async def consume(orders):
        async for message in orders:
            received.append(message.payload)
            await asyncio.sleep(0.01)

    received = []
    sent = [b"%d" % number for number in range(300)]
    async with cluster(1, config=CONFIG) as net:
        net.delay(0.05)
        shop = Shop(net, storage)
        await shop.start()
        reading = asyncio.create_task(consume(shop.node.subscribe("orders")))
        await asyncio.sleep(3)
        await net[0].broadcast_many(sent, "orders")
        await asyncio.sleep(0.5)
        await shop.stop()
        reading.cancel()  # as when the process exits
        await shop.start()
        assert 0 < len(received) < len(sent)
        assert received + payloads(await take_all(shop.node.subscribe("orders"), 15)) == sent


@virtual
async def test_handler_can_read_its_iterator_until_the_deadline():
    async def work(_):
        async with net[1].subscribe("orders") as orders:
            await net[0].broadcast_many(ORDERS, "orders")
            await asyncio.sleep(0.75 * CONFIG.shutdown_timeout)
            return (await anext(orders)).payload

    async with cluster(2, config=CONFIG) as net:
        net[1].handler("work", work)
        await asyncio.sleep(1)
        reply = asyncio.create_task(net[0].request(net[1].id, b"", handler="work", timeout=30))
        await asyncio.sleep(0.01)
        await net[1].__aexit__(None, None, None)
        assert await reply == ORDERS[0]


@pytest.mark.parametrize("step", ["leave", "shutdown"])
@pytest.mark.parametrize("is_blocking", [False, True])
@virtual
async def test_program_can_drain_an_iterator_after_its_node_has_stopped(step, is_blocking):
    async with cluster(2, config=CONFIG) as net:
        if is_blocking:
            orders = await asyncio.to_thread(net[1].blocking.subscribe, "orders")
        else:
            orders = net[1].subscribe("orders")
        await net[0].broadcast_many(ORDERS, "orders")
        await asyncio.sleep(1)
        await net[1].leave()
        if step == "shutdown":
            await net[1].shutdown()
        if is_blocking:
            assert payloads(await asyncio.to_thread(list, islice(orders, len(ORDERS)))) == ORDERS
        else:
            assert await read(orders, len(ORDERS)) == ORDERS


@pytest.mark.parametrize("down_s", [0, 100])
@virtual
async def test_delegate_that_outlasts_a_subscriber_neither_repeats_nor_misses_anything(down_s):
    class Recorder(Delegate):
        def on_deliver(self, message):
            received.append(message.payload)

        def on_loss(self, loss):
            losses.append(loss)

    async def index(_):
        await asyncio.sleep(1)

    async def start():
        node = net.node("shop", delegate=Recorder())
        node.subscriber("index", index, on_gap=lambda: None)
        await node.start()
        await asyncio.sleep(10)
        return node

    received, losses = [], []
    async with cluster(1, config=CONFIG) as net:
        node = await start()
        await net[0].broadcast(b"slow", "index")
        stopping = asyncio.create_task(node.__aexit__(None, None, None))
        await asyncio.sleep(0.5)
        await net[0].broadcast_many(ORDERS, "orders")
        await stopping
        await asyncio.sleep(down_s)
        await start()
        assert (received, losses) == ([b"slow", *ORDERS], [])


@virtual
async def test_iterator_that_was_ahead_of_the_position_repeats_nothing_after_two_restarts():
    async with cluster(1, config=CONFIG) as net:
        shop = Shop(net)
        await shop.start(shop.index)
        orders = shop.node.subscribe("news")
        await asyncio.sleep(3)
        await net[0].broadcast_many(ORDERS[:3], "orders")
        stopping = asyncio.create_task(shop.stop())
        await asyncio.sleep(0.3)
        await net[0].broadcast_many(ORDERS, "news")
        assert await read(orders, len(ORDERS)) == ORDERS
        await stopping

        await shop.start(shop.index)
        orders = shop.node.subscribe("news")
        filter_frames(shop.node, lambda _, frame: type(frame) is not Repair)
        await asyncio.sleep(1)
        await shop.stop()
        await shop.start(shop.index)
        assert await take_all(shop.node.subscribe("news"), 10) == []
