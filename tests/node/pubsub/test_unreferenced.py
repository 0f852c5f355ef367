"""A subscription lives as long as the application holds it or waits for it, and not longer."""

import asyncio
import gc
import threading
import time

import pytest

from plumtree_quic import MemoryStore, Message, Node
from plumtree_quic.observe.health import UNREAD_S
from tests.node.test_arguments import options
from tests.rigs import inside
from tests.rigs.waiting import WAIT_S, until

KINDS = [{}, {"order": "fifo"}, {"since": 0}, {"ack": "manual"}, {"order": "fifo", "since": 0}]


@pytest.fixture
async def node(pki):
    async with Node(**options(pki, store=MemoryStore())) as started:
        yield started


@pytest.mark.parametrize("kind", KINDS, ids=str)
async def test_a_reader_that_is_broken_off_ends_by_itself(node, kind):
    async def read_one():
        async for message in node.subscribe(own=True, **kind):
            assert message.payload == b"one"
            break

    reading = asyncio.create_task(read_one())
    await until(lambda: [*inside.readers(node)])
    await node.broadcast(b"one")
    await asyncio.wait_for(reading, WAIT_S)
    await until(lambda: not inside.readers(node)._entries)
    assert not inside.readers(node).catch_ups


async def test_a_name_is_free_again_as_soon_as_its_reader_is_dropped(node):
    reader = node.subscribe(ack="manual", name="billing", own=True)
    await node.broadcast(b"one")
    await anext(reader)
    del reader
    again = node.subscribe(ack="manual", name="billing", own=True)
    assert (await asyncio.wait_for(anext(again), WAIT_S)).redelivered


async def test_a_task_that_waits_for_a_message_keeps_its_reader(node):
    got = []

    async def read():
        async for message in node.subscribe(own=True):
            got.append(message.payload)

    # Nothing but the node knows of this task.
    asyncio.create_task(read())  # noqa: RUF006
    await until(lambda: [*inside.readers(node)])
    gc.collect()
    for payload in (b"1", b"2"):
        await node.broadcast(payload)
        await until(lambda payload=payload: payload in got)
        gc.collect()


async def test_a_reader_in_a_cycle_ends_when_any_thread_collects_it(node):
    reader = node.subscribe(when_full="drop_oldest", buffer=1, own=True)
    reader.itself = reader
    for _ in range(3):
        await node.broadcast(b"")
    while reader.dropped < 2:
        await asyncio.sleep(0)
    del reader
    collecting = threading.Thread(target=gc.collect)
    collecting.start()
    collecting.join()
    await until(lambda: not inside.readers(node)._entries)
    assert node.stats()["subscription_dropped"] == 2


async def test_an_unread_subscription_shows_in_health_before_it_is_full(node):
    readers = [node.subscribe(topic, buffer=10) for topic in ("orders", None, "new")]
    old = time.monotonic() - UNREAD_S - 1
    for number in range(5):
        readers[0].put(Message(node.id, 1, number, "orders", b"", 1, old))
        readers[1].put(Message(node.id, 1, number, "", b"", 1, time.monotonic()))
    assert [
        each for each in inside.readers(node).lagging(time.monotonic() - UNREAD_S) if each[1]
    ] == [("topic 'orders'", 0.5)]
    assert any("topic 'orders'" in each for each in node.health().reasons)
    while readers[0].pending:
        await anext(readers[0])
    assert not any("topic 'orders'" in each for each in node.health().reasons)


async def test_a_reader_that_the_store_will_soon_outrun_shows_in_health(pki, monkeypatch):
    monkeypatch.setattr("plumtree_quic.node.status.UNREAD_S", 0.0)
    async with Node(**options(pki, store=MemoryStore(messages_max=100))) as node:
        reader = node.subscribe("orders", own=True, when_full="wait", buffer=5)
        for _ in range(5):
            await node.broadcast(b"", topic="orders")
        await until(lambda: reader.pending == 5)
        assert inside.readers(node).lagging(time.monotonic()) == ()
        for _ in range(50):
            await node.broadcast(b"", topic="orders")
        await until(
            lambda: inside.readers(node).lagging(time.monotonic()) == (("topic 'orders'", 0.5),)
        )
        assert any("topic 'orders'" in each for each in node.health().reasons)
        for _ in range(55):
            await anext(reader)
        assert inside.readers(node).lagging(time.monotonic()) == ()


async def test_of_two_who_wait_for_events_one_may_go(node):
    one, other = node.events(), node.events()
    waiting = [asyncio.create_task(anext(each)) for each in (one, other)]
    await until(lambda: len(inside.events(node)._queues) == 2)
    waiting[1].cancel()
    await asyncio.gather(waiting[1], return_exceptions=True)
    inside.events(node).emit("on_member_joined", node.id)
    assert (await asyncio.wait_for(waiting[0], WAIT_S)).kind == "on_member_joined"
