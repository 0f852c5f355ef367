"""FIFO order across a publisher's restarts, with real nodes in virtual time."""

import asyncio
import random
import time
from functools import partial

import pytest

from plumtree_quic import Gap, MemoryStore, PlumtreeConfig
from plumtree_quic.testing import cluster, fake_nodes, run_in_virtual_time
from tests.rigs.marks import sweep

pytestmark = pytest.mark.slow

CONFIG = PlumtreeConfig.lan(max_message_size=1 << 20, message_cache_ttl=60)
PADDING = random.Random(1).randbytes(100_000)
PRIVATE_POLICY = """
private_topics = ["events"]

[[allow]]
identities = ["/node/*"]
may = ["join", "relay", "publish", "read"]
"""
FEATURES = ["plain", "large", "private", "group", "reader_store", "stores", "durable"]


class Deployment:
    """A publisher of numbered messages and a FIFO reader, which can both restart."""

    def __init__(self, net, feature="plain", **options):
        self.net = net
        self.feature = feature
        self.options = options
        self.stores = {}
        self.sent = 0
        self.received = []
        if feature in ("reader_store", "stores", "durable"):
            self.stores["reader"] = MemoryStore()
        if feature == "stores":
            self.stores["api"] = MemoryStore()
        if feature == "durable":
            self.options |= {"ack": "manual", "name": "reader"}
        if feature == "group":
            self.options |= {"group": "readers", "key": lambda message: message.origin}
            self.options["durable"] = False  # otherwise, the publisher fills the gaps

    async def read(self, message):
        self.received.append(int(message.payload[:8]))
        await message.ack()

    async def start(self, name):
        node = self.net.node(name, store=self.stores.get(name))
        if name == "reader":
            node.subscriber("events", self.read, order="fifo", **self.options)
        await node.start()
        return node

    async def start_ready(self, name):
        node = await self.start(name)
        await node.ready()
        return node

    async def publish(self, node, count, interval_s=0.02):
        for _ in range(count):
            is_large = self.feature == "large" and self.sent % 5 == 4
            await node.broadcast(b"%08d" % self.sent + PADDING * is_large, "events")
            self.sent += 1
            await asyncio.sleep(interval_s)

    async def delay_of_next(self, node):
        started_at = time.monotonic()
        await self.publish(node, 1, 0)
        while len(self.received) < self.sent:
            await asyncio.sleep(0.001)
        return time.monotonic() - started_at

    async def check(self, reader):
        await asyncio.sleep(10)
        assert self.received == list(range(self.sent))
        assert reader.stats()["order_gaps"] == 0


async def stop(node):
    await node.leave()
    await node.shutdown()


def run(scenario, feature, seed, tmp_path, relays=2):
    policy = None
    if feature == "private":
        policy = tmp_path / "policy.toml"
        policy.write_text(PRIVATE_POLICY)

    async def main():
        async with cluster(relays, config=CONFIG, policy=policy) as net:
            deployment = Deployment(net, feature)
            api = await deployment.start_ready("api")
            reader = await deployment.start_ready("reader")
            await net.converged()
            # Whether the reader knows the first epoch decides which rule holds the next one back.
            if seed % 2:
                await deployment.publish(api, 3)
            await asyncio.sleep(5)
            await scenario(deployment, api, reader, random.Random(seed))

    run_in_virtual_time(main(), seed=seed)


async def restart_both(deployment, api, reader, rng):
    await stop(reader)
    deployment.sent = len(deployment.received)
    await asyncio.sleep(1)
    for _ in range(rng.choice((1, 1, 3))):
        await deployment.publish(api, rng.choice((5, 150)) if deployment.feature != "large" else 5)
        await stop(api)
        api = await deployment.start_ready("api")
    if rng.random() < 0.5:
        await deployment.publish(api, 5)
    reader = await deployment.start("reader")
    await asyncio.sleep(rng.choice((0.0, 0.004, 0.3)))
    await deployment.publish(api, 10, 0.002)
    await deployment.check(reader)


async def restart_during_partition(deployment, api, reader, rng, durations=(0, 3, 6, 10, 20)):
    with deployment.net.partition(reader):
        await asyncio.sleep(rng.choice(durations))
        for _ in range(rng.choice((1, 1, 3))):
            await deployment.publish(api, 5)
            await stop(api)
            api = await deployment.start_ready("api")
        if rng.random() < 0.5:
            await deployment.publish(api, 5)
    await deployment.publish(api, 20, 0.2)
    await deployment.net.converged(120)
    await deployment.check(reader)


@pytest.mark.parametrize("seed", sweep(range(2), ci=[0]))
@pytest.mark.parametrize("feature", FEATURES)
@pytest.mark.parametrize("scenario", [restart_both, restart_during_partition])
def test_earlier_epochs_come_first(scenario, feature, seed, tmp_path):
    run(scenario, feature, seed, tmp_path)


@pytest.mark.parametrize("seed", sweep(range(2, 12), ci=range(2, 6)))
@pytest.mark.parametrize("scenario", [restart_both, restart_during_partition])
def test_earlier_epochs_come_first_whichever_peer_connects_first(scenario, seed, tmp_path):
    run(scenario, "plain", seed, tmp_path)


@pytest.mark.parametrize("seed", range(6))
def test_restarted_reader_waits_for_what_its_only_relay_left_out_of_the_baseline(seed, tmp_path):
    run(restart_both, "plain", seed, tmp_path, relays=1)


@pytest.mark.parametrize("seed", [6, 10, 24])
def test_reader_waits_for_members_that_it_declared_dead(seed, tmp_path):
    """With these seeds, the restarted publisher is the first to reconnect."""
    run(partial(restart_during_partition, durations=(20, 45, 90)), "plain", seed, tmp_path)


def test_large_message_delays_the_next_epoch_only_while_its_chunks_may_be_in_transit():
    async def main():
        async with cluster(2, config=CONFIG) as net, net[1].subscribe(order="fifo") as events:
            sending = asyncio.create_task(net[0].broadcast(PADDING * 10))
            while not net[1].stats()["chunks_held"]:
                await asyncio.sleep(0)
            sending.cancel()
            net.crash(net[0])
            async with net.node("a") as restarted:
                await restarted.ready()
                await restarted.broadcast(b"next")
                message = await anext(events)
                assert message.payload == b"next"
                assert 2 < time.monotonic() - message.received_at < 4
                assert isinstance(await anext(events), Gap)

    run_in_virtual_time(main())


def test_lagging_store_reader_waits_for_an_earlier_epoch_further_on_in_the_store():
    async def main():
        async with cluster(2, config=CONFIG) as net:
            deployment = Deployment(net, "durable")
            reader = net.node("reader", store=MemoryStore())
            async with reader, reader.subscribe(order="fifo", buffer=1, when_full="wait") as events:
                await reader.ready()
                await net.converged()
                await deployment.publish(net[0], 2)  # fills the buffer
                with net.partition(reader):
                    await asyncio.sleep(20)
                    api = await deployment.start_ready("api")
                    await deployment.publish(api, 2)
                    await stop(api)
                    api = await deployment.start_ready("api")
                    apart = net.partition(*net)
                await deployment.publish(api, 2)
                while api.id not in {peer.node_id for peer in reader.peers()}:
                    await asyncio.sleep(0.1)
                await asyncio.sleep(1)
                apart.heal()
                await net.converged(120)
                return [int((await anext(events)).payload) for _ in range(6)]

    assert run_in_virtual_time(main()) == list(range(6))


@pytest.mark.parametrize("feature", ["plain", "group", "stores"])
def test_nothing_waits_unless_an_earlier_epoch_is_missing(feature):
    async def main():
        async with cluster(2, config=CONFIG) as net:
            deployment = Deployment(net, feature)
            api = await deployment.start_ready("api")
            await net.converged()
            await deployment.start_ready("reader")
            delays = {"new reader": await deployment.delay_of_next(api)}
            other = await deployment.start_ready("other")
            delays["new publisher"] = await deployment.delay_of_next(other)
            await asyncio.sleep(1)
            await stop(api)
            api = await deployment.start_ready("api")
            delays["restarted publisher"] = await deployment.delay_of_next(api)
            await net.converged()
            delays["first message"] = await deployment.delay_of_next(net[0])
            return delays

    delays = run_in_virtual_time(main())
    assert delays.pop("first message") < 0.02
    assert max(delays.values()) < 0.15, delays


async def test_fake_nodes_deliver_a_first_message_at_once():
    api, reader = fake_nodes(2)
    deployment = Deployment(None)
    reader.subscriber("events", deployment.read, order="fifo")
    await deployment.publish(api, 1, 0)
    assert deployment.received == [0]


def test_reopened_durable_subscription_does_not_wait_for_an_acknowledged_large_message():
    options = {"order": "fifo", "ack": "manual", "name": "reader"}

    async def main():
        store = MemoryStore()
        async with (
            cluster(0, config=CONFIG) as net,
            net.node("reader", store=MemoryStore()) as reader,
        ):
            messages = reader.subscribe("events", **options)
            for payload, topic in ((b"first", "events"), (PADDING, "other"), (b"last", "events")):
                async with net.node("api", store=store) as api:
                    await api.ready()
                    await api.broadcast(payload, topic)
            await asyncio.sleep(10)
            messages.close()
            messages = reader.subscribe("events", **options)
            await asyncio.sleep(10)
            assert messages.pending == 2
            assert [(await anext(messages)).payload for _ in range(2)] == [b"first", b"last"]

    run_in_virtual_time(main())
