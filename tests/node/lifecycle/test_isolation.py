"""User functions have isolated contexts, and cannot terminate the node's tasks."""

import asyncio
import contextvars
import functools
import threading
from unittest import mock

import pytest

from plumtree_quic import (
    BlockingNode,
    Delegate,
    HandlerBusy,
    HealthStatus,
    RemoteError,
    TimedOut,
)
from plumtree_quic.concurrency.threads import DaemonThreadPool
from plumtree_quic.runtime.supervisor import RESTART_DELAY_S, SupervisedTask
from plumtree_quic.testing import cluster
from tests.rigs import inside
from tests.rigs.lifecycle import events, in_virtual_time, pair
from tests.rigs.marks import rest_slow
from tests.rigs.nodes import quic
from tests.rigs.waiting import WAIT_S

user = contextvars.ContextVar("user", default="unset")
NO_THREADS = mock.patch.object(
    threading.Thread, "start", side_effect=RuntimeError("can't start new thread")
)


def decorated(function):
    @functools.wraps(function)
    def wrapper(*arguments):
        return function(*arguments)

    return wrapper


@in_virtual_time
async def test_each_call_gets_a_copy_of_the_startup_context():
    seen = {}

    def record(name):
        seen.setdefault(name, set()).add(user.get())
        user.set(f"set by {name}")
        return b""

    def async_recorder(name):
        async def record_later(*_):
            await asyncio.sleep(0.01)
            return record(name)

        return record_later

    class Recorder(Delegate):
        def on_deliver(self, message):
            record("on_deliver")

        def on_request(self, sender, payload):
            return record("on_request")

        def validate(self, message):
            return record("validate") == b""

    async def route():
        user.set("web request")
        for name, function in kinds.items():
            shop.handler(name, function)
            shop.subscriber("news", function, own=True)
        shop.subscriber("other", print, on_gap=lambda: record("on_gap"))
        for name in [*kinds] * 2:
            await shop.broadcast(b"", "news")
            await shop.request(shop.id, b"", handler=name)
            await office.broadcast(b"", "news")
            await office.request(shop.id, b"", handler=name)
            await office.request(shop.id, b"")

    kinds = {
        "async": async_recorder("async"),
        "def": lambda _: record("def"),
        "decorated": decorated(async_recorder("decorated")),
    }
    async with cluster(1) as net:
        office, shop = net[0], net.node("shop", delegate=Recorder())
        user.set("service")
        await shop.start()
        user.set("changed after the start")
        await asyncio.create_task(route())
        await net.converged()
    names = (*kinds, "on_gap", "on_deliver", "on_request", "validate")
    assert seen == {name: {"service"} for name in names}


@in_virtual_time
async def test_decorator_and_its_coroutine_share_one_context():
    async def current_user(_):
        return user.get().encode()

    def as_admin(request):
        user.set("admin")
        return current_user(request)

    async with pair() as (_, office, shop):
        shop.handler("who", as_admin)
        assert await office.request(shop.id, b"", handler="who") == b"admin"


class CustomAwaitable:
    """An awaitable that is not a coroutine."""

    def __init__(self, work):
        self.work = work

    def __await__(self):
        return self.work.__await__()


@pytest.mark.parametrize(
    "wrap", [decorated, lambda function: lambda each: CustomAwaitable(function(each))]
)
@in_virtual_time
async def test_function_returning_an_awaitable_is_treated_as_async(wrap):
    ended = []

    async def work(given):
        try:
            await asyncio.sleep(int(given.payload))
            return b"done"
        finally:
            ended.append(given.payload)

    async with pair() as (net, office, shop):
        shop.handler("work", wrap(work))
        shop.subscriber("work", wrap(work))
        assert await office.request(shop.id, b"1", handler="work") == b"done"
        with pytest.raises(TimedOut):
            await office.request(shop.id, b"60", 1, handler="work")
        await office.broadcast_many([b"2", b"0"], "work")
        await net.converged()
        assert ended == [b"1", b"60", b"2", b"0"]


async def fail_in_a_group():
    async def fail():
        raise ValueError

    async with asyncio.TaskGroup() as group:
        group.create_task(fail())


async def await_a_cancelled_task():
    task = asyncio.create_task(asyncio.sleep(60))
    task.cancel()
    await task


async def cancel_itself():
    asyncio.current_task().cancel()
    await asyncio.sleep(0)


def raising(kind):
    async def fail():
        raise kind

    return fail


FAULTS = [
    fail_in_a_group,
    await_a_cancelled_task,
    cancel_itself,
    *map(raising, (SystemExit, GeneratorExit, StopAsyncIteration)),
]


async def cancel_itself_and_return():
    asyncio.current_task().cancel()


async def cancel_itself_later():
    asyncio.get_running_loop().call_later(0.05, asyncio.current_task().cancel)


@pytest.mark.parametrize("fault", [*FAULTS, cancel_itself_and_return, cancel_itself_later])
@in_virtual_time
async def test_subscriber_gets_the_next_message_after_any_fault(fault):
    done = []

    async def process(message):
        if message.payload == b"fault":
            await fault()
        else:
            await asyncio.sleep(0)
            done.append(message.payload)

    async with pair() as (_, office, shop):
        shop.subscriber("work", process)
        for payload in (b"1", b"2"):
            await office.broadcast_many([b"fault", payload], "work")
            await asyncio.sleep(0.5)
        await asyncio.sleep(3 * RESTART_DELAY_S)
        assert done == [b"1", b"2"]


@pytest.mark.parametrize("fault", rest_slow(FAULTS, quick=4))
@in_virtual_time
async def test_handler_serves_the_next_request_after_any_fault(fault):
    async def work(request):
        if request.payload:
            await fault()
        return b"done"

    async with pair() as (_, office, shop):
        shop.handler("work", work, concurrency=1)
        with pytest.raises(RemoteError):
            await office.request(shop.id, b"fault", handler="work")
        assert await office.request(shop.id, b"", handler="work") == b"done"


@in_virtual_time
async def test_functions_recover_when_threads_can_be_started_again():
    async with pair() as (net, office, shop):
        got = []
        shop.handler("price", lambda _: b"4.20", concurrency=2)
        shop.subscriber("orders", got.append)
        with NO_THREADS:
            await office.broadcast_many([b""] * 3, "orders")
            for _ in range(3):
                with pytest.raises(HandlerBusy):
                    await office.request(shop.id, b"", handler="price")
            await asyncio.sleep(7 * RESTART_DELAY_S)
            assert "subscriber" in shop.health().reasons[0]
        await net.converged()
        assert await office.request(shop.id, b"", handler="price") == b"4.20"
        assert len(got) == 3


def test_pool_that_cannot_grow_uses_its_existing_threads():
    workers, proceed = DaemonThreadPool(4, "test"), threading.Event()
    first = workers.submit(proceed.wait)
    with NO_THREADS:
        second = workers.submit(int, "2")
    proceed.set()
    assert (first.result(WAIT_S), second.result(WAIT_S)) == (True, 2)
    barrier = threading.Barrier(4)
    for each in [workers.submit(barrier.wait, WAIT_S) for _ in range(4)]:
        each.result()
    workers.shutdown()


@in_virtual_time
async def test_background_tasks_restart_after_all_are_cancelled(caplog):
    caplog.set_level("INFO")
    async with pair() as (_, _, shop):
        shop.subscriber("orders", print, on_gap=print)
        await asyncio.sleep(5)
        tasks = asyncio.all_tasks() - {asyncio.current_task()}
        for task in tasks:
            task.cancel()
        await asyncio.sleep(2 * RESTART_DELAY_S)
        now = asyncio.all_tasks() - {asyncio.current_task()}
        assert sorted(each.get_name() for each in now) == sorted(each.get_name() for each in tasks)
    assert len(events(caplog, "node.error")) == len(tasks) == 5


@in_virtual_time
async def test_task_cancelled_between_restarts_stays_stopped():
    runs = []

    async def crash():
        runs.append(None)
        raise ValueError

    task = SupervisedTask("a test", crash)
    await asyncio.sleep(1.5 * RESTART_DELAY_S)
    task.cancel()
    await asyncio.sleep(5 * RESTART_DELAY_S)
    assert len(runs) == 2


def test_health_reports_a_stopped_event_loop(pki):
    node = BlockingNode(quic(pki), listen="127.0.0.1:0")
    node.start()
    loop, socket = inside.loop(node._node), node._node._runtime.parts.driver._socket
    loop.call_soon_threadsafe(socket.close)
    node._stop_thread()
    assert node.health().status is HealthStatus.UNHEALTHY
    assert "event loop" in node.readiness()[0]
