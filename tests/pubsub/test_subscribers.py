"""Subscriber callbacks: delivery, error handling, gap notifications and shutdown."""

import asyncio
import threading
import time
from random import Random

import pytest

from plumtree_quic import ConfigError, Gap, MemoryStore, Message, NodeClosed, NodeId, testing
from plumtree_quic.api.message import AlreadyDone
from plumtree_quic.api.subscribe import SubscribeOptions
from plumtree_quic.api.work import WorkOptions
from plumtree_quic.concurrency.user_code import current_call
from plumtree_quic.concurrency.yielding import YIELD_INTERVAL_S
from plumtree_quic.messages.signed import MemberState
from plumtree_quic.observe.losses import Loss
from plumtree_quic.proto.effects import (
    BaselineSet,
    FellBehind,
    MemberFailed,
    MemberJoined,
    MemberLeft,
)
from plumtree_quic.pubsub.absence import ABSENCE_THRESHOLD_S
from plumtree_quic.pubsub.subscriber import NodeSubscriber
from plumtree_quic.pubsub.subscribers import Subscribers
from plumtree_quic.pubsub.subscription import Subscription
from plumtree_quic.runtime.callbacks import Callbacks
from plumtree_quic.runtime.feature import Startup
from tests.rigs import inside
from tests.rigs.nodes import cluster, joined, node
from tests.rigs.private import virtual
from tests.rigs.waiting import WAIT_S, until

A, B = NodeId("spiffe://test/node/a"), NodeId("spiffe://test/node/b")


def message(number, topic="orders"):
    return Message(A, 1, number, topic, b"%d" % number, 1, 0.0)


class Source:
    """Creates subscriptions without a node."""

    def __init__(self, buffer=9):
        self.subscriptions, self.buffer, self.error = [], buffer, None

    def subscribe(self, options):
        if self.error is not None:
            raise self.error
        self.subscriptions.append(Subscription(lambda _: None, options.topic, False, self.buffer))
        return self.subscriptions[-1]

    def put(self, *items):
        for each in items:
            self.subscriptions[-1].put(each)

    def end(self):
        self.error = NodeClosed("the node was shut down")
        for each in self.subscriptions:
            each.close()


@pytest.fixture(autouse=True)
def fast_checks(monkeypatch):
    monkeypatch.setattr("plumtree_quic.node.lifecycle.CHECK_INTERVAL_S", 0.1)


@pytest.fixture
def source():
    return Source()


@pytest.fixture
def callbacks():
    return Callbacks(None)


@pytest.fixture
def subscribers(source, callbacks):
    class Harness(Subscribers):
        def add(self, options, function, on_gap):
            super().add(NodeSubscriber(options, WorkOptions(), function, on_gap, callbacks, None))

        def start(self):
            super().start(Startup(Random(0), False, lambda: True, lambda: False, lambda: False))

    work_allowed = asyncio.Event()
    work_allowed.set()
    return Harness(source.subscribe, source.subscribe, callbacks, work_allowed)


def options(**changes):
    defaults = dict.fromkeys(("topic", "since", "gap_timeout", "when_full"))
    defaults |= {"own": False, "buffer": 9, "buffer_bytes": 9, "order": "unordered", "ack": "auto"}
    return SubscribeOptions.parse(**{**defaults, "name": "default", **changes})


async def finish(source, subscribers):
    source.end()
    await until(lambda: not subscribers.busy_labels())
    subscribers.cancel()


# --- messages -----------------------------------------------------------------------------------


@pytest.mark.parametrize("is_async", [False, True])
@pytest.mark.parametrize("is_added_before_start", [False, True])
async def test_callback_gets_one_message_at_a_time_in_a_thread_or_on_the_loop(
    source, subscribers, is_async, is_added_before_start
):
    got, loop_thread, busy = [], threading.current_thread(), threading.Lock()

    def handle(message):
        assert busy.acquire(blocking=False)
        got.append((message.seq, threading.current_thread() is loop_thread))
        time.sleep(0.001)
        busy.release()

    async def handle_async(message):
        await asyncio.sleep(0.001)
        handle(message)

    if not is_added_before_start:
        subscribers.start()
    subscribers.add(options(), handle_async if is_async else handle, None)
    if is_added_before_start:
        subscribers.start()
    source.put(*map(message, range(5)))
    await finish(source, subscribers)
    assert got == [(number, is_async) for number in range(5)]


@pytest.mark.parametrize("is_async", [False, True])
async def test_callback_exception_is_logged_and_delivery_continues(
    source, subscribers, callbacks, caplog, is_async
):
    got = []

    def fail(message):
        got.append(message.seq)
        # Some of these could be mistaken for the end of the task or of the iteration.
        raise (ValueError, StopIteration, asyncio.CancelledError, SystemExit)[message.seq]

    async def fail_async(message):
        if message.seq == 1:
            got.append(1)
            raise ValueError
        fail(message)

    subscribers.add(options(topic="orders"), fail_async if is_async else fail, None)
    subscribers.start()
    source.put(*map(message, range(4)))
    await finish(source, subscribers)
    assert got == [0, 1, 2, 3]
    assert callbacks.errors == 4
    errors = [each for each in caplog.records if each.event == "subscriber.error"]
    assert len(errors) == 4
    assert "test_subscribers" in errors[0].getMessage()
    assert "fail" in errors[0].getMessage()
    assert "'orders'" in errors[0].getMessage()
    assert errors[0].exc_info


async def test_health_names_a_subscriber_that_keeps_raising(pki):
    async def fails(_message):
        raise KeyError("tea")

    async with node(pki, "a") as a:
        a.subscriber("orders", fails, own=True)
        await a.broadcast_many([b""] * 5, "orders")
        await until(lambda: "fails (topic 'orders') kept raising" in "".join(a.health().reasons))


async def test_callback_that_never_awaits_does_not_starve_the_loop(source, subscribers):
    iterations = 0

    async def work(_message):
        time.sleep(YIELD_INTERVAL_S / 2)

    async def count_iterations():
        nonlocal iterations
        while True:
            iterations += 1
            await asyncio.sleep(0)

    subscribers.add(options(), work, None)
    subscribers.start()
    source.put(*map(message, range(9)))
    counting = asyncio.create_task(count_iterations())
    await finish(source, subscribers)
    counting.cancel()
    assert iterations >= 4


async def test_messages_can_be_acknowledged_in_a_thread(pki):
    got = []

    def handle(message):
        got.append((message.payload, message.redelivered))
        if message.payload == b"done":
            message.ack()

    store = MemoryStore()
    async with node(pki, "a", store=store) as a:
        a.subscriber("orders", handle, own=True, ack="manual", name="billing")
        for payload in (b"done", b"not done"):
            await a.broadcast(payload, topic="orders")
        await until(lambda: len(got) == 2)
        await until(lambda: store.reader("billing", None).acked)
        ((first, last),) = store.reader("billing", None).acked
        assert first == last


# --- gaps ---------------------------------------------------------------------------------------


def record_of(node_id):
    return type("Record", (), {"node_id": node_id, "state": MemberState.ALIVE})()


def joins(node_id):
    return MemberJoined(record_of(node_id))


@pytest.mark.parametrize(
    ("effects", "gaps"),
    [
        ([BaselineSet()], 1),
        ([FellBehind(A)], 1),
        ([joins(A)], 1),  # after a restart with a store
        ([joins(A), joins(B)], 1),
        ([joins(A), MemberFailed(A), joins(A)], 2),
        ([joins(A), MemberFailed(A), MemberLeft(A), joins(A)], 1),
        ([joins(A), MemberLeft(A), joins(A)], 1),
    ],
    ids=["join", "too slow", "rejoin", "two members", "failure", "failure then leave", "leave"],
)
@pytest.mark.parametrize("is_async", [False, True])
async def test_on_gap_is_called_after_the_join_and_when_a_failed_member_returns(
    source, subscribers, effects, gaps, is_async
):
    called = []

    async def on_gap_async():
        called.append(None)

    subscribers.add(options(), print, on_gap_async if is_async else lambda: called.append(None))
    subscribers.start()
    for effect in effects:
        subscribers.on_event(effect, has_baseline=True)
        # No message is sent: a cache can be stale even when nothing arrives.
        await until(lambda: not subscribers.busy_labels())
    await finish(source, subscribers)
    assert len(called) == gaps


@pytest.mark.parametrize("is_async", [False, True])
async def test_on_gap_runs_on_the_same_thread_as_the_callback(source, subscribers, is_async):
    threads = set()

    def handle(*_message):
        threads.add(threading.current_thread())

    async def handle_async(message):
        handle(message)

    subscribers.add(options(), handle_async if is_async else handle, handle)
    subscribers.start()
    subscribers.on_event(BaselineSet(), has_baseline=True)
    source.put(message(1))
    await finish(source, subscribers)
    assert len(threads) == 1
    assert (threading.current_thread() in threads) == is_async


async def test_on_gap_is_not_called_before_the_baseline_is_set(source, subscribers):
    called = []
    subscribers.add(options(), print, lambda: called.append(None))
    subscribers.start()
    subscribers.on_event(joins(A), has_baseline=False)
    await asyncio.sleep(0)
    assert not subscribers._subscribers[0].gap_pending.is_set()
    await finish(source, subscribers)
    assert not called


@pytest.mark.parametrize(
    ("seconds", "gaps"), [(ABSENCE_THRESHOLD_S, 1), (ABSENCE_THRESHOLD_S - 1, 0)]
)
async def test_on_gap_is_called_after_a_long_process_stall(source, subscribers, seconds, gaps):
    called = []
    subscribers.add(options(), print, lambda: called.append(None))
    subscribers.start()
    subscribers.on_stall(seconds)
    await until(lambda: not subscribers.busy_labels())
    await finish(source, subscribers)
    assert len(called) == gaps


@pytest.mark.parametrize(("reason", "gaps"), [("tree_ids_missed", 1), ("tree_refused", 0)])
async def test_on_gap_is_called_when_the_node_has_lost_messages(source, subscribers, reason, gaps):
    called = []
    subscribers.add(options(), print, lambda: called.append(None))
    subscribers.start()
    subscribers.on_losses([Loss(reason, 1, True, "")])
    await until(lambda: len(called) >= gaps)
    await finish(source, subscribers)
    assert len(called) == gaps


async def test_slow_callback_is_notified_of_the_gap_and_continues(source, subscribers, caplog):
    got = []

    async def handle(message):
        got.append(message.seq)

    subscribers.add(options(topic="orders"), handle, lambda: got.append("gap"))
    subscribers.start()
    source.put(*map(message, range(12)))
    await until(lambda: len(source.subscriptions) == 2)
    source.put(message(12))
    await finish(source, subscribers)
    assert got == [*range(9), "gap", 12]
    assert "handle (topic 'orders') has missed messages" in caplog.text


async def test_fifo_gap_is_reported_in_order(source, subscribers):
    got = []

    async def handle(message):
        got.append(message.seq)

    subscribers.add(options(order="fifo"), handle, lambda: got.append("gap"))
    subscribers.start()
    source.put(message(1), Gap(A, 1, 2, 3), message(4))
    await finish(source, subscribers)
    assert got == [1, "gap", 4]


async def test_subscriber_gets_on_gap_after_the_join_and_before_any_message(pki):
    calls = []
    async with node(pki, "a") as a:
        b = node(pki, "b", seeds=[a.address])
        b.subscriber(
            "prices",
            lambda message: calls.append(message.payload),
            on_gap=lambda: calls.append("gap"),
        )
        async with b:
            await until(lambda: calls)
            await a.broadcast(b"coffee", topic="prices")
            await until(lambda: len(calls) >= 2)
            assert calls[0] == "gap"
            assert calls[-1] == b"coffee"


async def test_subscription_calls_on_gap_after_the_join(pki):
    calls = []
    async with node(pki, "a") as a, node(pki, "b") as b:
        prices = b.subscribe("prices", on_gap=lambda: calls.append("gap"))
        reading = asyncio.create_task(anext(prices))
        await joined(a, b)
        await until(lambda: calls == ["gap"])
        await a.broadcast(b"coffee", topic="prices")
        assert (await reading).payload == b"coffee"


@pytest.mark.slow
def test_on_gap_is_called_after_a_partition_heals():
    async def scenario():
        calls = []
        async with testing.cluster(1) as net:
            b = net.node("b")
            b.subscriber("prices", ignore, on_gap=lambda: calls.append("gap"))
            async with b:
                await until(lambda: calls)
                await net.converged()
                with net.partition(b):
                    await until(lambda: not b.peer_count())
                    calls.clear()
                await until(lambda: calls)

    testing.run_in_virtual_time(scenario())


async def test_running_node_reports_lost_messages_to_on_gap(pki):
    calls = []
    async with node(pki, "a") as a:
        a.subscriber("prices", ignore, on_gap=lambda: calls.append("gap"))
        inside.core(a).broadcasts.counters.tree_ids_missed += 1
        await until(lambda: calls)


# --- shutdown -------------------------------------------------------------------------------------


async def test_shutdown_waits_for_callbacks_to_process_queued_messages(pki):
    got = []

    async def handle(message):
        await asyncio.sleep(0.001)
        got.append(message.payload)

    async with cluster(pki, "ab") as (a, b):
        b.subscriber(None, handle)
        for number in range(50):
            await a.broadcast(b"%d" % number)
        await until(lambda: got)
        await b.leave()
        await b.shutdown()
        assert len(got) == 50
        with pytest.raises(NodeClosed):
            b.subscriber(None, handle)


async def test_on_gap_can_shut_down_its_node(pki):
    async with node(pki, "a") as a:

        async def handle(_message):
            pass

        a.subscriber(None, handle, on_gap=a.shutdown)
        inside.core(a).broadcasts.counters.tree_ids_missed += 1
        assert await asyncio.wait_for(a.wait_closed(), WAIT_S) is None


async def test_callback_can_shut_down_its_node(pki):
    async with node(pki, "a") as a:

        @a.subscriber(own=True)
        async def end(_message):
            await a.shutdown()

        await a.broadcast(b"enough")
        assert await asyncio.wait_for(a.wait_closed(), WAIT_S) is None


# --- registration ---------------------------------------------------------------------------------


def ignore(_message):
    pass


@pytest.mark.parametrize(
    ("call", "error_text"),
    [
        (lambda a: a.subscriber(ignore), "parentheses"),
        (lambda a: a.subscriber("a", 5), "must be a function"),
        (lambda a: a.subscriber("a", lambda: None), "one argument, message"),
        (
            lambda a: a.subscriber("a", ignore, on_gap=ignore),
            "on_gap: .*ignore must take no arguments",
        ),
        (lambda a: a.subscriber("a", ignore, since=0), "read from the store"),
        (lambda a: a.subscriber([], ignore), "matches no topic"),
        (lambda a: a.subscriber("a", order="lifo"), "order"),
    ],
)
def test_invalid_subscriber_is_rejected_at_registration(pki, call, error_text):
    with pytest.raises(ConfigError, match=error_text):
        call(node(pki, "a"))


def test_subscriber_decorator_returns_the_original_function(pki):
    a = node(pki, "a")
    assert a.subscriber("a")(ignore) is ignore
    assert a.subscriber("a", ignore) is ignore


async def test_wrapped_async_callback_gets_an_awaitable_ack(pki):
    waits = []

    async def handle(message):
        waits.append(message.ack())
        await waits[0]

    async with node(pki, "a", store=MemoryStore()) as a:
        a.subscriber("orders", lambda message: handle(message), own=True, ack="manual", name="jobs")
        await a.broadcast(b"", "orders")
        await until(lambda: waits)
        assert not isinstance(waits[0], AlreadyDone)


@pytest.mark.parametrize("concurrency", [1, 20])
@virtual
async def test_subscriber_recognizes_its_calls_without_listing_them(concurrency, monkeypatch):
    calls, gate = [], asyncio.Event()

    async def hold(message):
        calls.append(current_call.get())
        await gate.wait()

    async with testing.cluster(2) as (web, worker):
        worker.subscriber("orders", hold, concurrency=concurrency)
        worker.subscriber("refunds", hold)
        await web.broadcast_many([b""] * concurrency, "orders")
        await asyncio.sleep(1)
        own, other = worker._runtime.subscribers._subscribers[-2:]
        with monkeypatch.context() as patch:
            patch.delattr(type(own), "calls")
            reader = own.subscription._buffer.watcher
            assert [reader.has_call(each) for each in calls] == [True] * concurrency
            assert not any(map(other.has_call, calls))
        gate.set()
        await asyncio.sleep(1)
        assert not any(map(own.has_call, calls))
