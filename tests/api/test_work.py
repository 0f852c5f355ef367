"""`concurrency`, `key`, `retries` and `dead_letter`, on nodes and on both clients."""

import asyncio
import contextlib
import copy
import itertools
import pickle
import threading
import time

import attrs
import pytest

from plumtree_quic import (
    AsyncClient,
    Client,
    ConfigError,
    HealthStatus,
    MemoryStore,
    Message,
    NodeId,
    NotAllowed,
    wire,
)
from plumtree_quic.api import retries
from plumtree_quic.api.dead_letters import dead_letter_headers
from plumtree_quic.api.subscribe import SubscribeOptions
from plumtree_quic.api.work import WorkOptions
from plumtree_quic.testing import cluster, fake_nodes
from plumtree_quic.typed import typed
from tests.rigs import clients
from tests.rigs.private import policy_text, read_rule, take_all, virtual
from tests.rigs.site import ALLOW_ALL
from tests.rigs.waiting import WAIT_S, until


async def fail(message):
    raise ValueError("no")


@pytest.fixture(params=["node", "async client", "client"])
async def host(request, pki, tmp_path, monkeypatch):
    """A node with a store, and a function that registers a subscriber on it or on its client."""
    monkeypatch.setattr(retries, "INITIAL_DELAY_S", 0.001)
    async with contextlib.AsyncExitStack() as stack:
        owner = node = await stack.enter_async_context(
            clients.serving(pki, tmp_path, store=MemoryStore())
        )
        if request.param == "async client":
            owner = await stack.enter_async_context(AsyncClient(tmp_path))
        elif request.param == "client":
            owner = Client(tmp_path)
            stack.push_async_callback(asyncio.to_thread, owner.close)

        async def subscribe(function, **options):
            owner.subscriber("orders", function, own=True, **options)
            await until(lambda: list(node._runtime.parts.delivery.subscriptions))

        yield node, subscribe


async def test_calls_overlap_up_to_the_limit_but_never_within_a_key(host):
    (node, subscribe), barrier = host, threading.Barrier(3, timeout=WAIT_S)
    running, snapshots, handled = [], [], []

    def handle(message):
        running.append(key := message.payload[:1])
        snapshots.append(list(running))
        if message.payload in (b"a0", b"b0", b"c0"):
            barrier.wait()
        running.remove(key)
        handled.append(message.payload)

    await subscribe(handle, concurrency=3, key=lambda message: message.payload[:1], order="fifo")
    sent = [f"{key}{number}".encode() for key in "abcd" for number in range(10)]
    await node.broadcast_many(sent, "orders")
    await until(lambda: len(handled) == len(sent))
    assert sorted(handled, key=lambda payload: payload[:1]) == sent
    assert max(map(len, snapshots)) == 3
    assert all(len(set(each)) == len(each) for each in snapshots)


async def test_invalid_payload_is_acknowledged_without_other_options(host):
    (node, subscribe), handled = host, []

    @typed
    def handle(number: int):
        handled.append(number)

    await subscribe(handle, ack="manual", name="jobs")
    await node.broadcast_many([b"{", b"2"], "orders")
    (catch_up,) = node._runtime.parts.delivery.subscriptions.catch_ups
    await until(lambda: handled == [2] and list(catch_up.unacked.delivered_at) == [2])


async def test_attempt_that_times_out_is_retried_and_dead_lettered(host):
    (node, subscribe), attempts = host, []

    @typed
    async def handle(number: int, message):
        attempts.append((number, message.attempt))
        await asyncio.Event().wait()

    await subscribe(
        handle, timeout=0.01, retries=1, dead_letter="failed", ack="manual", name="jobs"
    )
    letters = node.subscribe("failed", own=True)
    await node.broadcast_many([b"1", b"2"], "orders")
    await until(lambda: letters.pending == 2)
    assert (await anext(letters)).headers["dead-letter.error"] == "TimedOut"
    assert attempts == [(1, 1), (1, 2), (2, 1), (2, 2)]


async def test_failing_key_falls_back_to_the_message_id(host, caplog):
    (node, subscribe), handled = host, []
    await subscribe(handled.append, concurrency=2, key=lambda message: int(message.payload))
    await node.broadcast_many([b"SECRET", b"17"], "orders")
    await until(lambda: len(handled) == 2)
    assert "raised ValueError; using the message ID" in caplog.text
    assert "SECRET" not in caplog.text


@pytest.mark.slow
@virtual
async def test_delay_doubles_with_jitter_and_one_bad_message_keeps_health():
    async with cluster(2) as (a, b):
        times = []

        @b.subscriber("orders", retries=8)
        async def handle(message):
            times.append(time.monotonic())
            raise ValueError

        await a.broadcast(b"", "orders")
        await asyncio.sleep(120.0)
        delays = [later - earlier for earlier, later in itertools.pairwise(times)]
        limits = (0.5, 1, 2, 4, 8, 16, 30, 30)
        assert all(limit / 2 <= delay < limit for delay, limit in zip(delays, limits, strict=True))
        assert (b.stats()["calls_retried"], b.stats()["messages_given_up"]) == (8, 1)
        assert b.health().status is HealthStatus.HEALTHY


@virtual
async def test_on_gap_never_overlaps_a_call():
    async with cluster(1) as (a,):
        events = []

        async def handle(message):
            events.append("start")
            await asyncio.sleep(1.0)
            events.append("end")

        async def on_gap():
            events.append("gap")

        a.subscriber("orders", handle, own=True, concurrency=2, on_gap=on_gap)
        await a.broadcast_many([b""] * 2, "orders")
        await asyncio.sleep(0.5)
        a._runtime.subscribers.signal_gap()
        await a.broadcast(b"", "orders")
        await asyncio.sleep(5.0)
        assert events == ["start", "start", "end", "end", "gap", "start", "end"]


@virtual
async def test_dead_letter_never_loops():
    async with cluster(2) as net:
        for node in net:
            node.subscriber("**", fail, own=True, dead_letter="failed")
        dead_letters = net[0].subscribe("failed", own=True)
        await net[0].broadcast(b"", "orders")
        assert len(await take_all(dead_letters, 10.0)) == 2
        assert net[0].stats()["messages_given_up"] == 1  # the other node's dead letter


async def test_fake_nodes_wait_for_the_dead_letter():
    (a, b), dead_letters = fake_nodes(), []

    @a.subscriber("failed", retries=1)
    @typed
    async def collect(number: int):
        dead_letters.append(number)
        return object()  # a result without a JSON form is not a failure

    b.subscriber("orders", fail, dead_letter="failed")
    await a.broadcast(b"17", "orders")
    assert (dead_letters, b.stats()["dead_letters_published"]) == ([17], 1)


def test_dead_letter_headers_always_fit():
    origin = NodeId("spiffe://shop/" + "x" * 2_000)
    headers = {"big": "x" * 1_000}
    message = Message(origin, 2**47, 2**61, "é" * 127, b"", 0, 0.0, headers=headers, attempt=101)
    result = wire.read_headers(
        wire.pack_headers(dead_letter_headers(message, "É\n" * 100, "0" * 16))
    )
    assert (result["dead-letter.topic"], result["dead-letter.headers"]) == ("é" * 127, "omitted")
    assert pickle.loads(pickle.dumps(message)).attempt == copy.deepcopy(message).attempt == 101
    assert attrs.evolve(message, attempt=1) == message


@pytest.mark.threat("policy")
@virtual
async def test_private_dead_letter_needs_the_same_audience(tmp_path):
    """A failed private message is never dead-lettered to a topic with other readers."""
    (policy := tmp_path / "policy").write_text(policy_text("b", read_rule("a", "hr.**")))
    async with cluster(2, policy=policy) as (a, b):
        for topic in ("failed", "hr.failed"):
            with pytest.raises(ConfigError, match="must be private too"):
                b.subscriber("pay.*", fail, dead_letter=topic)
            with pytest.raises(NotAllowed):
                await b.broadcast(b"", topic, headers={"dead-letter.topic": "pay.eu"})
            b.subscriber("*.eu", fail, dead_letter=topic)
        b.subscriber("pay.eu", fail, dead_letter="pay.failed")
        everything = b.subscribe(own=True)
        await a.broadcast(b"4.20", "pay.eu")
        assert [each.topic for each in await take_all(everything)] == ["pay.eu", "pay.failed"]
        assert b.stats()["dead_letters_unsent"] == 2


@pytest.mark.slow
@virtual
async def test_refused_dead_letter_stays_unacknowledged_and_shows_in_health(tmp_path, monkeypatch):
    monkeypatch.setattr("plumtree_quic.pubsub.unacked.MAX_OVERDUE_S", 300)
    deny = '[[deny]]\nidentities = ["/node/*"]\nmay = ["publish"]\ntopics = ["failed"]\n'
    (policy := tmp_path / "policy").write_text(ALLOW_ALL + deny)
    async with cluster(1, policy=policy) as net:
        store = MemoryStore()
        async with net.node("b", store=store) as b:
            b.subscriber("orders", fail, dead_letter="failed", ack="manual", name="billing")
            await net.converged()
            await net[0].broadcast(b"tea", "orders")
            await net.converged()
            (reason,) = b.health().reasons
            assert "cannot publish dead letters" in reason
            await asyncio.sleep(store.retention_s / 2)
            reasons = " ".join(b.health().reasons)
            assert "durable subscription 'billing' has not acknowledged" in reasons
        async with net.node("b", store=store) as b:
            (message,) = await take_all(b.subscribe("orders", ack="manual", name="billing"))
            assert (message.payload, message.redelivered) == (b"tea", True)


@virtual
async def test_shutdown_finishes_calls_and_dead_letters_a_waiting_retry():
    async with cluster(1) as net:
        dead_letters, handled = net[0].subscribe("failed"), []
        async with net.node("b") as b:

            @b.subscriber("orders", concurrency=3, retries=100, dead_letter="failed")
            async def handle(message):
                await asyncio.sleep(0.5)
                handled.append(int(message.payload))

            await net.converged()
            await (await net[0].broadcast_many([b"bad", b"1", b"2", b"3"], "orders")).covered()
        assert sorted(handled) == [1, 2, 3]
        assert [each.payload for each in await take_all(dead_letters)] == [b"bad"]


@pytest.mark.parametrize("options", [{"concurrency": 2}, {"group": "g"}])
@virtual
async def test_subscriber_can_stop_its_own_node(options):
    async with cluster(1) as (a,):
        returned = asyncio.Event()

        @a.subscriber("stop", own=True, **options)
        async def stop(message):
            await a.leave()
            await a.shutdown()
            returned.set()

        await a.broadcast(b"", "stop")
        await asyncio.wait_for(returned.wait(), 2.0)


@pytest.mark.parametrize(
    "options",
    [
        *({"concurrency": value} for value in (0, 1_001, 1.5, True)),
        *({"retries": value} for value in (-1, 101, "3")),
        *({"dead_letter": value} for value in ("", "failed.*", b"failed")),
        *({"key": value} for value in ("item", fail, lambda: "")),
        *({"group": value} for value in ("", "a b", "a:b", "x" * 49, 1)),
        *({"group": "g", "replicas": value} for value in ("billing", [], [1], 1)),
        {"replicas": "/node/*"},
        {"group": "g", "since": 0},
        {"group": "g", "ack": "manual", "name": "jobs"},
        {"group": "g", "order": "fifo"},
        {"concurrency": 2, "order": "fifo"},
    ],
    ids="-".join,
)
async def test_invalid_options_are_rejected_at_registration(options):
    with pytest.raises(ConfigError, match=next(iter(options)) if len(options) == 1 else None):
        fake_nodes(1)[0].subscriber("orders", **options)


def parse(topic="orders", **options):
    unset = dict.fromkeys(("key", "timeout", "dead_letter", "group"))
    subscribe = SubscribeOptions.parse(
        topic=topic, own=False, order=None, since=None, ack="auto", name=None
    )
    return WorkOptions.parse(subscribe, concurrency=1, retries=0, **unset | options)


@pytest.mark.parametrize(
    ("options", "is_durable", "is_default"),
    [
        ({}, False, False),
        ({"durable": False}, False, False),
        ({"group": "g"}, True, True),
        ({"group": "g", "replicas": "/node/*"}, True, True),
        ({"group": "g", "durable": False}, False, False),
        ({"group": "g", "durable": True}, True, False),
        ({"group": "g", "keepers": "/node/keeper"}, True, False),
    ],
    ids=str,
)
def test_group_is_durable_unless_it_opts_out(options, is_durable, is_default):
    work = parse(**options)
    assert (work.is_durable_group, work.is_default_group) == (is_durable, is_default)


@pytest.mark.parametrize(
    ("options", "error"),
    [
        ({"durable": True}, "durable requires group"),
        ({"keepers": "/node/keeper"}, "keepers requires group"),
        ({"group": "g", "durable": False, "keepers": "/node/keeper"}, "with durable=False"),
        ({"group": "g", "durable": 0}, "True or False"),
    ],
)
def test_invalid_durability_is_rejected(options, error):
    with pytest.raises(ConfigError, match=error):
        parse(**options)


def test_only_a_plain_group_may_have_more_topics_than_a_notice_holds():
    topics = [f"orders.{number}" for number in range(200)]
    options = {"group": "g", "replicas": [f"/node/{number}" for number in range(100)]}
    with pytest.raises(ConfigError, match="or pass durable=False"):
        parse(topics, **options)
    assert parse(topics, durable=False, **options).group == "g"
