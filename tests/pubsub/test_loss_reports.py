"""Missed messages reach the counter, the log and the delegate, and history never does."""

import asyncio
import random

import pytest

from plumtree_quic import Delegate, MemoryStore, PlumtreeConfig
from plumtree_quic.testing import cluster, run_in_virtual_time
from tests.rigs.marks import matrix

pytestmark = pytest.mark.slow

CONFIG = PlumtreeConfig.lan(max_message_size=1 << 20)
TTL_S = CONFIG.message_cache_ttl
LARGE = random.Random(1).randbytes(70_000)


class Witness(Delegate):
    def __init__(self):
        self.received = 0
        self.losses = {}

    def on_deliver(self, message):
        self.received += 1

    def on_loss(self, loss):
        if loss.is_final:
            self.losses[loss.reason] = self.losses.get(loss.reason, 0) + loss.count


async def publish(node, count, payload=b"event", interval_s=0.0):
    for _ in range(count):
        await node.broadcast(payload, "events")
        await asyncio.sleep(interval_s)


async def miss_five(net, reader):
    with net.partition(reader):
        await asyncio.sleep(20)  # until the links have closed
        await publish(net[0], 5)
        await asyncio.sleep(TTL_S + 5)
    await net.converged(120)


@pytest.mark.parametrize("earlier", [0, 3])
@pytest.mark.parametrize("payload", [b"small", LARGE], ids=["small", "large"])
def test_loss_soon_after_a_join_is_reported_while_messages_flow(payload, earlier, caplog):
    async def main():
        witness, gaps = Witness(), []
        async with cluster(2, config=CONFIG) as net:
            await publish(net[0], earlier)
            await net.converged()
            reader = net.node("reader", delegate=witness)
            reader.subscriber("events", lambda _: None, on_gap=lambda: gaps.append(1))
            async with reader:
                await reader.ready()
                await net.converged()
                await publish(net[0], earlier)
                await net.converged()
                await miss_five(net, reader)
                gaps.clear()
                await publish(net[0], 12, payload, interval_s=TTL_S / 3)
                assert reader.stats()["tree_ids_missed"] == 5
                assert witness.losses == {"tree_ids_missed": 5}
                assert gaps == [1]

    run_in_virtual_time(main())
    assert [each.count for each in caplog.records if "messages expired" in each.message] == [5]


@matrix(has_store=[False, True], idle_s=[0, 5 * TTL_S], ci=[(False, 5 * TTL_S), (True, 0)])
def test_history_is_not_reported(has_store, idle_s):
    async def main():
        witness = Witness()
        async with cluster(2, config=CONFIG) as net:
            await publish(net[0], 20)
            await asyncio.sleep(2 * TTL_S)
            await publish(net[0], 1, LARGE)
            await net.converged()
            store = MemoryStore() if has_store else None
            async with net.node("reader", delegate=witness, store=store) as reader:
                if has_store:
                    reader.subscriber("events", lambda _: None, since=0)
                await reader.ready()
                await asyncio.sleep(idle_s + 1)
                await publish(net[0], 5, interval_s=TTL_S)
                await reader.shutdown()
        assert (witness.received, witness.losses) == (5, {})

    run_in_virtual_time(main())


def test_expired_history_is_not_reported_after_a_restart():
    async def main():
        witness, store = Witness(), MemoryStore()
        async with cluster(2, config=CONFIG) as net:
            await publish(net[0], 20)
            await asyncio.sleep(2 * TTL_S)
            for _ in range(2):
                async with net.node("reader", delegate=witness, store=store) as reader:
                    reader.subscriber("events", lambda _: None, since=0)
                    await reader.ready()
                    await publish(net[0], 5, interval_s=TTL_S)
        assert (witness.received, witness.losses) == (10, {})

    run_in_virtual_time(main())


def test_stopping_node_reports_a_gap_without_waiting_for_the_scan():
    async def main():
        witness = Witness()
        async with cluster(2, config=CONFIG) as net, net.node("reader", delegate=witness) as reader:
            await reader.ready()
            await miss_five(net, reader)
            await publish(net[0], 1, interval_s=3)
            assert witness.losses == {}
            await reader.shutdown()
            assert witness.losses == {"tree_ids_missed": 5}

    run_in_virtual_time(main())


def test_stopping_node_reports_losses_despite_the_rate_limit():
    async def main():
        witness = Witness()
        async with cluster(1) as net, net.node("reader", delegate=witness) as reader:
            await reader.ready()
            await net.converged()
            async with reader.subscribe("events", buffer=1, when_full="drop_newest"):
                await publish(net[0], 3, interval_s=2)
                assert witness.losses == {"subscription_dropped": 1}
                await reader.shutdown()
                assert witness.losses == {"subscription_dropped": 2}

    run_in_virtual_time(main())
