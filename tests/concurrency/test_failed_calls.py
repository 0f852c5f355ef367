"""A failed, retried or canceled call frees its objects without the garbage collector."""

import asyncio
import contextlib

import pytest

from plumtree_quic import (
    AsyncClient,
    BlockingNode,
    Client,
    Delegate,
    GiveUp,
    LocalProtocolError,
    MemoryStore,
    NotCovered,
    PlumtreeConfig,
    PlumtreeError,
)
from plumtree_quic.api import retries
from plumtree_quic.concurrency.threads import finish_in_thread
from plumtree_quic.typed import typed
from tests.node.test_arguments import options
from tests.rigs import inside, nodes
from tests.rigs.clients import serving
from tests.rigs.garbage import without_collector
from tests.rigs.waiting import until


@pytest.fixture
def images(monkeypatch):
    monkeypatch.setattr(retries, "INITIAL_DELAY_S", 0.001)
    with without_collector() as images:
        yield images


def failing(images, style, error=ConnectionError):
    """Return a function that raises a chained exception while it holds an image."""

    def resize(_=None):
        _image = images.load()
        try:
            raise OSError("no route")
        except OSError as cause:
            raise error("the database is down") from cause

    async def resize_async(_=None):
        await asyncio.sleep(0)
        resize()

    def resize_typed(number: int):
        resize()

    async def resize_typed_async(number: int):
        await resize_async()

    return {
        "def": resize,
        "async": resize_async,
        "decorated": lambda _=None: resize_async(),
        "typed": typed(resize_typed),
        "typed async": typed(resize_typed_async),
    }[style]


async def freed(images, count):
    await until(lambda: images.created >= count and not images.live)


@contextlib.asynccontextmanager
async def subscribed(owner, pki, state_dir, function, **arguments):
    """Yield a node whose messages on "images" reach `function`."""
    async with serving(pki, state_dir, store=MemoryStore()) as node:
        if owner == "node":
            node.subscriber("images", function, own=True, **arguments)
            yield node
        elif owner == "async client":
            async with AsyncClient(state_dir) as client:
                client.subscriber("images", function, **arguments)
                await client.members()
                yield node
        else:
            client = Client(state_dir)
            try:
                client.subscriber("images", function, **arguments)
                await asyncio.to_thread(client.members)
                yield node
            finally:
                await asyncio.to_thread(client.close)


OWNERS = ["node", "async client", "client"]


@pytest.mark.parametrize("style", ["def", "async", "decorated", "typed", "typed async"])
@pytest.mark.parametrize("owner", OWNERS)
async def test_subscriber_holds_one_attempt_at_a_time(images, pki, tmp_path, owner, style):
    function = failing(images, style)
    async with subscribed(owner, pki, tmp_path, function, retries=2) as node:
        await node.broadcast_many([b"1"] * 3, "images")
        await freed(images, 9)
    # A thread can lose the race to drop its reference to the previous outcome.
    assert images.peak <= (2 if style in ("def", "typed") else 1)
    log = images.log.getvalue()
    assert log.count('raise OSError("no route")') == log.count("raise error(") == 3


@pytest.mark.parametrize("style", ["def", "async"])
@pytest.mark.parametrize(
    ("arguments", "error"),
    [
        ({"concurrency": 3}, ConnectionError),
        ({"dead_letter": "failed"}, ConnectionError),
        ({"dead_letter": "failed"}, GiveUp),
        ({"ack": "manual", "name": "resizer"}, SystemExit),
        ({}, asyncio.CancelledError),
    ],
    ids=str,
)
@pytest.mark.parametrize("owner", OWNERS)
async def test_message_that_is_given_up(images, pki, tmp_path, owner, arguments, error, style):
    function = failing(images, style, error)
    async with subscribed(owner, pki, tmp_path, function, **arguments) as node:
        await node.broadcast_many([b"1"] * 3, "images")
        await freed(images, 3)


@pytest.mark.parametrize("style", ["def", "async"])
@pytest.mark.parametrize("owner", OWNERS)
async def test_failed_gap_callback(images, pki, tmp_path, owner, style):
    on_gap = failing(images, style)
    async with (
        subscribed(owner, pki, tmp_path, lambda _: None, on_gap=on_gap) as node,
        nodes.node(pki, "b") as other,
    ):
        await node.join([other.address])
        await freed(images, 1)


@pytest.mark.parametrize("concurrency", [1, 2])
@pytest.mark.parametrize("owner", ["node", "async client"])
async def test_subscriber_that_is_canceled(images, pki, tmp_path, owner, concurrency):
    async def resize(_):
        _image = images.load()
        asyncio.current_task().cancel()
        await asyncio.Event().wait()

    async with subscribed(owner, pki, tmp_path, resize, concurrency=concurrency) as node:
        await node.broadcast(b"1", "images")
        await freed(images, 1)


@pytest.mark.parametrize("arguments", [{}, {"concurrency": 2}, {"group": "g"}], ids=str)
async def test_call_that_a_shutdown_cancels(images, pki, arguments):
    async def resize(_):
        _image = images.load()
        await asyncio.Event().wait()

    # The group's job ends with this node, which is its publisher and its only replica.
    with pytest.raises(NotCovered) if "group" in arguments else contextlib.nullcontext():
        async with nodes.node(pki, "a", PlumtreeConfig(shutdown_timeout=0.2)) as node:
            node.subscriber("images", resize, own=True, **arguments)
            await node.broadcast(b"1", "images")
            await until(lambda: images.created)
    await freed(images, 1)


@pytest.mark.parametrize("style", ["def", "async"])
async def test_retry_that_a_shutdown_interrupts(images, pki, monkeypatch, style):
    monkeypatch.setattr(retries, "INITIAL_DELAY_S", 3_600)
    async with nodes.node(pki, "a", PlumtreeConfig(shutdown_timeout=0.2)) as node:
        node.subscriber("images", failing(images, style), own=True, retries=1)
        await node.broadcast(b"1", "images")
        await until(lambda: node.stats()["calls_retried"])
    await freed(images, 1)
    assert ", in resize\n" in images.log.getvalue()


@pytest.mark.parametrize("style", ["def", "async"])
async def test_task_that_is_canceled_while_it_waits_to_retry(images, pki, monkeypatch, style):
    monkeypatch.setattr(retries, "INITIAL_DELAY_S", 3_600)
    async with nodes.node(pki, "a") as node:
        node.subscriber("images", failing(images, style), group="g", retries=1)
        await node.broadcast(b"1", "images")
        await until(lambda: node.stats()["calls_retried"])
        (group,) = node._runtime.queues
        group.pool.is_stopped = True  # or the replica would take the message again
        group.cancel_calls(())
        await freed(images, 1)
        inside.abort(node)


@pytest.mark.parametrize("style", ["def", "async"])
async def test_replica_of_a_group(images, pki, style):
    async with nodes.node(pki, "a") as node:
        function = failing(images, style)
        node.subscriber("images", function, group="g", retries=1, dead_letter="x")
        await node.broadcast_many([b"1"] * 3, "images")
        await freed(images, 6)


@pytest.mark.parametrize("owner", OWNERS)
async def test_failed_key_function(images, pki, tmp_path, owner):
    key = failing(images, "def")
    async with subscribed(owner, pki, tmp_path, lambda _: None, key=key) as node:
        await node.broadcast_many([b"1"] * 3, "images")
        await freed(images, 3)


@pytest.mark.parametrize("name", ["on_deliver", "validate", "on_direct", "on_request"])
async def test_delegate_callback(images, pki, name):
    resize = failing(images, "def")
    delegate = type("Failing", (Delegate,), {name: lambda *_: resize()})()
    async with nodes.cluster(pki, "ab", delegates={"b": delegate}) as (a, b):
        await a.broadcast(b"1")
        await a.send(b.id, b"1")
        with contextlib.suppress(PlumtreeError):
            await a.request(b.id, b"1")
        await freed(images, 1)
    assert ", in resize\n" in images.log.getvalue()


# --- the application calls the library ------------------------------------------------------------


def fail_in(images, function, *arguments, **keywords):
    """Call `function` from a frame that holds an image. `pytest.raises` would keep the frame."""

    def caller():
        _image = images.load()
        function(*arguments, **keywords)

    with contextlib.suppress(PlumtreeError):
        caller()
        pytest.fail("the call succeeded")


async def fail_in_async(images, function, *arguments, error=PlumtreeError, **keywords):
    async def caller():
        _image = images.load()
        await function(*arguments, **keywords)

    with contextlib.suppress(error):
        await caller()
        pytest.fail("the call succeeded")


async def test_failed_calls_of_clients(images, pki, tmp_path):
    async with serving(pki, tmp_path) as node, AsyncClient(tmp_path) as async_client:
        await fail_in_async(images, async_client.request, node.id, b"", handler="unknown")
        client = Client(tmp_path)
        await asyncio.to_thread(fail_in, images, client.request, node.id, b"", handler="unknown")
        await asyncio.to_thread(fail_in, images, client.subscribe, "images", since=0)
        await asyncio.to_thread(client.close)
        await freed(images, 3)


async def test_failed_calls_of_clients_without_a_node(images, tmp_path):
    await fail_in_async(images, AsyncClient(tmp_path, timeout=0.01).broadcast, b"")
    fail_in(images, Client(tmp_path, timeout=0.01).broadcast, b"")
    assert not images.live


async def test_failed_calls_of_a_blocking_node(images, pki):
    def use():
        with BlockingNode(**options(pki)) as node:
            fail_in(images, node.broadcast, b"", topic=5)
            fail_in(images, node.subscribe("images").get, timeout=0.001)
            fail_in(images, node.wait_for_peers, 1, timeout=0.001)
        fail_in(images, node.broadcast, b"")

    await asyncio.to_thread(use)
    await freed(images, 4)


async def test_read_from_a_subscription_that_has_failed(images, pki, tmp_path):
    async with (
        serving(pki, tmp_path) as node,
        AsyncClient(tmp_path) as client,
        client.subscribe("images", buffer=1) as remote,
    ):
        local = node.subscribe("images", own=True, buffer=1)
        await node.broadcast_many([b"1"] * 3, "images")
        await until(lambda: local.pending and remote.pending)
        for subscription in (local, remote):
            await anext(subscription)
            await fail_in_async(images, anext, subscription, error=LocalProtocolError)
        assert not images.live


async def test_map_watcher_that_is_canceled_or_skips_a_value(images, pki):
    async def watch():
        _image = images.load()
        async for _ in node.shared_map("sizes", int).watch():
            seen.set()

    seen = asyncio.Event()
    async with nodes.node(pki, "a") as node:
        await node.shared_map("sizes").put("invalid", b"text")
        await node.shared_map("sizes").put("valid", b"1")
        task = asyncio.create_task(watch())
        await seen.wait()
        task.cancel()
        with contextlib.suppress(asyncio.CancelledError):
            await task
        del task
        await freed(images, 1)


async def test_failed_function_in_a_thread(images):
    await fail_in_async(images, finish_in_thread, failing(images, "def"), "test", error=OSError)
    await freed(images, 2)
