"""A graceful stop leaves each subscriber's backlog to the node's next process."""

import asyncio
import contextlib
from collections import Counter

import pytest

from plumtree_quic import Delegate, MemoryStore, PlumtreeConfig, SqliteStore
from plumtree_quic.testing import cluster
from tests.rigs.instances import Disk
from tests.rigs.marks import matrix
from tests.rigs.private import virtual
from tests.rigs.waiting import until

CONFIG = PlumtreeConfig(shutdown_timeout=2, max_message_size=1 << 20)
ORDERS = [b"%d" % number for number in range(40)]


class Shop(Delegate):
    """The successive processes of one service."""

    def __init__(self, net, storage="none", name="shop"):
        self.net = net
        self.storage = storage
        self.name = name
        self.disk = Disk()
        self.alarms = Counter()
        self.indexed = []
        self.mailed = []

    def on_loss(self, loss):
        if loss.is_final:
            self.alarms[loss.reason] += loss.count

    async def index(self, message):
        await asyncio.sleep(0.25)
        self.indexed.append(message.payload)

    async def mail(self, message):
        self.mailed.append(message.payload)

    def create(self):
        store = {"none": None, "memory": MemoryStore(), "disk": self.disk}[self.storage]
        self.node = self.net.node(self.name, store=store, delegate=self)
        return self.node

    async def start(self, *functions, **options):
        node = self.create()
        for function in functions:
            node.subscriber("orders", function, **options)
        await node.start()

    async def stop(self):
        await self.node.leave()
        await self.node.shutdown()

    async def leave_backlog(self, *functions, payloads=ORDERS, **options):
        await self.start(*functions, **options)
        await asyncio.sleep(5)
        await self.net[0].broadcast_many(payloads[:20], "orders")
        for payload in payloads[20:]:
            await self.net[0].broadcast(payload, "orders")
            await self.net[0].broadcast(b"noise", "other")
        await asyncio.sleep(2)
        await self.stop()


STORAGES = ["none", "memory", "disk"]
storages = pytest.mark.parametrize("storage", STORAGES)


@pytest.mark.slow
@matrix(
    options=[{}, {"order": "fifo"}],
    storage=STORAGES,
    ci=[({}, "none"), ({"order": "fifo"}, "memory"), ({}, "disk"), ({"order": "fifo"}, "none")],
)
@virtual
async def test_only_the_subscriber_with_the_backlog_gets_it(storage, options):
    async with cluster(2, config=CONFIG) as net:
        shop = Shop(net, storage)
        await shop.leave_backlog(shop.index, shop.mail, **options)
        assert 0 < len(shop.indexed) < 20
        await net[0].broadcast(b"missed", "orders")
        await shop.start(shop.mail, shop.index, **options)
        await asyncio.sleep(150)
        assert shop.indexed == shop.mailed == [*ORDERS, b"missed"]
        assert not shop.alarms


@pytest.mark.slow
@storages
@virtual
async def test_backlog_survives_one_deploy_after_another(storage):
    async with cluster(2, config=CONFIG) as net:
        shop = Shop(net, storage)
        await shop.leave_backlog(shop.index, shop.mail)
        for uptime_s in (0.3, 0.8, 2, 60):
            await shop.start(shop.index, shop.mail)
            await asyncio.sleep(uptime_s)
            await shop.stop()
        assert shop.indexed == shop.mailed == ORDERS
        assert not shop.alarms


@pytest.mark.parametrize("uptime_s", [0, 0.1, 0.2, 0.3, 0.5, 1.2, 1.5])
@virtual
async def test_second_stop_while_the_backlog_is_on_its_way_loses_nothing(uptime_s):
    async with cluster(2, config=CONFIG) as net:
        net.delay(0.05)
        shop = Shop(net)
        await shop.leave_backlog(shop.index, shop.mail)
        await net[0].broadcast(b"missed", "orders")
        await shop.start(shop.index, shop.mail)
        await asyncio.sleep(uptime_s)
        await shop.stop()
        await net[0].broadcast(b"later", "orders")
        await shop.start(shop.index, shop.mail)
        await asyncio.sleep(60)
        assert shop.indexed == shop.mailed == [*ORDERS, b"missed", b"later"]
        assert not shop.alarms


@storages
@virtual
async def test_backlog_includes_large_messages(storage):
    payloads = [each * (100_000 if index % 8 == 0 else 1) for index, each in enumerate(ORDERS)]
    async with cluster(2, config=CONFIG) as net:
        shop = Shop(net, storage)
        await shop.leave_backlog(shop.index, shop.mail, payloads=payloads)
        await shop.start(shop.index, shop.mail)
        await asyncio.sleep(30)
        assert sorted(shop.indexed) == sorted(shop.mailed) == sorted(payloads)
        assert not shop.alarms


@virtual
async def test_concurrent_subscriber_resumes_at_its_first_unstarted_message():
    async with cluster(2, config=CONFIG) as net:
        shop = Shop(net)
        options = {"concurrency": 2, "key": lambda message: message.payload[-1:]}
        await shop.leave_backlog(shop.index, **options)
        assert len(shop.indexed) < len(ORDERS)
        await shop.start(shop.index, **options)
        await asyncio.sleep(30)
        assert sorted(shop.indexed) == sorted(ORDERS)


@pytest.mark.slow
@storages
@virtual
async def test_renamed_function_inherits_the_backlog_of_unshared_topics(storage):
    async with cluster(2, config=CONFIG) as net:
        shop = Shop(net, storage)
        await shop.leave_backlog(shop.index)
        await shop.start(shop.mail)
        await asyncio.sleep(60)
        assert shop.indexed + shop.mailed == ORDERS
        assert not shop.alarms


@storages
@virtual
async def test_backlog_of_a_removed_subscriber_raises_an_alarm(storage):
    async with cluster(2, config=CONFIG) as net:
        shop = Shop(net, storage)
        await shop.leave_backlog(shop.index, shop.mail)
        await shop.start(shop.mail)
        await asyncio.sleep(60)
        assert shop.mailed == ORDERS
        assert shop.alarms == {"messages_abandoned": len(ORDERS) - len(shop.indexed)}


@pytest.mark.slow
@virtual
async def test_backlog_that_has_expired_raises_an_alarm():
    async with cluster(2, config=CONFIG) as net:
        shop = Shop(net)
        await shop.leave_backlog(shop.index)
        await asyncio.sleep(600)
        assert not shop.alarms
        await shop.start(shop.index)
        await asyncio.sleep(10)
        assert shop.alarms == {"messages_abandoned": len(ORDERS) - len(shop.indexed)}


@pytest.mark.parametrize("storage", ["none", "disk"])
@virtual
async def test_instance_that_returns_under_its_name_raises_no_alarm(storage):
    async with cluster(2, config=CONFIG) as net:
        shop = Shop(net, storage, name="shop#1")
        await shop.leave_backlog(shop.index)
        await shop.start(shop.index)
        await asyncio.sleep(60)
        assert shop.indexed == ORDERS
        assert not shop.alarms


@storages
@virtual
async def test_own_messages_are_handed_over_too(storage):
    async with cluster(1, config=CONFIG) as net:
        shop = Shop(net, storage)
        await shop.start(shop.index, own=True)
        await shop.node.broadcast_many(ORDERS, "orders")
        await asyncio.sleep(1)
        await shop.stop()
        await shop.start(shop.index, own=True)
        await asyncio.sleep(60)
        assert shop.indexed == ORDERS
        assert not shop.alarms


@virtual
async def test_last_node_to_stop_reports_the_backlogs_that_it_was_keeping():
    async with cluster(1, config=CONFIG) as net:
        last = Shop(net, name="last")
        await last.start()
        shop = Shop(net)
        await shop.leave_backlog(shop.index)
        await net[0].leave()
        await net[0].shutdown()
        await last.stop()
        assert last.alarms == {"messages_unclaimed": len(ORDERS) - len(shop.indexed)}


@pytest.mark.slow
@pytest.mark.parametrize("repeats", [1, 100_000], ids=["small", "large"])
@virtual
async def test_backlog_outlasts_a_rolling_update_of_all_peers(repeats):
    payloads = [each * (repeats if each == b"30" else 1) for each in ORDERS]

    async def index(message):
        await has_restarted.wait()
        shop.indexed.append(message.payload)

    has_restarted = asyncio.Event()
    async with cluster(0, config=CONFIG) as net:
        web, other, shop = (Shop(net, name=name) for name in ("web", "other", "shop"))
        await web.start()
        await other.start(other.mail)
        await shop.start(index, shop.mail)
        await asyncio.sleep(5)
        await web.node.broadcast_many(payloads, "orders")
        await asyncio.sleep(5)
        for each, functions in ((other, [other.mail]), (web, [])):
            await each.stop()
            await each.start(*functions)
            await asyncio.sleep(5)
        await shop.stop()
        has_restarted.set()
        await shop.start(index, shop.mail)
        await asyncio.sleep(200)
        assert sorted(shop.indexed) == sorted(payloads)
        assert sorted(shop.mailed) == sorted(other.mailed) == sorted(payloads)
        assert (shop.alarms, other.alarms) == ({}, {})


@virtual
async def test_peer_that_joined_meanwhile_takes_over_the_backlog():
    async with cluster(1, config=CONFIG) as net:
        shop = Shop(net)
        await shop.leave_backlog(shop.index)
        await net.node("new").start()
        await asyncio.sleep(5)
        await net[0].leave()
        await net[0].shutdown()
        await shop.start(shop.index)
        await asyncio.sleep(20)
        assert (shop.indexed, shop.alarms) == (ORDERS, {})


@virtual
async def test_crash_of_the_next_process_does_not_repeat_a_finished_backlog():
    async with cluster(2, config=CONFIG) as net:
        shop = Shop(net)
        await shop.leave_backlog(shop.index)
        await shop.start(shop.index)
        await asyncio.sleep(20)
        net.crash(shop.node)
        await shop.node.shutdown()
        await shop.start(shop.index)
        await asyncio.sleep(20)
        assert shop.indexed == ORDERS


async def read(shop, node):
    async with node.subscribe("orders") as orders:
        async for message in orders:
            shop.indexed.append(message.payload)
            await asyncio.sleep(0.25)


@matrix(
    cancel_at=["before", "during", "after"],
    delay_s=[0, 5],
    storage=STORAGES,
    ci=[
        ("before", 0, "none"),
        ("before", 5, "memory"),
        ("during", 0, "disk"),
        ("during", 5, "none"),
        ("after", 0, "memory"),
        ("after", 5, "disk"),
    ],
)
@virtual
async def test_iterator_resumes_at_its_first_unread_message(storage, cancel_at, delay_s):
    async with cluster(2, config=CONFIG) as net:
        shop = Shop(net, storage)
        await shop.start(shop.mail)
        reading = asyncio.create_task(read(shop, shop.node))
        await asyncio.sleep(5)
        await net[0].broadcast_many(ORDERS, "orders")
        await asyncio.sleep(2.02)
        if cancel_at == "before":
            reading.cancel()
            await asyncio.wait([reading])
        stopping = asyncio.create_task(shop.stop())
        if cancel_at == "during":
            await asyncio.sleep(0)
            reading.cancel()
        await stopping
        reading.cancel()
        await net[0].broadcast(b"missed", "orders")
        await shop.start(shop.mail)
        if delay_s:
            await asyncio.sleep(delay_s)
        with contextlib.suppress(TimeoutError):
            await asyncio.wait_for(read(shop, shop.node), 60)
        assert shop.indexed == shop.mailed == [*ORDERS, b"missed"]
        assert not shop.alarms


@storages
@virtual
async def test_blocking_iterator_resumes_within_what_it_has_read_ahead(storage):
    async with cluster(2, config=CONFIG) as net:
        shop = Shop(net, storage)
        await shop.start()
        orders = await asyncio.to_thread(shop.node.blocking.subscribe, "orders")
        await asyncio.sleep(5)
        await net[0].broadcast_many(ORDERS, "orders")
        await asyncio.sleep(2)
        for _ in range(10):
            shop.indexed.append((await asyncio.to_thread(orders.get)).payload)
        await shop.stop()
        await shop.start()
        with contextlib.suppress(TimeoutError):
            await asyncio.wait_for(read(shop, shop.node), 60)
        assert shop.indexed == ORDERS
        assert not shop.alarms


@pytest.mark.slow
@virtual
async def test_periodic_script_that_times_out_reads_no_old_message_and_raises_no_alarm():
    async def run():
        async with shop.create() as node:
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(read(shop, node), 7.1)

    async with cluster(2, config=CONFIG) as net:
        shop = Shop(net)
        running = asyncio.create_task(run())
        await asyncio.sleep(5)
        await net[0].broadcast_many(ORDERS, "orders")
        await running
        read_count = len(shop.indexed)
        await asyncio.sleep(300)
        await run()
        assert len(shop.indexed) == read_count < len(ORDERS)
        assert not shop.alarms


@virtual
async def test_late_iterator_survives_a_replay_beyond_its_buffer_and_a_process_without_it():
    async with cluster(2, config=CONFIG) as net:
        shop = Shop(net)
        async with shop.create() as node:
            first = node.subscribe("orders", buffer=4)
            await asyncio.sleep(5)
            await net[0].broadcast(ORDERS[0], "orders")
            await asyncio.sleep(1)
        assert first.pending == 1
        await net[0].broadcast_many(ORDERS[1:], "orders")
        async with shop.create():
            await asyncio.sleep(8)
        async with shop.create() as node:
            await asyncio.sleep(5)
            async with node.subscribe("orders", buffer=4) as orders, asyncio.timeout(5):
                assert [(await anext(orders)).payload for _ in ORDERS] == ORDERS
        assert not shop.alarms


@storages
@virtual
async def test_iterator_that_was_closed_leaves_no_backlog(storage):
    async with cluster(2, config=CONFIG) as net:
        shop = Shop(net, storage)
        async with shop.create() as node, node.subscribe("orders") as orders:
            await asyncio.sleep(5)
            await net[0].broadcast_many(ORDERS, "orders")
            await anext(orders)
            await asyncio.sleep(2)
        async with shop.create() as node, node.subscribe("orders") as orders:
            await asyncio.sleep(60)
            assert not orders.pending
        assert not shop.alarms


@pytest.mark.slow
async def test_sqlite_store_keeps_the_backlog_of_a_single_node(tmp_path):
    started, release = asyncio.Event(), asyncio.Event()
    handled, mailed = [], []

    async def index(message):
        started.set()
        await release.wait()
        handled.append(message.payload)

    async with cluster(0, config=CONFIG) as net:

        def create():
            node = net.node("shop", store=SqliteStore(tmp_path / "messages.db"))
            node.subscriber("orders", index, own=True)
            node.subscriber("orders", lambda message: mailed.append(message.payload), own=True)
            return node

        async with create() as node:
            await node.broadcast_many(ORDERS, "orders")
            await until(lambda: started.is_set() and mailed == ORDERS)
        release.set()
        async with create() as node:
            await node.broadcast(b"last", "orders")
            await until(lambda: b"last" in handled and b"last" in mailed)
        assert handled == mailed == [*ORDERS, b"last"]
