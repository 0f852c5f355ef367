"""`accepted_by` on the receipts of the clients and of `BlockingNode`, compared with a `Node`."""

import asyncio
import contextlib

import pytest

from plumtree_quic import (
    AsyncClient,
    ConfigError,
    LocalProtocolError,
    NotCovered,
    ReplyLost,
    SqliteStore,
)
from plumtree_quic.admin import client_receipts, client_sessions
from plumtree_quic.admin.control_server import ControlServer
from tests.rigs import nodes
from tests.rigs.clients import replica_of, serving
from tests.rigs.waiting import WAIT_S, until


@pytest.fixture
async def stranded(pki, tmp_path):
    """A node that outlives its worker, and so stops with the jobs that it has rejected."""
    with contextlib.suppress(NotCovered):
        async with serving(pki, tmp_path) as node:
            yield node


@pytest.fixture
def waits(monkeypatch):
    """The groups that the node is waiting for on behalf of its clients."""
    groups = []
    accepted_by = client_sessions._ClientSession._accepted_by

    async def record(session, number, fields, payload):
        groups.append(fields["group"])
        try:
            return await accepted_by(session, number, fields, payload)
        finally:
            groups.remove(fields["group"])

    monkeypatch.setattr(client_sessions._ClientSession, "_accepted_by", record)
    return groups


@pytest.mark.slow
async def test_only_the_named_group_and_replicas_can_accept(pki, node, publisher):
    receipt = await publisher.broadcast(b"tea", "orders")
    with pytest.raises(NotCovered, match="'g'") as caught:
        await receipt.accepted_by("g", 0.05)
    assert caught.value.missing == ()
    async with replica_of(pki, node) as worker:
        assert await receipt.accepted_by("g", WAIT_S) is None
        for replicas in ("/node/w", {"/node/w", "/node/x"}, ("/node/*",)):
            await receipt.accepted_by("g", None, replicas=replicas)
        with pytest.raises(NotCovered):
            await receipt.accepted_by("g", 0.3, replicas=["/node/x"])
        with pytest.raises(NotCovered):
            await receipt.accepted_by("other", 0)
        await until(lambda: worker.handled == [b"tea"])


async def test_invalid_arguments_are_rejected(publisher):
    receipt = await publisher.broadcast(b"tea", "orders")
    for group in ("", "two words", "g" * 49, "g" * 100_000, None, 7, b"g", ["g"]):
        with pytest.raises(ConfigError, match="group"):
            await receipt.accepted_by(group)
    for replicas in ("", "w", [], [7], 7, b"/node/w", [b"/node/w"], object()):
        with pytest.raises(ConfigError, match="replicas"):
            await receipt.accepted_by("g", replicas=replicas)
    for timeout in ("soon", -1, True, float("nan")):
        with pytest.raises(ConfigError, match="timeout"):
            await receipt.accepted_by("g", timeout)
    await publisher.broadcast(b"still connected")


@pytest.mark.slow
async def test_split_broadcast_many_is_accepted_only_as_a_whole(pki, stranded, tmp_path):
    payloads = [bytes([number]) * 40_000 for number in range(3)]  # one call each
    async with AsyncClient(tmp_path) as client, replica_of(pki, stranded, rejected=[b"x" * 40_000]):
        await (await client.broadcast_many(payloads, "orders")).accepted_by("g", WAIT_S)
        receipt = await client.broadcast_many([*payloads, b"x" * 40_000], "orders")
        with pytest.raises(NotCovered):
            await receipt.accepted_by("g", 1.0)


@pytest.mark.slow
async def test_messages_between_the_calls_of_a_broadcast_many_do_not_count(pki, stranded, tmp_path):
    async with AsyncClient(tmp_path) as client, replica_of(pki, stranded, rejected=[b"x" * 40_000]):
        receipt, *_ = await asyncio.gather(
            client.broadcast_many([bytes(40_000)] * 4, "orders"),
            client.broadcast_many([b"x" * 40_000] * 4, "orders"),
            client.broadcast_many([bytes(40_000)] * 4, "news"),
        )
        await receipt.accepted_by("g", WAIT_S)


@pytest.mark.slow
async def test_restarted_node_is_not_asked_but_still_offers_the_message(pki, tmp_path):
    async with AsyncClient(tmp_path, timeout=WAIT_S) as client:
        async with serving(pki, tmp_path, store=SqliteStore(tmp_path / "store.db")):
            old = await client.broadcast(b"old", "orders")
            waiting = asyncio.create_task(old.accepted_by("g", WAIT_S))
            await client.members()
        with pytest.raises(ReplyLost, match="has stopped"):
            await waiting
        async with (
            serving(pki, tmp_path, store=SqliteStore(tmp_path / "store.db")) as node,
            replica_of(pki, node) as worker,
        ):
            # This call has the same number as the first, on another connection.
            await (await client.broadcast(b"new", "orders")).accepted_by("g", WAIT_S)
            with pytest.raises(ReplyLost, match="has stopped"):
                await old.accepted_by("g")
            await until(lambda: sorted(worker.handled) == [b"new", b"old"])


@pytest.mark.slow
async def test_leaving_node_still_answers(pki, tmp_path):
    async with nodes.node(pki) as node, replica_of(pki, node), AsyncClient(tmp_path) as client:
        control = ControlServer(node, tmp_path)
        await control.start()
        try:
            receipt = await client.broadcast(b"tea", "orders")
            control.leave_asked.set()
            await receipt.accepted_by("g", WAIT_S)
        finally:
            await control.close()


async def test_cancellation_and_disconnection_end_the_nodes_wait(node, tmp_path, waits):
    async with AsyncClient(tmp_path) as client:
        receipt = await client.broadcast(b"tea", "orders")
        first = asyncio.create_task(receipt.accepted_by("first", None))
        second = asyncio.create_task(receipt.accepted_by("second", None))
        await until(lambda: len(waits) == 2)
        first.cancel()
        await until(lambda: waits == ["second"])
    with pytest.raises(ReplyLost):
        await second
    await until(lambda: not waits)


async def test_many_waits_are_queued_and_do_not_block_the_client(pki, tmp_path, waits, monkeypatch):
    monkeypatch.setattr(client_sessions, "MAX_CALLS", 16)
    async with serving(pki, tmp_path), AsyncClient(tmp_path) as client:
        receipt = await client.broadcast(b"tea", "orders")
        tasks = [asyncio.create_task(receipt.accepted_by("g", None)) for _ in range(50)]
        await until(lambda: waits)
        await (await client.broadcast(b"coffee")).covered()
        assert len(waits) < 16
        with pytest.raises(NotCovered, match="the local node accepted it"):
            await receipt.accepted_by("g", 0)
        for task in tasks:
            task.cancel()
        await until(lambda: not waits)


async def test_malformed_calls_fail_and_keep_the_connection(node, tmp_path):
    async with AsyncClient(tmp_path) as client:
        receipt = await client.broadcast(b"tea", "orders")
        valid = {"op": "accepted_by", "publishes": [1], "group": "g", "timeout": 0}
        ((session, _),) = receipt._call_ids.items()

        async def error_of(**fields):
            call = session.start(valid | fields)
            await until(lambda: call.is_done)
            return type(call.error)

        for publishes in (None, [], 1, "1", {}, [[1]]):
            assert await error_of(publishes=publishes) is ConfigError
        for fields in ({"group": None}, {"replicas": []}, {"timeout": "soon"}):
            assert await error_of(**fields) is ConfigError
        assert await error_of(publishes=[1, 999]) is LocalProtocolError
        assert await error_of() is NotCovered


async def test_receipt_that_the_node_no_longer_tracks_is_an_error(node, tmp_path, monkeypatch):
    monkeypatch.setattr(client_receipts, "MIN_RECEIPTS", 1)
    async with AsyncClient(tmp_path) as client:
        receipt = await client.broadcast(b"tea", "orders")
        await client.broadcast(b"coffee", "orders")
        with pytest.raises(LocalProtocolError, match="too old"):
            await receipt.accepted_by("g")
