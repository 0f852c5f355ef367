"""Subscribers of both client classes: context variables, exceptions and graceful close."""

import asyncio
import contextlib
import contextvars
import functools
import threading

import pytest

from plumtree_quic import AsyncClient, Client, MemoryStore
from plumtree_quic.client.transport import workers
from plumtree_quic.client.transport.connection import Connection
from tests.rigs.clients import read, serving
from tests.rigs.waiting import WAIT_S, until

user = contextvars.ContextVar("user", default="nobody")
both_clients = pytest.mark.parametrize("kind", [Client, AsyncClient])


@pytest.fixture
async def node(pki, tmp_path):
    async with serving(pki, tmp_path, store=MemoryStore()) as node:
        yield node


async def call(client, method, *arguments):
    if isinstance(client, Client):
        return await asyncio.to_thread(getattr(client, method), *arguments)
    return await getattr(client, method)(*arguments)


@contextlib.asynccontextmanager
async def closing(client):
    try:
        yield client
    finally:
        await call(client, "close")


def as_def(function):
    return function


def as_async_def(function):
    async def subscriber(message):
        await asyncio.sleep(0)
        function(message)

    return subscriber


def as_lambda(function):
    return lambda message: as_async_def(function)(message)


@both_clients
@pytest.mark.parametrize("form", [as_def, as_async_def, as_lambda])
async def test_each_call_gets_a_copy_of_the_registration_context(node, tmp_path, kind, form):
    seen = []

    def record(_message):
        seen.append(user.get())
        user.set("an earlier call")

    async with closing(kind(tmp_path)) as client:
        user.set("service")
        client.subscriber("a", form(record), own=True)
        user.set("a web request")
        await call(client, "broadcast_many", [b""] * 3, "a")
        await until(lambda: len(seen) == 3)
    assert seen == ["service"] * 3


@both_clients
@pytest.mark.parametrize("is_lambda", [False, True])
async def test_subscriber_continues_after_any_exception(node, tmp_path, kind, is_lambda, caplog):
    async def fail(error):
        raise error

    async def task_group():
        async with asyncio.TaskGroup() as group:
            group.create_task(fail(KeyError()))

    async def cancel_itself():
        asyncio.current_task().cancel()
        await asyncio.sleep(0)

    async def cancel_itself_last():
        asyncio.current_task().cancel()

    errors = [SystemExit, asyncio.CancelledError, GeneratorExit]
    if kind is Client:  # in the main thread, it stops the program
        errors.append(KeyboardInterrupt)
    failures = [task_group, cancel_itself, cancel_itself_last]
    failures += [functools.partial(fail, each()) for each in errors]
    count = len(failures)
    async with closing(kind(tmp_path)) as client:

        async def handle(_message):
            await failures.pop(0)()

        client.subscriber("a", (lambda each: handle(each)) if is_lambda else handle, own=True)
        await call(client, "broadcast_many", [b""] * count, "a")
        await until(lambda: caplog.text.count("raised on a message") == count)


@pytest.mark.parametrize("shape", ["Client", "AsyncClient def", "AsyncClient async def"])
async def test_running_subscriber_can_publish_and_ack_during_close(node, tmp_path, shape):
    client = (Client if shape == "Client" else AsyncClient)(tmp_path)
    loop, entered, may_return = asyncio.get_running_loop(), threading.Event(), threading.Event()

    threads = []

    def handle(message):
        threads.append(workers.current_worker.get())
        entered.set()
        may_return.wait(WAIT_S)
        asyncio.run_coroutine_threadsafe(call(client, "broadcast", b"", "done"), loop).result()
        message.ack()

    async def handle_async(message):
        entered.set()
        await until(may_return.is_set)
        await client.broadcast(b"", "done")
        await message.ack()

    client.subscriber(
        "a", handle_async if "async" in shape else handle, ack="manual", name="jobs", own=True
    )
    async with node.subscribe("done", own=True) as done:
        await call(client, "broadcast_many", [b"first", b"second"], "a")
        await until(entered.is_set)
        closed = asyncio.create_task(call(client, "close"))
        if shape == "Client":  # its `close` runs in another thread, which may start late
            await until(threads[0].is_stopped)
        await asyncio.sleep(0.1)  # time for a faulty `close` to disconnect
        may_return.set()
        await closed
        await read(done)
    async with (
        AsyncClient(tmp_path) as other,
        other.subscribe("a", ack="manual", name="jobs") as remaining,
    ):
        assert (await read(remaining)).payload == b"second"


@pytest.mark.parametrize("shape", ["Client", "AsyncClient def", "AsyncClient child task"])
async def test_close_inside_a_subscriber_does_not_wait_for_it(node, tmp_path, shape, monkeypatch):
    monkeypatch.setattr(workers, "JOIN_TIMEOUT_S", 2 * WAIT_S)
    client = (Client if shape == "Client" else AsyncClient)(tmp_path)
    loop, closed = asyncio.get_running_loop(), []

    def close(_message):
        if (work := client.close()) is not None:
            asyncio.run_coroutine_threadsafe(work, loop).result()
        closed.append(True)

    async def close_in_a_task(_message):
        closed.append(await asyncio.create_task(client.close()))

    await node.broadcast_many([b""] * 5, "a")
    client.subscriber("a", close_in_a_task if "task" in shape else close, since=0)
    if shape != "Client":
        await client.__aenter__()
    await until(lambda: closed)
    await asyncio.sleep(0.1)
    assert len(closed) == 1


@pytest.mark.parametrize("has_on_gap", [False, True])
async def test_async_client_retries_at_the_thread_limit(node, tmp_path, monkeypatch, has_on_gap):
    monkeypatch.setattr(workers, "RETRY_DELAY_S", 0.01)
    seen, failures, start = [], [RuntimeError("can't start new thread")] * 2, threading.Thread.start

    def start_late(thread):
        if failures and thread.name.startswith("subscriber"):
            raise failures.pop()
        start(thread)

    monkeypatch.setattr(threading.Thread, "start", start_late)
    async with AsyncClient(tmp_path) as client:
        gaps = []
        on_gap = (lambda: gaps.append(None)) if has_on_gap else None
        client.subscriber("a", lambda each: seen.append(each.payload), own=True, on_gap=on_gap)
        # The initial gap is retried even if no message follows it.
        await until(lambda: gaps or not has_on_gap)
        await client.broadcast_many([b"1", b"2"], "a")
        await until(lambda: len(seen) == 2)
    assert (seen, failures) == ([b"1", b"2"], [])


@both_clients
@pytest.mark.parametrize("method", ["keep_connected", "wait_readable"])
async def test_background_failure_is_logged_and_retried(
    node, tmp_path, kind, method, monkeypatch, caplog
):
    monkeypatch.setattr(workers, "RETRY_DELAY_S", 0.01)
    seen, calls, original = [], [], getattr(Connection, method)

    def fail_once(*arguments):
        calls.append(method)
        if len(calls) == 1:
            raise ZeroDivisionError
        return original(*arguments)

    monkeypatch.setattr(Connection, method, fail_once)
    async with closing(kind(tmp_path)) as client:
        client.subscriber("a", seen.append, own=True)
        if kind is AsyncClient:
            await client.__aenter__()
        await until(lambda: len(calls) > 1)
        await call(client, "broadcast", b"", "a")
        await until(lambda: seen)
    assert "ZeroDivisionError" in caplog.text
