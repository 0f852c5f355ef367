"""A node that stops while it is behind still gets what it missed. These run in virtual time."""

import asyncio
import itertools
from random import Random

import pytest

from plumtree_quic import MemoryStore, PlumtreeConfig, testing
from plumtree_quic.proto.broadcast.sync.pull import Puller
from plumtree_quic.testing import run_in_virtual_time
from tests.rigs import inside
from tests.rigs.downlink import limit_downlink
from tests.rigs.marks import sweep

pytestmark = pytest.mark.slow

# Time for a process that is about to crash to run its subscriber on what has already arrived.
HANDLING_S = 0.002


async def leave(node):
    await node.leave()
    await node.shutdown()


class Service:
    """The successive processes of one subscriber, and the payloads that they received."""

    def __init__(self, net, store=None):
        self.net = net
        self.store = store
        self.node = None
        self.received = []

    async def start(self, seed=None):
        async def read(message):
            self.received.append(message.payload[:8].rstrip())

        self.node = self.net.node("reader", store=self.store)
        self.node.subscriber("events", read)
        if seed is not None:
            inside.set_seeds(self.node, seed.address)
        await self.node.start()

    async def leave(self):
        await leave(self.node)

    async def crash(self):
        with self.net.partition("reader"):
            await asyncio.sleep(HANDLING_S)
            self.net.crash("reader")
            await self.node.wait_closed()


async def start_service(net, store=None):
    service = Service(net, store)
    await service.start()
    await net.converged()
    await asyncio.sleep(1)
    return service


async def publish(node, count, size=8):
    payloads = [b"%d" % number for number in range(count)]
    for payload in payloads:
        await node.broadcast(payload.ljust(size), "events")
    return set(payloads)


@pytest.mark.parametrize("run_s", [None, 0.01, 0.5])
@pytest.mark.parametrize("stop", [Service.leave, Service.crash])
def test_short_run_between_two_outages_loses_nothing(stop, run_s):
    async def restart_twice():
        async with testing.cluster(1) as net:
            service = await start_service(net)
            await service.leave()
            sent = await publish(net[0], 20)
            await asyncio.sleep(6)
            await service.start()
            if run_s is not None:
                await asyncio.sleep(run_s)
            await stop(service)
            await asyncio.sleep(1)
            await service.start()
            await asyncio.sleep(5)
        assert set(service.received) == sent

    run_in_virtual_time(restart_twice())


@pytest.mark.parametrize("stop", [Service.leave, Service.crash])
def test_node_is_behind_for_as_long_as_its_catch_up_takes(stop, monkeypatch):
    async def stop_while_behind():
        async with testing.cluster(1) as net:
            service = await start_service(net)
            await service.leave()
            sent = await publish(net[0], 20)
            with monkeypatch.context() as patch:
                patch.setattr(Puller, "add", lambda *_: None)
                await service.start()
                await asyncio.sleep(15)
                await stop(service)
            assert service.received == []
            await service.start()
            await asyncio.sleep(5)
        assert set(service.received) == sent

    run_in_virtual_time(stop_while_behind())


@pytest.mark.parametrize("is_busy", [False, True])
def test_confirmed_messages_are_not_repeated_after_the_next_restart(is_busy):
    async def keep_publishing(node):
        while is_busy:
            await node.broadcast(b"", "other")
            await asyncio.sleep(0.02)

    async def restart_twice():
        async with testing.cluster(2) as net:
            net.delay(0.03)
            service = await start_service(net)
            publishing = asyncio.create_task(keep_publishing(net[0]))
            await service.leave()
            sent = await publish(net[0], 20)
            await service.start()
            await asyncio.sleep(4)
            await service.leave()
            await service.start()
            await asyncio.sleep(3)
            publishing.cancel()
        assert sorted(service.received) == sorted(sent)

    run_in_virtual_time(restart_twice())


@pytest.mark.parametrize("partition_s", [0.4, 1.2])
def test_node_that_leaves_in_a_partition_too_short_for_suspicion_loses_nothing(partition_s):
    async def leave_in_partition():
        async with testing.cluster(1) as net:
            service = await start_service(net)
            with net.partition("reader"):
                sent = await publish(net[0], 1)
                await asyncio.sleep(partition_s)
                leaving = asyncio.create_task(service.leave())
                await asyncio.sleep(0.2)
            await leaving
            await service.start()
            await asyncio.sleep(5)
        assert set(service.received) == sent

    run_in_virtual_time(leave_in_partition())


@pytest.mark.parametrize(
    ("stop", "wait_s"), [(Service.crash, 0.3), (Service.leave, 0.3), (Service.leave, 2.0)]
)
def test_node_that_stops_just_after_its_relay_crashed_loses_nothing(stop, wait_s, monkeypatch):
    async def stop_after_relay():
        async with testing.cluster(2, config=PlumtreeConfig.wan()) as net:
            relay, other = net
            service = await start_service(net)
            await relay.broadcast(b"", "other")
            await asyncio.sleep(3)
            with monkeypatch.context() as patch:
                # The relay's last push is lost, and grafts are slow.
                broadcasts = inside.core(service.node).broadcasts
                patch.setattr(broadcasts, "_on_gossip", lambda *_: None)
                patch.setattr(broadcasts, "_on_repair", lambda *_: None)
                sent = await publish(relay, 1)
                await asyncio.sleep(0.02)
                net.crash(relay)
                await asyncio.sleep(wait_s)
                await stop(service)
            assert service.received == []
            await service.start(other)
            await asyncio.sleep(8)
        assert set(service.received) == sent

    run_in_virtual_time(stop_after_relay())


@pytest.mark.parametrize(
    ("stop", "wait_s"), [(Service.leave, 0), (Service.crash, 3), (Service.crash, 20)]
)
def test_member_that_joined_during_an_outage_offers_what_it_holds(stop, wait_s):
    async def replace_the_publisher():
        async with testing.cluster(1) as net:
            service = await start_service(net)
            await stop(service)
            await asyncio.sleep(wait_s)
            async with net.node("successor") as successor:
                await successor.ready()
                await asyncio.sleep(1)
                sent = await publish(net[0], 5)
                await leave(net[0])
                await service.start(successor)
                await asyncio.sleep(5)
        assert set(service.received) == sent

    run_in_virtual_time(replace_the_publisher())


def test_node_that_stops_at_once_reaches_its_seed_as_it_does_in_real_time():
    async def start_and_stop():
        async with testing.cluster(1) as net:
            async with net.node("brief") as brief:
                pass
            await asyncio.sleep(0.1)
            return inside.core(net[0]).record_of(brief.id)

    assert run_in_virtual_time(start_and_stop()) is not None


async def random_outages(seed):
    """Put a subscriber through outages within the cache TTL. Return the payloads that it lost."""
    rng = Random(seed)
    config = PlumtreeConfig(max_message_size=1 << 20)
    async with testing.cluster(rng.choice([1, 2, 4]), config=config) as net:
        publishers = list(net)
        net.delay(rng.choice([0.0, 0.0, 0.02, 0.1]))
        service = await start_service(net, MemoryStore() if rng.random() < 0.2 else None)
        sent = []
        numbers = itertools.count()
        interval_s = rng.choice([0.05, 0.3, 2.0])
        has_crashes = rng.random() < 0.6

        async def keep_publishing():
            for number in itertools.count():
                # A crash loses the large message that is in transit, and reports it.
                size = 100_000 if not has_crashes and rng.random() < 0.05 else 8
                await rng.choice(publishers).broadcast((b"%d" % number).ljust(size), "events")
                sent.append(b"%d" % number)
                await asyncio.sleep(rng.uniform(0, 2 * interval_s))

        async def pause():
            await asyncio.sleep(rng.choice([0.0, 0.01, 0.3, 1.0, 3.0, 12.0]) * rng.uniform(0.5, 1))

        async def start_publisher():
            name = f"new{next(numbers)}"
            # The first publisher stays, so that some peer holds every message.
            if len(publishers) > 1 and rng.random() < 0.5:
                name = publishers[-1].id.name
                await leave(publishers.pop())
            node = net.node(name)
            await node.start()
            await node.ready()
            await asyncio.sleep(1)
            publishers.append(node)

        async def restart():
            await (service.crash() if has_crashes and rng.random() < 0.5 else service.leave())
            await pause()
            if rng.random() < 0.3:
                await start_publisher()
            await service.start(rng.choice(publishers))

        async def partition():
            with net.partition("reader"):
                await pause()
                if rng.random() < 0.4:
                    await restart()
                    await pause()

        async def leave_as_partition_heals():
            with net.partition("reader"):
                await pause()
                restarting = asyncio.create_task(restart())
                await asyncio.sleep(rng.uniform(0.0, 2.0))
            await restarting

        loop = asyncio.get_running_loop()
        publishing = asyncio.create_task(keep_publishing())
        until = loop.time() + 20
        while loop.time() < until:
            await rng.choice([restart, restart, partition, leave_as_partition_heals])()
            await pause()
        publishing.cancel()
        for _ in range(40):
            await asyncio.sleep(1)
            if not (lost := set(sent).difference(service.received)):
                break
        return sorted(lost, key=int)


# Seed 2 reaches a rare branch in split_messages.py.
@pytest.mark.parametrize("seed", sweep(range(10), ci=[0, 1, 2]))
def test_random_outages_lose_nothing(seed):
    assert run_in_virtual_time(random_outages(seed), seed=seed) == []


@pytest.mark.parametrize("store_class", [None, MemoryStore])
def test_slow_reader_that_restarts_gets_what_it_had_yet_to_fetch(store_class):
    """Only the publisher knows that the reader is behind, and it leaves too."""

    async def restart_while_behind():
        async with testing.cluster(2) as net:
            seed, publisher = net
            service = await start_service(net, store_class and store_class())
            await publisher.broadcast(b"forms the tree", "other")
            await asyncio.sleep(5)
            with limit_downlink("reader", 60_000):
                sent = await publish(publisher, 20, size=30_000)
                await asyncio.sleep(3)
                await service.leave()
            await leave(publisher)
            assert set(service.received) < sent
            service.store = store_class and store_class()
            await service.start(seed)
            await asyncio.sleep(10)
        assert set(service.received) == sent

    run_in_virtual_time(restart_while_behind())
