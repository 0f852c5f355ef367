"""A node for programs without asyncio, and for the other threads of those with it."""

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
from plumtree_quic.node.node import loop_of
from tests.rigs.nodes import Watch, node, quic
from tests.rigs.waiting import WAIT_S, until

# Methods of Node that BlockingNode has not, and why.
NOT_BLOCKING = {
    "blocking": "it is the way from a Node to a BlockingNode",
    "lifespan": "web applications with a lifespan run on asyncio",
    "run": "it makes an event loop for the main thread, and a BlockingNode has its own",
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


def test_each_public_method_of_a_node_has_a_blocking_one():
    assert public(Node) - public(BlockingNode) == set(NOT_BLOCKING)


def test_blocking_methods_take_the_arguments_of_a_node():
    for name in ("__init__", *sorted(public(Node) & public(BlockingNode))):
        method = getattr(Node, name)
        if inspect.isroutine(method):
            expected = list(inspect.signature(method).parameters)
            assert list(inspect.signature(getattr(BlockingNode, name)).parameters) == expected, name


def test_a_program_without_asyncio_sends_reads_and_asks(pair):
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


def test_a_dropped_subscription_frees_its_name_at_once_after_a_timeout_too(pki):
    def read(a):
        jobs = a.subscribe(ack="manual", name="billing")
        try:
            jobs.get(timeout=0.01)
        except TimedOut:
            return
        pytest.fail("nobody has sent anything")

    with blocking(pki, "a", store=MemoryStore()) as a:
        gc.disable()
        try:
            for _ in range(3):
                read(a)
        finally:
            gc.enable()


def test_a_plain_function_answers_requests_and_may_call_its_blocking_node(pair):
    a, b = pair
    with b.subscribe("asked") as asked:

        @a.handler("price")
        def price(request):
            a.broadcast(request.payload, "asked")
            return b"4.20"

        assert a.handler("name", lambda request: b"a")
        assert b.request(a.id, b"coffee", handler="price") == b"4.20"
        assert b.request(a.id, b"", handler="name") == b"a"
        assert next(asked).payload == b"coffee"


def test_a_blocking_subscriber_may_use_its_node(pair):
    a, b = pair
    with b.subscribe("heard") as heard:

        @a.subscriber("orders.*")
        def pass_on(message):
            a.broadcast(message.payload, "heard")

        assert a.subscriber("none", pass_on) is pass_on
        b.broadcast(b"coffee", "orders.new")
        assert next(heard).payload == b"coffee"


def test_on_gap_of_a_blocking_subscription_may_use_its_node(pair):
    a, b = pair
    read_anew = []
    b.handler("price", lambda _: b"4.20")

    def read():
        read_anew.append(a.request(b.id, b"", handler="price"))

    async def read_later(): ...

    with pytest.raises(ConfigError, match="a thread needs a `def`"):
        a.subscribe("prices", on_gap=read_later)
    with a.subscribe("prices", on_gap=read) as prices:
        loop_of(a._node).call_soon_threadsafe(prices._subscription.signal_gap)
        b.broadcast(b"coffee", "prices")
        assert prices.get().payload == b"coffee"
        assert read_anew == [b"4.20"]


def test_a_blocking_acknowledgement_is_noted_when_ack_returns(pair):
    a, b = pair
    with a.subscribe("orders", ack="manual", name="till") as orders:
        b.broadcast_many([b"one", b"two"], "orders")
        orders.get().ack()
        orders.get()
    with a.subscribe("orders", ack="manual", name="till") as orders:
        again = orders.get()
        assert (again.payload, again.redelivered) == (b"two", True)


def test_a_thread_can_read_a_node_that_changes_meanwhile(pair, monkeypatch):
    a, _ = pair
    real, loop, threads = Node.peers, loop_of(a._node), []

    def peers(node):
        threads.append(threading.current_thread())
        if running_loop() is not loop:
            raise RuntimeError("dictionary changed size during iteration")
        return real(node)

    monkeypatch.setattr(Node, "peers", peers)
    assert len(a.peers()) == 1
    assert len(set(threads)) == 2


def test_what_came_before_the_shutdown_can_be_read_after_it(pair):
    a, b = pair
    messages = a.subscribe()
    b.broadcast_many([b"one", b"two"])
    assert next(messages).payload == b"one"
    while not messages.pending:
        time.sleep(0.01)
    a.shutdown()
    assert messages.get(timeout=1).payload == b"two"
    with pytest.raises(NodeClosed):
        messages.get(timeout=1)


def test_a_callback_that_closes_its_blocking_node_gets_an_error_and_the_node_goes_on(pki):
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


def test_waiting_for_the_end_before_the_start_says_that_nothing_runs(pki):
    with pytest.raises(NodeClosed, match="not running"):
        blocking(pki, "a").wait_closed()


def test_a_blocking_iteration_ends_with_its_node(pki):
    with blocking(pki, "a") as a:
        messages, read = a.subscribe(own=True), []
        readers = [
            threading.Thread(target=read.extend, args=[messages], daemon=True),
            threading.Thread(target=list, args=[a.events()], daemon=True),
        ]
        for each in readers:
            each.start()
        a.broadcast(b"last")
    for each in readers:
        each.join(WAIT_S)
        assert not each.is_alive()
    assert [each.payload for each in read] == [b"last"]
    assert list(messages) == []
    assert a.wait_closed() is None
    for call in (lambda: a.broadcast(b""), a.subscribe, lambda: a.request(a.id, b""), a.ready):
        with pytest.raises(NodeClosed, match="shut down"):
            call()


def test_a_start_that_fails_ends_its_thread(pki):
    with blocking(pki, "a") as a:
        other = BlockingNode(quic(pki, "b"), listen=a.address)
        before = threading.active_count()
        with pytest.raises(Exception, match="in use"):
            other.start()
        assert threading.active_count() == before


async def test_a_thread_uses_a_node_of_an_event_loop_through_node_blocking(pki):
    async with node(pki) as a:
        messages = a.subscribe("orders", own=True)
        receipt = await asyncio.to_thread(a.blocking.broadcast, b"from a thread", "orders")
        assert (await anext(messages)).id == receipt.id


async def test_a_blocking_call_on_the_event_loop_of_its_node_raises_instead_of_hanging(pki):
    async with node(pki) as a:
        with pytest.raises(LocalProtocolError, match="would block"):
            a.blocking.broadcast(b"")
        with pytest.raises(LocalProtocolError, match="async with"):
            a.blocking.start()


# Those that begin or end with their own loop, or work on every one.
def loop_bound():
    for name in sorted(public(Node)):
        method = getattr(Node, name)
        if inspect.iscoroutinefunction(method) and name != "start":
            yield name


@pytest.mark.parametrize("name", [*loop_bound(), "subscribe"])
async def test_a_call_on_a_foreign_loop_names_node_blocking(pki, name):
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


async def test_ctrl_c_ends_a_blocking_call_and_a_forgotten_node_leaves_at_the_end(pki, tmp_path):
    pki.node("b").write(tmp_path, "b")
    (tmp_path / "ca.crt").write_bytes(pki.ca_pem)
    watch = Watch()
    async with node(pki, delegate=watch) as a:
        command = [sys.executable, "-c", SCRIPT, a.address]
        done = await asyncio.to_thread(
            subprocess.run, command, cwd=tmp_path, capture_output=True, text=True, timeout=60
        )
        assert (done.stdout, done.stderr, done.returncode) == ("interrupted\n", "", 0)
        await until(lambda: watch.left)
        assert not watch.failed


def test_an_overflow_is_raised_after_the_end_of_the_node_too(pki):
    with BlockingNode(quic(pki, "a"), listen="127.0.0.1:0") as a:
        messages = a.subscribe(own=True, buffer=1)
        a.broadcast_many([b"first", b"second"])
    assert messages.get(WAIT_S).payload == b"first"
    with pytest.raises(LocalProtocolError, match="behind and was ended"):
        messages.get(WAIT_S)
