"""A bundle costs nothing for the FIFO subscriptions and groups of other topics."""

import asyncio

import pytest

from plumtree_quic import Message, PlumtreeConfig
from plumtree_quic.pubsub.fifo import HoldBackQueue
from plumtree_quic.queues.replica.feed import Feed
from plumtree_quic.testing import cluster
from tests.rigs import inside
from tests.rigs.durable import stream_of
from tests.rigs.private import virtual
from tests.rigs.workers import Worker, one_key


def record_calls(monkeypatch, owner, name):
    calls, method = [], getattr(owner, name)
    monkeypatch.setattr(owner, name, lambda *a, **k: calls.append(1) or method(*a, **k))
    return calls


async def send(node, topic, numbers):
    """Publish each number in a bundle of its own."""
    for number in numbers:
        await node.broadcast(b"%d" % number, topic)
        await asyncio.sleep(0.01)


async def read_all(subscription):
    """Return the buffered numbers, and any gaps."""
    items = [await anext(subscription) for _ in range(subscription.pending)]
    return [int(each.payload) if isinstance(each, Message) else each for each in items]


@virtual
async def test_fifo_subscriptions_do_no_work_for_other_topics(monkeypatch):
    async with cluster(2) as (web, reader):
        subscriptions = [reader.subscribe(f"t.{each}", order="fifo") for each in range(20)]
        await send(web, "t.0", [0])
        puts = record_calls(monkeypatch, HoldBackQueue, "put")
        await send(web, "t.0", range(1, 31))
        assert len(puts) == 30
        await send(web, "t.1", [31])
        assert len(puts) == 32  # one skips the thirty
        assert await read_all(subscriptions[0]) == list(range(31))
        assert await read_all(subscriptions[1]) == [31]


@pytest.mark.parametrize("options", [{}, {"order": "fifo", "key": one_key}], ids=["plain", "fifo"])
@virtual
async def test_groups_do_no_work_for_other_topics_but_count_them_as_done(options, monkeypatch):
    async with cluster(2) as (web, node):
        workers = [Worker(node, f"t.{each}", group=f"g{each}", **options) for each in range(5)]
        await send(web, "t.0", [0])
        deliveries = record_calls(monkeypatch, Feed, "deliver")
        await send(web, "t.0", range(1, 31))
        await asyncio.sleep(3)
        assert (len(deliveries), len(workers[0].handled)) == (30, 31)
        for group in node._runtime.queues:
            assert group.replica.backlog.streams[stream_of(web)].done.ranges() == [(1, 31)]


@virtual
async def test_subscription_that_opens_during_a_run_starts_at_the_next_message():
    async with cluster(2) as (web, reader):
        early = reader.subscribe("quiet", order="fifo")
        await send(web, "busy", range(5))
        late = reader.subscribe("quiet", order="fifo")
        await send(web, "busy", range(5))
        await send(web, "quiet", [1])
        assert await read_all(early) == await read_all(late) == [1]


@virtual
async def test_large_message_and_restart_after_a_run_do_not_wait_for_its_messages():
    config = PlumtreeConfig(max_message_size=200_000)
    async with cluster(0) as net:
        reader, web = (net.node(name, config=config) for name in ("reader", "web"))
        await reader.start()
        quiet = reader.subscribe("quiet", order="fifo")
        await web.start()
        await net.converged()
        await send(web, "busy", range(5))
        await web.broadcast(b"1" + b" " * 150_000, "quiet")
        await send(web, "busy", range(5))
        assert await read_all(quiet) == [1]
        await web.leave()
        await web.shutdown()
        async with net.node("web", config=config) as web:
            await net.converged()
            await send(web, "quiet", [2])
            await asyncio.sleep(5)
            assert (await read_all(quiet), quiet.late) == ([2], 0)


@virtual
async def test_each_topic_stays_in_order_under_packet_loss():
    async with cluster(4) as net:
        web, reader, *_ = net
        subscriptions = [reader.subscribe(f"t.{each}", order="fifo") for each in range(3)]
        net.lose(0.2)
        for number in range(90):
            await send(web, f"t.{number % 3}", [number])
        await asyncio.sleep(15)
        for index, subscription in enumerate(subscriptions):
            assert await read_all(subscription) == list(range(index, 90, 3))


@virtual
async def test_departed_publisher_is_forgotten_with_its_run():
    async with cluster(2) as (web, reader):
        quiet = reader.subscribe("quiet", order="fifo")
        await send(web, "busy", range(5))
        registry = inside.subscriptions(reader)
        registry.remove_origin(stream_of(web)[0])
        registry.end_runs()
        assert (quiet.is_waiting, quiet._hold_back._origins, registry._runs) == (False, {}, {})
