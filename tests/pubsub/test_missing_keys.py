"""What waits for the key of a private topic, and what happens when the key arrives late."""

import asyncio
import contextlib
import time

import pytest

from plumtree_quic import MemoryStore, NodeId, NotCovered, PlumtreeConfig
from plumtree_quic.driver.auth.sealer import MAX_SINGLE_TOPIC_KEYS
from plumtree_quic.driver.drain import FULL_COVERAGE_TIMEOUT_S
from plumtree_quic.driver.private.key_client import KEY_GRACE_S
from plumtree_quic.errors import LocalProtocolError
from plumtree_quic.ids import MemberKey
from plumtree_quic.messages.keys import KeyReply, RelayedGrant
from plumtree_quic.pubsub import reassembly, subscription
from plumtree_quic.resume.bookmark import set_bookmark
from plumtree_quic.security.policy import Policy
from plumtree_quic.store.contract import Committed
from plumtree_quic.testing import cluster
from tests.rigs import inside
from tests.rigs.nodes import RecordingDelegate
from tests.rigs.private import filter_frames, payloads, policy_text, take_all, virtual
from tests.rigs.topology import allow_only, connected_by

pytestmark = pytest.mark.slow

TTL_S = 20.0
CONFIG = PlumtreeConfig.lan(message_cache_ttl=TTL_S, max_message_size=1 << 20)
POLICY = Policy.from_toml(policy_text("rs"), "policy", NodeId("spiffe://test/node/h"))
LARGE = bytes(range(256)) * 1_000
DURABLE = {"ack": "manual", "name": "log"}

small_and_large = pytest.mark.parametrize("payload", [b"4.20", LARGE], ids=["small", "large"])
live_and_durable = pytest.mark.parametrize("options", [{}, DURABLE], ids=["live", "durable"])


class SlowStore(MemoryStore):
    """Commits and reads asynchronously, as `SqliteStore` does, but in virtual time."""

    durable = True

    def attach(self, post, on_commit):
        super().attach(post, on_commit)
        self.commit = lambda ticket: later(on_commit, Committed(ticket))

    def put(self, *arguments, **options):
        ticket, offset = super().put(*arguments, **options)
        self.commit(ticket)
        return ticket, offset

    def acknowledge(self, *arguments):
        self.commit(ticket := super().acknowledge(*arguments))
        return ticket

    def read_from(self, at, bytes_max, done):
        super().read_from(at, bytes_max, lambda page: later(done, page))


def later(function, argument):
    asyncio.get_running_loop().call_later(0.002, function, argument)


@pytest.fixture(params=[MemoryStore, SlowStore])
def store(request):
    return request.param(retention_s=3_600)


async def start(net, name, **options):
    node = net.node(name, **options)
    await node.start()
    await net.converged()
    await node.ready()
    return node


@contextlib.asynccontextmanager
async def publisher_and_reader(**options):
    async with cluster(0, config=CONFIG, policy=POLICY) as net:
        reader = await start(net, "r", **{"store": MemoryStore()} | options)
        publisher = await start(net, "p", store=MemoryStore())
        await asyncio.sleep(5)
        yield net, publisher, reader


def withhold_key(reader, topic="pay.eu"):
    """Keep the keys of one topic from `reader`. Return a function that undoes this."""

    def accept(_, frame):
        if type(frame) is KeyReply:
            return topic.encode() not in frame.grant
        return type(frame) is not RelayedGrant

    return filter_frames(reader, accept)


def lost(node):
    return node.stats()["sealed_unreadable"]


@virtual
async def test_missing_key_does_not_hold_the_publishers_window():
    async with publisher_and_reader(store=None) as (_, publisher, reader):
        withhold_key(reader)
        await publisher.broadcast(b"", "pay.eu")
        started_at = time.monotonic()
        for _ in range(1_000):
            await publisher.broadcast(bytes(30_000), "pay.us")
        assert KEY_GRACE_S <= time.monotonic() - started_at < KEY_GRACE_S + 2
        assert reader.stats()["sealed_waiting"] == 1


@live_and_durable
@virtual
async def test_other_topics_of_the_same_bundle_do_not_wait(store, options):
    async with publisher_and_reader(store=store) as (_, publisher, reader):
        messages, allow = reader.subscribe(**options), withhold_key(reader)
        for topic in ("first", "pay.eu", "news", "pay.us", "pay.eu"):
            await publisher.broadcast(topic.encode(), topic)
        assert payloads(await take_all(messages)) == [b"first", b"news", b"pay.us"]
        assert reader.stats()["bundles_delivered"] <= 2
        allow()
        assert payloads(await take_all(messages, TTL_S)) == [b"pay.eu"] * 2
        assert (lost(reader), reader.stats()["messages_delivered"]) == (0, 5)
        if options:
            assert store.reader("log").acked == ()


@live_and_durable
@small_and_large
@virtual
async def test_fifo_waits_only_for_a_topic_that_it_wants_and_only_for_its_origin(options, payload):
    async with publisher_and_reader() as (net, publisher, reader):
        other = await start(net, "o")
        everything = reader.subscribe(order="fifo", **options)
        news = reader.subscribe("news", order="fifo", **options and DURABLE | {"name": "news"})
        allow = withhold_key(reader)
        await publisher.broadcast(payload, "pay.eu")
        await publisher.broadcast(b"1", "news")
        await asyncio.sleep(0.5)
        await publisher.broadcast(b"2", "news")
        await asyncio.sleep(0.5)
        await other.broadcast(b"other", "news")
        assert payloads(await take_all(news)) == [b"1", b"2", b"other"]
        assert payloads(await take_all(everything, 3)) == [b"other"]
        allow()
        assert payloads(await take_all(everything, TTL_S)) == [payload, b"1", b"2"]
        assert await take_all(news) == []


@live_and_durable
@pytest.mark.parametrize("gap_timeout", [None, 10])
@virtual
async def test_fifo_does_not_skip_a_late_bundle_that_waits_for_its_key(options, gap_timeout):
    def accept(_, frame):
        is_delayed = hasattr(frame, "bundle") and frame.bundle.first == 2
        if is_delayed:
            delayed.append(frame)
        return not is_delayed

    delayed = []
    async with publisher_and_reader() as (_, publisher, reader):
        messages = reader.subscribe(order="fifo", gap_timeout=gap_timeout, **options)
        withhold_key(reader)
        restore = filter_frames(reader, accept)
        for topic in ("first", "news", "pay.eu"):  # the last two share a bundle
            await publisher.broadcast(topic.encode(), topic)
        await asyncio.sleep(0.5)
        await publisher.broadcast(b"last", "news")
        await asyncio.sleep(2)
        restore()
        inside.send(publisher, reader.id, delayed[0])
        await asyncio.sleep(1)
        assert reader.stats()["sealed_waiting"] == 1
        received = payloads(await take_all(messages, gap_timeout or TTL_S))
        skipped = [(2, 3)] if gap_timeout else [b"news", (3, 3)]
        assert received == [b"first", *skipped, b"last"]


@small_and_large
@virtual
async def test_delegate_sees_each_message_once(payload):
    validated, delivered = [], []

    class Watch(RecordingDelegate):
        def validate(self, message):
            return not validated.append(message.topic)

        def on_deliver(self, message):
            delivered.append(message.topic)

    async with publisher_and_reader(delegate=Watch()) as (_, publisher, reader):
        allow = withhold_key(reader)
        await publisher.broadcast(b"", "first")
        await publisher.broadcast(b"", "pay.us")
        await publisher.broadcast(payload, "pay.eu")
        await asyncio.sleep(1)
        allow()
        await asyncio.sleep(TTL_S)
        assert validated == delivered == ["first", "pay.us", "pay.eu"]


@virtual
async def test_group_handles_other_topics_at_once_and_a_private_one_when_its_key_arrives():
    async with publisher_and_reader(store=None) as (_, publisher, reader):
        handled = []

        async def handle(message):
            handled.append(message.topic)

        reader.subscriber("news", handle, group="news")
        reader.subscriber("pay.eu", handle, group="pay")
        await asyncio.sleep(5)
        allow = withhold_key(reader)
        for topic in ("first", "pay.eu", "news"):
            await publisher.broadcast(b"", topic)
        await asyncio.sleep(1)
        assert handled == ["news"]
        allow()
        await asyncio.sleep(TTL_S)
        assert handled == ["news", "pay.eu"]


@small_and_large
@pytest.mark.parametrize("topic", ["news", "pay.eu"])
@virtual
async def test_new_replica_waits_only_for_a_key_that_the_group_needs(topic, payload):
    async with publisher_and_reader(store=None) as (net, publisher, reader):
        successor = await start(net, "s")
        handled = []

        async def handle(message):
            handled.append(message.payload)

        reader.subscriber(topic, handle, group="workers", durable=False, replicas="/node/*")
        await asyncio.sleep(5)
        allow = withhold_key(reader)
        await publisher.broadcast(payload, "pay.eu")
        await asyncio.sleep(2)
        successor.subscriber(topic, handle, group="workers", durable=False, replicas="/node/*")
        await asyncio.sleep(3)
        for _ in range(20):
            await publisher.broadcast(b"later", topic)
        await asyncio.sleep(2)
        assert handled == ([b"later"] * 20 if topic == "news" else [])
        allow()
        await asyncio.sleep(TTL_S)
        assert (handled.count(b"later"), handled.count(payload)) == (20, topic == "pay.eu")


@virtual
async def test_key_that_is_too_late_for_a_large_message_does_not_stall_a_resumed_group(store):
    async with publisher_and_reader(store=store) as (net, publisher, reader):
        handled = []

        async def handle(message):
            handled.append(message.payload)

        await publisher.broadcast(b"", "news")
        await asyncio.sleep(1)
        await reader.shutdown()
        # As after a shutdown under load. The group then reads the store.
        set_bookmark(store, 1, [], MemberKey(b""))
        reader = net.node("r", store=store)
        reader.subscriber("pay.eu", handle, group="workers", durable=False, replicas="/node/*")
        await reader.start()
        successor = await start(net, "s")
        await asyncio.sleep(5)
        allow = withhold_key(reader)
        await publisher.broadcast(LARGE, "pay.eu")
        await asyncio.sleep(TTL_S + 1)
        allow()
        await asyncio.sleep(80)
        assert reader.stats()["topic_keys_fetched"] == 1
        successor.subscriber("pay.eu", handle, group="workers", durable=False, replicas="/node/*")
        await asyncio.sleep(10)
        for _ in range(20):
            await publisher.broadcast(b"later", "pay.eu")
        await asyncio.sleep(10)
        assert handled == [b"later"] * 20


@virtual
async def test_covered_and_drain_still_wait_for_every_reader():
    async with publisher_and_reader() as (net, publisher, reader):
        await start(net, "s")
        await asyncio.sleep(5)
        withhold_key(reader)
        receipt = await publisher.broadcast(b"", "pay.eu")
        with pytest.raises(NotCovered) as failure:
            await receipt.covered(timeout=5)
        assert failure.value.missing == (reader.id,)
        await (await publisher.broadcast(b"", "news")).covered(timeout=1)
        started_at = time.monotonic()
        assert await publisher.drain()
        assert time.monotonic() - started_at >= FULL_COVERAGE_TIMEOUT_S


@virtual
async def test_waiting_large_messages_are_bounded(monkeypatch):
    monkeypatch.setattr(reassembly, "MIN_CAPACITY_BYTES", 0)
    async with publisher_and_reader() as (_, publisher, reader):
        messages, allow = reader.subscribe(), withhold_key(reader)
        for _ in range(6):
            await publisher.broadcast(LARGE, "pay.eu")
        await asyncio.sleep(1)
        allow()
        assert (len(await take_all(messages, TTL_S)), lost(reader)) == (4, 2)


@small_and_large
@virtual
async def test_reader_that_stops_reports_what_still_waits(payload):
    watch, losses = RecordingDelegate(), []
    watch.on_loss = losses.append
    async with publisher_and_reader(store=None, delegate=watch) as (_, publisher, reader):
        reader.subscribe("pay.eu").close()
        withhold_key(reader)
        await publisher.broadcast(payload, "pay.eu")
        await asyncio.sleep(2)
        started_at = time.monotonic()
        await reader.shutdown()
        assert time.monotonic() - started_at < 1
        assert [(loss.reason, loss.count) for loss in losses] == [("sealed_unreadable", 1)]


@pytest.mark.parametrize("is_cut_off", [False, True])
@virtual
async def test_keyless_message_during_the_shutdown_is_left_to_the_next_process_or_reported(
    is_cut_off,
):
    watch, losses, received = RecordingDelegate(), [], []
    watch.on_loss = losses.append

    async def handle(message):
        received.append(message.payload)

    async with publisher_and_reader(store=None, delegate=watch) as (net, publisher, reader):
        reader.subscribe("pay.eu").close()

        @reader.subscriber("news")
        async def slow(message):
            await asyncio.sleep(1)
            await publisher.broadcast(b"4.20", "pay.eu")
            await asyncio.sleep(1)
            if is_cut_off:
                net.partition(reader)

        withhold_key(reader)
        await publisher.broadcast(b"", "news")
        await asyncio.sleep(0.1)
        await reader.shutdown()
        if is_cut_off:
            assert [(loss.reason, loss.count) for loss in losses] == [("sealed_unreadable", 1)]
        else:
            reader = net.node("r")
            reader.subscriber("pay.eu", handle)
            await reader.start()
            await asyncio.sleep(5)
            assert (received, losses) == ([b"4.20"], [])


@virtual
async def test_restart_loses_no_public_message_that_shares_a_bundle_with_a_keyless_one():
    store, handled = SlowStore(), []

    async def handle(message):
        handled.append(message.payload)

    async def publish():
        for payload in sent:
            await publisher.broadcast(payload, "news")
            await publisher.broadcast(b"", "pay.eu")
            await asyncio.sleep(0.002)

    async with publisher_and_reader(store=store) as (net, publisher, reader):
        reader.subscriber("**", handle, order="fifo", since=0)
        withhold_key(reader)
        await publisher.broadcast(b"", "pay.eu")
        await asyncio.sleep(3)
        sent = [b"%d" % number for number in range(200)]
        publishing = asyncio.create_task(publish())
        await asyncio.sleep(0.1)
        await reader.shutdown()
        assert not publishing.done()
        await publishing
        reader = net.node("r", store=store)
        reader.subscriber("**", handle, order="fifo")
        await reader.start()
        await asyncio.sleep(TTL_S)
        assert list(filter(None, handled)) == sent


@virtual
async def test_stopping_reader_still_waits_for_a_new_key_while_it_rereads_its_store():
    class SlowerStore(SlowStore):
        def read_from(self, at, bytes_max, done):
            call_later = asyncio.get_running_loop().call_later
            super().read_from(at, bytes_max, lambda page: call_later(0.2, done, page))

    async def handle(message):
        handled.append(message.topic)

    handled = []
    async with publisher_and_reader(store=SlowerStore()) as (_, publisher, reader):
        reader.subscriber("pay.eu", handle, since=0)
        reader.subscriber("pay.us", handle)
        await asyncio.sleep(1)
        withhold_key(reader)
        await publisher.broadcast(b"", "pay.eu")
        await asyncio.sleep(3)
        stopping = asyncio.create_task(reader.shutdown())
        await asyncio.sleep(0.1)
        allow = withhold_key(reader, "pay.us")
        await publisher.broadcast(b"", "pay.us")
        await asyncio.sleep(0.2)
        allow()
        await stopping
        assert handled == ["pay.us"]


@virtual
async def test_key_of_a_keepers_backlog_is_failing_between_its_offers():
    async def handle(message):
        handled.append(message.topic)

    handled, options = [], {"group": "pay", "durable": True, "replicas": "/node/*"}
    async with publisher_and_reader(store=None) as (net, publisher, reader):
        reader.subscriber("**", handle, **options)
        await asyncio.sleep(10)
        await reader.leave()
        await reader.shutdown()
        for topic in ("pay.eu", "news"):
            await publisher.broadcast(b"", topic)
            await asyncio.sleep(1)
        successor = await start(net, "s")
        allow = withhold_key(successor)
        successor.subscriber("**", handle, **options)
        await asyncio.sleep(TTL_S + 5)
        assert handled == ["news"]
        for _ in range(20):
            assert "failing to get the key of 'pay.eu'" in " ".join(successor.health().reasons)
            await asyncio.sleep(5)
        allow()
        await asyncio.sleep(120)
        assert (handled, successor.health().reasons) == (["news", "pay.eu"], ())


@small_and_large
@virtual
async def test_stored_message_without_a_key_is_counted_once_for_open_subscriptions(store, payload):
    async with publisher_and_reader(store=store) as (net, publisher, reader):
        withhold_key(reader)
        await publisher.broadcast(payload, "pay.eu")
        await asyncio.sleep(1)
        await reader.shutdown()
        reader = await start(net, "r", store=store)
        withhold_key(reader)
        async with reader.subscribe(since=0), reader.subscribe(since=0):
            await asyncio.sleep(TTL_S + 1)
        assert lost(reader) == 1
        async with reader.subscribe(since=0):
            await asyncio.sleep(TTL_S + 1)
        assert lost(reader) == 2


@small_and_large
@virtual
async def test_late_key_reaches_only_unordered_subscriptions_that_read_the_store(store, payload):
    async with publisher_and_reader(store=store) as (_, publisher, reader):
        durable, replay = reader.subscribe(**DURABLE), reader.subscribe(since=0)
        live = reader.subscribe()
        fifo = reader.subscribe(order="fifo", ack="manual", name="fifo", gap_timeout=60)
        allow = withhold_key(reader)
        await publisher.broadcast(payload, "pay.eu")
        await publisher.broadcast(b"open", "news")
        gap, public = await take_all(fifo, TTL_S + 1)
        await public.ack()
        assert (gap.first, lost(reader)) == (1, 1)
        assert list(inside.driver(reader).key_client.failing(time.monotonic())) == [
            (publisher.id, "pay.eu")
        ]
        allow()
        await asyncio.sleep(300)
        for messages in (durable, replay):
            assert payloads(await take_all(messages)) == [b"open", payload]
        assert payloads(await take_all(live)) == [b"open"]
        assert await take_all(fifo) == []
        assert lost(reader) == 1
        assert not inside.driver(reader).key_client.failing(time.monotonic())
        fifo.close()
        fifo = reader.subscribe(order="fifo", ack="manual", name="fifo")
        assert payloads(await take_all(fifo)) == [payload]


@small_and_large
@pytest.mark.parametrize("restarts", [False, True], ids=["stays", "restarts"])
@virtual
async def test_job_that_exits_at_once_delivers_on_its_next_run(store, payload, restarts):
    async with cluster(0, config=CONFIG, policy=POLICY) as net:
        await start(net, "h", store=MemoryStore())
        reader, job_store = await start(net, "r", store=store), MemoryStore()
        reader.subscribe(**DURABLE).close()
        await reader.shutdown()
        async with net.node("job", store=job_store) as job:
            await job.ready()
            await job.broadcast(payload, "pay.eu")
        for _ in range(1 + restarts):
            await reader.shutdown()
            reader = await start(net, "r", store=store)
            messages = reader.subscribe(**DURABLE)
            assert await take_all(messages, TTL_S + 10) == []
        async with net.node("job", store=job_store) as job:
            await job.ready()
        (message,) = await take_all(messages)
        assert message.payload == payload
        await message.ack()
        messages.close()
        assert await take_all(reader.subscribe(**DURABLE)) == []


@virtual
async def test_job_behind_a_hub_supplies_all_its_keys_in_one_run():
    topics = [f"pay.{number}" for number in range(MAX_SINGLE_TOPIC_KEYS)]
    store, job_store = MemoryStore(), MemoryStore()
    async with cluster(0, config=CONFIG, policy=POLICY) as net, net.node("h", store=MemoryStore()):
        allow_only(net, ("hr", "hj"))
        async with net.node("r", store=store) as reader:
            await reader.ready()
            reader.subscribe(**DURABLE).close()
        async with net.node("j", store=job_store) as job:
            await job.ready()
            for topic in topics:
                await job.broadcast(b"", topic)
        async with net.node("r", store=store) as reader:
            messages = reader.subscribe(**DURABLE)
            assert await take_all(messages, TTL_S + 10) == []
            async with net.node("j", store=job_store) as job:
                await job.ready()
            assert {each.topic for each in await take_all(messages)} == set(topics)


@virtual
async def test_reader_that_returns_behind_a_relay_supplies_the_key():
    async with (
        cluster(0, config=CONFIG, policy=POLICY) as net,
        connected_by(net, ("hp", "hr", "hs"), r={"store": MemoryStore()}) as nodes,
    ):
        await asyncio.sleep(5)
        reader = nodes["r"]
        messages, allow = reader.subscribe(**DURABLE), withhold_key(reader)
        await nodes["p"].broadcast(b"4.20", "pay.eu")
        await asyncio.sleep(3)
        await nodes["p"].shutdown()
        with net.partition(nodes["s"]):
            await asyncio.sleep(1)
            allow()
            assert await take_all(messages, TTL_S + 10) == []
        assert payloads(await take_all(messages, 25)) == [b"4.20"]
        assert nodes["h"].stats()["topic_keys_relayed"]


@virtual
async def test_durable_fifo_pauses_instead_of_overflowing_its_hold_back_queue(store, monkeypatch):
    monkeypatch.setattr(subscription, "MAX_SUBSCRIPTION_MESSAGES", 10)
    async with publisher_and_reader(store=store) as (_, publisher, reader):
        messages, allow = reader.subscribe(order="fifo", buffer=10, **DURABLE), withhold_key(reader)
        sent = [b"%d" % number for number in range(30)]
        for payload in sent:
            await publisher.broadcast(payload, "pay.eu" if payload == b"0" else "news")
            await asyncio.sleep(0.1)
        allow()
        assert payloads([await anext(messages) for _ in sent]) == sent


@virtual
async def test_eviction_of_a_waiting_message_fails_the_subscription():
    async with publisher_and_reader(store=MemoryStore(messages_max=5)) as (_, publisher, reader):
        messages, allow = reader.subscribe("pay.eu", since=0), withhold_key(reader)
        for topic in ("pay.eu", *["news"] * 10):
            await publisher.broadcast(b"", topic)
            await asyncio.sleep(0.1)
        allow()
        with pytest.raises(LocalProtocolError, match="evicted up to 1 "):
            await anext(messages)
