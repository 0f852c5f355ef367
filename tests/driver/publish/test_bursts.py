"""A tight loop of calls from a thread or a client shares bundles. A single message never waits."""

import asyncio
from concurrent.futures import ThreadPoolExecutor
from math import inf

import pytest

from plumtree_quic import AsyncClient, Client, SqliteStore
from plumtree_quic.concurrency import bursts
from plumtree_quic.concurrency.bursts import BurstDetector
from plumtree_quic.driver.publish import batch
from plumtree_quic.testing import cluster
from tests.rigs import inside, nodes
from tests.rigs.clients import serving
from tests.rigs.private import virtual


def test_only_the_fourth_call_of_one_threads_tight_loop_is_a_burst():
    detector = BurstDetector()

    def call(now):
        is_burst = detector.on_call(now)
        detector.on_return(now)
        return is_burst

    assert [call(each / 100_000) for each in range(5)] == [False] * 3 + [True] * 2
    with ThreadPoolExecutor(1) as pool:
        assert not pool.submit(call, 0.00005).result()
    assert call(0.00005)
    assert not any(call(each / 1_000) for each in range(1, 10))


@pytest.fixture
def endless_bursts(monkeypatch):
    """Make every loop count as tight, and its bundle wait, however slow the machine is."""
    monkeypatch.setattr(bursts, "BURST_GAP_S", inf)
    monkeypatch.setattr(batch, "BURST_LINGER_S", 3_600.0)
    monkeypatch.setattr("plumtree_quic.node.blocking._bursts", BurstDetector())


@pytest.mark.usefixtures("endless_bursts")
def test_loop_on_a_blocking_node_shares_a_bundle_that_leaving_sends():
    with cluster(1) as net, net[0].subscribe() as messages:
        with net.node("loop") as sender:
            for number in range(50):
                sender.broadcast(b"%d" % number)
            assert sender.stats()["bundles_built"] <= 4
        assert sorted(int(messages.get(30).payload) for _ in range(50)) == list(range(50))


@pytest.mark.usefixtures("endless_bursts")
@pytest.mark.parametrize("is_async", [False, True], ids=["Client", "AsyncClient"])
async def test_loop_on_a_client_shares_a_bundle(is_async, pki, tmp_path):
    def publish():
        with Client(tmp_path) as client:
            for _ in range(50):
                client.broadcast(b"x")

    async with serving(pki, tmp_path) as node:
        if is_async:
            async with AsyncClient(tmp_path) as client:
                for _ in range(50):
                    await client.broadcast(b"x")
        else:
            await asyncio.to_thread(publish)
        assert node.stats()["messages_accepted"] == 50
        assert node.stats()["bundles_built"] <= 3


@virtual
async def test_burst_is_sent_after_its_linger_or_with_another_callers_message():
    async with cluster(1) as (node,), node.subscribe(own=True) as messages:
        publisher = inside.publisher(node)
        for _ in range(2):
            await publisher.in_burst(node.broadcast(b"loop"))
            await asyncio.sleep(0.4 * batch.BURST_LINGER_S)
        assert messages.pending == 0
        await asyncio.sleep(0.4 * batch.BURST_LINGER_S)
        assert messages.pending == 2
        for order in (("loop", "single"), ("single", "loop")):
            before = messages.pending
            for each in order:
                broadcast = node.broadcast(each.encode())
                await (publisher.in_burst(broadcast) if each == "loop" else broadcast)
            await asyncio.sleep(0.1 * batch.BURST_LINGER_S)
            assert messages.pending == before + 2


@pytest.mark.usefixtures("endless_bursts")
async def test_loop_that_waits_for_a_durable_store_does_not_linger(pki, tmp_path):
    async with nodes.node(pki, store=SqliteStore(tmp_path / "a.db")) as node:
        await inside.publisher(node).in_burst(node.broadcast(b"x", timeout=30))
        assert node.stats()["bundles_built"] == 1
