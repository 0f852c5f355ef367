"""A subscription lives only while it is referenced or awaited. Health reports unread ones."""

import asyncio
import gc
import threading
import time

import pytest

from plumtree_quic import MemoryStore, Message, Node, testing
from plumtree_quic.observe.health import UNREAD_S
from tests.node.test_arguments import options
from tests.rigs import inside
from tests.rigs.waiting import WAIT_S, until

KINDS = [
    {},
    {"order": "fifo"},
    {"since": 0},
    {"ack": "manual", "name": "jobs"},
    {"order": "fifo", "since": 0},
]


@pytest.fixture
async def node(pki):
    async with Node(**options(pki, store=MemoryStore())) as started:
        yield started


@pytest.mark.parametrize("kind", KINDS, ids=str)
async def test_abandoned_iteration_closes_its_subscription(node, kind):
    async def read_one():
        async for message in node.subscribe(own=True, **kind):
            assert message.payload == b"one"
            break

    reading = asyncio.create_task(read_one())
    await until(lambda: [*inside.subscriptions(node)])
    await node.broadcast(b"one")
    await asyncio.wait_for(reading, WAIT_S)
    await until(lambda: not inside.subscriptions(node)._entries)
    assert not inside.subscriptions(node).catch_ups


async def test_durable_name_is_released_when_its_subscription_is_dropped(node):
    subscription = node.subscribe(ack="manual", name="billing", own=True)
    await node.broadcast(b"one")
    await anext(subscription)
    del subscription
    again = node.subscribe(ack="manual", name="billing", own=True)
    assert (await asyncio.wait_for(anext(again), WAIT_S)).redelivered


@pytest.mark.slow
async def test_waiting_task_keeps_its_subscription_alive(node):
    got = []

    async def read():
        async for message in node.subscribe(own=True):
            got.append(message.payload)

    # Only the node references this task.
    asyncio.create_task(read())  # noqa: RUF006
    await until(lambda: [*inside.subscriptions(node)])
    gc.collect()
    for payload in (b"1", b"2"):
        await node.broadcast(payload)
        await until(lambda payload=payload: payload in got)
        gc.collect()


@pytest.mark.slow
async def test_subscription_in_a_cycle_can_be_collected_by_any_thread(node):
    subscription = node.subscribe(when_full="drop_oldest", buffer=1, own=True)
    subscription.itself = subscription
    for _ in range(3):
        await node.broadcast(b"")
    while subscription.dropped < 2:
        await asyncio.sleep(0)
    del subscription
    collecting = threading.Thread(target=gc.collect)
    collecting.start()
    collecting.join()
    await until(lambda: not inside.subscriptions(node)._entries)
    assert node.stats()["subscription_dropped"] == 2


async def test_unread_subscription_degrades_health_before_it_overflows(node):
    subscriptions = [node.subscribe(topic, buffer=10) for topic in ("orders", None, "new")]
    old = time.monotonic() - UNREAD_S - 1
    for number in range(5):
        subscriptions[0].put(Message(node.id, 1, number, "orders", b"", 1, old))
        subscriptions[1].put(Message(node.id, 1, number, "", b"", 1, time.monotonic()))
    assert [
        each for each in inside.subscriptions(node).lagging(time.monotonic() - UNREAD_S) if each[1]
    ] == [("topic 'orders'", 0.5)]
    assert any("topic 'orders'" in each for each in node.health().reasons)
    while subscriptions[0].pending:
        await anext(subscriptions[0])
    assert not any("topic 'orders'" in each for each in node.health().reasons)


async def test_subscription_at_risk_of_store_eviction_degrades_health(pki, monkeypatch):
    monkeypatch.setattr("plumtree_quic.node.status.UNREAD_S", 0.0)
    async with Node(**options(pki, store=MemoryStore(messages_max=100))) as node:
        subscription = node.subscribe("orders", own=True, when_full="wait", buffer=5)
        for _ in range(5):
            await node.broadcast(b"", topic="orders")
        await until(lambda: subscription.pending == 5)
        assert inside.subscriptions(node).lagging(time.monotonic()) == ()
        for _ in range(50):
            await node.broadcast(b"", topic="orders")
        await until(
            lambda: (
                inside.subscriptions(node).lagging(time.monotonic()) == (("topic 'orders'", 0.5),)
            )
        )
        assert any("topic 'orders'" in each for each in node.health().reasons)
        for _ in range(55):
            await anext(subscription)
        assert inside.subscriptions(node).lagging(time.monotonic()) == ()


async def test_canceling_one_event_iterator_does_not_affect_another(node):
    one, other = node.events(), node.events()
    waiting = [asyncio.create_task(anext(each)) for each in (one, other)]
    await until(lambda: len(inside.events(node)._iterators) == 2)
    waiting[1].cancel()
    await asyncio.gather(waiting[1], return_exceptions=True)
    inside.events(node).emit("on_member_joined", node.id)
    assert (await asyncio.wait_for(waiting[0], WAIT_S)).kind == "on_member_joined"


@pytest.mark.slow
@pytest.mark.parametrize("pause_s", [0.05, 1e4], ids=["slow", "stuck"])
@pytest.mark.parametrize("buffer", [20, 500])
def test_health_warns_before_the_store_evicts_unread_messages(buffer, pause_s):
    async def fall_behind():
        warned_at = 0
        async with (
            testing.cluster(1) as net,
            net.node("b", store=MemoryStore(messages_max=5_000)) as b,
        ):
            await net.converged()

            async def read():
                async with b.subscribe(when_full="wait", buffer=buffer) as messages:
                    async for _ in messages:
                        await asyncio.sleep(pause_s)

            reading = asyncio.create_task(read())
            await asyncio.sleep(0.1)
            for sent in range(0, 5_000, 20):
                for _ in range(20):
                    await net[0].broadcast(b"x")
                await asyncio.sleep(0.1)
                if not warned_at and any("not keeping up" in each for each in b.health().reasons):
                    warned_at = sent
            assert not reading.done()
            reading.cancel()
        assert 0 < warned_at < 4_000

    testing.run_in_virtual_time(fall_behind())
