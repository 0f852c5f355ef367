"""Nodes with a store: restarts, history replay, slow subscribers and acknowledgments."""

import asyncio
import datetime
import math
import socket
import sqlite3
import time
from functools import partial

import pytest

from plumtree_quic import (
    ConfigError,
    HealthStatus,
    LinkError,
    LocalProtocolError,
    MemoryStore,
    NodeClosed,
    PlumtreeConfig,
    SqliteStore,
    StoreError,
    wire,
)
from plumtree_quic.driver import persistence
from plumtree_quic.ids import member_key
from plumtree_quic.proto.broadcast.sync.pull import PullPacer
from tests.rigs import inside, nodes
from tests.rigs.byzantine import build_malformed
from tests.rigs.nodes import collect, joined, running
from tests.rigs.store import FaultyConnection
from tests.rigs.waiting import SPARE_HOST, WAIT_S, linked, until

pytestmark = pytest.mark.slow

# Only a store can serve messages that are older than this.
SHORT = PlumtreeConfig.lan(message_cache_ttl=0.1)


def node(pki, name, store=None, config=SHORT):
    return nodes.node(pki, name, config, store=store)


def numbers_of(messages):
    return [int(each.payload) for each in messages]


async def publish(origin, *numbers, topic="t"):
    for number in numbers:
        await origin.broadcast(b"%d" % number, topic=topic)
        await asyncio.sleep(0)


async def cache_expired(origin):
    """Wait until the message cache is empty."""
    await until(lambda: origin.stats()["cache_messages"] == 0)


async def test_restarted_node_is_repaired_from_a_peers_store(pki):
    store = MemoryStore()
    async with node(pki, "a", MemoryStore()) as a:
        async with node(pki, "b", store) as b, b.subscribe() as messages:
            await joined(a, b)
            await publish(a, 1, 2)
            assert numbers_of(await collect(messages, 2)) == [1, 2]
        await publish(a, *range(3, 303))
        await cache_expired(a)
        async with node(pki, "b", store) as b, b.subscribe() as messages:
            await b.join([a.address])
            assert sorted(numbers_of(await collect(messages, 300))) == list(range(3, 303))
            assert messages.pending == 0
        assert a.stats()["repairs_from_store"] > 0


async def test_pull_pacer_measures_only_the_work_on_repairs(pki, monkeypatch):
    spent = []
    monkeypatch.setattr(PullPacer, "record_work", lambda _, spent_s: spent.append(spent_s))
    store = MemoryStore()
    async with node(pki, "a", MemoryStore()) as a:
        async with node(pki, "b", store) as b, b.subscribe() as messages:
            await joined(a, b)
            await publish(a, 1, 2)
            await collect(messages, 2)
        assert spent == []
        await publish(a, *range(3, 303))
        await cache_expired(a)
        async with node(pki, "b", store) as b, b.subscribe() as messages:
            await b.join([a.address])
            await collect(messages, 300)
        assert spent
        assert min(spent) > 0


async def test_late_joiner_receives_history_only_with_since(pki):
    async with node(pki, "a", MemoryStore()) as a:
        await publish(a, 1, 2, 3)
        await cache_expired(a)
        async with node(pki, "b", MemoryStore()) as b:
            await joined(a, b)
            async with b.subscribe() as live, b.subscribe("t", since=0) as replay:
                assert sorted(numbers_of(await collect(replay, 3))) == [1, 2, 3]
                await publish(a, 4)
                assert numbers_of(await collect(live, 1)) == [4]
                assert numbers_of(await collect(replay, 1)) == [4]
            # The history is now in b's store, for later subscriptions and for peers.
            async with b.subscribe(since=0) as again:
                assert sorted(numbers_of(await collect(again, 4))) == [1, 2, 3, 4]


async def test_since_filters_by_the_origins_timestamp(pki):
    async with node(pki, "a", MemoryStore()) as a:
        await publish(a, 1)
        await asyncio.sleep(0.02)
        between = datetime.datetime.now(datetime.UTC)
        await asyncio.sleep(0.02)
        await publish(a, 2)
        async with a.subscribe(own=True, since=between) as messages:
            assert numbers_of(await collect(messages, 1)) == [2]
        async with a.subscribe(own=True, since=between.timestamp()) as messages:
            assert numbers_of(await collect(messages, 1)) == [2]
        with pytest.raises(ConfigError, match="a datetime without a time zone"):
            a.subscribe(since=between.replace(tzinfo=None))
        with pytest.raises(ConfigError, match="Unix time in seconds"):
            a.subscribe(since=-1)


@pytest.mark.parametrize("order", ["fifo", "unordered"])
async def test_slow_subscription_with_when_full_wait_loses_nothing(pki, order):
    a, b = node(pki, "a", MemoryStore()), node(pki, "b", MemoryStore())
    async with running(a, b), b.subscribe(order=order, when_full="wait", buffer=10) as messages:
        await publish(a, *range(500))
        await until(lambda: b.stats()["messages_delivered"] == 500)
        assert messages.pending <= 1_024
        assert numbers_of(await collect(messages, 500)) == list(range(500))
        await publish(a, 500)
        assert numbers_of(await collect(messages, 1)) == [500]


async def test_subscription_fails_when_the_store_evicts_unread_messages(pki):
    store = MemoryStore(messages_max=50)
    async with running(node(pki, "a"), node(pki, "b", store)) as (a, b):
        async with b.subscribe(when_full="wait", buffer=10) as messages:
            await publish(a, *range(200))
            await until(lambda: b.stats()["messages_delivered"] == 200)
            with pytest.raises(LocalProtocolError, match="the store evicted up to"):
                await collect(messages, 200)
        async with b.subscribe(when_full="wait") as messages:
            await publish(a, 200)
            assert numbers_of(await collect(messages, 1)) == [200]


async def test_only_unacked_messages_are_redelivered_and_marked(pki):
    store = MemoryStore()
    async with node(pki, "a", MemoryStore()) as a:
        async with node(pki, "b", store) as b:
            await joined(a, b)
            async with b.subscribe("t", ack="manual", name="jobs") as messages:
                await publish(a, 1, 2, 3, 4)
                got = await collect(messages, 4)
                assert not any(each.redelivered for each in got)
                for each in got[::2]:
                    await each.ack()
                with pytest.raises(LocalProtocolError, match="is already open"):
                    b.subscribe(ack="manual", name="jobs")
                with pytest.raises(LocalProtocolError, match="is open"):
                    b.forget_reader("jobs")
            async with b.subscribe("t", ack="manual", name="jobs") as messages:
                await publish(a, 5)
                got = await collect(messages, 3)
                assert numbers_of(got) == [2, 4, 5]
                assert [each.redelivered for each in got] == [True, True, False]
                await got[0].ack()
        async with (
            node(pki, "b", store) as b,
            b.subscribe("t", ack="manual", name="jobs") as messages,
        ):
            got = await collect(messages, 2)
            assert numbers_of(got) == [4, 5]
            assert all(each.redelivered for each in got)
            for each in got:
                await each.ack()
        async with (
            node(pki, "b", store) as b,
            b.subscribe("t", ack="manual", name="jobs") as messages,
        ):
            await joined(a, b)
            await publish(a, 6)
            assert numbers_of(await collect(messages, 1)) == [6]


async def test_redelivered_flag_survives_a_subscription_that_read_less(pki):
    async with node(pki, "a", MemoryStore()) as a:
        subscribe = partial(a.subscribe, own=True, ack="manual", name="jobs", buffer=2)
        async with subscribe() as messages:
            await publish(a, *range(6))
            await collect(messages, 6)
        subscribe().close()
        async with subscribe() as messages:
            assert [each.redelivered for each in await collect(messages, 6)] == [True] * 6


async def test_rejected_name_leaves_no_subscription_behind(pki):
    async with node(pki, "a", MemoryStore()) as a:
        for name, error in (("\n", StoreError), ("", ConfigError)):
            with pytest.raises(error, match="name"):
                a.subscribe(own=True, ack="manual", name=name)
        assert [*inside.subscriptions(a)] == []


async def test_since_never_filters_out_new_messages(pki):
    async with running(node(pki, "a"), node(pki, "b", MemoryStore())) as (a, b):
        # Simulate b's clock being an hour ahead of a's.
        ahead = time.time() + 3_600
        async with b.subscribe(since=ahead) as messages:
            await publish(a, 1)
            assert numbers_of(await collect(messages, 1)) == [1]
        async with b.subscribe(since=ahead) as messages:
            await publish(a, 2)
            assert numbers_of(await collect(messages, 1)) == [2]
        with pytest.raises(ConfigError, match="Unix time in seconds"):
            b.subscribe(since=1_000 * time.time())


async def test_since_does_not_skip_messages_for_an_existing_name(pki):
    store = MemoryStore(messages_max=10)
    async with running(node(pki, "a", MemoryStore()), node(pki, "b", store)) as (a, b):
        async with b.subscribe(ack="manual", name="jobs", since=0) as messages:
            await publish(a, 1, 2)
            first, _ = await collect(messages, 2)
            await first.ack()
        async with b.subscribe(ack="manual", name="jobs", since=time.time() + 60) as messages:
            (second,) = await collect(messages, 1)
            assert (int(second.payload), second.redelivered) == (2, True)
        await publish(a, *range(3, 40))
        await until(lambda: b.stats()["messages_delivered"] == 39)
        async with b.subscribe(ack="manual", name="jobs", since=0) as messages:
            with pytest.raises(LocalProtocolError, match="the store evicted up to"):
                await collect(messages, 10)
        async with b.subscribe(ack="manual", name="jobs", since=0) as messages:
            # Unacknowledged messages have a further budget of ten.
            assert numbers_of(await collect(messages, 20)) == list(range(20, 40))


@pytest.mark.parametrize("since", [None, "now"])
async def test_unacked_history_is_redelivered(pki, since):
    async with node(pki, "a", MemoryStore()) as a:
        await publish(a, 1)
        b = node(pki, "b", MemoryStore())
        async with b, b.subscribe(ack="manual", name="jobs", since=0) as messages:
            await b.join([a.address])
            assert numbers_of(await collect(messages, 1)) == [1]
            messages.close()
            later = time.time() + 60 if since else None
            async with b.subscribe(ack="manual", name="jobs", since=later) as messages:
                await publish(a, 2)
                got = await collect(messages, 2)
                assert [(int(each.payload), each.redelivered) for each in got] == [
                    (1, True),
                    (2, False),
                ]


async def test_unacked_history_is_redelivered_after_a_restart_without_since(pki):
    store = MemoryStore()
    async with node(pki, "a", MemoryStore()) as a:
        await publish(a, 1)
        async with (
            node(pki, "b", store) as b,
            b.subscribe(ack="manual", name="jobs", since=0) as messages,
        ):
            await b.join([a.address])
            assert numbers_of(await collect(messages, 1)) == [1]
        async with (
            node(pki, "b", store) as b,
            b.subscribe(ack="manual", name="jobs", own=True) as messages,
        ):
            await publish(b, 2)
            assert numbers_of(await collect(messages, 1)) == [1]


async def test_oversized_stored_message_is_skipped_and_counted_once(pki):
    small = PlumtreeConfig.lan(max_message_size=1)
    async with running(node(pki, "a"), node(pki, "b", MemoryStore(), small)) as (a, b):
        b.subscribe(ack="manual", name="jobs").close()
        await publish(a, 10, 1)
        await until(lambda: b.stats()["messages_oversized"] == 1)
        async with b.subscribe(ack="manual", name="jobs") as messages:
            assert numbers_of(await collect(messages, 1)) == [1]
        assert b.stats()["messages_oversized"] == 1


async def test_eviction_before_a_name_is_first_used_is_not_a_loss(pki):
    async with node(pki, "a", MemoryStore(messages_max=10)) as a:
        await publish(a, *range(30))
        for _ in range(2):
            async with a.subscribe(own=True, ack="manual", name="jobs", since=0) as messages:
                assert numbers_of(await collect(messages, 10)) == list(range(20, 30))


@pytest.mark.parametrize("durable", [False, True])
async def test_store_backed_subscription_skips_a_malformed_bundle(
    pki, tmp_path, monkeypatch, durable
):
    store = SqliteStore(tmp_path / "b.db") if durable else MemoryStore()
    async with running(node(pki, "a"), node(pki, "b", store)) as (a, b):
        await publish(a, 1)
        real = wire.build_bundle
        monkeypatch.setattr(wire, "build_bundle", lambda **options: build_malformed(real, options))
        await publish(a, 2)
        await until(lambda: b.stats()["messages_delivered"] == 2)
        monkeypatch.setattr(wire, "build_bundle", real)
        await publish(a, 3)
        await until(lambda: b.stats()["messages_delivered"] == 3)
        assert b.stats()["bundles_malformed"] == 0
        async with b.subscribe(since=0) as messages, b.subscribe(since=0, order="fifo") as ordered:
            for subscription in (messages, ordered):
                assert numbers_of(await collect(subscription, 2)) == [1, 3]
        assert b.stats()["bundles_malformed"] == 2


async def test_failed_start_can_be_retried_with_the_same_store(pki, tmp_path):
    with socket.socket(type=socket.SOCK_DGRAM) as other:
        other.bind((SPARE_HOST, 0))
        listen = f"{SPARE_HOST}:{other.getsockname()[1]}"
        a = nodes.node(pki, listen=listen, store=SqliteStore(tmp_path / "a.db"))
        for _ in range(2):
            with pytest.raises(LinkError, match="in use"):
                await a.start()
    async with a:
        assert (await a.broadcast(b"1")).id.seq == 1


async def test_each_durable_name_has_its_own_position(pki):
    async with running(node(pki, "a", MemoryStore()), node(pki, "b", MemoryStore())) as (a, b):
        async with (
            b.subscribe("t", ack="manual", name="one") as one,
            b.subscribe("t", ack="manual", name="two", order="fifo") as two,
        ):
            await publish(a, 1, 2)
            for each in await collect(one, 2):
                await each.ack()
            await (await collect(two, 2))[0].ack()
        async with b.subscribe("t", ack="manual", name="two") as two:
            assert numbers_of(await collect(two, 1)) == [2]
        b.forget_reader("two")
        async with b.subscribe("t", ack="manual", name="two") as two:
            await publish(a, 3)
            assert numbers_of(await collect(two, 1)) == [3]


async def test_other_topics_are_acknowledged_automatically(pki):
    async with running(node(pki, "a", MemoryStore()), node(pki, "b", MemoryStore())) as (a, b):
        async with b.subscribe("t", ack="manual", name="jobs") as messages:
            await publish(a, *range(5), topic="other")
            await publish(a, 7)
            (message,) = await collect(messages, 1)
            await message.ack()
        state = inside.store(b).reader("jobs")
        assert state.acked == ((state.start, state.start + 5),)


async def test_only_a_manual_subscription_can_acknowledge(pki):
    async with node(pki, "a") as a, a.subscribe(own=True) as messages:
        await publish(a, 1)
        (message,) = await collect(messages, 1)
        with pytest.raises(LocalProtocolError, match='ack="manual"'):
            message.ack()


async def test_own_broadcasts_are_replayed_only_with_own(pki):
    async with node(pki, "a", MemoryStore()) as a:
        await publish(a, 1, 2)
        async with a.subscribe(own=True, since=0) as mine, a.subscribe(since=0) as others:
            assert numbers_of(await collect(mine, 2)) == [1, 2]
            assert others.pending == 0
        assert a.stats()["messages_delivered"] == 0


async def test_store_backed_fifo_does_not_wait_for_a_rejected_message(pki):
    store = MemoryStore()
    async with running(node(pki, "a", MemoryStore()), node(pki, "b", store)) as (a, b):
        await publish(a, 1)
        await until(lambda: b.stats()["messages_delivered"] == 1)
        bundles = {each.bundle.first: each for each in store._fifo}
        assert list(bundles) == [1]
        async with b.subscribe(order="fifo", when_full="wait", gap_timeout=60.0) as messages:
            # Simulate message 2 being rejected: it is seen but never delivered, so 3 is next.
            streams = inside.tree(inside.core(b)).streams.by_key
            streams[member_key(a.id), inside.signer(a).epoch].seen.add(2, 2)
            inside.publisher(a)._next_seq = 3
            await publish(a, 3)
            assert numbers_of(await collect(messages, 1)) == [3]


async def test_slow_disk_applies_backpressure_to_links_and_broadcasts(pki, tmp_path, monkeypatch):
    monkeypatch.setattr(persistence, "MAX_WRITE_BACKLOG_BYTES", 20_000)
    broken = []

    class Full(FaultyConnection):
        @staticmethod
        def hook(when, statement):
            if broken and when == "before" and "INSERT INTO bundles" in statement:
                raise sqlite3.OperationalError("database or disk is full")

    store = SqliteStore(tmp_path / "b.db", connect=partial(sqlite3.connect, factory=Full))
    a, b = nodes.node(pki), node(pki, "b", store)
    async with running(a, b), b.subscribe() as messages:
        broken.append(True)
        for number in range(200):
            await a.broadcast(b"%01000d" % number)
        await until(lambda: b.stats()["store_full"])
        assert not inside.publisher(b).is_writable
        assert messages.pending == 0
        await until(lambda: store.failing)
        assert b.health().status is HealthStatus.UNHEALTHY
        assert any("disk is full" in reason for reason in b.health().reasons)
        with pytest.raises(StoreError, match="disk is full"):
            await b.broadcast(b"x")
        # Simulate a disk that is slow but has not failed.
        monkeypatch.setattr(store, "failing", "")
        with pytest.raises(TimeoutError, match="nothing was sent"):
            await b.broadcast(b"x", timeout=0.01)
        monkeypatch.setattr(inside.backpressure(b), "is_store_backlogged", False)
        with pytest.raises(TimeoutError, match="message 1 is being sent but is not yet stored"):
            await b.broadcast(b"1", timeout=0.01)
        broken.clear()
        assert numbers_of(await collect(messages, 200)) == list(range(200))
        assert (await b.broadcast(b"x")).id.seq == 2
        assert b.stats()["messages_delivered"] == 200


async def test_accepted_broadcasts_survive_a_restart(pki, tmp_path):
    async with node(pki, "a", SqliteStore(tmp_path / "a.db")) as a:
        accepted = [(await a.broadcast(b"%d" % number, topic="t")).id for number in range(10)]
    async with node(pki, "a", SqliteStore(tmp_path / "a.db")) as a, node(pki, "b") as b:
        async with b.subscribe() as messages:
            await b.join([a.address])
            # The first ten were published before b joined, so b does not receive them.
            await linked([a, b])
            new = await a.broadcast(b"10", topic="t")
            assert new.id.epoch > accepted[0].epoch
            assert new.id.seq == 1
            assert numbers_of(await collect(messages, 1)) == [10]
        async with a.subscribe(own=True, since=0) as messages:
            assert [each.id for each in await collect(messages, 11)] == [*accepted, new.id]


async def test_node_does_not_start_if_its_store_cannot_be_opened(pki, tmp_path):
    (tmp_path / "b.db").write_bytes(b"x" * 10_000)
    with pytest.raises(StoreError, match=r"b\.db"):
        async with node(pki, "b", SqliteStore(tmp_path / "b.db")):
            pass


async def test_ack_is_ignored_after_forget_reader_and_raises_after_shutdown(pki):
    async with running(node(pki, "a", MemoryStore()), node(pki, "b", MemoryStore())) as (a, b):
        async with b.subscribe("t", ack="manual", name="jobs") as messages:
            await publish(a, 1, 2)
            first, second = await collect(messages, 2)
        b.forget_reader("jobs")
        await first.ack()
    with pytest.raises(NodeClosed):
        second.ack()


@pytest.fixture
def failing(tmp_path, monkeypatch):
    """A store and a list. Appending to the list makes the store's writes fail."""
    monkeypatch.setattr("plumtree_quic.store.sqlite.CLOSE_TIMEOUT_S", 0.1)
    broken = []

    class Full(FaultyConnection):
        @staticmethod
        def hook(when, statement):
            if broken and when == "before" and "BEGIN" in statement:
                raise sqlite3.OperationalError("database or disk is full")

    return SqliteStore(tmp_path / "b.db", connect=partial(sqlite3.connect, factory=Full)), broken


async def test_shutdown_fails_a_large_broadcast_that_waits_for_the_disk(pki, failing):
    store, broken = failing
    async with node(pki, "b", store, PlumtreeConfig.lan(max_message_size=100_000)) as b:
        await b.broadcast(b"flushes the startup writes")
        broken.append(True)
        waiting = asyncio.create_task(b.broadcast(bytes(100_000), timeout=WAIT_S))
        await until(lambda: b.stats()["chunks_sent"] == 4 or waiting.done())
        await b.shutdown()
        with pytest.raises(NodeClosed):
            await waiting


async def test_shutdown_fails_an_ack_that_is_not_yet_durable(pki, failing):
    store, broken = failing
    async with running(node(pki, "a"), node(pki, "b", store)) as (a, b):
        async with b.subscribe("t", ack="manual", name="jobs") as messages:
            await publish(a, 1)
            (message,) = await collect(messages, 1)
            broken.append(True)
            waiting = message.ack()
        await b.shutdown()
        with pytest.raises(NodeClosed, match="shut down before the write reached its store"):
            await waiting


async def test_failed_start_releases_the_store(pki, tmp_path):
    path = tmp_path / "a.db"
    (tmp_path / "state").write_text("no directory")
    with pytest.raises(ConfigError, match="state_dir"):
        await nodes.node(pki, store=SqliteStore(path), state_dir=tmp_path / "state").start()
    async with node(pki, "a", SqliteStore(path)):
        pass


async def test_eviction_of_acked_messages_is_not_a_loss(pki):
    store = MemoryStore(messages_max=10)
    async with running(node(pki, "a", MemoryStore()), node(pki, "b", store)) as (a, b):
        async with b.subscribe("t", ack="manual", name="jobs") as messages:
            for number in range(30):
                await publish(a, number)
                (message,) = await collect(messages, 1)
                await message.ack()
        assert b.stats()["store_evicted"] >= 20
        async with b.subscribe("t", ack="manual", name="jobs") as messages:
            await publish(a, 30)
            assert numbers_of(await collect(messages, 1)) == [30]
        assert b.stats()["store_unacked_evicted"] == 0


@pytest.mark.parametrize("is_durable", [False, True])
async def test_retention_can_be_infinite(pki, tmp_path, is_durable):
    make = partial(SqliteStore, tmp_path / "messages.db") if is_durable else MemoryStore
    store = make(retention_s=math.inf)
    async with nodes.cluster(pki, "a") as (a,), nodes.node(pki, "b", store=store) as b:
        await b.join([a.address])
        await a.broadcast(b"kept")
        async with b.subscribe(since=0) as messages:
            assert [each.payload for each in await collect(messages, 1)] == [b"kept"]
