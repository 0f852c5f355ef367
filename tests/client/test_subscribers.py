"""Functions that a client calls with each message."""

import asyncio
import threading

import pytest

from plumtree_quic import AsyncClient, Client, ConfigError, MemoryStore
from plumtree_quic.client import hosts
from tests.rigs.clients import run, serving
from tests.rigs.waiting import WAIT_S, until

FORKING = """
import os, sys, threading, time
from plumtree_quic import Client

client = Client(sys.argv[1])
seen, gaps = [], []

@client.subscriber("count", on_gap=lambda: gaps.append(os.getpid()))
def note(message):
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
from plumtree_quic.client import hosts

hosts.WORK_S = 0.1
has_begun, is_called = threading.Event(), threading.Event()

async def main():
    async with AsyncClient(sys.argv[1]) as client:

        @client.subscriber("orders", own=True, on_gap=has_begun.set)
        def hang(message):
            is_called.set()
            threading.Event().wait()

        await asyncio.to_thread(has_begun.wait)
        await client.broadcast(b"", "orders")
        await asyncio.to_thread(is_called.wait)

asyncio.run(main())
"""


async def test_a_function_that_never_returns_does_not_keep_the_process(node, tmp_path):
    program = await run(NEVER_RETURNS, tmp_path)
    try:
        async with asyncio.timeout(WAIT_S):
            assert (*await program.communicate(), program.returncode) == (b"", b"", 0)
    finally:
        if program.returncode is None:
            program.kill()
            await program.wait()


async def test_a_function_gets_each_message_in_a_thread_of_its_own(node, tmp_path, caplog):
    seen, gaps = [], []
    with Client(tmp_path) as client:

        @client.subscriber(["a", "b.*"], on_gap=lambda: gaps.append(threading.current_thread()))
        def note(message):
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
        # One that raises is named, and has not ended.
        (record,) = [each for each in caplog.records if each.event == "subscriber.error"]
        assert "note raised on a message of topic 'b.c'" in record.getMessage()
        assert record.exc_info[0] is KeyError


async def test_a_thread_awaits_an_async_function(node, tmp_path, caplog):
    seen = []
    with Client(tmp_path) as client:

        @client.subscriber("a", own=True)
        async def note(message):
            await asyncio.sleep(0)
            seen.append(threading.current_thread().name)
            raise KeyError("lost")

        while len(seen) < 2:
            await asyncio.to_thread(client.broadcast, b"", "a")
    assert "note" in seen[0]
    assert "KeyError" in caplog.text


async def test_a_function_goes_on_in_parent_and_child_after_a_fork(node, tmp_path):
    program = await run(FORKING, tmp_path)
    while program.returncode is None:
        await node.broadcast(b"last", "count")
        await asyncio.sleep(0.01)
    assert (program.returncode, *await program.communicate()) == (0, b"", b"")


async def test_a_function_is_told_of_a_gap_when_the_node_has_restarted(pki, tmp_path):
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


async def test_an_async_client_awaits_an_async_on_gap_of_a_function_in_a_thread(node, tmp_path):
    gaps = []

    async def note():
        await asyncio.sleep(0)
        gaps.append(threading.current_thread())

    async with AsyncClient(tmp_path) as client:
        client.subscriber("a", lambda _: None, on_gap=note)
        await client.members()
        await until(lambda: gaps)
    assert gaps == [threading.current_thread()]


async def test_a_function_waits_for_its_node_and_the_log_says_so(pki, tmp_path, caplog):
    seen = []
    with Client(tmp_path, timeout=0.01) as client:
        client.subscriber(None, lambda message: seen.append(message.payload))
        await until(lambda: "waits for its node: no node answers" in caplog.text)
        async with serving(pki, tmp_path) as node:
            while not seen:
                await node.broadcast(b"x")
                await asyncio.sleep(0.01)


async def test_functions_of_an_async_client_run_while_its_application_does(node, tmp_path):
    client = AsyncClient(tmp_path)
    seen, gaps = [], []

    @client.subscriber("a", own=True, on_gap=lambda: gaps.append(threading.current_thread()))
    async def note(message):
        await asyncio.sleep(0)
        seen.append((message.payload, threading.current_thread()))

    @client.subscriber("a", own=True, on_gap=lambda: gaps.append(threading.current_thread()))
    def work(message):
        seen.append((message.payload, threading.current_thread()))

    for number in (1, 2):  # a server may begin the application again
        async with client.lifespan(None):
            await until(lambda number=number: len(gaps) == 2 * number)
            await client.broadcast(b"x", "a")
            await until(lambda number=number: len(seen) == 2 * number)
    assert {thread for _, thread in seen} == set(gaps)
    assert sum(thread is threading.current_thread() for _, thread in seen) == 2


async def test_a_function_is_called_no_more_after_the_end_of_its_client(
    node, tmp_path, monkeypatch
):
    monkeypatch.setattr(hosts, "JOIN_TIMEOUT_S", 0.1)
    seen, is_closed = [], threading.Event()
    async with AsyncClient(tmp_path) as client:

        @client.subscriber("a", own=True)
        def take(message):
            seen.append(message.payload)
            is_closed.wait()

        while not seen:
            await client.broadcast_many([b"1", b"2", b"3"], "a")
            await asyncio.sleep(0.01)
    is_closed.set()
    await asyncio.sleep(0.1)
    assert len(seen) == 1


async def test_no_function_gets_a_message_while_close_waits_for_another(node, tmp_path, caplog):
    client, may_end = Client(tmp_path), threading.Event()
    quick, slow, before = [], [], set(threading.enumerate())
    client.subscriber("a", quick.append)
    (quick_thread,) = [each for each in {*threading.enumerate()} - before if "append" in each.name]

    @client.subscriber("a")
    def take(message):
        slow.append(message)
        may_end.wait()

    while not (quick and slow):
        await node.broadcast(b"early", "a")
        await asyncio.sleep(0.01)
    closing = asyncio.create_task(asyncio.to_thread(client.close))
    await until(lambda: not quick_thread.is_alive())
    await node.broadcast(b"late", "a")
    may_end.set()
    await closing
    assert b"late" not in [each.payload for each in quick + slow]
    assert "did not finish" not in caplog.text


async def test_a_function_that_closes_its_client_is_called_no_more(node, tmp_path):
    client, tasks = AsyncClient(tmp_path), []

    @client.subscriber("a", on_gap=lambda: tasks.append(None))
    async def take(message):
        tasks.append(asyncio.current_task())
        await client.close()

    async with client:
        await until(lambda: tasks)
        await node.broadcast_many([b""] * 50, "a")
        await until(lambda: tasks[-1] and tasks[-1].done())
    assert len(tasks) == 2


@pytest.mark.parametrize("where", ["in its thread", "on the loop"])
async def test_a_def_of_an_async_client_can_acknowledge(pki, tmp_path, where):
    done, loop = [], asyncio.get_running_loop()

    async def acknowledge(message):
        await message.ack()

    async with (
        serving(pki, tmp_path, store=MemoryStore()) as node,
        AsyncClient(tmp_path) as client,
    ):

        @client.subscriber("a", ack="manual", name="till", since=0)
        def take(message):
            if where == "on the loop":
                asyncio.run_coroutine_threadsafe(acknowledge(message), loop).result()
            else:
                message.ack()
            done.append(message.payload)

        await node.broadcast(b"first", "a")
        await until(lambda: done)
        await client.close()
        await node.broadcast(b"second", "a")
        async with client.subscribe("a", ack="manual", name="till") as again:
            assert (await anext(again)).payload == b"second"


@pytest.mark.parametrize("kind", [Client, AsyncClient])
def test_a_function_that_cannot_be_called_is_refused(kind, tmp_path):
    client = kind(tmp_path)
    with pytest.raises(ConfigError, match="must take one argument, message"):
        client.subscriber("a", lambda: None)
    with pytest.raises(ConfigError, match="without parentheses"):
        client.subscriber(print)
    with pytest.raises(ConfigError, match="topic"):
        client.subscriber("x" * 300, print)


async def test_a_function_whose_name_is_taken_is_told_once_and_takes_over(pki, tmp_path, caplog):
    seen = []
    async with (
        serving(pki, tmp_path, store=MemoryStore()) as node,
        AsyncClient(tmp_path) as client,
    ):
        async with node.subscribe(ack="manual", name="till"):
            client.subscriber("a", seen.append, ack="manual", name="till")
            await until(lambda: "'till' is open" in caplog.text)
            await asyncio.sleep(2.5)
        await node.broadcast(b"", "a")
        await until(lambda: seen)
    assert caplog.text.count("'till' is open") == 1
