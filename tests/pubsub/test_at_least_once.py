"""With ack="manual", messages are redelivered long after the store's retention, or reported."""

import asyncio
import contextlib

import pytest

from plumtree_quic import (
    AsyncClient,
    ConfigError,
    Delegate,
    HealthStatus,
    MemoryStore,
    NodeId,
    PlumtreeConfig,
    PlumtreeError,
    StorageConfig,
)
from plumtree_quic.security.policy import Policy
from plumtree_quic.testing import cluster
from tests.rigs import inside, nodes
from tests.rigs.marks import matrix
from tests.rigs.private import payloads, policy_text, quiet_config, take_all, virtual

CONFIG = quiet_config(max_message_size=1 << 20)
POLICY = Policy.from_toml(policy_text("r"), "policy", NodeId("spiffe://test/node/h"))
DURABLE = {"ack": "manual", "name": "billing"}
LARGE = bytes(range(256)) * 400
# Long enough for the node to forget a departed publisher, its keys and its certificate.
OUTAGE_S = 2_400


class Watcher(Delegate):
    def __init__(self):
        self.alarms = []

    def validate(self, message):
        return message.payload != b"invalid"

    def on_loss(self, loss):
        self.alarms.append((loss.reason, loss.count))


@contextlib.asynccontextmanager
async def publisher_and_reader(store):
    """Yield the publisher, and a function that starts or restarts the reader."""
    async with cluster(0, config=CONFIG, policy=POLICY) as net:
        publisher = net.node("p")
        await publisher.start()
        readers = []
        watcher = Watcher()

        async def restart():
            if readers:
                await readers.pop().__aexit__(None, None, None)
            readers.append(net.node("r", store=store, delegate=watcher))
            await readers[0].start()
            await asyncio.sleep(5)
            return readers[0]

        yield publisher, restart, watcher.alarms


@pytest.mark.slow
@matrix(
    order=["unordered", "fifo"],
    is_open=[True, False],
    topic=["orders", "pay.eu"],
    ci=[
        ("unordered", True, "orders"),
        ("fifo", True, "pay.eu"),
        ("unordered", False, "pay.eu"),
        ("fifo", False, "orders"),
    ],
)
@virtual
async def test_messages_outlive_retention_and_their_publisher(topic, is_open, order):
    async with publisher_and_reader(MemoryStore()) as (publisher, restart, alarms):
        reader = await restart()
        orders = reader.subscribe(topic, order=order, **DURABLE)
        if not is_open:
            orders.close()
        sent = [b"first", LARGE, b"last"]
        for payload in sent:
            await publisher.broadcast(payload, topic)
            await asyncio.sleep(1)
            await publisher.broadcast(b"other", "news")
            await asyncio.sleep(1)
        await publisher.__aexit__(None, None, None)
        await asyncio.sleep(OUTAGE_S)
        assert reader.health().status is HealthStatus.HEALTHY
        reader = await restart()
        assert await take_all(reader.subscribe(since=0)) == []
        received = await take_all(reader.subscribe(topic, order=order, **DURABLE))
        assert payloads(received) == sent
        for message in received:
            await message.ack()
        await asyncio.sleep(120)
        assert reader.stats()["store_overdue_bytes"] == len(inside.driver(reader).keyring) == 0
        assert alarms == []


@pytest.mark.slow
@virtual
async def test_rejected_message_stays_rejected():
    async with publisher_and_reader(MemoryStore()) as (publisher, restart, _):
        (await restart()).subscribe("orders", **DURABLE).close()
        await publisher.broadcast_many([b"valid", b"invalid"], "orders")
        for _ in range(2):
            await asyncio.sleep(600)
            reader = await restart()
        assert payloads(await take_all(reader.subscribe("orders", **DURABLE))) == [b"valid"]


@pytest.mark.slow
@virtual
async def test_full_budget_degrades_health_and_then_raises_an_alarm():
    store = MemoryStore(retention_s=10, bytes_max=35_000)
    async with publisher_and_reader(store) as (publisher, restart, alarms):
        reader = await restart()
        async with reader.subscribe("orders", **DURABLE):
            for number in range(5):
                await publisher.broadcast(bytes([number]) * 10_000, "orders")
                await asyncio.sleep(1)
                await publisher.broadcast(b"other", "news")
                await asyncio.sleep(70)
                is_at_risk = any("'billing'" in each for each in reader.health().reasons)
                assert is_at_risk == (number > 0)
        assert alarms == [("store_unacked_evicted", 1)] * 2
        with pytest.raises(PlumtreeError, match="the store evicted"):
            await anext(reader.subscribe("orders", **DURABLE))
        received = await take_all(reader.subscribe("orders", **DURABLE))
        assert [each.payload[0] for each in received] == [2, 3, 4]


@virtual
async def test_unacknowledged_messages_among_others_leave_few_ranges():
    store = MemoryStore()
    async with publisher_and_reader(store) as (publisher, restart, _):
        orders = (await restart()).subscribe("orders", **DURABLE)
        topics = ["orders", "news"] * 100
        await asyncio.gather(*(publisher.broadcast(b"", topic) for topic in topics))
        received = await take_all(orders)
        assert len(store.reader("billing").acked) < 10
        for message in received:
            await message.ack()
        assert store.reader("billing").acked == ((1, 200),)


async def test_name_is_required(pki, tmp_path):
    node = nodes.node(pki, store=MemoryStore())
    error = 'requires a name.*pass name="default"'
    with pytest.raises(ConfigError, match=error):
        node.subscriber("orders", print, ack="manual")
    async with node:
        with pytest.raises(ConfigError, match=error):
            node.subscribe("orders", ack="manual")
    with pytest.raises(ConfigError, match=error):
        AsyncClient(tmp_path).subscriber("orders", print, ack="manual")


async def test_store_in_memory_is_refused_unless_it_was_asked_for(pki):
    node = nodes.node(pki, "a", PlumtreeConfig.lan(storage=StorageConfig(enabled=True)))
    with pytest.raises(ConfigError, match="requires a store on disk"):
        node.subscriber("orders", print, **DURABLE)
    async with node:
        with pytest.raises(ConfigError, match=r"storage\.in_memory"):
            node.subscribe("orders", **DURABLE)


@pytest.mark.parametrize(("topic", "alarm_count"), [("orders", 1), ("news", 0), ("flags", 0)])
@virtual
async def test_bookmark_raises_an_alarm_only_for_the_topics_of_subscribers(topic, alarm_count):
    async def handle(message):
        await asyncio.sleep(3)

    store = MemoryStore(retention_s=10)
    watcher = Watcher()
    async with cluster(1, config=CONFIG) as net:
        flags = net[0].shared_map("flags")

        def make_reader():
            reader = net.node("r", store=store, delegate=watcher)
            reader.subscriber("orders", handle)
            reader.shared_map("flags")
            return reader

        async def publish_during_shutdown():
            await asyncio.sleep(1)
            await (flags.put("a", b"1") if topic == "flags" else net[0].broadcast(b"", topic))

        async with make_reader():
            await net.converged()
            await net[0].broadcast(b"slow", "orders")
            await asyncio.sleep(0.1)
            publishing = asyncio.create_task(publish_during_shutdown())
        await publishing
        await asyncio.sleep(20)
        async with make_reader():
            await asyncio.sleep(5)
    assert watcher.alarms == [("store_unacked_evicted", 1)] * alarm_count
