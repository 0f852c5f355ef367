"""Graceful shutdown: running work completes within shutdown_timeout, wherever it is triggered."""

import asyncio
import contextlib
import logging
import os
import time

import anyio
import pytest

from plumtree_quic import (
    MemberState,
    MemoryStore,
    NodeClosed,
    ReplyLost,
    SqliteStore,
)
from plumtree_quic.messages.link import Lane
from plumtree_quic.testing import cluster
from tests.rigs import inside
from tests.rigs.lifecycle import TIMEOUT_S, events, in_virtual_time, pair, start, state_of
from tests.rigs.marks import rest_slow
from tests.rigs.waiting import until


@pytest.mark.parametrize("kind", ["async", "def"])
@pytest.mark.parametrize("order", rest_slow(["unordered", "fifo"]))
@in_virtual_time
async def test_subscriber_can_publish_request_and_ack_during_shutdown(kind, order):
    billed, receipts, store = [], [], MemoryStore()

    async def bill(message):
        await asyncio.sleep(0.1)
        price = await shop.request(office.id, message.payload, handler="price")
        await shop.broadcast(price, "receipts")
        billed.append(message.payload)
        await message.ack()

    def bill_in_thread(message):
        time.sleep(0.1)
        price = shop.blocking.request(office.id, message.payload, handler="price")
        shop.blocking.broadcast(price, "receipts")
        billed.append(message.payload)
        message.ack()

    orders = [b"%d" % number for number in range(20)]
    async with cluster(1) as net:
        (office,) = net
        office.handler("price", lambda request: request.payload)
        office.subscriber("receipts", lambda message: receipts.append(message.payload))
        for run in range(2):
            shop = net.node("shop", store=store)
            function = bill if kind == "async" else bill_in_thread
            shop.subscriber("orders", function, ack="manual", name="jobs", order=order)
            async with shop:
                await shop.ready()
                await net.converged()
                if run == 0:
                    await office.broadcast_many(orders, "orders")
                await asyncio.sleep(3 if run else 0.15)
            assert billed == receipts == orders


@pytest.mark.slow
@in_virtual_time
async def test_backlog_exceeding_the_timeout_stops_between_two_calls(caplog):
    billed, store = [], MemoryStore()

    async def bill(message):
        billed.append(message.payload)
        await asyncio.sleep(0.7)
        await shop.broadcast(b"", "receipts")
        await message.ack()

    orders = [b"%d" % number for number in range(15)]
    async with cluster(1) as net:
        for run in range(2):
            shop = net.node("shop", store=store)
            shop.subscriber("orders", bill, ack="manual", name="jobs")
            async with shop:
                if run == 0:
                    await net.converged()
                    await net[0].broadcast_many(orders, "orders")
                await asyncio.sleep(0.5)
            assert (len(billed) < len(orders)) == (run == 0)
    assert billed == orders
    assert "they are left for the next process" in events(caplog, "subscriber.unfinished")[0]


@in_virtual_time
async def test_steady_stream_does_not_prolong_the_shutdown():
    async def publish():
        while True:
            await office.broadcast(b"", "orders")
            await asyncio.sleep(0.01)

    async with pair() as (_, office, shop):
        shop.subscriber("orders", lambda _: asyncio.sleep(0.02))
        publishing = asyncio.create_task(publish())
        await asyncio.sleep(1)
        started_at = time.monotonic()
        await shop.leave()
        assert time.monotonic() - started_at < 2
        assert shop.stats()["delegate_errors"] == 0
        publishing.cancel()


@pytest.mark.slow
@pytest.mark.parametrize("order", ["fifo", "unordered"])
@in_virtual_time
async def test_subscriber_without_acks_resumes_from_the_store(order):
    received, store, sent = [], MemoryStore(), 0

    async def process(message):
        await asyncio.sleep(0.05)
        received.append(int(message.payload))

    async def publish():
        nonlocal sent
        for _ in range(200):
            await net[0].broadcast(b"%d" % sent, "orders")
            sent += 1
            await asyncio.sleep(0.04)

    async with cluster(1) as net:
        publishing = None
        for run_s in (1, 1, 1, 20):
            shop = net.node("shop", store=store)
            shop.subscriber("orders", process, order=order)
            async with shop:
                if publishing is None:
                    await net.converged()
                    publishing = asyncio.create_task(publish())
                await asyncio.sleep(run_s)
    assert (received if order == "fifo" else sorted(received)) == list(range(200))


async def test_subscriber_receives_its_own_nodes_last_broadcast(tmp_path):
    received = []
    async with cluster(0) as net:
        shop = net.node("shop", store=SqliteStore(tmp_path / "store.db"))
        shop.subscriber("last", received.append, own=True)
        async with shop:
            sending = asyncio.create_task(shop.broadcast(b"", "last"))
            await asyncio.sleep(0)
        await sending
    assert len(received) == 1


@pytest.mark.parametrize("call", ["drain", "leave"])
@in_virtual_time
async def test_running_handler_can_publish_and_call_its_own_node(call):
    async with pair() as (_, office, shop):
        saved = office.subscribe("saved")
        shop.handler("tax", lambda _: b"20 %")

        @shop.handler("order")
        async def order(request):
            await asyncio.sleep(1)
            await shop.broadcast(request.payload, "saved")
            return await shop.request(shop.id, b"", handler="tax")

        call_task = asyncio.create_task(office.request(shop.id, b"tea", handler="order"))
        await asyncio.sleep(0.1)
        await getattr(shop, call)()
        assert (await call_task, saved.pending) == (b"20 %", 1)
        with pytest.raises(NodeClosed, match="draining"):
            await shop.broadcast(b"")


@in_virtual_time
async def test_subscribers_still_receive_messages_after_drain():
    async with pair() as (_, office, shop):
        received = []
        shop.subscriber("orders", received.append)
        assert await shop.drain()
        await office.broadcast(b"", "orders")
        await asyncio.sleep(1)
        assert len(received) == 1


@pytest.mark.slow
@pytest.mark.parametrize("cleanup_s", [0, 60])
@in_virtual_time
async def test_stuck_work_and_a_silent_peer_fit_in_the_timeout(caplog, cleanup_s):
    cancelled = []

    async def hang(_):
        try:
            await asyncio.Event().wait()
        finally:
            cancelled.append(None)
            await asyncio.sleep(cleanup_s)

    async with pair() as (net, office, shop):
        shop.handler("hang", hang)
        shop.subscriber("hang", hang)
        call_task = asyncio.create_task(office.request(shop.id, b"", 60, handler="hang"))
        await office.broadcast(b"", "hang")
        await asyncio.sleep(1)
        net.partition(shop)
        await shop.broadcast(b"")
        started_at = time.monotonic()
        await shop.__aexit__(None, None, None)
        assert time.monotonic() - started_at <= TIMEOUT_S
        assert len(cancelled) == 2
        with pytest.raises(ReplyLost):
            await call_task
    assert "hang" in events(caplog, "handler.unanswered")[0]
    assert "hang" in events(caplog, "subscriber.unfinished")[0]


@pytest.mark.slow
async def test_shutdown_without_leave_logs_the_unsent_bytes(caplog):
    async with pair() as (net, _, shop):
        await shop.broadcast(b"")
        await net.converged()
        net.partition(shop)
        sending = asyncio.create_task(shop.broadcast_many([os.urandom(60_000)] * 100))
        await until(
            lambda: any(link.send_capacity(Lane.GOSSIP) <= 0 for link in inside.links(shop))
        )
        await shop.shutdown()
        with pytest.raises(NodeClosed):
            await sending
    assert "bytes unsent" in events(caplog, "node.unsent")[0]


@pytest.mark.slow
async def test_anyio_cannot_cancel_the_shutdown():
    received, sent = [], asyncio.Event()

    async def serve():
        async with shop:
            await net.converged()
            await shop.broadcast_many([bytes(1_000)] * 500, "orders")
            sent.set()
            await anyio.sleep_forever()

    async with cluster(1) as net:
        shop = net.node("shop")
        net[0].subscriber("orders", received.append)
        async with anyio.create_task_group() as group:
            group.start_soon(serve)
            await sent.wait()
            group.cancel_scope.cancel()
        await net.converged()
        assert (len(received), state_of(shop, net[0])) == (500, MemberState.LEFT)


@in_virtual_time
async def test_shutdown_is_graceful_after_all_tasks_were_cancelled(caplog):
    received = []

    async def process(message):
        received.append(message)
        await asyncio.sleep(0.1)

    async def serve():
        async with shop:
            await shop.broadcast_many([b""] * 10, "orders")
            await asyncio.Event().wait()

    async with cluster(0) as net:
        shop = net.node("shop")
        shop.subscriber("orders", process, own=True)
        serving = asyncio.create_task(serve())
        await asyncio.sleep(0.35)
        for task in asyncio.all_tasks() - {asyncio.current_task()}:
            task.cancel()
        await asyncio.wait([serving], timeout=0.9)
        assert (serving.done(), len(received)) == (True, 10)
    assert [each.event for each in caplog.records if each.levelno > logging.INFO] == [
        "subscriber.unfinished",
        "loss",  # the canceled call's message
    ]


@pytest.mark.parametrize("call", ["__aexit__", "shutdown"])
@in_virtual_time
async def test_cancelling_all_tasks_during_shutdown_closes_immediately(call):
    async with pair() as (_, office, shop):
        shop.subscriber("orders", lambda _: asyncio.sleep(1))
        await office.broadcast_many([b""] * 10, "orders")
        await asyncio.sleep(0.5)
        stopping = asyncio.create_task(getattr(shop, call)(*[None] * 3 * (call == "__aexit__")))
        await asyncio.sleep(1)
        for task in asyncio.all_tasks() - {asyncio.current_task()}:
            task.cancel()
        await asyncio.wait([stopping], timeout=0.5)
        assert shop.readiness() == ("the node is closed",)


async def directly(shop):
    await shop.leave()
    await shop.shutdown()


async def through_a_task(shop):
    await asyncio.gather(directly(shop))


def in_a_thread(shop):
    shop.blocking.leave()
    shop.blocking.shutdown()


@pytest.mark.parametrize("stop", [directly, through_a_task, in_a_thread])
@pytest.mark.parametrize("caller", ["subscriber", "handler"])
@in_virtual_time
async def test_user_function_can_stop_its_node(stop, caller, caplog):
    async with pair() as (_, office, shop):
        others, returned = [], []

        async def work(message):
            await asyncio.sleep(0.1)
            others.append(message)

        async def on_loop(_):
            await stop(shop)
            returned.append(len(others))
            return b""

        def in_thread(_):
            stop(shop)
            returned.append(len(others))
            return b""

        shop.subscriber("work", work)
        getattr(shop, caller)("stop", in_thread if stop is in_a_thread else on_loop)
        await office.broadcast_many([b""] * 5, "work")
        started_at = time.monotonic()
        if caller == "subscriber":
            await office.broadcast_many([b""] * 2, "stop")
        else:
            with contextlib.suppress(ReplyLost):
                await office.request(shop.id, b"", handler="stop")
        await shop.wait_closed()
        assert time.monotonic() - started_at < TIMEOUT_S / 3
        await asyncio.sleep(1)
        assert (returned, state_of(shop, office)) == ([5], MemberState.LEFT)
    assert not [each for each in caplog.records if each.levelname == "ERROR"]


@in_virtual_time
async def test_shutdown_waits_for_the_handler_that_spawned_it():
    async with pair() as (_, office, shop):
        stopping = []

        @shop.handler("stop")
        async def stop(_):
            stopping.append(asyncio.create_task(directly(shop)))
            await asyncio.sleep(0.3)
            await shop.broadcast(b"")
            return b"stopping"

        assert await office.request(shop.id, b"", handler="stop") == b"stopping"
        await stopping[0]


@pytest.mark.slow
async def test_shutdown_waits_for_the_thread_that_spawned_it():
    """Runs in real time, because the virtual clock does not wait for a thread that has a task."""
    loop, published = asyncio.get_running_loop(), []

    def stop(_):
        asyncio.run_coroutine_threadsafe(directly(shop), loop)
        time.sleep(0.1)
        published.append(shop.blocking.broadcast(b""))

    async with pair() as (_, office, shop):
        shop.subscriber("stop", stop)
        await office.broadcast(b"", "stop")
        await shop.wait_closed()
    assert published


@in_virtual_time
async def test_subscriber_in_wait_closed_does_not_delay_the_shutdown():
    async with pair() as (_, office, shop):
        shop.subscriber("stop", lambda _: shop.wait_closed())
        await office.broadcast(b"", "stop")
        await asyncio.sleep(1)
        await asyncio.wait([asyncio.create_task(directly(shop))], timeout=TIMEOUT_S / 3)
        assert shop.readiness() == ("the node is closed",)


@in_virtual_time
async def test_crashed_node_calls_no_more_subscribers():
    received = []

    async def process(message):
        received.append(message)
        await asyncio.sleep(1)

    async with cluster(1) as net:
        shop = await start(net, "shop")
        shop.subscriber("orders", process)
        await net[0].broadcast_many([b""] * 5, "orders")
        await asyncio.sleep(0.5)
        net.crash(shop)
        await asyncio.sleep(10)
    assert len(received) == 1
