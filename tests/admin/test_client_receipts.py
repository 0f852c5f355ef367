"""A node keeps more receipts for the clients that ask for confirmations, within a shared limit."""

import asyncio

import pytest

from plumtree_quic import AsyncClient, LocalProtocolError
from plumtree_quic.admin import client_receipts, client_sessions
from plumtree_quic.admin.client_receipts import ReceiptTable
from plumtree_quic.api.results import Coverage
from plumtree_quic.pubsub.receipt import Receipt
from tests.rigs.clients import serving
from tests.rigs.waiting import WAIT_S, until

CONFIRMATIONS = {
    "_covered": lambda receipt: receipt.covered(timeout=WAIT_S),
    "accepted_by": lambda receipt: receipt.accepted_by("g", timeout=WAIT_S),
    "kept_by": lambda receipt: receipt.kept_by("/node/keeper", group="g", timeout=WAIT_S),
}


@pytest.fixture
def small_limits(monkeypatch):
    monkeypatch.setattr(client_receipts, "MIN_RECEIPTS", 4)
    monkeypatch.setattr(client_receipts, "SHARED_RECEIPTS", 60)


def sharing_table(sharers):
    table = ReceiptTable(sharers)
    table.add(0, "receipt")
    table.look_up(0)
    return table


def fill(table, count=100):
    for number in range(count):
        table.add(number, f"receipt {number}")


def assert_keeps_last(table, kept, count=100):
    oldest = count - kept
    assert table.look_up(oldest) == f"receipt {oldest}"
    with pytest.raises(LocalProtocolError, match=f"too old.* last {kept:,} publish calls"):
        table.look_up(oldest - 1)


@pytest.mark.parametrize("method", CONFIRMATIONS)
async def test_queued_confirmations_survive_the_broadcasts_that_overtake_them(
    pki, tmp_path, monkeypatch, small_limits, method
):
    resumed = asyncio.Event()

    async def wait_until_resumed(*_, **__):
        await resumed.wait()
        return Coverage(0, ())

    monkeypatch.setattr(client_sessions, "MAX_CALLS", 16)
    monkeypatch.setattr(Receipt, method, wait_until_resumed)
    async with serving(pki, tmp_path), AsyncClient(tmp_path, timeout=WAIT_S) as client:
        waits = []
        for _ in range(50):
            receipt = await client.broadcast(b"tea", "orders")
            waits.append(asyncio.create_task(CONFIRMATIONS[method](receipt)))
        assert not any(wait.done() for wait in waits)
        resumed.set()
        await asyncio.gather(*waits)


async def test_disconnected_client_returns_its_share(pki, tmp_path, monkeypatch, small_limits):
    sharers = set()
    monkeypatch.setattr(client_sessions, "ReceiptTable", lambda _: ReceiptTable(sharers))
    async with serving(pki, tmp_path):
        async with AsyncClient(tmp_path, timeout=WAIT_S) as client:
            receipt = await client.broadcast(b"tea", "orders")
            await receipt.covered()
            assert sharers
        await until(lambda: not sharers)


async def test_clients_of_a_node_share_one_limit(pki, tmp_path, small_limits):
    async with (
        serving(pki, tmp_path),
        AsyncClient(tmp_path, timeout=WAIT_S) as first,
        AsyncClient(tmp_path, timeout=WAIT_S) as second,
    ):
        for client in (first, second):
            receipt = await client.broadcast(b"tea", "orders")
            await receipt.covered()
        receipts = [await first.broadcast(b"tea", "orders") for _ in range(31)]
        await receipts[1].covered()
        with pytest.raises(LocalProtocolError, match="last 30 publish calls"):
            await receipts[0].covered()


def test_limits_are_those_in_the_manual():
    table = ReceiptTable(set())
    fill(table, 2_000)
    assert_keeps_last(table, 1_024, count=2_000)
    fill(table, 66_000)
    assert_keeps_last(table, 65_536, count=66_000)


def test_client_that_only_publishes_takes_no_share(small_limits):
    sharers = set()
    confirming = sharing_table(sharers)
    publishing = ReceiptTable(sharers)
    fill(publishing)
    fill(confirming)
    assert_keeps_last(confirming, 60)
    assert_keeps_last(publishing, 4)


@pytest.mark.parametrize(("others", "kept"), [(1, 30), (2, 20), (14, 4), (100, 4)])
def test_new_clients_shrink_an_idle_table_but_not_below_the_minimum(small_limits, others, kept):
    sharers = set()
    idle = sharing_table(sharers)
    fill(idle)
    for _ in range(others):
        fill(sharing_table(sharers))
    assert_keeps_last(idle, kept)


def test_reused_call_number_counts_as_the_newest(small_limits):
    table = ReceiptTable(set())
    for number in (1, 2, 3, 4, 1, 5):
        table.add(number, f"receipt {number}")
    assert table.look_up(1) == "receipt 1"
    with pytest.raises(LocalProtocolError, match="too old"):
        table.look_up(2)
