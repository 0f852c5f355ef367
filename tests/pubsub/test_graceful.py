"""Joins, leaves and restarts lose nothing and report nothing. These tests run in virtual time."""

import asyncio
import time
from functools import partial

import pytest

from plumtree_quic import Delegate, Gap, MemoryStore, NodeClosed, NodeId, PlumtreeConfig
from plumtree_quic.ids import MemberKey
from plumtree_quic.proto.core import Core
from plumtree_quic.rates import TokenBucket
from plumtree_quic.resume.bookmark import set_bookmark
from plumtree_quic.security.policy import Policy
from plumtree_quic.testing import cluster
from tests.rigs import inside
from tests.rigs.marks import matrix
from tests.rigs.private import drop_keys, policy_text, virtual

pytestmark = pytest.mark.slow

LARGE = bytes(range(256)) * (8 << 10)
CONFIG = PlumtreeConfig.lan(max_message_size=len(LARGE))
POLICY = Policy.from_toml(policy_text("rs"), "policy", NodeId("spiffe://test/node/h"))
# Long enough for every timeout to expire, and for its loss to be reported.
SETTLE_S = 2.5 * CONFIG.message_cache_ttl

stores = pytest.mark.parametrize("has_store", [False, True], ids=["no store", "store"])
readers = pytest.mark.parametrize("is_iterator", [False, True], ids=["callback", "iterator"])


class Reader(Delegate):
    """The successive processes of a FIFO subscriber, and what they received or reported."""

    def __init__(self, net, name="r", *, has_store=False, is_iterator=False):
        self.net = net
        self.name = name
        self.store = MemoryStore() if has_store else None
        self.is_iterator = is_iterator
        self.received = []
        self.alarms = []

    def on_loss(self, loss):
        if loss.is_final:
            self.alarms.append(loss.reason)

    async def handle(self, item):
        if isinstance(item, Gap):
            self.alarms.append(item)
        else:
            self.received.append("large" if item.payload == LARGE else item.payload)

    async def iterate(self, subscription):
        async for item in subscription:
            await self.handle(item)

    async def start(self, seed=None, settle_s=0.0):
        self.node = self.net.node(self.name, store=self.store, delegate=self)
        if seed is not None:
            inside.set_seeds(self.node, seed.address)
        if not self.is_iterator:
            self.node.subscriber("**", self.handle, order="fifo")
        await self.node.start()
        if self.is_iterator:
            self.task = asyncio.create_task(self.iterate(self.node.subscribe(order="fifo")))
        await asyncio.sleep(settle_s)
        return self

    async def leave(self):
        await self.node.leave()
        await self.node.shutdown()


async def publish_large_then_small(publisher, topic="news"):
    """Return the task of a large message that is still in transit, behind a later small one."""
    sending = asyncio.create_task(publisher.broadcast(LARGE, topic))
    await asyncio.sleep(0.4)
    await publisher.broadcast(b"small", topic)
    await asyncio.sleep(0.15)
    assert not sending.done()
    return sending


@readers
@virtual
async def test_new_links_do_not_prolong_the_search_for_earlier_processes(is_iterator, monkeypatch):
    async with cluster(2, config=CONFIG) as net:
        reader = await Reader(net, is_iterator=is_iterator).start(settle_s=2)
        monkeypatch.setattr(Core, "_has_heard_all_neighbors", lambda *_: False)
        await net[0].broadcast(b"first", "news")
        for number in range(3):
            assert reader.received == []
            await net.node(f"joiner-{number}").start()
            await asyncio.sleep(2)
        assert (reader.received, reader.alarms) == ([b"first"], [])


@readers
@virtual
async def test_catch_up_of_one_subscriber_repeats_nothing_at_another(is_iterator):
    async with cluster(2, config=CONFIG) as net:
        early = await Reader(net, "early", is_iterator=is_iterator).start(settle_s=2)
        late = await Reader(net, "late", is_iterator=is_iterator).start(settle_s=2)
        sent = []
        for step in (early.leave, late.leave, late.start, early.start):
            await step()
            await asyncio.sleep(2)
            sent.append(b"%d" % len(sent))
            await net[0].broadcast(sent[-1], "news")
            await asyncio.sleep(2)
        await asyncio.sleep(SETTLE_S)
        for reader in (early, late):
            assert (reader.received, reader.alarms) == (sent, [])


@stores
@virtual
async def test_node_that_joins_during_a_large_message_receives_it(has_store):
    async with cluster(2, config=CONFIG) as net:
        net.delay(0.05, net[1])
        sending = await publish_large_then_small(net[1])
        reader = await Reader(net, has_store=has_store).start()
        await sending
        await net[1].broadcast(b"later", "news")
        await asyncio.sleep(SETTLE_S)
        assert (reader.received, reader.alarms) == (["large", b"later"], [])


@matrix(
    downtime_s=[0.1, 10],
    has_store=[False, True],
    is_iterator=[False, True],
    ci=[(0.1, False, False), (0.1, True, True), (10, False, True), (10, True, False)],
)
@virtual
async def test_restart_during_a_large_message_keeps_the_order(has_store, is_iterator, downtime_s):
    async with cluster(2, config=CONFIG) as net:
        net.delay(0.05, net[1])
        reader = await Reader(net, has_store=has_store, is_iterator=is_iterator).start(settle_s=3)
        sending = await publish_large_then_small(net[1])
        await reader.leave()
        await asyncio.sleep(downtime_s)
        await reader.start()
        await sending
        await asyncio.sleep(SETTLE_S)
        assert (reader.received, reader.alarms) == (["large", b"small"], [])


@pytest.mark.parametrize("has_restarted", [False, True])
@virtual
async def test_expired_start_of_a_large_message_is_kept_only_for_a_restart(has_restarted):
    config = PlumtreeConfig.lan(max_message_size=len(LARGE), message_cache_ttl=15)
    async with cluster(2, config=config) as net:
        net.delay(0.05, net[1])
        reader = Reader(net)
        if has_restarted:
            await reader.start(settle_s=3)
        sending = await publish_large_then_small(net[1])
        publisher = inside.publisher(net[1])
        publisher._may_send_chunk = lambda _: False
        await asyncio.sleep(14)
        if has_restarted:
            await reader.leave()
        await asyncio.sleep(3)
        await reader.start(settle_s=2)
        del publisher._may_send_chunk
        await sending
        await net[1].broadcast(b"later", "news")
        await asyncio.sleep(SETTLE_S)
        assert reader.received[-1] == b"later"
        assert ("large" in reader.received) == has_restarted
        # The first process gave up on the stalled message when it stopped.
        assert reader.alarms == (["order_gaps"] if has_restarted else [])


@matrix(topic=["news", "pay.eu"], has_store=[False, True], ci=[("news", False), ("pay.eu", True)])
@virtual
async def test_large_message_that_its_publisher_abandons_is_no_loss(has_store, topic, caplog):
    config = PlumtreeConfig.lan(max_message_size=len(LARGE), shutdown_timeout=2)
    async with cluster(1, config=config, policy=POLICY) as net:
        present = await Reader(net, "r", has_store=has_store).start()
        absent = await Reader(net, "s", has_store=has_store).start()
        publisher = await Reader(net, "p", has_store=has_store).start(settle_s=3)
        await absent.leave()
        net.delay(0.05, "p")
        inside.publisher(publisher.node)._may_send_chunk = partial(next_of, iter(range(5)))
        sending = await publish_large_then_small(publisher.node, topic)
        await publisher.leave()
        with pytest.raises(NodeClosed):
            await sending
        await asyncio.sleep(1)
        assert present.received == [b"small"]
        assert "a large message is still being sent" in caplog.text
        await publisher.start(settle_s=3)
        await publisher.node.broadcast(b"later", topic)
        await absent.start(settle_s=SETTLE_S)
        for reader in (present, absent):
            assert (reader.received, reader.alarms) == ([b"small", b"later"], [])


def next_of(allowance, _now):
    return next(allowance, None) is not None


@stores
@readers
@pytest.mark.parametrize("payload", [b"4.20", LARGE], ids=["small", "large"])
@virtual
async def test_restart_while_a_key_is_on_its_way_loses_nothing(has_store, is_iterator, payload):
    async with cluster(1, config=CONFIG, policy=POLICY) as net:
        reader = await Reader(net, has_store=has_store, is_iterator=is_iterator).start(settle_s=3)
        allow_keys = drop_keys(reader.node)
        await net[0].broadcast(payload, "pay.eu")
        await net[0].broadcast(b"public", "news")
        await asyncio.sleep(2)
        asyncio.get_running_loop().call_later(1, allow_keys)
        await reader.leave()
        await reader.start(settle_s=SETTLE_S)
        expected = ["large" if payload is LARGE else payload, b"public"]
        assert (reader.received, reader.alarms) == (expected, [])


@virtual
async def test_overdue_key_does_not_end_the_wait_for_a_later_key_of_its_publisher():
    async with cluster(1, config=CONFIG, policy=POLICY) as net:
        store = MemoryStore()
        received = []

        async def start():
            node = net.node("r", store=store)
            node.subscriber("pay.*", lambda message: received.append(message.payload))
            await node.start()
            await asyncio.sleep(3)
            return node

        reader = await start()
        drop_keys(reader)
        await net[0].broadcast(b"overdue", "pay.eu")
        await asyncio.sleep(15)
        await net[0].broadcast(b"fresh", "pay.us")
        await reader.leave()
        await reader.shutdown()
        await start()
        assert b"fresh" in received


@readers
@pytest.mark.parametrize("cause", ["key is overdue", "partition", "no leave"])
@virtual
async def test_messages_that_no_next_process_may_get_are_reported(is_iterator, cause):
    async with cluster(1, config=CONFIG, policy=POLICY) as net:
        reader = await Reader(net, is_iterator=is_iterator).start(settle_s=3)
        drop_keys(reader.node)
        await net[0].broadcast(b"4.20", "pay.eu")
        await net[0].broadcast(b"public", "news")
        await asyncio.sleep(15 if cause == "key is overdue" else 2)
        if cause == "partition":
            net.partition(reader.node)
        await (reader.node.shutdown() if cause == "no leave" else reader.leave())
        assert {"sealed_unreadable", "order_gaps"} <= set(reader.alarms)


@virtual
async def test_resumed_subscriber_does_not_wait_for_epochs_that_it_has_handled():
    async with cluster(1, config=CONFIG) as net:
        reader = await Reader(net, has_store=True).start()
        publisher = Reader(net, "p", has_store=True)
        for payload in (b"first", b"second"):
            await publisher.start(settle_s=3)
            await publisher.node.broadcast(payload, "news")
            await publisher.leave()
        await net[0].broadcast(b"", "news")
        await asyncio.sleep(1)
        await reader.leave()
        set_bookmark(reader.store, reader.store.head - 1, [], MemberKey(b""))
        await reader.start(settle_s=3)
        await publisher.start(settle_s=3)
        await publisher.node.broadcast(b"third", "news")
        await asyncio.sleep(3)
        assert list(filter(None, reader.received)) == [b"first", b"second", b"third"]
        await asyncio.sleep(SETTLE_S)
        assert reader.alarms == []


@virtual
async def test_durable_iterator_gets_no_gap_when_its_node_stops():
    async with cluster(2, config=CONFIG) as net:
        net.delay(0.05, net[1])
        store = MemoryStore()
        items = []
        for is_first in (True, False):
            async with net.node("r", store=store) as node:
                subscription = node.subscribe(order="fifo", ack="manual", name="audit")
                await asyncio.sleep(3 if is_first else SETTLE_S)
                if is_first:
                    sending = await publish_large_then_small(net[1])
                    await asyncio.sleep(0.1)
            items += [item async for item in subscription]
        await sending
        assert [getattr(item, "payload", item) for item in items] == [LARGE, b"small"]


@virtual
async def test_large_message_that_never_completes_is_not_reported_as_late():
    async with cluster(2, config=CONFIG) as net:
        reader = Reader(net)
        async with net.node("r", delegate=reader) as node:
            subscription = node.subscribe(order="fifo", gap_timeout=2)
            await asyncio.sleep(3)
            inside.publisher(net[1])._may_send_chunk = partial(next_of, iter(range(5)))
            sending = await publish_large_then_small(net[1])
            await asyncio.sleep(1)
            net.crash(net[1])
            sending.cancel()
            await asyncio.sleep(SETTLE_S)
            assert isinstance(await anext(subscription), Gap)
        assert "chunks_dropped_time" in reader.alarms
        assert "order_late" not in reader.alarms


@pytest.mark.parametrize(
    ("has_store", "is_iterator"), [(False, False), (False, True), (True, False)]
)
@virtual
async def test_stalled_publisher_causes_no_gap_for_another_at_a_restart(has_store, is_iterator):
    async with cluster(3, config=CONFIG) as net:
        stalled, working = net[2], net[1]
        net.delay(0.05, working)
        reader = await Reader(net, has_store=has_store, is_iterator=is_iterator).start(settle_s=3)
        inside.publisher(stalled)._may_send_chunk = partial(next_of, iter(range(5)))
        never_sent = await publish_large_then_small(stalled)
        await asyncio.sleep(8)
        # This one is still in transit when the reader has closed.
        bucket = TokenBucket(1.0, 5.0)
        inside.publisher(working)._may_send_chunk = bucket.take
        sending = await publish_large_then_small(working)
        await reader.leave()
        await asyncio.sleep(0)
        assert reader.received == [b"small"]  # that of the stalled publisher
        assert "order_gaps" in reader.alarms
        await reader.start()
        bucket.rate = 100.0
        await sending
        await asyncio.sleep(2)
        assert reader.received[-2:] == ["large", b"small"]
        assert working.id not in [each.origin for each in reader.alarms if isinstance(each, Gap)]
        net.crash(stalled)
        await asyncio.gather(never_sent, return_exceptions=True)


async def stop_while_a_key_is_missing(net, reader, *, is_cut_off=False):
    drop_keys(reader.node)
    await net[0].broadcast(b"4.20", "pay.eu")
    await net[0].broadcast(b"public", "news")
    await asyncio.sleep(2)
    if is_cut_off:
        net.partition(reader.node)
    await reader.leave()


@pytest.mark.parametrize("is_cut_off", [False, True])
@virtual
async def test_store_in_memory_is_not_relied_on_across_a_restart(is_cut_off):
    async with cluster(1, config=CONFIG, policy=POLICY) as net:
        reader = await Reader(net, has_store=True).start(settle_s=3)
        await stop_while_a_key_is_missing(net, reader, is_cut_off=is_cut_off)
        if is_cut_off:
            assert {"sealed_unreadable", "order_gaps"} <= set(reader.alarms)
        else:
            reader.store = MemoryStore()
            await reader.start(settle_s=SETTLE_S)
            assert (reader.received, reader.alarms) == ([b"4.20", b"public"], [])


class SlowReader(Reader):
    """Takes 3 s for the message `slow`."""

    async def handle(self, item):
        if item.payload == b"slow":
            await asyncio.sleep(3)
        await super().handle(item)


@matrix(
    calls_leave=[False, True],
    topic=["news", "pay.eu"],
    has_store=[False, True],
    ci=[
        (False, "news", False),
        (False, "pay.eu", True),
        (True, "news", True),
        (True, "pay.eu", False),
    ],
)
@virtual
async def test_next_process_gets_what_arrives_while_a_subscriber_finishes(
    has_store, calls_leave, topic
):
    async with cluster(1, config=CONFIG, policy=POLICY) as net:
        publisher = net[0]
        reader = await SlowReader(net, has_store=has_store).start(settle_s=3)
        await publisher.broadcast(b"slow", topic)
        await asyncio.sleep(1)
        stopping = asyncio.create_task(reader.leave() if calls_leave else reader.node.shutdown())
        for payload in (b"a", LARGE, b"b"):
            await asyncio.sleep(0.2)
            await publisher.broadcast(payload, topic)
        await stopping
        assert reader.received == [b"slow"]
        reader.store = MemoryStore() if has_store else None
        await reader.start(settle_s=SETTLE_S)
        assert (reader.received, reader.alarms) == ([b"slow", b"a", "large", b"b"], [])


@pytest.mark.parametrize("calls_leave", [False, True])
@pytest.mark.parametrize(("has_late_message", "is_cut_off"), [(1, 1), (1, 0), (0, 1)])
@virtual
async def test_node_warns_if_it_cannot_leave_messages_to_its_next_process(
    calls_leave, has_late_message, is_cut_off, caplog
):
    async with cluster(1, config=CONFIG) as net:
        reader = await SlowReader(net).start(settle_s=3)
        await net[0].broadcast(b"slow", "news")
        await asyncio.sleep(1)
        stopping = asyncio.create_task(reader.leave() if calls_leave else reader.node.shutdown())
        await asyncio.sleep(0.5)
        if has_late_message:
            await net[0].broadcast(b"late", "news")
        await asyncio.sleep(1)
        if is_cut_off:
            net.partition(reader.node)
        await stopping
        assert ("next process may skip" in caplog.text) == bool(has_late_message and is_cut_off)


@virtual
async def test_next_process_gets_what_a_node_caught_up_on_after_it_had_left():
    async with cluster(1, config=CONFIG) as net:
        reader = await SlowReader(net).start(settle_s=3)
        with net.partition(reader.node):
            await net[0].broadcast(b"missed", "news")
            await asyncio.sleep(10)  # it is declared failed
            await reader.node.leave()
        await asyncio.sleep(10)
        await reader.node.shutdown()
        await reader.start(settle_s=5)
        assert (reader.received, reader.alarms) == ([b"missed"], [])


class Watcher(Delegate):
    def __init__(self):
        self.departures = []

    def on_member_left(self, node_id):
        self.departures.append("left")

    def on_member_failed(self, node_id):
        self.departures.append("failed")


@pytest.mark.parametrize(
    ("first", "second", "state"),
    [(b"slow", b"late", "left"), (b"slow", None, "failed"), (b"quick", b"late", "failed")],
)
@virtual
async def test_shutdown_announces_a_leave_only_if_messages_need_it(first, second, state):
    async with cluster(1, config=CONFIG) as net:
        reader = await SlowReader(net).start(settle_s=3)
        watcher = Watcher()
        await net.node("watcher", delegate=watcher).start()
        await net.converged()
        await net[0].broadcast(first, "news")
        await asyncio.sleep(1)
        stopping = asyncio.create_task(reader.node.shutdown())
        if second is not None:
            await asyncio.sleep(0.05)
            await net[0].broadcast(second, "news")
        await stopping
        await asyncio.sleep(30)
        assert watcher.departures == [state]


@virtual
async def test_subscriber_that_chooses_its_own_start_reports_what_it_cannot_finish():
    async with cluster(1, config=CONFIG, policy=POLICY) as net:
        reader = Reader(net)
        reader.node = net.node("r", store=MemoryStore(), delegate=reader)
        reader.node.subscriber("**", reader.handle, order="fifo", since=time.time())
        await reader.node.start()
        await asyncio.sleep(3)
        await stop_while_a_key_is_missing(net, reader)
        assert reader.received == [b"public"]
        assert "sealed_unreadable" in reader.alarms
