"""Subscriber functions, which a client calls with each message."""

import asyncio
import threading

import pytest

from plumtree_quic import AsyncClient, Client, ConfigError, MemoryStore
from plumtree_quic.client.subscribers.subscriber import Subscriber
from plumtree_quic.client.transport import workers
from tests.rigs.clients import run, serving
from tests.rigs.waiting import WAIT_S, until

FORKING = """
import os, sys, threading, time
from plumtree_quic import Client

client = Client(sys.argv[1])
seen, gaps = [], []

@client.subscriber("count", on_gap=lambda: gaps.append(os.getpid()))
def record(message):
    seen.append((os.getpid(), message.payload))
    client.members()  # a fork waits for the function, which waits for the client

while not gaps:
    time.sleep(0.01)
threads = threading.active_count()
child = os.fork()
me = os.getpid()
while (me, b"last") not in seen:
    time.sleep(0.01)
assert gaps[-1] == me, gaps
if not child:
    client.close()
    sys.exit()
assert gaps == [me], gaps
assert threading.active_count() == threads
assert os.waitpid(child, 0)[1] == 0
client.close()
"""

NEVER_RETURNS = """
import asyncio, sys, threading
from plumtree_quic import AsyncClient
from plumtree_quic.client.transport import workers

workers.JOIN_TIMEOUT_S = 0.1
has_started, is_called = threading.Event(), threading.Event()

async def main():
    async with AsyncClient(sys.argv[1]) as client:

        @client.subscriber("orders", own=True, on_gap=has_started.set)
        def hang(message):
            is_called.set()
            threading.Event().wait()

        await asyncio.to_thread(has_started.wait)
        await client.broadcast(b"", "orders")
        await asyncio.to_thread(is_called.wait)

asyncio.run(main())
"""


@pytest.mark.slow
async def test_hung_subscriber_does_not_block_process_exit(node, tmp_path):
    process = await run(NEVER_RETURNS, tmp_path)
    try:
        async with asyncio.timeout(WAIT_S):
            output, errors = await process.communicate()
            assert (output, process.returncode) == (b"", 0)
            assert errors == b""  # its message waits in the node for a successor
    finally:
        if process.returncode is None:
            process.kill()
            await process.wait()


@pytest.mark.slow
async def test_subscriber_gets_each_message_in_its_own_thread(node, tmp_path, caplog):
    seen, gaps = [], []
    with Client(tmp_path) as client:

        @client.subscriber(["a", "b.*"], on_gap=lambda: gaps.append(threading.current_thread()))
        def collect(message):
            seen.append((message.payload, threading.current_thread()))
            if message.payload == b"1":
                raise KeyError("lost")

        await until(lambda: gaps)
        for number, topic in enumerate(("a", "b.c", "c", "a")):
            await node.broadcast(b"%d" % number, topic)
        await until(lambda: len(seen) == 3)
        assert [payload for payload, _ in seen] == [b"0", b"1", b"3"]
        assert {thread for _, thread in seen} == set(gaps)
        assert gaps[0] is not threading.current_thread()
        # The error log names the subscriber, which keeps running.
        (record,) = [each for each in caplog.records if each.event == "subscriber.error"]
        assert "collect raised on a message with topic 'b.c'" in record.getMessage()
        assert record.exc_info[0] is KeyError


@pytest.mark.slow
async def test_blocking_client_runs_an_async_subscriber_in_its_thread(node, tmp_path, caplog):
    seen = []
    with Client(tmp_path) as client:

        @client.subscriber("a", own=True)
        async def collect(message):
            await asyncio.sleep(0)
            seen.append(threading.current_thread().name)
            raise KeyError("lost")

        while len(seen) < 2:
            await asyncio.to_thread(client.broadcast, b"", "a")
    assert "collect" in seen[0]
    assert "KeyError" in caplog.text


@pytest.mark.slow
async def test_subscriber_runs_in_parent_and_child_after_a_fork(node, tmp_path):
    process = await run(FORKING, tmp_path)
    while process.returncode is None:
        await node.broadcast(b"last", "count")
        await asyncio.sleep(0.01)
    assert (process.returncode, *await process.communicate()) == (0, b"", b"")


async def test_subscriber_gets_a_gap_when_the_node_restarts(pki, tmp_path):
    seen, gaps = [], []
    with Client(tmp_path) as client:
        client.subscriber(
            None, lambda message: seen.append(message.payload), on_gap=lambda: gaps.append(1)
        )
        for number in (1, 2):
            async with serving(pki, tmp_path) as node:
                await until(lambda number=number: len(gaps) == number)
                await node.broadcast(b"%d" % number)
                await until(lambda number=number: len(seen) == number)
    assert seen == [b"1", b"2"]


async def test_async_on_gap_of_a_threaded_subscriber_runs_on_the_loop(node, tmp_path):
    gaps = []

    async def collect():
        await asyncio.sleep(0)
        gaps.append(threading.current_thread())

    async with AsyncClient(tmp_path) as client:
        client.subscriber("a", lambda _: None, on_gap=collect)
        await client.members()
        await until(lambda: gaps)
    assert gaps == [threading.current_thread()]


async def test_subscriber_logs_that_it_is_waiting_for_a_node(pki, tmp_path, caplog):
    seen = []
    with Client(tmp_path, timeout=0.01) as client:
        client.subscriber(None, lambda message: seen.append(message.payload))
        await until(lambda: "is waiting for a node: cannot reach a node" in caplog.text)
        async with serving(pki, tmp_path) as node:
            while not seen:
                await node.broadcast(b"x")
                await asyncio.sleep(0.01)


async def test_async_client_runs_subscribers_during_each_lifespan(node, tmp_path):
    client = AsyncClient(tmp_path)
    seen, gaps = [], []

    @client.subscriber("a", own=True, on_gap=lambda: gaps.append(threading.current_thread()))
    async def collect(message):
        await asyncio.sleep(0)
        seen.append((message.payload, threading.current_thread()))

    @client.subscriber("a", own=True, on_gap=lambda: gaps.append(threading.current_thread()))
    def work(message):
        seen.append((message.payload, threading.current_thread()))

    for number in (1, 2):  # a server may restart the application
        async with client.lifespan(None):
            await until(lambda number=number: len(gaps) == 2 * number)
            await client.broadcast(b"x", "a")
            await until(lambda number=number: len(seen) == 2 * number)
    assert {thread for _, thread in seen} == set(gaps)
    assert sum(thread is threading.current_thread() for _, thread in seen) == 2


async def test_subscriber_is_not_called_after_its_client_closes(node, tmp_path, monkeypatch):
    monkeypatch.setattr(workers, "JOIN_TIMEOUT_S", 0.1)
    seen, is_closed = [], threading.Event()
    async with AsyncClient(tmp_path) as client:

        @client.subscriber("a", own=True)
        def handle(message):
            seen.append(message.payload)
            is_closed.wait()

        while not seen:
            await client.broadcast_many([b"1", b"2", b"3"], "a")
            await asyncio.sleep(0.01)
    is_closed.set()
    await asyncio.sleep(0.1)
    assert len(seen) == 1


async def test_no_subscriber_is_called_while_close_waits_for_another(node, tmp_path, caplog):
    client, may_return = Client(tmp_path), threading.Event()
    quick, slow, before = [], [], set(threading.enumerate())
    client.subscriber("a", quick.append)
    (quick_thread,) = [each for each in {*threading.enumerate()} - before if "append" in each.name]

    @client.subscriber("a")
    def handle(message):
        slow.append(message)
        may_return.wait()

    while not (quick and slow):
        await node.broadcast(b"early", "a")
        await asyncio.sleep(0.01)
    closing = asyncio.create_task(asyncio.to_thread(client.close))
    await until(lambda: not quick_thread.is_alive())
    await node.broadcast(b"late", "a")
    may_return.set()
    await closing
    assert b"late" not in [each.payload for each in quick + slow]
    assert "did not finish" not in caplog.text


async def test_other_tasks_run_between_async_calls_that_never_suspend(node, tmp_path):
    """Programs for 0.9.0 rely on this to feed a bounded queue without awaiting."""
    queue = asyncio.Queue(10)
    async with AsyncClient(tmp_path) as client:

        @client.subscriber("a", own=True)
        async def forward(message):
            queue.put_nowait(message)

        await client.broadcast_many([b""] * 300, "a")
        async with asyncio.timeout(WAIT_S):
            assert len({(await queue.get()).id for _ in range(300)}) == 300


async def test_subscriber_that_closes_its_client_is_not_called_again(node, tmp_path):
    client, tasks = AsyncClient(tmp_path), []

    @client.subscriber("a", on_gap=lambda: tasks.append(None))
    async def handle(message):
        tasks.append(asyncio.current_task())
        await client.close()

    async with client:
        await until(lambda: tasks)
        await node.broadcast_many([b""] * 50, "a")
        await until(lambda: tasks[-1] and tasks[-1].done())
    assert len(tasks) == 2


@pytest.mark.parametrize("where", ["in its thread", "on the loop"])
async def test_plain_subscriber_of_an_async_client_can_ack(pki, tmp_path, where):
    done, loop = [], asyncio.get_running_loop()

    async def acknowledge(message):
        await message.ack()

    async with (
        serving(pki, tmp_path, store=MemoryStore()) as node,
        AsyncClient(tmp_path) as client,
    ):

        @client.subscriber("a", ack="manual", name="billing", since=0)
        def handle(message):
            if where == "on the loop":
                asyncio.run_coroutine_threadsafe(acknowledge(message), loop).result()
            else:
                message.ack()
            done.append(message.payload)

        await node.broadcast(b"first", "a")
        await until(lambda: done)
        await client.close()
        await node.broadcast(b"second", "a")
        async with client.subscribe("a", ack="manual", name="billing") as again:
            assert (await anext(again)).payload == b"second"


@pytest.mark.parametrize("kind", [Client, AsyncClient])
def test_invalid_subscriber_is_rejected(kind, tmp_path):
    client = kind(tmp_path)
    with pytest.raises(ConfigError, match="must take one argument, message"):
        client.subscriber("a", lambda: None)
    with pytest.raises(ConfigError, match="without parentheses"):
        client.subscriber(print)
    with pytest.raises(ConfigError, match="topic"):
        client.subscriber("x" * 300, print)


async def test_subscriber_logs_a_name_conflict_once_and_then_takes_over(
    pki, tmp_path, caplog, monkeypatch
):
    seen, errors, log_error = [], [], Subscriber.log_subscription_error

    def record_error(subscriber, error):
        errors.append(error)
        log_error(subscriber, error)

    monkeypatch.setattr(workers, "RETRY_DELAY_S", 0.01)
    monkeypatch.setattr(Subscriber, "log_subscription_error", record_error)
    async with (
        serving(pki, tmp_path, store=MemoryStore()) as node,
        AsyncClient(tmp_path) as client,
    ):
        async with node.subscribe(ack="manual", name="billing"):
            client.subscriber("a", seen.append, ack="manual", name="billing")
            await until(lambda: len(errors) >= 3)
        await node.broadcast(b"", "a")
        await until(lambda: seen)
    assert caplog.text.count("'billing' is already open") == 1
