"""Functions that are called with each message, and told when some may be missing."""

import asyncio
import threading
import time

import pytest

from plumtree_quic import ConfigError, Gap, MemoryStore, Message, NodeClosed, NodeId
from plumtree_quic.api.message import AlreadyDone
from plumtree_quic.api.subscribe import SubscribeOptions
from plumtree_quic.messages import MemberState
from plumtree_quic.node.callbacks import Callbacks
from plumtree_quic.node.pubsub.absence import ABSENCE_THRESHOLD_S
from plumtree_quic.node.pubsub.subscribers import YIELD_INTERVAL_S, Subscribers
from plumtree_quic.node.pubsub.subscription import Subscription
from plumtree_quic.observe.losses import Loss
from plumtree_quic.proto.effects import (
    BaselineSet,
    FellBehind,
    MemberFailed,
    MemberJoined,
    MemberLeft,
)
from tests.rigs import inside
from tests.rigs.nodes import behind, cluster, joined, node
from tests.rigs.relay import Relay
from tests.rigs.waiting import WAIT_S, until

A, B = NodeId("spiffe://test/node/a"), NodeId("spiffe://test/node/b")


def message(number, topic="orders"):
    return Message(A, 1, number, topic, b"%d" % number, 1, 0.0)


class Source:
    """Subscriptions without a node."""

    def __init__(self, buffer=9):
        self.readers, self.buffer, self.error = [], buffer, None

    def subscribe(self, wanted):
        if self.error is not None:
            raise self.error
        self.readers.append(Subscription(lambda _: None, wanted.topic, False, self.buffer))
        return self.readers[-1]

    def put(self, *items):
        for each in items:
            self.readers[-1].put(each)

    def end(self):
        self.error = NodeClosed("the node was shut down")
        for each in self.readers:
            each.close()


@pytest.fixture
def source():
    return Source()


@pytest.fixture
def callbacks():
    return Callbacks(None)


@pytest.fixture
def subscribers(source, callbacks):
    return Subscribers(source.subscribe, callbacks)


def wanted(**changes):
    given = dict.fromkeys(("topic", "since", "gap_timeout", "when_full"))
    given |= {"own": False, "buffer": 9, "buffer_bytes": 9, "order": "unordered", "ack": "auto"}
    return SubscribeOptions.parse(**{**given, "name": "default", **changes})


async def finish(source, subscribers):
    source.end()
    await until(lambda: not subscribers.busy())
    subscribers.cancel()


# --- messages -----------------------------------------------------------------------------------


@pytest.mark.parametrize("is_async", [False, True])
@pytest.mark.parametrize("is_early", [False, True])
async def test_a_function_gets_one_message_at_a_time_in_a_thread_or_on_the_loop(
    source, subscribers, is_async, is_early
):
    got, here, busy = [], threading.current_thread(), threading.Lock()

    def take(message):
        assert busy.acquire(blocking=False)
        got.append((message.seq, threading.current_thread() is here))
        time.sleep(0.001)
        busy.release()

    async def take_later(message):
        await asyncio.sleep(0.001)
        take(message)

    if not is_early:
        subscribers.start()
    subscribers.add(wanted(), take_later if is_async else take, None)
    if is_early:
        subscribers.start()
    source.put(*map(message, range(5)))
    await finish(source, subscribers)
    assert got == [(number, is_async) for number in range(5)]


@pytest.mark.parametrize("is_async", [False, True])
async def test_an_exception_is_logged_with_function_and_topic_and_the_next_message_follows(
    source, subscribers, callbacks, caplog, is_async
):
    got = []

    def fail(message):
        got.append(message.seq)
        # What a function raises may look like the end of its task or of its iteration.
        raise (ValueError, StopIteration, asyncio.CancelledError, SystemExit)[message.seq]

    async def fail_later(message):
        if message.seq == 1:
            got.append(1)
            raise ValueError
        fail(message)

    subscribers.add(wanted(topic="orders"), fail_later if is_async else fail, None)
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


async def test_health_names_a_subscriber_that_raises_again_and_again(pki):
    async def fails(_message):
        raise KeyError("tea")

    async with node(pki, "a") as a:
        a.subscriber("orders", fails, own=True)
        await a.broadcast_many([b""] * 5, "orders")
        await until(lambda: "fails (topic 'orders') raises again" in "".join(a.health().reasons))


async def test_a_function_that_never_waits_lets_the_loop_go_on(source, subscribers):
    turns = 0

    async def work(_message):
        time.sleep(YIELD_INTERVAL_S / 2)

    async def count_turns():
        nonlocal turns
        while True:
            turns += 1
            await asyncio.sleep(0)

    subscribers.add(wanted(), work, None)
    subscribers.start()
    source.put(*map(message, range(9)))
    counting = asyncio.create_task(count_turns())
    await finish(source, subscribers)
    counting.cancel()
    assert turns >= 4


async def test_messages_can_be_acknowledged_in_a_thread(pki):
    got = []

    def take(message):
        got.append((message.payload, message.redelivered))
        if message.payload == b"done":
            message.ack()

    store = MemoryStore()
    async with node(pki, "a", store=store) as a:
        a.subscriber("orders", take, own=True, ack="manual", name="billing")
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
    ids=["join", "too slow", "return", "two members", "failure", "failure and end", "leave"],
)
@pytest.mark.parametrize("is_async", [False, True])
async def test_on_gap_is_called_after_the_join_and_when_a_failed_member_returns(
    source, subscribers, effects, gaps, is_async
):
    called = []

    async def later():
        called.append(None)

    subscribers.add(wanted(), print, later if is_async else lambda: called.append(None))
    subscribers.start()
    for effect in effects:
        subscribers.on_event(effect, has_baseline=True)
        # Without a message: a cache is stale also while nothing comes.
        await until(lambda: not subscribers.busy())
    await finish(source, subscribers)
    assert len(called) == gaps


@pytest.mark.parametrize("is_async", [False, True])
async def test_on_gap_runs_where_the_function_does_so_that_both_can_use_a_cache(
    source, subscribers, is_async
):
    threads = set()

    def take(*_message):
        threads.add(threading.current_thread())

    async def take_here(message):
        take(message)

    subscribers.add(wanted(), take_here if is_async else take, take)
    subscribers.start()
    subscribers.on_event(BaselineSet(), has_baseline=True)
    source.put(message(1))
    await finish(source, subscribers)
    assert len(threads) == 1
    assert (threading.current_thread() in threads) == is_async


async def test_nothing_is_missing_while_a_node_only_begins_to_join(source, subscribers):
    called = []
    subscribers.add(wanted(), print, lambda: called.append(None))
    subscribers.start()
    subscribers.on_event(joins(A), has_baseline=False)
    await asyncio.sleep(0)
    assert not subscribers._subscribers[0].gap_pending.is_set()
    await finish(source, subscribers)
    assert not called


@pytest.mark.parametrize(
    ("seconds", "gaps"), [(ABSENCE_THRESHOLD_S, 1), (ABSENCE_THRESHOLD_S - 1, 0)]
)
async def test_on_gap_is_called_after_a_long_pause_of_the_process(
    source, subscribers, seconds, gaps
):
    called = []
    subscribers.add(wanted(), print, lambda: called.append(None))
    subscribers.start()
    subscribers.on_stall(seconds)
    await until(lambda: not subscribers.busy())
    await finish(source, subscribers)
    assert len(called) == gaps


@pytest.mark.parametrize(("reason", "gaps"), [("tree_ids_missed", 1), ("tree_refused", 0)])
async def test_on_gap_is_called_when_the_node_has_lost_messages(source, subscribers, reason, gaps):
    called = []
    subscribers.add(wanted(), print, lambda: called.append(None))
    subscribers.start()
    subscribers.on_losses([Loss(reason, 1, True, "")])
    await until(lambda: len(called) >= gaps)
    await finish(source, subscribers)
    assert len(called) == gaps


async def test_a_function_that_was_too_slow_is_told_of_the_gap_and_goes_on(
    source, subscribers, caplog
):
    got = []

    async def take(message):
        got.append(message.seq)

    subscribers.add(wanted(topic="orders"), take, lambda: got.append("gap"))
    subscribers.start()
    source.put(*map(message, range(12)))
    await until(lambda: len(source.readers) == 2)
    source.put(message(12))
    await finish(source, subscribers)
    assert got == [*range(9), "gap", 12]
    assert "take (topic 'orders') has missed messages" in caplog.text


async def test_a_gap_in_the_order_is_told_at_its_place(source, subscribers):
    got = []

    async def take(message):
        got.append(message.seq)

    subscribers.add(wanted(order="fifo"), take, lambda: got.append("gap"))
    subscribers.start()
    source.put(message(1), Gap(A, 1, 2, 3), message(4))
    await finish(source, subscribers)
    assert got == [1, "gap", 4]


async def test_a_cache_is_cleared_after_the_join_and_not_before_a_change_can_be_heard(pki):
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


async def test_a_subscription_calls_on_gap_after_the_join(pki):
    calls = []
    async with node(pki, "a") as a, node(pki, "b") as b:
        prices = b.subscribe("prices", on_gap=lambda: calls.append("gap"))
        reading = asyncio.create_task(anext(prices))
        await joined(a, b)
        await until(lambda: calls == ["gap"])
        await a.broadcast(b"coffee", topic="prices")
        assert (await reading).payload == b"coffee"


async def test_a_cache_is_cleared_after_a_partition(pki):
    calls = []
    async with Relay(seed=1) as relay:
        a, b = behind(relay, pki, "ab")
        b.subscriber("prices", takes, on_gap=lambda: calls.append("gap"))
        async with a, b:
            await joined(a, b)
            await until(lambda: calls)
            relay.part("a", "b")
            await until(lambda: not b.peer_count())
            calls.clear()
            relay.heal()
            await until(lambda: calls)


async def test_a_cache_is_cleared_when_its_node_has_lost_messages(pki):
    calls = []
    async with node(pki, "a") as a:
        a.subscriber("prices", takes, on_gap=lambda: calls.append("gap"))
        inside.core(a).broadcasts.counters.tree_ids_missed += 1
        await until(lambda: calls)


# --- the end ------------------------------------------------------------------------------------


async def test_functions_finish_what_came_before_the_end(pki):
    got = []

    async def take(message):
        await asyncio.sleep(0.001)
        got.append(message.payload)

    async with cluster(pki, "ab") as (a, b):
        b.subscriber(None, take)
        for number in range(50):
            await a.broadcast(b"%d" % number)
        await until(lambda: got)
        await b.leave()
        await b.shutdown()
        assert len(got) == 50
        with pytest.raises(NodeClosed):
            b.subscriber(None, take)


async def test_on_gap_may_shut_its_node_down(pki):
    async with node(pki, "a") as a:

        async def take(_message):
            pass

        a.subscriber(None, take, on_gap=a.shutdown)
        inside.core(a).broadcasts.counters.tree_ids_missed += 1
        assert await asyncio.wait_for(a.wait_closed(), WAIT_S) is None


async def test_a_function_may_shut_its_node_down(pki):
    async with node(pki, "a") as a:

        @a.subscriber(own=True)
        async def end(_message):
            await a.shutdown()

        await a.broadcast(b"enough")
        assert await asyncio.wait_for(a.wait_closed(), WAIT_S) is None


# --- what cannot be called ----------------------------------------------------------------------


def takes(_message):
    pass


@pytest.mark.parametrize(
    ("call", "said"),
    [
        (lambda a: a.subscriber(takes), "parentheses"),
        (lambda a: a.subscriber("a", 5), "must be a function"),
        (lambda a: a.subscriber("a", lambda: None), "one argument, message"),
        (
            lambda a: a.subscriber("a", takes, on_gap=takes),
            "on_gap: .*takes must take no arguments",
        ),
        (lambda a: a.subscriber("a", takes, since=0), "read from the store"),
        (lambda a: a.subscriber([], takes), "matches no topic"),
        (lambda a: a.subscriber("a", order="lifo"), "order"),
    ],
)
def test_a_subscriber_that_would_hear_nothing_is_refused_where_it_is_written(pki, call, said):
    with pytest.raises(ConfigError, match=said):
        call(node(pki, "a"))


def test_a_decorated_function_stays_the_function(pki):
    a = node(pki, "a")
    assert a.subscriber("a")(takes) is takes
    assert a.subscriber("a", takes) is takes


async def test_a_decorated_async_function_awaits_the_store_as_any_other(pki):
    waits = []

    async def take(message):
        waits.append(message.ack())
        await waits[0]

    async with node(pki, "a", store=MemoryStore()) as a:
        a.subscriber("orders", lambda message: take(message), own=True, ack="manual")
        await a.broadcast(b"", "orders")
        await until(lambda: waits)
        assert not isinstance(waits[0], AlreadyDone)
