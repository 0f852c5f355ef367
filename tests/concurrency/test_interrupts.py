"""A signal that hits a subscriber or handler stops the program, and is not that call's failure."""

import asyncio
import signal
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from functools import partial

import anyio
import pytest
import uvloop

from plumtree_quic import AsyncClient, MemoryStore, RemoteError
from plumtree_quic.security.certs import DevCa
from plumtree_quic.testing import cluster, run_in_virtual_time
from tests.rigs import nodes
from tests.rigs.clients import serving
from tests.rigs.lifecycle import events
from tests.rigs.waiting import WAIT_S, until

SIGNAL = signal.SIGUSR1


def exit_now(signum, frame):
    sys.exit(7)


def uninstall_and_exit(signum, frame):
    signal.signal(signum, signal.SIG_IGN)
    exit_now(None, None)


def delete_arguments_and_exit(code, signum, frame):
    del signum, frame
    sys.exit(code)


def name_the_signal_and_exit(signum, frame):
    signum = signal.Signals(signum).name
    sys.exit(7)


def walk_the_stack_and_exit(signum, frame):
    while frame is not None:
        frame = frame.f_back
    sys.exit(7)


def time_out(*_):
    raise TimeoutError


class Service:
    def __call__(self, *_):
        sys.exit(7)


@pytest.fixture(autouse=True)
def exit_on_signal():
    previous = signal.signal(SIGNAL, exit_now)
    yield
    signal.signal(SIGNAL, previous)


async def interrupt():
    signal.raise_signal(SIGNAL)


async def deliver(pki, log, fault=interrupt, **options):
    """Give a subscriber a message that runs `fault`, and another. Append the counters to `log`."""
    node = nodes.node(pki, "a", store=MemoryStore())

    @node.subscriber("orders", own=True, **options)
    async def bill(message):
        if message.payload == b"first":
            await fault()
        log.append(message.payload)

    try:
        async with node:
            stats = node._runtime.running().status.stats
            await node.broadcast_many([b"first", b"second"], "orders")
            await until(lambda: log)
    finally:
        counters = ("messages_abandoned", "messages_failed", "delegate_errors", "calls_retried")
        log.append({name: stats()[name] for name in counters if stats()[name]})


@pytest.mark.parametrize(
    "handler",
    [
        exit_now,
        uninstall_and_exit,
        name_the_signal_and_exit,
        walk_the_stack_and_exit,
        Service(),
        partial(lambda code, *_: sys.exit(code), 7),
        partial(delete_arguments_and_exit, 7),
    ],
)
def test_exit_from_any_kind_of_signal_handler_shuts_down_gracefully(pki, handler):
    signal.signal(SIGNAL, handler)
    log = []
    with pytest.raises(SystemExit, match="7"):
        asyncio.run(deliver(pki, log))
    assert log == [b"second", {"messages_abandoned": 1}]


@pytest.mark.parametrize(
    "options", [{"retries": 2, "dead_letter": "failed"}, {"key": lambda _: "k"}, {"timeout": 600}]
)
def test_keyboard_interrupt_is_neither_retried_nor_dead_lettered(pki, options, caplog):
    signal.signal(SIGNAL, signal.default_int_handler)
    log = []
    with pytest.raises(KeyboardInterrupt):
        asyncio.run(deliver(pki, log, **options))
    assert log == [b"second", {"messages_abandoned": 1}]
    assert len(events(caplog, "subscriber.unfinished")) == 1


def test_interrupted_message_of_a_durable_subscriber_is_not_lost(pki):
    log = []
    with pytest.raises(SystemExit):
        asyncio.run(deliver(pki, log, ack="manual", name="billing"))
    assert log[-1] == {}


async def in_a_child_task():
    async with asyncio.TaskGroup() as group:
        group.create_task(interrupt())


async def under_wait_for():
    await asyncio.wait_for(interrupt(), WAIT_S)


async def in_an_anyio_group():
    async with anyio.create_task_group():
        await interrupt()


async def in_an_awaited_task():
    await asyncio.create_task(interrupt())


async def under_gather():
    await asyncio.gather(interrupt(), asyncio.sleep(0))


async def under_shield():
    await asyncio.shield(interrupt())


async def in_a_task_that_is_gone():
    done, _ = await asyncio.wait([asyncio.create_task(interrupt())])
    done.pop().result()


NESTED = [in_a_child_task, in_an_awaited_task, under_gather, under_wait_for]


@pytest.mark.parametrize("fault", [*NESTED, in_an_anyio_group])
@pytest.mark.parametrize("run", [asyncio.run, uvloop.run], ids=["asyncio", "uvloop"])
def test_nested_signal_stops_the_loop_exactly_once(pki, fault, run):
    log = []
    with pytest.raises(SystemExit):
        run(deliver(pki, log, fault))
    assert log == [b"second", {"messages_abandoned": 1}]


def raise_keyboard_interrupt(*_):
    raise KeyboardInterrupt


async def read_from_a_thread_pool():
    with ThreadPoolExecutor(1) as pool:
        pool.submit(raise_keyboard_interrupt).result()


async def await_a_failed_future():
    """Like that of a process pool, whose workers also get the terminal's Ctrl-C."""
    future = asyncio.Future()
    future.get_loop().call_soon(future.set_exception, KeyboardInterrupt())
    await future


async def call_the_handler():
    exit_now(SIGNAL, None)


async def exit_through_a_function_that_is_also_the_handler():
    def die(code, _frame=None):
        code = code or 1
        sys.exit(code)

    signal.signal(SIGNAL, die)
    die(SIGNAL.value)


async def hit_an_alarm():
    signal.signal(SIGNAL, time_out)
    await interrupt()


@pytest.mark.parametrize(
    "fault",
    [
        call_the_handler,
        exit_through_a_function_that_is_also_the_handler,
        hit_an_alarm,
        read_from_a_thread_pool,
        await_a_failed_future,
    ],
)
def test_other_exceptions_remain_failures(pki, fault):
    log = []
    asyncio.run(deliver(pki, log, fault))
    assert log == [b"second", {"messages_failed": 1, "delegate_errors": 1}]


def test_keyboard_interrupt_of_a_def_handler_remains_a_failure():
    async def main():
        async with cluster(1) as (node,):
            node.handler("work", raise_keyboard_interrupt)
            with pytest.raises(RemoteError, match="KeyboardInterrupt"):
                await node.request(node.id, b"", handler="work")

    run_in_virtual_time(main())


def test_signal_in_a_key_function_stops_the_program(pki, caplog):
    signal.signal(SIGNAL, uninstall_and_exit)
    keyed = []

    def key(message):
        signal.raise_signal(SIGNAL)
        keyed.append(message.payload)
        return "k"

    with pytest.raises(SystemExit):
        asyncio.run(deliver(pki, [], key=key))
    assert keyed[0] == b"first"
    assert "key" not in caplog.text


def run_and_resume(main):
    """Run `main` like a program that catches one SystemExit, and then restarts its loop."""
    signal.signal(SIGNAL, uninstall_and_exit)
    with asyncio.Runner() as runner:
        loop = runner.get_loop()
        task = loop.create_task(main)
        with pytest.raises(SystemExit):
            loop.run_until_complete(task)
        loop.run_until_complete(task)


@pytest.mark.parametrize("fault", [interrupt, *NESTED, under_shield, in_a_task_that_is_gone])
def test_subscriber_goes_on_if_the_program_resumes(pki, fault):
    log = []
    run_and_resume(deliver(pki, log, fault))
    assert log == [b"second", {"messages_abandoned": 1}]


def test_interrupted_handler_tells_its_caller_and_frees_its_slot(pki, caplog):
    async def main():
        async with nodes.node(pki, "a") as node:

            @node.handler("work", concurrency=1)
            async def work(_):
                await interrupt()
                return b"done"

            with pytest.raises(RemoteError, match="Interrupted"):
                await node.request(node.id, b"", WAIT_S, handler="work")
            assert await node.request(node.id, b"", WAIT_S, handler="work") == b"done"
            assert node.stats()["handler_errors"] == 0

    run_and_resume(main())
    assert len(events(caplog, "handler.unanswered")) == 1


@pytest.mark.slow
def test_group_runs_an_interrupted_job_again(pki):
    done = []

    async def main():
        async with nodes.node(pki, "a") as node:

            @node.subscriber("orders", group="billing", own=True)
            async def bill(message):
                await interrupt()
                done.append(message.payload)

            await node.broadcast(b"coffee", "orders")
            await until(lambda: done)
            assert node.stats()["delegate_errors"] == 0

    run_and_resume(main())
    assert done == [b"coffee"]


def test_interrupted_on_gap_is_called_again(pki):
    log = []

    async def reload():
        await interrupt()
        log.append("reloaded")

    async def main():
        async with nodes.node(pki, "a") as node:
            node.subscriber("orders", lambda _: None, on_gap=reload)
            node._runtime.subscribers.signal_gap()
            await until(lambda: log)
            assert node.stats()["delegate_errors"] == 0

    run_and_resume(main())


@pytest.mark.parametrize("is_resumed", [False, True])
@pytest.mark.parametrize("options", [{}, {"key": lambda _: "k"}])
def test_signal_stops_a_program_with_an_async_client(pki, tmp_path, caplog, is_resumed, options):
    done = []

    async def bill(message):
        if message.payload == b"first":
            await interrupt()
        done.append(message.payload)

    async def main():
        async with serving(pki, tmp_path) as node, AsyncClient(tmp_path) as client:
            client.subscriber("orders", bill, own=True, **options)
            await client.broadcast_many([b"first", b"second"], "orders")
            await until(lambda: done and node.stats()["messages_abandoned"] == 1)

    if is_resumed:
        run_and_resume(main())
        assert done == [b"second"]
    else:
        with pytest.raises(SystemExit):
            asyncio.run(main())
    assert events(caplog, "subscriber.unfinished")
    assert not events(caplog, "subscriber.error")


TWO_CTRL_CS = """
import asyncio, signal
from plumtree_quic import Node, QuicConfig

node = Node(QuicConfig("a.crt", "a.key", "ca.crt"), listen="127.0.0.1:0")
is_stopping = asyncio.Event()

@node.subscriber("orders", own=True)
async def bill(message):
    signal.raise_signal(signal.SIGINT)
    await is_stopping.wait()
    signal.raise_signal(signal.SIGINT)

async def main():
    try:
        await node.broadcast(b"coffee", "orders")
        await asyncio.Event().wait()
    finally:
        is_stopping.set()

signal.signal(signal.SIGINT, signal.default_int_handler)
node.run(main)
"""


@pytest.mark.slow
def test_second_ctrl_c_under_run_ends_the_program(tmp_path):
    DevCa.create(tmp_path).issue("a")
    command = [sys.executable, "-c", TWO_CTRL_CS]
    result = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=WAIT_S)
    assert result.returncode == -signal.SIGINT, result.stderr
    assert "was interrupted by a signal" in result.stderr
