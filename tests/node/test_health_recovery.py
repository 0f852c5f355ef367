"""Graceful operations never degrade health, and the reasons that a fault causes end with it."""

import asyncio
import contextlib

import pytest

from plumtree_quic import MemoryStore
from plumtree_quic.testing import cluster
from tests.rigs import inside
from tests.rigs.marks import sweep
from tests.rigs.private import virtual

pytestmark = pytest.mark.slow


@contextlib.asynccontextmanager
async def repeating(action, interval_s):
    async def repeat():
        while True:
            await action()
            await asyncio.sleep(interval_s)

    task = asyncio.create_task(repeat())
    try:
        yield
    finally:
        task.cancel()
        with contextlib.suppress(asyncio.CancelledError):
            await task


def publishing(node, interval_s=0.1):
    return repeating(lambda: node.broadcast(b"tea", "orders"), interval_s)


@contextlib.asynccontextmanager
async def watching(nodes, interval_s=0.5):
    """Collect the health reasons of `nodes`, a list that may change."""
    reasons = set()

    async def poll():
        reasons.update(reason for node in nodes for reason in node.health().reasons)

    async with repeating(poll, interval_s):
        yield reasons


async def stop(node):
    await node.leave()
    await node.shutdown()


@pytest.mark.parametrize("has_store", [True, False])
@virtual
async def test_catching_up_after_a_restart_is_healthy(has_store):
    store = MemoryStore() if has_store else None
    async with cluster(2) as net, publishing(net[0]):
        async with net.node("audit", store=store):
            await asyncio.sleep(5.0)
        await asyncio.sleep(12.0)
        async with net.node("audit", store=store) as audit, watching([*net, audit]) as reasons:
            await asyncio.sleep(20.0)
            assert audit.stats()["tree_repaired"] > 100
    assert reasons == set()


@virtual
async def test_fetching_history_after_a_join_is_healthy():
    async with cluster(1) as net:
        async with publishing(net[0]):
            await asyncio.sleep(10.0)
        audit = net.node("audit", store=MemoryStore())
        audit.subscriber("orders", lambda _: None, since=0)
        async with audit, watching([audit]) as reasons:
            await asyncio.sleep(10.0)
            assert audit.stats()["tree_repaired"] > 90
    assert reasons == set()


@pytest.mark.parametrize("outage_s", [8.0, 25.0, 50.0])
@virtual
async def test_catching_up_after_a_partition_does_not_report_an_unstable_tree(outage_s):
    async with cluster(4) as net:
        with net.partition(*net[2:]):
            await asyncio.sleep(4.0)
            async with publishing(net[0], 0.05):
                await asyncio.sleep(outage_s - 4.0)
        await net.converged(timeout=90.0)
        await asyncio.sleep(10.0)
        assert [node.health().reasons for node in net] == [()] * 4


@virtual
async def test_tree_that_keeps_losing_pushes_is_reported_until_it_recovers(monkeypatch):
    async with cluster(2) as net, publishing(net[0], 0.2):
        web, audit = net
        tree = inside.core(web).broadcasts

        def announce(arrival, links, effects):
            tree._lazy_push(
                arrival,
                links,
                inside.now(web),
                effects,
                is_pushed=False,
                is_first=False,
                announce_now=False,
            )

        with monkeypatch.context() as patch:
            patch.setattr(tree, "_eager_push", announce)
            await asyncio.sleep(10.0)
            async with net.node("newcomer"):
                await asyncio.sleep(15.0)
                (reason,) = audit.health().reasons
        assert "the broadcast tree was unstable" in reason
        await asyncio.sleep(65.0)
        assert audit.health().reasons == ()


@pytest.mark.parametrize("size", sweep([1, 2, 4], ci=[1, 4]))
@pytest.mark.parametrize("names", ["same", "new"])
@virtual
async def test_rolling_update_never_degrades_a_running_node(size, names):
    async with cluster(1) as net, publishing(net[0]):
        net.delay(0.02)
        running = [net[0]]
        async with watching(running, 0.02) as reasons:
            for number in range(2 * size):
                if number >= size:
                    await stop(running.pop(1))
                node = net.node(f"api#{number % size if names == 'same' else number}")
                await node.start()
                running.append(node)
                await asyncio.sleep(1.5)
            while len(running) > 1:
                await stop(running.pop())
            await asyncio.sleep(10.0)
    assert reasons == set()


@virtual
async def test_join_does_not_degrade_a_member_that_is_slow_to_connect():
    async with cluster(3) as net:
        net.delay(0.1, net[2])
        async with (
            watching(net, 0.02) as reasons,
            net.node("api") as api,
            watching([api], 0.02) as own_reasons,
        ):
            await asyncio.sleep(3.0)
    assert reasons | own_reasons == set()
