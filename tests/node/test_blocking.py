"""`BlockingNode` and `Node.blocking`: the API for threads and for programs without asyncio."""

import asyncio
import gc
import inspect
import subprocess
import sys
import threading
import time

import pytest

from plumtree_quic import (
    BlockingNode,
    ConfigError,
    Delegate,
    LocalProtocolError,
    MemoryStore,
    Node,
    NodeClosed,
    PlumtreeConfig,
    TimedOut,
)
from plumtree_quic.concurrency.loop_thread import running_loop
from tests.rigs import inside
from tests.rigs.nodes import RecordingDelegate, node, quic
from tests.rigs.waiting import WAIT_S, until

# The methods of Node that BlockingNode lacks, and why.
NOT_BLOCKING = {
    "blocking": "it converts a Node to a BlockingNode",
    "lifespan": "web applications with a lifespan run on asyncio",
    "run": "it runs an event loop in the main thread, and a BlockingNode has its own",
}

SCRIPT = """
import os, signal, sys, threading
from plumtree_quic import BlockingNode, PlumtreeConfig, QuicConfig, SqliteStore

quic = QuicConfig("b.crt", "b.key", "ca.crt")
store = SqliteStore("store.db")  # its file is closed in a thread
node = BlockingNode(
    quic, PlumtreeConfig.lan(), listen="127.0.0.1:0", seeds=[sys.argv[1]], store=store
)
node.start()
node.wait_for_peers(1)
threading.Timer(0.1, os.kill, (os.getpid(), signal.SIGINT)).start()
try:
    node.subscribe().get()
except KeyboardInterrupt:
    print("interrupted")
"""


class Shop(Delegate):
    def on_request(self, sender, payload):
        return b"4.20"


def blocking(pki, name, **options):
    return BlockingNode(quic(pki, name), PlumtreeConfig.lan(), listen="127.0.0.1:0", **options)


@pytest.fixture
def pair(pki):
    with (
        blocking(pki, "a", delegate=Shop(), store=MemoryStore()) as a,
        blocking(pki, "b", seeds=[a.address]) as b,
    ):
        b.wait_for_peers(1)
        a.wait_for_peers(1)
        yield a, b


def public(kind):
    return {name for name in dir(kind) if not name.startswith("_")}


def test_every_public_node_method_has_a_blocking_version():
    assert public(Node) - public(BlockingNode) == set(NOT_BLOCKING)


def test_blocking_methods_have_the_same_parameters():
    for name in ("__init__", *sorted(public(Node) & public(BlockingNode))):
        method = getattr(Node, name)
        if inspect.isroutine(method):
            expected = list(inspect.signature(method).parameters)
            assert list(inspect.signature(getattr(BlockingNode, name)).parameters) == expected, name


def test_broadcast_subscribe_and_request_without_asyncio(pair):
    a, b = pair
    with a.subscribe("orders") as orders:
        receipt = b.broadcast(b"one coffee", "orders")
        assert receipt.covered(1).count == 1
        b.broadcast_many([b"two", b"three"], "orders")
        assert [next(orders).payload for _ in range(3)] == [b"one coffee", b"two", b"three"]
        with pytest.raises(TimedOut):
            orders.get(timeout=0.01)
    assert list(orders) == []
    assert b.request(a.id, b"price") == b"4.20"
    assert {each.node_id for each in a.members()} == {a.id, b.id}


def test_dropped_subscription_frees_its_name_even_after_a_timeout(pki):
    def read(a):
        jobs = a.subscribe(ack="manual", name="billing")
        try:
            jobs.get(timeout=0.01)
        except TimedOut:
            return
        pytest.fail("no message was sent")

    with blocking(pki, "a", store=MemoryStore()) as a:
        gc.disable()
        try:
            for _ in range(3):
                read(a)
        finally:
            gc.enable()


def test_sync_handler_can_call_its_blocking_node(pair):
    a, b = pair
    with b.subscribe("asked") as requested:

        @a.handler("price")
        def price(request):
            a.broadcast(request.payload, "asked")
            return b"4.20"

        assert a.handler("name", lambda request: b"a")
        assert b.request(a.id, b"coffee", handler="price") == b"4.20"
        assert b.request(a.id, b"", handler="name") == b"a"
        assert next(requested).payload == b"coffee"


def test_sync_subscriber_can_call_its_blocking_node(pair):
    a, b = pair
    with b.subscribe("heard") as forwarded:

        @a.subscriber("orders.*")
        def forward(message):
            a.broadcast(message.payload, "heard")

        assert a.subscriber("none", forward) is forward
        b.broadcast(b"coffee", "orders.new")
        assert next(forwarded).payload == b"coffee"


def test_on_gap_can_call_its_blocking_node(pair):
    a, b = pair
    reloaded = []
    b.handler("price", lambda _: b"4.20")

    def read():
        reloaded.append(a.request(b.id, b"", handler="price"))

    async def read_later(): ...

    with pytest.raises(ConfigError, match="a blocking subscription needs a `def`"):
        a.subscribe("prices", on_gap=read_later)
    with a.subscribe("prices", on_gap=read) as prices:
        inside.loop(a._node).call_soon_threadsafe(prices._subscription.signal_gap)
        b.broadcast(b"coffee", "prices")
        assert prices.get().payload == b"coffee"
        assert set(reloaded) == {b"4.20"}  # the end of the join also counts as a gap


def test_blocking_ack_is_recorded_before_it_returns(pair):
    a, b = pair
    with a.subscribe("orders", ack="manual", name="till") as orders:
        b.broadcast_many([b"one", b"two"], "orders")
        orders.get().ack()
        orders.get()
    with a.subscribe("orders", ack="manual", name="till") as orders:
        again = orders.get()
        assert (again.payload, again.redelivered) == (b"two", True)


def test_query_is_retried_on_the_loop_after_a_concurrent_change(pair, monkeypatch):
    a, _ = pair
    real, loop, threads = Node.peers, inside.loop(a._node), []

    def peers(node):
        threads.append(threading.current_thread())
        if running_loop() is not loop:
            raise RuntimeError("dictionary changed size during iteration")
        return real(node)

    monkeypatch.setattr(Node, "peers", peers)
    assert len(a.peers()) == 1
    assert len(set(threads)) == 2


def test_messages_received_before_shutdown_can_be_read_afterwards(pair):
    a, b = pair
    messages = a.subscribe()
    b.broadcast_many([b"one", b"two"])
    assert next(messages).payload == b"one"
    while not messages.pending:
        time.sleep(0.01)
    b.leave()
    a.shutdown()
    assert messages.get(timeout=1).payload == b"two"
    with pytest.raises(NodeClosed):
        messages.get(timeout=1)


def test_closing_the_node_from_a_callback_raises_and_is_harmless(pki):
    raised = []

    class Closing(Delegate):
        def on_deliver(self, message):
            for end in (a.shutdown, lambda: a.__exit__(None, None, None)):
                with pytest.raises(LocalProtocolError, match="would block") as error:
                    end()
                raised.append(error)

    with (
        blocking(pki, "a", delegate=Closing()) as a,
        blocking(pki, "b", seeds=[a.address]) as b,
        a.subscribe() as messages,
    ):
        b.wait_for_peers(1)
        b.broadcast(b"one")
        b.broadcast(b"two")
        assert [next(messages).payload for _ in range(2)] == [b"one", b"two"]
    assert len(raised) == 4


def test_wait_closed_before_start_raises(pki):
    with pytest.raises(NodeClosed, match="not running"):
        blocking(pki, "a").wait_closed()


def test_blocking_iteration_ends_when_the_node_closes(pki):
    with blocking(pki, "a") as a:
        messages, read = a.subscribe(own=True), []
        threads_under_test = [
            threading.Thread(target=read.extend, args=[messages], daemon=True),
            threading.Thread(target=list, args=[a.events()], daemon=True),
        ]
        for each in threads_under_test:
            each.start()
        a.broadcast(b"last")
    for each in threads_under_test:
        each.join(WAIT_S)
        assert not each.is_alive()
    assert [each.payload for each in read] == [b"last"]
    assert list(messages) == []
    assert a.wait_closed() is None
    for call in (lambda: a.broadcast(b""), a.subscribe, lambda: a.request(a.id, b""), a.ready):
        with pytest.raises(NodeClosed, match="shut down"):
            call()


def test_failed_start_stops_its_thread(pki):
    with blocking(pki, "a") as a:
        other = BlockingNode(quic(pki, "b"), listen=a.address)
        before = threading.active_count()
        with pytest.raises(Exception, match="in use"):
            other.start()
        assert threading.active_count() == before


async def test_thread_can_use_an_async_node_through_node_blocking(pki):
    async with node(pki) as a:
        messages = a.subscribe("orders", own=True)
        receipt = await asyncio.to_thread(a.blocking.broadcast, b"from a thread", "orders")
        assert (await anext(messages)).id == receipt.id


async def test_blocking_call_on_the_nodes_own_loop_raises(pki):
    async with node(pki) as a:
        with pytest.raises(LocalProtocolError, match="would block"):
            a.blocking.broadcast(b"")
        with pytest.raises(LocalProtocolError, match="async with"):
            a.blocking.start()


# The coroutine methods that must run on the node's loop. `start` is what binds it to one.
def loop_bound():
    for name in sorted(public(Node)):
        method = getattr(Node, name)
        if inspect.iscoroutinefunction(method) and name != "start":
            yield name


@pytest.mark.parametrize("name", [*loop_bound(), "subscribe"])
async def test_call_on_a_foreign_loop_suggests_node_blocking(pki, name):
    async with node(pki) as a:
        method = getattr(a, name)
        arguments, options = [], {}
        for each in inspect.signature(method).parameters.values():
            if each.default is not each.empty or each.kind is each.VAR_KEYWORD:
                continue
            value = {"payload": b"", "seeds": [a.id], "payloads": [a.id]}.get(each.name, a.id)
            if each.kind is each.KEYWORD_ONLY:
                options[each.name] = value
            else:
                arguments.append(value)

        async def call():
            result = method(*arguments, **options)
            return await result if inspect.iscoroutine(result) else result

        with pytest.raises(LocalProtocolError, match=r"node\.blocking"):
            await asyncio.to_thread(asyncio.run, call())


@pytest.mark.slow
async def test_ctrl_c_interrupts_a_call_and_the_node_leaves_at_exit(pki, tmp_path):
    pki.node("b").write(tmp_path, "b")
    (tmp_path / "ca.crt").write_bytes(pki.ca_pem)
    watch = RecordingDelegate()
    async with node(pki, delegate=watch) as a:
        command = [sys.executable, "-c", SCRIPT, a.address]
        done = await asyncio.to_thread(
            subprocess.run, command, cwd=tmp_path, capture_output=True, text=True, timeout=60
        )
        assert (done.stdout, done.stderr, done.returncode) == ("interrupted\n", "", 0)
        await until(lambda: watch.left)
        assert not watch.failed


def test_overflow_is_raised_even_after_the_node_closed(pki):
    with BlockingNode(quic(pki, "a"), listen="127.0.0.1:0") as a:
        messages = a.subscribe(own=True, buffer=1)
        a.broadcast_many([b"first", b"second"])
    assert messages.get(WAIT_S).payload == b"first"
    with pytest.raises(LocalProtocolError, match=r"was closed because it fell .* behind"):
        messages.get(WAIT_S)
