"""FIFO order when a publisher with a store returns after the cluster has forgotten it."""

import asyncio

import pytest

from plumtree_quic import Gap, MemoryStore, PlumtreeConfig
from plumtree_quic.testing import cluster, run_in_virtual_time

pytestmark = pytest.mark.slow

CONFIG = PlumtreeConfig.lan(message_cache_ttl=10)
RETENTION_S = 10
FORGOTTEN_S = 1_000
# Enough for the quiet period, and much less than the gap timeout.
PROMPT_S = 3


class Outage:
    """A publisher with a store, and a FIFO reader.

    The publisher knows its own earlier epochs, so a reader must join through the seed to lack them.
    """

    def __init__(self, net, reader_store):
        self.net = net
        self.stores = {"api": MemoryStore(retention_s=RETENTION_S), "reader": reader_store}
        self.nodes = {}

    async def start(self, *names):
        for name in names:
            self.nodes[name] = self.net.node(name, store=self.stores.get(name))
            await self.nodes[name].start()
            await asyncio.sleep(6)

    async def stop(self, *names, down_s=0):
        for name in names:
            await self.nodes[name].leave()
            await self.nodes.pop(name).shutdown()
        await asyncio.sleep(down_s)

    async def publish(self, count):
        for _ in range(count):
            await self.nodes["api"].broadcast(b"old", "events")
            await asyncio.sleep(0.1)

    async def check(self, missed=None, **options):
        """Publish the first message of an epoch, and expect it after the `missed` range."""
        reader = self.nodes["reader"]
        events = reader.subscribe("events", order="fifo", **options)
        await self.nodes["api"].broadcast(b"new", "events")
        if missed is not None:
            gap = await anext(events)
            assert isinstance(gap, Gap)
            assert (gap.first, gap.last) == missed
        message = await asyncio.wait_for(anext(events), PROMPT_S)
        assert not isinstance(message, Gap)
        assert message.payload == b"new"
        assert reader.stats()["order_gaps"] == (missed is not None)


def run(scenario, store):
    async def main():
        async with cluster(0, config=CONFIG) as net:
            await scenario(Outage(net, store))

    run_in_virtual_time(main())


@pytest.fixture(params=["none", "store"])
def store(request):
    return MemoryStore(retention_s=RETENTION_S) if request.param == "store" else None


@pytest.mark.parametrize("restarts", [1, 2])
def test_restarted_reader_does_not_miss_what_it_had_received(store, restarts):
    async def scenario(outage):
        await outage.start("seed", "reader", "api")
        await outage.publish(3)
        for _ in range(restarts):
            await outage.stop("api", "reader", "seed", down_s=FORGOTTEN_S)
            await outage.start("seed", "reader", "api")
        await outage.check()

    run(scenario, store)


def test_running_reader_does_not_miss_what_it_had_received(store):
    async def scenario(outage):
        await outage.start("reader", "api")
        await outage.publish(3)
        await outage.stop("api", down_s=FORGOTTEN_S)
        await outage.start("api")
        await outage.check()

    run(scenario, store)


@pytest.mark.parametrize("restarts", [0, 1])
def test_new_reader_does_not_miss_what_predates_its_first_join(store, restarts):
    async def scenario(outage):
        await outage.start("api")
        await outage.publish(3)
        await outage.stop("api", down_s=FORGOTTEN_S)
        await outage.start("seed", "reader", "api")
        for _ in range(restarts):
            await outage.stop("api", "reader", "seed", down_s=FORGOTTEN_S)
            await outage.start("seed", "reader", "api")
        await outage.check()

    run(scenario, store)


@pytest.mark.parametrize("received", [0, 2])
@pytest.mark.parametrize("order", [("reader", "api"), ("api", "reader")])
def test_reader_with_a_store_reports_exactly_what_it_missed_while_down(received, order):
    async def scenario(outage):
        for name in order:
            await outage.start(name)
        await outage.publish(received)
        await outage.stop("reader")
        await outage.publish(3)
        await outage.stop("api", down_s=FORGOTTEN_S)
        await outage.start("reader", "api")
        await outage.check((received + 1, received + 3), ack="manual", name="reader")

    run(scenario, MemoryStore(retention_s=RETENTION_S))


def test_reader_without_a_store_reports_what_an_older_member_published_during_a_partition():
    async def scenario(outage):
        await outage.start("api")
        await outage.start("reader")
        with outage.net.partition("reader"):
            await outage.publish(3)
            await outage.stop("api", down_s=FORGOTTEN_S)
        await outage.start("api")
        await outage.check((1, 3))

    run(scenario, None)


def test_gap_is_reported_even_if_its_publisher_is_forgotten_during_the_wait():
    async def scenario(outage):
        await outage.start("reader", "api")
        reader = outage.nodes["reader"]
        events = reader.subscribe("events", order="fifo", gap_timeout=FORGOTTEN_S)
        await outage.publish(1)
        with outage.net.partition("reader"):
            await outage.publish(2)
            await asyncio.sleep(6 * RETENTION_S)
        await asyncio.sleep(60)
        await outage.publish(1)
        await outage.stop("api")
        assert events.held == 1
        assert (await anext(events)).seq == 1
        gap = await anext(events)
        assert isinstance(gap, Gap)
        assert (gap.first, gap.last) == (2, 3)
        assert (await anext(events)).seq == 4

    run(scenario, None)


@pytest.mark.parametrize(
    ("retention_s", "closed_s"),
    [(RETENTION_S, 0), (RETENTION_S, FORGOTTEN_S), (5 * FORGOTTEN_S, 0)],
)
def test_gap_that_was_open_at_a_crash_is_reported_after_a_long_outage(retention_s, closed_s):
    options = {"order": "fifo", "ack": "manual", "name": "reader"}

    async def scenario(outage):
        await outage.start("reader", "api")
        events = outage.nodes["reader"].subscribe("events", gap_timeout=FORGOTTEN_S, **options)
        await outage.publish(1)
        await (await anext(events)).ack()
        with outage.net.partition("reader"):
            await outage.publish(2)
            await asyncio.sleep(6 * RETENTION_S)
        await asyncio.sleep(60)
        await outage.publish(1)
        assert events.held == 1
        outage.net.crash("reader")
        await outage.stop("api", down_s=FORGOTTEN_S)
        await outage.start("api", "reader")
        await asyncio.sleep(closed_s)
        events = outage.nodes["reader"].subscribe("events", **options)
        gap = await anext(events)
        assert (gap.first, gap.last) == (2, 3)
        assert (await anext(events)).seq == 4

    run(scenario, MemoryStore(retention_s=retention_s))


def test_health_blames_the_subscriber_only_for_messages_that_it_has_been_given(monkeypatch):
    monkeypatch.setattr("plumtree_quic.pubsub.unacked.MAX_OVERDUE_S", 0)  # only the retention

    async def scenario(outage):
        await outage.start("reader", "api")
        await outage.stop("reader")
        await outage.publish(1)
        await outage.stop("api", down_s=FORGOTTEN_S)
        await outage.start("reader", "api")
        reader = outage.nodes["reader"]
        events = reader.subscribe("events", order="fifo", ack="manual", name="reader")
        await outage.publish(2)
        await asyncio.sleep(CONFIG.message_cache_ttl - 1)
        assert events.held == 2
        assert "has not acknowledged" not in str(reader.health().reasons)
        await asyncio.sleep(4)
        assert events.held == 0
        assert "has not acknowledged" in str(reader.health().reasons)

    run(scenario, MemoryStore(retention_s=2 * CONFIG.message_cache_ttl))


def test_new_queue_group_does_not_wait_for_what_predates_its_replica():
    async def scenario(outage):
        await outage.start("api")
        await outage.publish(3)
        await outage.stop("api", down_s=FORGOTTEN_S)
        await outage.start("seed", "reader", "api")
        received = []

        async def handle(message):
            received.append(message.payload)

        options = {"order": "fifo", "group": "readers", "key": lambda message: message.origin}
        outage.nodes["reader"].subscriber("events", handle, **options)
        await asyncio.sleep(PROMPT_S)
        await outage.nodes["api"].broadcast(b"new", "events")
        await asyncio.sleep(PROMPT_S)
        assert received == [b"new"]

    run(scenario, None)
