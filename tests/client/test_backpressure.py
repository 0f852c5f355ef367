"""A client that is behind leaves its backlog in its node, which treats it like a subscriber's."""

import asyncio
import contextlib
import os
import threading

import pytest

from plumtree_quic import AsyncClient, Client, LocalProtocolError
from plumtree_quic.admin import client_sessions, client_succession, permissions
from plumtree_quic.admin.control_server import ControlServer
from plumtree_quic.admin.peercred import PeerUser
from plumtree_quic.api.subscribe import MAX_SUBSCRIPTION_BYTES, MAX_SUBSCRIPTION_MESSAGES
from plumtree_quic.client.protocol import subscription_queue
from plumtree_quic.client.protocol.frames import FrameReader, client_socket_path, pack
from plumtree_quic.node.node import runtime_of
from plumtree_quic.resume.starting import Resumption
from tests.rigs import inside, nodes
from tests.rigs.clients import read
from tests.rigs.waiting import WAIT_S, until

PAYLOADS = [b"%0100d" % number for number in range(100)]
# Each of those payloads uses 200 bytes of credit.
IN_CLIENT = 10


@pytest.fixture
def little_credit(monkeypatch):
    monkeypatch.setattr(subscription_queue, "CREDIT_BYTES", 200 * IN_CLIENT)
    monkeypatch.setattr(subscription_queue, "WINDOW_BYTES", 200 * IN_CLIENT)


@pytest.fixture
def no_successor(monkeypatch):
    monkeypatch.setattr(client_succession, "SUCCESSION_S", 0)


@pytest.fixture
def opened(monkeypatch):
    """The options of each subscription that a node opens."""
    options = []
    subscribe = Resumption.subscribe

    def record(resumption, each, **more):
        options.append(each)
        return subscribe(resumption, each, **more)

    monkeypatch.setattr(Resumption, "subscribe", record)
    return options


def backlog_of(node):
    return sum(each.pending for each in inside.subscriptions(node))


async def fall_behind(node):
    await until(lambda: list(inside.subscriptions(node)))
    await node.broadcast_many(PAYLOADS, "rows")
    await until(lambda: backlog_of(node) == len(PAYLOADS) - IN_CLIENT)


async def test_backlog_waits_in_the_node_and_holds_up_nothing_else(node, tmp_path, little_credit):
    async with AsyncClient(tmp_path) as client, client.subscribe("rows") as rows:
        await fall_behind(node)
        async with client.subscribe("other", own=True) as other:
            await client.broadcast(b"tea", "other")
            assert (await read(other)).payload == b"tea"
        assert rows.pending == IN_CLIENT
        assert [each.payload for each in await nodes.collect(rows, 100)] == PAYLOADS


@pytest.mark.parametrize("kind", [Client, AsyncClient])
async def test_subscriber_works_through_a_backlog_in_the_node(node, tmp_path, little_credit, kind):
    seen, gate = [], threading.Event()

    def handle(message):
        gate.wait(WAIT_S)
        seen.append(message.payload)

    async with contextlib.AsyncExitStack() as stack:
        client = kind(tmp_path)
        stack.enter_context(client) if kind is Client else await stack.enter_async_context(client)
        client.subscriber("rows", handle)
        await until(lambda: list(inside.subscriptions(node)))
        await node.broadcast_many(PAYLOADS, "rows")
        await until(lambda: 0 < backlog_of(node) <= len(PAYLOADS) - IN_CLIENT)
        gate.set()
        await until(lambda: len(seen) == len(PAYLOADS))
    assert seen == PAYLOADS


async def test_node_sees_a_slow_reader_make_progress(node, tmp_path, little_credit, monkeypatch):
    monkeypatch.setattr(subscription_queue, "_PROGRESS_INTERVAL_S", 0)
    async with AsyncClient(tmp_path) as client, client.subscribe("rows") as rows:
        await fall_behind(node)
        await read(rows)
        await until(lambda: backlog_of(node) == len(PAYLOADS) - IN_CLIENT - 1)


async def test_node_sees_progress_after_a_large_message(node, tmp_path, little_credit, monkeypatch):
    monkeypatch.setattr(subscription_queue, "_PROGRESS_INTERVAL_S", 0)
    async with AsyncClient(tmp_path) as client, client.subscribe("rows") as rows:
        await node.broadcast_many([b"", bytes(50_000), *PAYLOADS], "rows")
        await until(lambda: rows.pending == 2 and backlog_of(node) == len(PAYLOADS))
        await read(rows)
        await until(lambda: backlog_of(node) == len(PAYLOADS) - 1)


async def test_overflow_in_the_node_ends_only_that_subscription(node, tmp_path, little_credit):
    async with AsyncClient(tmp_path) as client, client.subscribe("rows") as rows:
        receipt = await client.broadcast(b"", "other")
        await fall_behind(node)
        (subscription,) = inside.subscriptions(node)
        subscription._buffer.max_items = subscription.pending
        await node.broadcast(b"one too many", "rows")
        await until(lambda: node.stats()["subscription_overflows"])
        assert [each.payload for each in await nodes.collect(rows, 100)] == PAYLOADS
        with pytest.raises(LocalProtocolError, match="fell more than"):
            await read(rows)
        await receipt.covered()  # only the same connection can ask this


@pytest.mark.usefixtures("no_successor")
async def test_closing_client_counts_the_backlog_in_the_node_too(node, tmp_path, little_credit):
    async with AsyncClient(tmp_path) as client:

        @client.subscriber("rows")
        async def close_at_once(_):
            await until(lambda: backlog_of(node))
            await client.close()

        await until(lambda: list(inside.subscriptions(node)))
        await node.broadcast_many(PAYLOADS, "rows")
        await until(lambda: node.stats()["messages_abandoned"] >= len(PAYLOADS) - IN_CLIENT)


@pytest.mark.usefixtures("no_successor")
async def test_own_broadcasts_are_no_abandoned_backlog(node, tmp_path, little_credit):
    async with AsyncClient(tmp_path) as client:

        @client.subscriber("rows")
        async def close_at_once(_):
            await client.broadcast_many(PAYLOADS, "rows")
            await until(lambda: backlog_of(node) >= len(PAYLOADS))
            await client.close()

        await until(lambda: list(inside.subscriptions(node)))
        (subscription,) = inside.subscriptions(node)
        await node.broadcast_many([b"", bytes(50_000), b""], "rows")
        await until(lambda: not subscription.is_open)
    assert node.stats()["messages_abandoned"] <= 2


async def test_stopping_node_sends_the_backlog_first(node, tmp_path, little_credit):
    async with AsyncClient(tmp_path) as client, client.subscribe("rows") as rows:
        await fall_behind(node)
        await node.leave()
        await node.shutdown()
        assert [each.payload for each in await nodes.collect(rows, 100)] == PAYLOADS


async def test_stop_leaves_each_message_with_the_client_or_in_the_buffer(node, tmp_path):
    reader, writer = await asyncio.open_unix_connection(str(client_socket_path(tmp_path)))
    writer.write(pack({"version": 1}) + pack({"number": 1, "op": "subscribe"}))
    await until(lambda: list(inside.subscriptions(node)))
    (subscription,) = inside.subscriptions(node)
    writer.transport.pause_reading()
    count = 3_000
    await node.broadcast_many([bytes(1_000)] * count)
    await until(lambda: count / 2 < subscription.pending < count - 200)
    state = runtime_of(node).state
    assert state.are_clients_busy()
    state.stop_clients()
    writer.transport.resume_reading()
    frames, received = FrameReader(reader, 65_536), []
    with contextlib.suppress(EOFError, ConnectionError):
        while True:
            fields, _ = await asyncio.wait_for(frames.next(), WAIT_S)
            received += [fields["message"]["seq"]] if "message" in fields else []
    writer.close()
    assert subscription.is_open
    received += [each.seq for each in await nodes.collect(subscription, subscription.pending)]
    assert received == list(range(1, count + 1))


async def test_message_that_arrives_after_the_stop_stays_in_the_buffer(node, tmp_path):
    async with AsyncClient(tmp_path) as client, client.subscribe("rows") as rows:
        runtime_of(node).state.stop_clients()
        await node.broadcast(b"late", "rows")
        await until(lambda: client._connection._session.is_leaving and backlog_of(node))
        assert not rows.pending


@pytest.mark.parametrize(
    "options", [{}, {"when_full": "disconnect"}, {"buffer": 5}, {"buffer_bytes": 5}], ids=repr
)
async def test_only_default_limits_slow_publishers(node, tmp_path, opened, options):
    async with AsyncClient(tmp_path) as client, client.subscribe(**options):
        with Client(tmp_path) as blocking:
            await asyncio.to_thread(blocking.subscribe, **options)
    assert [(each.buffer, each.buffer_bytes, each.slows_publishers) for each in opened] == 2 * [
        (MAX_SUBSCRIPTION_MESSAGES, MAX_SUBSCRIPTION_BYTES, not options)
    ]
    assert len({each.resume_id for each in opened}) == 2


async def test_other_user_has_smaller_limits_and_slows_nobody(
    pki, tmp_path, opened, little_credit, monkeypatch
):
    guest = PeerUser(os.getuid() + 1, frozenset([os.getgid()]))
    monkeypatch.setattr(permissions, "get_peer_user", lambda _: guest)
    async with nodes.node(pki) as node:
        control = ControlServer(node, tmp_path, [str(os.getgid())])
        await control.start()
        async with AsyncClient(tmp_path) as client, client.subscribe() as rows:
            await node.broadcast_many(PAYLOADS)
            await until(lambda: rows.pending == len(PAYLOADS))  # its own buffer is the larger one
        await control.close()
    assert [(each.buffer, each.buffer_bytes, each.slows_publishers) for each in opened] == [
        (client_sessions.MAX_GUEST_MESSAGES, client_sessions.MAX_GUEST_BYTES, False)
    ]


async def test_command_slows_nobody(node, tmp_path, opened):
    reader, writer = await asyncio.open_unix_connection(str(ControlServer(node, tmp_path).path))
    writer.write(b'{"op": "subscribe"}\n')
    await reader.readline()
    writer.close()
    assert [each.slows_publishers for each in opened] == [False]
