"""The default order: a node that catches up delivers each publisher's missed messages first."""

import asyncio
import contextlib
import itertools
import time

import attrs
import pytest

from plumtree_quic import AsyncClient, MemoryStore, NodeId, PlumtreeConfig, wire
from plumtree_quic.api.subscribe import SubscribeOptions
from plumtree_quic.client.protocol.subscription_queue import SubscriptionQueue
from plumtree_quic.driver.missed import MissedMessages
from plumtree_quic.messages.broadcast import Gossip
from plumtree_quic.messages.keys import KeyReply, RelayedGrant
from plumtree_quic.pubsub.reordering import GIVE_UP_S
from plumtree_quic.security.policy import Policy
from plumtree_quic.testing import cluster
from plumtree_quic.testing.convergence import message_differences
from tests.rigs import inside, nodes
from tests.rigs.clients import read, serving
from tests.rigs.instances import Disk
from tests.rigs.marks import matrix
from tests.rigs.private import filter_frames, payloads, policy_text, take_all, virtual
from tests.rigs.waiting import until

pytestmark = pytest.mark.slow

CONFIG = PlumtreeConfig(max_message_size=1 << 20)
POLICY = Policy.from_toml(policy_text("r"), "policy", NodeId("spiffe://test/node/h"))
TOPIC = "pay.prices"


class Shop:
    """The successive processes of one subscriber, and the numbers that they have received."""

    def __init__(self, net, storage="none", **options):
        self.net = net
        self.storage = storage
        self.options = options
        self.disk = Disk()
        self.disk.commit_s = 0.002
        self.received = []
        self.acknowledges = True

    async def handle(self, message):
        self.received.append(int(message.payload))
        if self.options.get("ack") and self.acknowledges:
            message.ack()

    async def start(self):
        store = {"none": None, "memory": MemoryStore(), "disk": self.disk}[self.storage]
        self.node = self.net.node("r", store=store)
        self.node.subscriber(TOPIC, self.handle, **self.options)
        await self.node.start()

    async def stop(self):
        await self.node.leave()
        await self.node.shutdown()

    @property
    def without_repeats(self):
        return list(dict.fromkeys(self.received))


@contextlib.asynccontextmanager
async def publishing(node, interval_s=0.02, start=0):
    """Publish consecutive numbers, and yield the list of those sent."""
    sent = []

    async def publish():
        for number in itertools.count(start):
            sent.append(number)
            await node.broadcast(b"%d" % number, TOPIC)
            await asyncio.sleep(interval_s)

    task = asyncio.create_task(publish())
    try:
        yield sent
    finally:
        task.cancel()
    await asyncio.sleep(10)


async def restart_under_load(shop):
    shop.net.delay(0.002)
    await shop.start()
    await asyncio.sleep(5)
    async with publishing(shop.net[0]) as sent:
        await asyncio.sleep(1)
        await shop.stop()
        await asyncio.sleep(3)
        await shop.start()
        await asyncio.sleep(3)
    return sent


@pytest.mark.parametrize("policy", [None, POLICY], ids=["public", "private"])
@pytest.mark.parametrize(
    ("storage", "options"),
    [
        ("none", {}),
        ("none", {"on_gap": lambda: None}),
        ("memory", {}),
        ("disk", {}),
        ("disk", {"ack": "manual", "name": "shop"}),
    ],
    ids=["none", "on_gap", "memory", "disk", "manual"],
)
@virtual
async def test_restart_keeps_the_order(storage, options, policy):
    async with cluster(2, config=CONFIG, policy=policy) as net:
        shop = Shop(net, storage, **options)
        sent = await restart_under_load(shop)
        assert shop.without_repeats == sent
        assert not inside.delivery(shop.node).reordering.is_on


@virtual
async def test_unordered_subscriber_gets_new_messages_first():
    async with cluster(2, config=CONFIG) as net:
        shop = Shop(net, order="unordered")
        sent = await restart_under_load(shop)
        assert shop.without_repeats != sent == sorted(shop.without_repeats)


@virtual
async def test_redelivery_sorts_what_an_earlier_process_stored_out_of_order():
    async with cluster(2, config=CONFIG) as net:
        shop = Shop(net, "disk", ack="manual", name="shop")
        shop.acknowledges = False
        sent = await restart_under_load(shop)
        await shop.stop()
        shop.received.clear()
        await shop.start()
        await asyncio.sleep(1)
        assert shop.received == sent


@virtual
async def test_missed_messages_of_a_restarted_publisher_come_before_its_new_ones():
    async with cluster(2, config=CONFIG) as net:
        net.delay(0.002)
        shop = Shop(net)
        await shop.start()
        first = net.node("web")
        await first.start()
        await asyncio.sleep(5)
        await shop.stop()
        for number in range(5):
            await first.broadcast(b"%d" % number, TOPIC)
        await first.leave()
        await first.shutdown()
        second = net.node("web")
        await second.start()
        async with publishing(second, start=5) as sent:
            await asyncio.sleep(2)
            await shop.start()
            await asyncio.sleep(3)
        assert shop.received == [*range(5), *sent]


@matrix(cut_s=[4, 25], side=[["r"], ["r", "near"]], ci=[(4, ["r", "near"]), (25, ["r"])])
@virtual
async def test_partition_keeps_the_order(side, cut_s):
    async with cluster(2, config=CONFIG) as net:
        net.delay(0.002)
        shop = Shop(net)
        await net.node("near").start()
        await shop.start()
        await asyncio.sleep(10)
        async with publishing(net[0], 0.1) as sent:
            with net.partition(*side):
                await asyncio.sleep(cut_s)
            await asyncio.sleep(30)
        assert shop.received == sent


@virtual
async def test_missed_private_messages_stay_in_order_if_their_key_is_late():
    async with cluster(2, config=CONFIG, policy=POLICY) as net:
        net.delay(0.002)
        shop = Shop(net)
        await shop.start()
        await asyncio.sleep(5)
        await shop.stop()
        async with publishing(net[0], 0.05) as sent:
            await asyncio.sleep(2)
            await shop.start()
            restore = filter_frames(
                shop.node, lambda _, frame: not isinstance(frame, KeyReply | RelayedGrant)
            )
            await asyncio.sleep(2 * GIVE_UP_S)
            assert shop.received == []
            restore()
            await asyncio.sleep(10)
        assert shop.received == sent


class Gaps:
    """Keeps a node from receiving some of the numbers that are published to it."""

    def __init__(self, publisher, reader):
        self.publisher = publisher
        self.reader = reader
        self.blocked = set()
        self.sent_count = 0
        filter_frames(reader, self._accepts)

    def _accepts(self, _peer, frame):
        bundle = getattr(frame, "bundle", None)
        return bundle is None or bundle.first not in self.blocked

    async def publish(self, count=1, *, missed=False):
        for _ in range(count):
            self.sent_count += 1
            if missed:
                self.blocked.add(self.sent_count)
            await self.publisher.broadcast(b"%d" % self.sent_count, TOPIC)
            await asyncio.sleep(0.02)


@contextlib.asynccontextmanager
async def catching_up(*, missed=1):
    """Yield a `Gaps` whose reader is catching up, and lacks the first `missed` messages."""
    async with cluster(2, config=CONFIG) as net:
        await asyncio.sleep(10)
        gaps = Gaps(*net)
        await gaps.publish(missed, missed=True)
        inside.delivery(gaps.reader).reordering.on_return()
        gaps.net = net
        yield gaps


def numbers(messages):
    return [int(payload) for payload in payloads(messages)]


@virtual
async def test_steady_state_holds_nothing_back():
    async with cluster(2, config=CONFIG) as net:
        await asyncio.sleep(10)
        gaps = Gaps(*net)
        prices = gaps.reader.subscribe(TOPIC)
        await gaps.publish(missed=True)
        await gaps.publish()
        assert prices.pending == 1


@virtual
async def test_wait_ends_after_three_seconds_and_a_late_message_is_delivered():
    async with catching_up() as gaps:
        prices = gaps.reader.subscribe(TOPIC)
        await gaps.publish()
        started_at = time.monotonic()
        assert numbers([await anext(prices)]) == [2]
        assert time.monotonic() - started_at == pytest.approx(GIVE_UP_S, abs=0.2)
        gaps.blocked.clear()
        assert numbers([await anext(prices)]) == [1]


@virtual
async def test_wait_lasts_while_missed_messages_keep_arriving():
    async with catching_up(missed=4) as gaps:
        prices = gaps.reader.subscribe(TOPIC)
        await gaps.publish()
        for seq in (4, 3, 2, 1):
            await asyncio.sleep(GIVE_UP_S - 1)
            gaps.blocked.remove(seq)
            push(gaps, cached_by(gaps.publisher, seq))
        assert numbers(await take_all(prices)) == [1, 2, 3, 4, 5]


def cached_by(node, seq):
    return inside.tree(inside.core(node)).streams.local.cached.find(seq)


def push(gaps, cached):
    inside.send(gaps.publisher, gaps.reader.id, Gossip(bundle=wire.parse_bundle(cached.raw), hop=0))


@virtual
async def test_paused_catch_up_is_not_over(monkeypatch):
    async with catching_up() as gaps:
        prices = gaps.reader.subscribe(TOPIC)
        monkeypatch.setattr(MissedMessages, "is_paused", True)
        await gaps.publish()
        await asyncio.sleep(3 * GIVE_UP_S)
        assert prices.pending == 0
        gaps.blocked.clear()
        assert numbers([await anext(prices), await anext(prices)]) == [1, 2]


@virtual
async def test_incomplete_large_message_holds_up_nothing():
    async with catching_up(missed=0) as gaps:
        prices = gaps.reader.subscribe(TOPIC)
        gaps.blocked.add(2)
        await gaps.publisher.broadcast(bytes(200_000), TOPIC)
        await gaps.publisher.broadcast(b"1", TOPIC)
        assert numbers(await take_all(prices, 0.5)) == [1]


@virtual
async def test_close_puts_held_messages_in_the_buffer():
    async with catching_up() as gaps:
        prices = gaps.reader.subscribe(TOPIC)
        await gaps.publish(2)
        assert (prices.pending, gaps.reader.stats()["order_held"]) == (0, 2)
        prices.close()
        assert numbers([message async for message in prices]) == [2, 3]


@pytest.mark.parametrize("when_full", ["disconnect", "drop_newest"])
@pytest.mark.parametrize("limit", [{"buffer": 4}, {"buffer_bytes": 4}], ids=["count", "bytes"])
@virtual
async def test_held_messages_are_bounded_and_cause_no_overflow(limit, when_full):
    async with catching_up() as gaps:
        prices = gaps.reader.subscribe(TOPIC, when_full=when_full, **limit)
        await gaps.publish(7)
        assert (prices.pending, gaps.reader.stats()["order_held"]) == (3, 4)
        await asyncio.sleep(GIVE_UP_S)
        assert numbers(await take_all(prices)) == list(range(2, 9))


@virtual
async def test_converged_waits_for_held_messages():
    async with catching_up() as gaps:
        prices = gaps.reader.subscribe(TOPIC)
        await gaps.publish()
        assert any("holds back" in line for line in message_differences(list(gaps.net)))
        gaps.blocked.clear()
        await gaps.net.converged()
        assert prices.pending == 2


def parse_options(order):
    return SubscribeOptions.parse(
        topic=None, own=False, order=order, since=None, ack="auto", name=None
    )


@pytest.mark.parametrize("order", [None, "unordered", "fifo"])
def test_client_sends_only_an_explicit_order(order):
    fields = SubscriptionQueue(parse_options(order), reports_gaps=False).subscribe_fields()
    assert fields.get("order", "omitted") == (order or "omitted")


@pytest.mark.parametrize(("order", "expected"), [(None, [1, 2]), ("unordered", [2, 1])])
async def test_clients_subscription_has_the_default_order(
    pki, tmp_path, monkeypatch, order, expected
):
    monkeypatch.setattr(MissedMessages, "is_paused", True)  # or a slow machine could give up
    async with (
        serving(pki, tmp_path) as node,
        nodes.node(pki, "web") as web,
        AsyncClient(tmp_path) as client,
        client.subscribe(TOPIC, order=order) as prices,
    ):
        await web.join([node.address])
        await until(lambda: all(inside.delivery(each).streams.has_baseline for each in (node, web)))
        gaps = Gaps(web, node)
        await gaps.publish(missed=True)
        await until(lambda: cached_by(web, 1))
        await gaps.publish()
        await until(lambda: node.stats()["messages_delivered"])
        gaps.blocked.clear()
        push(gaps, cached_by(web, 1))
        assert numbers([await read(prices), await read(prices)]) == expected


@virtual
async def test_recent_messages_that_a_new_client_is_passed_are_sorted():
    async with cluster(2, config=CONFIG) as net:
        await asyncio.sleep(10)
        gaps = Gaps(*net)
        deliveries = []
        recorder = gaps.reader.subscribe(TOPIC)
        recorder.deliver = lambda *arguments: deliveries.append(arguments)
        await gaps.publish(3)
        options = attrs.evolve(parse_options(None), is_client=True)
        prices = inside.subscribe(gaps.reader, options, from_start=True)
        for arguments in reversed(deliveries):
            prices.deliver(*arguments)
        assert numbers(await take_all(prices)) == [1, 2, 3]
