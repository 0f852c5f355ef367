"""A broadcast that waits for a full outbox or a slow subscriber holds up only its own topic."""

import asyncio
import contextlib
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from plumtree_quic import AsyncClient, Client, LinkError, NotCovered, TimedOut
from plumtree_quic.admin import client_quota, client_sessions
from plumtree_quic.client.protocol.frames import FrameReader, client_socket_path, pack
from plumtree_quic.pubsub.backpressure import SubscriberBackpressure
from plumtree_quic.queues.protocol.job_store import pace
from tests.rigs import inside, nodes
from tests.rigs.bursts import job, keeper_of, outbox_jobs, small_config
from tests.rigs.clients import read, serving
from tests.rigs.durable import number_of
from tests.rigs.waiting import WAIT_S, until
from tests.rigs.workers import Worker, one_key

pytestmark = pytest.mark.slow

FULL = "the jobs of group 'g' kept the outbox full; nothing was sent"
LARGE_BYTES = 1_100_000
CONFIG = small_config(
    message_cache_ttl=60, max_message_size=2 << 20, group_max_messages=1_000, shutdown_timeout=0.1
)


@pytest.fixture(autouse=True)
def never_hung(monkeypatch):
    monkeypatch.setattr(pace, "PROGRESS_S", 3_600)


@pytest.fixture
async def node(pki, tmp_path):
    with contextlib.suppress(NotCovered):  # the workers stop first, with jobs left
        async with serving(pki, tmp_path, config=CONFIG) as node:
            yield node


@contextlib.asynccontextmanager
async def member(pki, node, name):
    other = nodes.node(pki, name, CONFIG, seeds=[node.address])
    await other.start()
    try:
        await other.ready(WAIT_S)
        yield other
    finally:
        await other.shutdown()


@pytest.fixture
async def worker(pki, node):
    """The worker of a group whose jobs fill the outbox until its gate is opened."""
    async with member(pki, node, "w") as other:
        worker = Worker(other, ["orders", "orders.*"], is_open=False, order="fifo", key=one_key)
        await node.broadcast_many([job(-1)] * 45, "orders")
        await until(lambda: keeper_of(node) and keeper_of(node).outbox_wait.must_wait("orders"))
        yield worker
        worker.gate.set()


def waiting_count(node):
    return node._runtime.broadcaster.stall._waiting


def start(client, numbers, topic="orders", size=0, timeout=WAIT_S):
    calls = (client.broadcast(job(each, size), topic, timeout=timeout) for each in numbers)
    return list(map(asyncio.ensure_future, calls))


async def finished(worker, count):
    await until(lambda: len(worker.handled) >= 45 + count)
    return [number_of(each) for each in worker.started[45:]]


async def does_everything_else(client, node):
    node.handler("echo", lambda request: request.payload)
    async with client.subscribe("news", own=True) as news:
        await client.broadcast(b"tea", "news")
        assert (await read(news)).payload == b"tea"
    await client.broadcast(bytes(LARGE_BYTES), "news")
    assert await client.request(node.id, b"tea", handler="echo") == b"tea"


async def test_each_api_waits_and_reports_its_timeout(publisher, node, worker):
    with pytest.raises(TimedOut, match=FULL):
        await publisher.broadcast(job(0), "orders", timeout=0.05)
    with pytest.raises(TimedOut, match=r"'g'.*the first 0 of 2 messages were sent"):
        await publisher.broadcast_many([job(0), job(0)], "orders", timeout=0.05)
    calls = start(publisher, [1])
    await until(lambda: waiting_count(node))
    await publisher.broadcast(b"", "news")
    worker.gate.set()
    await asyncio.gather(*calls)
    assert await finished(worker, 1) == [1]


async def test_hundreds_of_waiting_calls_hold_up_nothing_and_keep_their_order(
    node, worker, tmp_path
):
    async with AsyncClient(tmp_path) as client:
        calls = start(client, range(600))
        await until(lambda: waiting_count(node))
        await does_everything_else(client, node)
        assert waiting_count(node) < 100  # the client holds the others
        assert not any(each.done() for each in calls)
        worker.gate.set()
        await asyncio.gather(*calls)
    assert await finished(worker, 600) == list(range(600))


async def test_more_waiting_topics_than_slots_hold_up_nothing(node, worker, tmp_path):
    count = client_sessions.MAX_CALLS + 50
    async with AsyncClient(tmp_path) as client:
        calls = [each for at in range(count) for each in start(client, [at], f"orders.{at}")]
        await until(lambda: waiting_count(node) == count)
        await does_everything_else(client, node)
        worker.gate.set()
        await asyncio.gather(*calls)
    assert sorted(await finished(worker, count)) == list(range(count))


async def test_waiting_large_calls_leave_the_budget_to_other_clients(
    node, worker, tmp_path, monkeypatch
):
    monkeypatch.setattr(client_quota, "_MIN_FRAME_BYTES", 0)
    monkeypatch.setattr(client_quota, "_LIMIT_IN_FRAMES", 2)  # room for three calls
    async with contextlib.AsyncExitStack() as stack:
        clients = [await stack.enter_async_context(AsyncClient(tmp_path)) for _ in range(4)]
        calls = [each for client in clients for each in start(client, [0, 1], size=LARGE_BYTES)]
        await until(lambda: waiting_count(node) >= 4)
        await does_everything_else(clients[0], node)
        for call in calls:
            call.cancel()
        await until(lambda: not waiting_count(node))


async def test_held_calls_time_out_truthfully(node, worker, tmp_path):
    async with AsyncClient(tmp_path) as client:
        calls = start(client, range(200), timeout=1.0) + start(client, range(200), timeout=2.0)
        errors = await asyncio.gather(*calls, return_exceptions=True)
        assert {(type(each), str(each)) for each in errors} == {(TimedOut, FULL)}
        assert outbox_jobs(node) == inside.publisher(node).last_seq == 45


async def test_call_behind_a_more_patient_one_times_out_on_its_own(node, worker, tmp_path):
    async with AsyncClient(tmp_path) as client:
        calls = start(client, [1])
        await until(lambda: waiting_count(node))
        await client.health()  # by now, the client has heard of the wait
        with pytest.raises(TimedOut, match=FULL):
            await client.broadcast(job(2), "orders", timeout=0.01)
        worker.gate.set()
        await asyncio.gather(*calls, *start(client, [3]))
    assert await finished(worker, 2) == [1, 3]


async def test_stopping_node_tells_waiting_calls_that_nothing_was_sent(node, worker, tmp_path):
    async with AsyncClient(tmp_path) as client:
        calls = start(client, range(100), timeout=3.0)
        await until(lambda: waiting_count(node))
        await node.leave()
        errors = await asyncio.gather(*calls, return_exceptions=True)
    outcomes = {(type(each), str(each).rpartition(".sock ")[2]) for each in errors}
    assert outcomes == {(LinkError, "is leaving; nothing was sent")}


async def test_client_of_0_9_0_gets_no_new_frame_and_its_waits_take_no_slots(
    node, worker, tmp_path
):
    count = client_sessions.MAX_CALLS + 10
    reader, writer = await asyncio.open_unix_connection(str(client_socket_path(tmp_path)))
    frames = FrameReader(reader, 65_536)
    writer.write(pack({"version": 1}))
    for number in range(count):
        writer.write(pack({"number": number, "op": "publish", "topic": "orders"}, job(number)))
    writer.write(pack({"number": count, "op": "publish", "topic": "news"}))
    async with asyncio.timeout(WAIT_S):
        await frames.next()
        assert (await frames.next())[0]["number"] == count
        worker.gate.set()
        assert all(["answer" in (await frames.next())[0] for _ in range(count)])
    writer.close()
    assert await finished(worker, count) == list(range(count))


async def test_calls_beyond_the_waiting_room_keep_their_slots(node, worker, tmp_path, monkeypatch):
    monkeypatch.setattr(client_quota, "WAITING_OVERHEAD_BYTES", 1 << 20)  # room for 35 calls
    monkeypatch.setattr(client_sessions, "MAX_CALLS", 10)
    monkeypatch.setattr(client_sessions, "DISCONNECT_CHECK_INTERVAL_S", 0.01)
    for _ in range(3):  # a disconnect returns the client's part of the shared budget
        _, writer = await asyncio.open_unix_connection(str(client_socket_path(tmp_path)))
        writer.write(pack({"version": 1}))
        for number in range(100):
            writer.write(pack({"number": number, "op": "publish", "topic": "orders"}))
        await until(lambda: waiting_count(node) >= 45)
        await asyncio.sleep(0.05)
        assert waiting_count(node) == 45
        writer.close()
        await until(lambda: not waiting_count(node))


async def test_wait_for_a_slow_subscriber_holds_up_nothing(node, tmp_path, monkeypatch):
    is_behind = True
    monkeypatch.setattr(SubscriberBackpressure, "_is_full", lambda *_: is_behind)
    async with node.subscribe("rows", own=True) as rows:
        rows._buffer.max_items = 1_000
        await node.broadcast_many([job(-1)] * 600, "rows")
        await until(lambda: inside.delivery(node).backpressure.backlogs)
        async with AsyncClient(tmp_path) as client:
            calls = start(client, range(300), "rows")
            await until(lambda: waiting_count(node))
            await does_everything_else(client, node)
            with pytest.raises(TimedOut, match="too far behind; nothing was sent"):
                await client.broadcast(b"", "rows", timeout=0.01)
            is_behind = False
            await asyncio.gather(*calls)
        assert list(map(number_of, await nodes.collect(rows, 900)))[600:] == list(range(300))


async def test_threads_of_a_blocking_client_wait_for_their_own_topics(node, worker, tmp_path):
    with Client(tmp_path, timeout=WAIT_S) as client, ThreadPoolExecutor(100) as pool:
        calls = [pool.submit(client.broadcast, job(each), "orders") for each in range(100)]
        await until(lambda: waiting_count(node) and all(each.running() for each in calls))
        await asyncio.to_thread(client.broadcast, b"", "news")
        worker.gate.set()
        await asyncio.gather(*map(asyncio.wrap_future, calls))
    assert sorted(await finished(worker, 100)) == list(range(100))


@pytest.mark.parametrize("concurrency", [1, 4])
async def test_def_functions_that_feed_each_other_do_not_deadlock(pki, node, concurrency):
    done = []

    def serve(own, name, other):
        def handle(message):
            if number_of(message) == 0:
                for number in range(1, 61):
                    own.blocking.broadcast(job(number), other, timeout=WAIT_S).covered()
                has_published[name].set()
            has_published[name].wait(WAIT_S)
            done.append(message.id)

        own.subscriber(name, handle, group=name, concurrency=concurrency)

    has_published = {"stock": threading.Event(), "mail": threading.Event()}
    async with member(pki, node, "stock") as stock, member(pki, node, "mail") as mail:
        serve(stock, "stock", "mail")
        serve(mail, "mail", "stock")
        await node.broadcast(job(0), "stock")
        await node.broadcast(job(0), "mail")
        await until(lambda: len(done) == 122)
        assert any(each.stats()["broadcast_wait_groups_ms"] for each in (stock, mail))
