"""`Delegate.validate` decides which messages a node delivers, never which it relays."""

import asyncio
import contextlib

import pytest

from plumtree_quic import MemoryStore, SqliteStore, wire
from plumtree_quic.driver.partial_bundles import RESERVED_PREFIX, SWEEP_INTERVAL_S
from plumtree_quic.intervals import Intervals
from plumtree_quic.testing import cluster
from tests.pubsub.test_missing_keys import CONFIG, POLICY, SlowStore, start, withhold_key
from tests.rigs import inside, workers
from tests.rigs.clients import read
from tests.rigs.durable import Shop
from tests.rigs.private import payloads, quiet_config, take_all, virtual
from tests.rigs.topology import connected_by
from tests.rigs.workers import Losses

BUNDLE = [b"bad", b"1", b"2", b"bad", b"bad", b"3", b"bad"]
VALID = [b"1", b"2", b"3"]
DURABLE = {"ack": "manual", "name": "log"}


class Validator(Losses):
    def __init__(self):
        super().__init__([b"bad"])
        self.validated, self.delivered = [], []

    def validate(self, message):
        self.validated.append(message.payload)
        if message.payload == b"crash":
            raise ValueError
        return super().validate(message)

    def on_deliver(self, message):
        self.delivered.append(message.payload)


def batching(node):
    """Let a node's first bundle have more than one message."""
    inside.publisher(node).skip_tree_forming()
    return node


@contextlib.asynccontextmanager
async def publisher_and_reader(config=CONFIG, **options):
    async with cluster(0, config=config, policy=POLICY) as net:
        publisher = batching(await start(net, "p"))
        reader = await start(net, "r", **{"delegate": Validator()} | options)
        await asyncio.sleep(5)
        yield net, publisher, reader


def verdicts(node):
    return inside.delivery(node).rejected


@pytest.mark.slow
@pytest.mark.parametrize(
    ("make_store", "options"),
    [
        (lambda: None, {}),
        (lambda: None, {"order": "fifo"}),
        (MemoryStore, {}),
        (MemoryStore, DURABLE),
        (SlowStore, DURABLE | {"order": "fifo"}),
        (SlowStore, {"buffer": 1, "when_full": "wait"}),
    ],
)
@virtual
async def test_other_messages_are_delivered_in_order_and_counted(make_store, options):
    delegate = Validator()
    store = make_store()
    async with publisher_and_reader(delegate=delegate, store=store) as (_, publisher, reader):
        orders = reader.subscribe("orders", **options)
        receipt = await publisher.broadcast_many([*BUNDLE, b"crash"], "orders")
        assert (await receipt.covered()).count == 1
        await publisher.broadcast(b"4", "orders")
        assert payloads([await anext(orders) for _ in range(4)]) == [*VALID, b"4"]
        assert await take_all(orders, 30) == []
        assert delegate.validated == [*BUNDLE, b"crash", b"4"]
        assert delegate.delivered == [*VALID, b"4"]
        assert reader.stats()["messages_delivered"] == 4
        assert delegate.counts == {"tree_refused": 1}
        assert len(verdicts(reader)) == (store is not None)


@pytest.mark.slow
@virtual
async def test_verdict_holds_in_replays_and_across_restarts():
    store = MemoryStore(retention_s=3_600)
    async with publisher_and_reader(store=store) as (net, publisher, reader):
        reader.subscribe("orders", **DURABLE).close()
        await publisher.broadcast(b"0", "orders")
        await asyncio.sleep(1)
        await publisher.broadcast_many(BUNDLE, "orders")
        await asyncio.sleep(3 * SWEEP_INTERVAL_S)
        assert payloads(await take_all(reader.subscribe("orders", since=0))) == [b"0", *VALID]
        for _ in range(2):
            await reader.leave()
            await reader.shutdown()
            delegate = Losses()  # it would now accept everything
            reader = await start(net, "r", store=store, delegate=delegate)
            for options in (DURABLE, {"since": 0, "order": "fifo"}):
                async with reader.subscribe("orders", **options) as orders:
                    assert payloads(await take_all(orders)) == [b"0", *VALID]
            streams = inside.core(reader).broadcasts.streams
            assert not any(origin.startswith(RESERVED_PREFIX) for origin in streams.origins)
            await asyncio.sleep(3 * SWEEP_INTERVAL_S)
            assert not delegate.counts


@pytest.mark.slow
async def test_verdict_is_saved_in_a_sqlite_store(tmp_path):
    async with cluster(1) as net:
        for delegate in (Validator(), None):
            async with net.node("r", store=SqliteStore(tmp_path / "r.db"), delegate=delegate) as r:
                await net.converged()
                orders = r.subscribe("orders", **DURABLE)
                if delegate is not None:
                    await batching(net[0]).broadcast_many(BUNDLE, "orders")
                assert payloads([await read(orders) for _ in VALID]) == VALID
                assert verdicts(r)


@pytest.mark.slow
@virtual
async def test_history_is_validated_by_message():
    async with cluster(0, config=CONFIG) as net:
        publisher = batching(await start(net, "p", store=MemoryStore()))
        await start(net, "s", store=MemoryStore())
        await publisher.broadcast_many(BUNDLE, "orders")
        await asyncio.sleep(30)
        reader = await start(net, "r", store=MemoryStore(), delegate=Validator())
        live = reader.subscribe("orders")
        assert payloads(await take_all(reader.subscribe("orders", since=0), 10)) == VALID
        assert not live.pending


@pytest.mark.parametrize("batch", [BUNDLE, [b"bad"]], ids=["in part", "whole"])
@virtual
async def test_rejected_bundle_is_relayed(batch):
    last = Losses()
    options = {"r": {"delegate": Validator()}, "z": {"delegate": last}}
    async with cluster(0, config=CONFIG) as net, connected_by(net, ["pr", "rz"], **options) as n:
        await asyncio.sleep(10)
        strict, lenient = (n[name].subscribe("orders", order="fifo") for name in "rz")
        await batching(n["p"]).broadcast_many(batch, "orders")
        await asyncio.sleep(1)
        await n["p"].broadcast(b"after", "orders")
        assert payloads(await take_all(lenient)) == [*batch, b"after"]
        valid = [each for each in batch if each != b"bad"]
        assert payloads(await take_all(strict)) == [*valid, b"after"]
        assert n["r"].stats()["tree_refused"] == 1
        assert not verdicts(n["r"])
        assert not last.counts


@pytest.mark.slow
@pytest.mark.parametrize("batch", [BUNDLE, [b"bad"]], ids=["in part", "whole"])
@virtual
async def test_rejected_bundle_is_served_from_the_store_after_a_restart(batch):
    store = MemoryStore()
    async with publisher_and_reader(store=store) as (net, publisher, reader):
        reader.subscribe("orders", **DURABLE).close()
        await publisher.broadcast_many(batch, "orders")
        await asyncio.sleep(1)
        await start(net, "seed")  # has none of the messages
        for node in (publisher, reader):
            await node.leave()
            await node.shutdown()
        reader = await start(net, "r", store=store)
        late = await start(net, "z", store=MemoryStore())
        assert payloads(await take_all(late.subscribe("orders", since=0), 10)) == batch
        valid = [each for each in batch if each != b"bad"]
        async with reader.subscribe("orders", **DURABLE) as orders:
            assert payloads(await take_all(orders)) == valid


@virtual
async def test_verdict_is_deleted_after_its_bundle():
    store = MemoryStore(retention_s=100)
    async with publisher_and_reader(quiet_config(), store=store) as (_, publisher, reader):
        await publisher.broadcast_many(BUNDLE, "orders")
        await asyncio.sleep(99)
        assert verdicts(reader)
        await asyncio.sleep(3 * SWEEP_INTERVAL_S)
        assert not verdicts(reader)
    streams = store.open(wire.parse_bundle, 0).streams
    assert not any(each.key[0].startswith(RESERVED_PREFIX) for each in streams)


@pytest.mark.slow
@virtual
async def test_verdict_without_its_bundle_is_discarded_at_startup():
    store = MemoryStore()
    async with publisher_and_reader(store=store) as (net, publisher, reader):
        store.put = lambda *_, **__: (0, 0)  # as if the node crashed before this write
        await publisher.broadcast_many(BUNDLE, "orders")
        await asyncio.sleep(1)
        net.crash(reader)
        await reader.wait_closed()
        del store.put
        reader = await start(net, "r", store=store)
        assert payloads(await take_all(reader.subscribe("orders", since=0), 10)) == BUNDLE


@pytest.mark.slow
@virtual
async def test_custom_store_may_keep_the_empty_floor_of_a_deleted_verdict():
    class KeepsEmptyFloors(MemoryStore):
        def set_floor(self, key, floor):
            self._floors[key] = Intervals.of(floor)
            return self._next_ticket()

    store = KeepsEmptyFloors()
    async with publisher_and_reader(store=store) as (net, publisher, reader):
        store.put = lambda *_, **__: (0, 0)  # as if the node crashed before this write
        await publisher.broadcast_many(BUNDLE, "orders")
        await asyncio.sleep(1)
        del store.put
        for _ in range(2):
            net.crash(reader)
            await reader.wait_closed()
            reader = await start(net, "r", store=store)
            assert payloads(await take_all(reader.subscribe("orders", since=0), 10)) == BUNDLE


@pytest.mark.slow
@pytest.mark.parametrize("options", [{}, {"order": "fifo"}, DURABLE], ids=str)
@virtual
async def test_public_and_private_messages_share_a_bundle_that_waits_for_a_key(options):
    delegate = Validator()
    store = MemoryStore() if options == DURABLE else None
    async with publisher_and_reader(delegate=delegate, store=store) as (_, publisher, reader):
        messages = reader.subscribe(**options)
        allow = withhold_key(reader)
        for topic in ("orders", "pay.eu"):
            await publisher.broadcast_many([b"bad", topic.encode()], topic)
        await asyncio.sleep(1)
        assert reader.stats()["bundles_delivered"] == 1
        allow()
        assert payloads(await take_all(messages, 30)) == [b"orders", b"pay.eu"]
        assert delegate.counts.keys() == {"tree_refused", "sealed_refused"}


@virtual
async def test_large_message_between_rejected_ones():
    async with publisher_and_reader() as (_, publisher, reader):
        orders = reader.subscribe("orders", order="fifo")
        large = bytes(range(256)) * 1_000
        await publisher.broadcast_many([b"1", b"bad", large, b"bad", b"2"], "orders")
        assert payloads(await take_all(orders, 5)) == [b"1", large, b"2"]


@pytest.mark.slow
@virtual
async def test_map_applies_the_valid_changes_of_a_bundle():
    async with publisher_and_reader() as (_, publisher, reader):
        prices, copy = publisher.shared_map("prices"), reader.shared_map("prices")
        await asyncio.gather(prices.ready(), copy.ready())
        await prices.put_many({"tea": b"bad", "coffee": b"4"})
        for seconds in (0.1, 120):  # before and after a repair
            await asyncio.sleep(seconds)
            assert dict(copy) == {"coffee": b"4"}


# --- queue groups ---------------------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.parametrize("topic", ["orders", "legacy"])
@pytest.mark.parametrize(
    "options",
    [
        {"durable": False},
        {"durable": False, "key": workers.one_key, "order": "fifo"},
        {"durable": True},
    ],
    ids=["plain", "ordered", "durable"],
)
@virtual
async def test_group_handles_the_valid_messages_once(options, topic):
    async with cluster(0) as net:
        publisher = await start(net, "p", store=MemoryStore())
        handled = []
        replicas = [
            await workers.start(net, f"w#{n}", rejected=[b"bad"], handled=handled, **options)
            for n in range(2)
        ]
        await asyncio.sleep(5)
        for number in range(10):
            await publisher.broadcast(b"bad", topic)
            await workers.publish(publisher, 2, first=2 * number)
            await asyncio.sleep(0.5)
        await asyncio.sleep(90)
        in_order = handled if "key" in options else sorted(handled)
        assert in_order == [b"%03d" % n for n in range(20)]
        for replica in replicas:
            assert replica.node.stats()["bundles_delivered"] < 13
            assert replica.losses == {"tree_refused": 10}
            assert not list(replica.group.problems(inside.now(replica.node)))


@pytest.mark.slow
@virtual
async def test_keeper_offers_a_bundle_that_it_rejects_in_part():
    async with cluster(0) as net:
        shop = Shop(net, keepers="/node/keeper")
        store = MemoryStore(retention_s=300)
        await shop.node("keeper", store=store, rejected=[b"1"]).start()
        batching(await shop.open(store=None))
        await shop.add(1)
        await asyncio.sleep(10)
        await shop.stop()
        await shop.web.broadcast_many([b"0", b"1"], "orders")
        await asyncio.sleep(1)
        await shop.web.broadcast(b"2", "orders")
        await asyncio.sleep(1)
        net.crash(shop.web)
        await asyncio.sleep(120)
        await shop.add(1)
        await asyncio.sleep(400)
        assert (sorted(shop.calls), shop.losses) == ([0, 1, 2], {"tree_refused": 1})


@pytest.mark.slow
@pytest.mark.slow
@pytest.mark.parametrize("topic", ["orders", "legacy"])
@virtual
async def test_replica_accepts_the_valid_messages_of_a_forwarded_bundle(topic):
    async with cluster(0) as net:
        publisher = batching(await start(net, "p"))
        old = await workers.start(net, "w#1", is_open=False, durable=False)
        await publisher.broadcast(b"bad", topic)
        valid = await workers.publish(publisher, 5)
        await asyncio.sleep(30)
        new = await workers.start(net, "w#2", rejected=[b"bad"], durable=False)
        await asyncio.sleep(5)
        net.crash(old.node)
        await asyncio.sleep(400)
        assert sorted(new.handled) == valid
        assert new.losses == ({"group_dropped_declined": 1} if topic == "orders" else {})
