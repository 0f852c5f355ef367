"""A misbehaving local client cannot affect the node or its other clients."""

import asyncio
import contextlib
import json
import os

import pytest

from plumtree_quic import AsyncClient, MemoryStore, Node, PlumtreeConfig, ReplyLost
from plumtree_quic.admin import client_feed, client_quota, client_sessions, permissions
from plumtree_quic.admin.control_server import ControlServer
from plumtree_quic.client.protocol.frames import (
    MAX_HEADER_BYTES,
    FrameReader,
    client_socket_path,
    pack,
)
from tests.rigs import inside, nodes
from tests.rigs.clients import serving
from tests.rigs.waiting import WAIT_S, until

MEMBERS = {"op": "members"}


@pytest.fixture
async def node(pki, tmp_path):
    async with nodes.node(pki) as node:
        control = ControlServer(node, tmp_path)
        await control.start()
        yield node
        await control.close()


@contextlib.asynccontextmanager
async def raw_client(state_dir):
    """A raw connection that has exchanged versions, for the test to send any frames on."""
    reader, writer = await asyncio.open_unix_connection(str(client_socket_path(state_dir)))
    writer.write(pack({"version": 1}))
    frames = FrameReader(reader, 65_536)
    assert (await frames.next())[0]["version"] == 1
    yield frames, writer
    writer.transport.abort()  # discards unsent data


async def read_until_closed(frames):
    """Read until the node closes the connection."""
    async with asyncio.timeout(WAIT_S):
        with contextlib.suppress(ConnectionError, EOFError):
            while True:
                await frames.next()


@pytest.mark.parametrize(
    "frame",
    [
        b"\xff\xff\xff\xff",
        (MAX_HEADER_BYTES + 65_537).to_bytes(4, "big"),
        b"\0\0\0\0",
        b"\0\0\0\x02{}",
        b"\0\0\0\x03{]\n",
        b"\0\0\0\x03[]\n",
        b"\0\0\0\x03{}\n",
        (10_001).to_bytes(4, "big") + b"[" * 10_000 + b"\n",
        pack({"number": "1"}),
        pack({"number": 1, "op": "subscribe"}) * 2,
    ],
    ids=repr,
)
async def test_malformed_frame_closes_only_its_own_connection(node, tmp_path, frame):
    async with AsyncClient(tmp_path) as other, raw_client(tmp_path) as (frames, writer):
        await other.members()
        writer.write(frame)
        await read_until_closed(frames)
        async with other.subscribe(own=True) as messages:
            await other.broadcast(b"still works")
            assert (await anext(messages)).payload == b"still works"


@pytest.mark.parametrize(
    "call",
    [
        {"op": "explode"},
        {},
        {"op": ["publish"]},
        {"op": "publish", "topic": 7},
        {"op": "publish", "headers": "none"},
        {"op": "covered"},
        {"op": "covered", "publish": 7},
        {"op": "request"},
        {"op": "request", "node_id": 7},
        {"op": "subscribe", "topics": "orders"},
        {"op": "subscribe", "topics": [7]},
        {"op": "subscribe", "credit": "much"},
        {"op": "subscribe", "resume_id": "x" * 65},
        {"op": "subscribe", "slows_publishers": "no"},
    ],
    ids=repr,
)
async def test_invalid_call_gets_an_error_and_the_next_one_works(node, tmp_path, call):
    async with raw_client(tmp_path) as (frames, writer):
        writer.write(pack({"number": 1, **call}))
        reply, _ = await frames.next()
        assert reply["number"] == 1
        assert all(isinstance(each, str) for each in reply["error"])
        writer.write(pack({"number": 1, **MEMBERS}))
        reply, members = await frames.next()
        assert reply["answer"] == {}
        assert [each["node_id"] for each in json.loads(members)] == [node.id]


async def test_literal_topics_alone_do_not_match_all_topics(node, tmp_path):
    async with raw_client(tmp_path) as (frames, writer):
        writer.write(pack({"number": 1, "op": "subscribe", "literal_topics": ["a.*"], "own": True}))
        await frames.next()
        await node.broadcast(b"other", "a.b")
        await node.broadcast(b"wanted", "a.*")
        assert (await frames.next())[1] == b"wanted"


async def test_client_with_another_version_receives_ours(node, tmp_path):
    reader, writer = await asyncio.open_unix_connection(str(client_socket_path(tmp_path)))
    frames = FrameReader(reader, 0)
    writer.write(pack({"version": 2}))
    assert (await frames.next())[0]["version"] == 1
    await read_until_closed(frames)
    writer.close()


async def write_until_closed(writer):
    """Send harmless frames without reading, until the node closes the connection."""

    def is_closed():
        writer.write(pack({"number": 0, "op": "cancel"}))
        return writer.transport.is_closing()

    await until(is_closed)


async def test_subscriber_that_never_reads_is_disconnected(node, tmp_path, monkeypatch):
    monkeypatch.setattr(client_feed, "_CLOSE_CHECK_INTERVAL_S", 0.01)
    async with AsyncClient(tmp_path) as other, raw_client(tmp_path) as (frames, writer):
        writer.write(pack({"number": 1, "op": "subscribe", "topics": ["large"]}))
        assert (await frames.next())[0] == {"number": 1, "answer": {}}
        async with other.subscribe("small") as messages:
            (stuck,) = [each for each in inside.subscriptions(node) if each.topic == ("large",)]
            stuck._buffer.max_items = 10
            while stuck.is_open:
                await node.broadcast(bytes(60_000), "large")
            await write_until_closed(writer)
            await node.broadcast(b"still works", "small")
            assert (await anext(messages)).payload == b"still works"


async def test_client_that_reads_no_replies_is_disconnected(node, tmp_path, monkeypatch):
    monkeypatch.setattr(client_quota, "_MIN_FRAME_BYTES", 1)
    node.handler("large", lambda _request: bytes(60_000))
    async with AsyncClient(tmp_path) as other, raw_client(tmp_path) as (_, writer):
        for number in range(1, 65):
            writer.write(pack({"number": number, "op": "request_any", "handler": "large"}))
        await write_until_closed(writer)
        assert len(await other.request_any(b"", handler="large")) == 60_000


@pytest.mark.slow
async def test_client_cannot_hold_memory_by_announcing_a_frame(pki, tmp_path, monkeypatch):
    monkeypatch.setattr(client_sessions, "upload_timeout", lambda _size: 0.01)
    config = PlumtreeConfig.lan(max_message_size=10_000_000)
    async with (
        serving(pki, tmp_path, config=config),
        AsyncClient(tmp_path) as other,
        other.subscribe(own=True) as messages,
    ):
        for _ in range(20):  # more than the node's memory budget
            async with raw_client(tmp_path) as (frames, writer):
                writer.write((9_000_000).to_bytes(4, "big") + b"{")
                await read_until_closed(frames)
        monkeypatch.undo()
        await other.broadcast(bytes(9_000_000))
        assert len((await anext(messages)).payload) == 9_000_000


async def test_large_calls_wait_for_memory_in_order():
    shared = client_quota.MemoryBudget(1)
    size = shared._available_bytes // 2
    await shared.acquire(size)
    waiters = [asyncio.create_task(shared.acquire(each)) for each in (2 * size, size, size)]
    await asyncio.sleep(0)
    assert not any(each.done() for each in waiters)
    waiters[0].cancel()
    await waiters[1]
    assert not waiters[2].done()
    shared.release(size)
    await waiters[2]
    shared.release(2 * size)
    assert shared._available_bytes == 2 * size


@pytest.mark.slow
async def test_flood_of_calls_with_unread_replies_gets_backpressure(node, tmp_path):
    async with AsyncClient(tmp_path) as other, raw_client(tmp_path) as (_, writer):
        sent = 0
        # The node has stopped reading once the client's write buffer stays full for many polls.
        polls = 0
        while polls < 100:
            if writer.transport.get_write_buffer_size() == 0:
                polls = 0
                writer.write(pack({"number": (sent := sent + 1), **MEMBERS}, bytes(10_000)))
                assert sent < 10_000, "the node never stops reading"
            polls += 1
            await asyncio.sleep(0.001)
        assert [each.node_id for each in await other.members()] == [node.id]


async def test_subscription_ends_on_cancel_or_disconnect(node, tmp_path):
    async with raw_client(tmp_path) as (frames, writer):
        for number in (1, 2):
            writer.write(pack({"number": number, "op": "subscribe", "topics": None}))
            await frames.next()
        await until(lambda: len(list(inside.subscriptions(node))) == 2)
        writer.write(pack({"number": 1, "op": "cancel"}))
        await until(lambda: len(list(inside.subscriptions(node))) == 1)
    await until(lambda: not list(inside.subscriptions(node)))


async def test_another_user_cannot_use_the_node(node, tmp_path, monkeypatch):
    other_user = permissions.PeerUser(os.getuid() + 1, frozenset())
    monkeypatch.setattr(permissions, "get_peer_user", lambda _connection: other_user)
    reader, writer = await asyncio.open_unix_connection(str(client_socket_path(tmp_path)))
    assert await reader.read() == b""
    writer.close()


async def test_client_connections_are_limited(node, tmp_path, monkeypatch, caplog):
    monkeypatch.setattr(client_sessions, "MAX_CLIENTS", 1)
    async with raw_client(tmp_path):
        reader, writer = await asyncio.open_unix_connection(str(client_socket_path(tmp_path)))
        refusal, _ = await FrameReader(reader, 0).next()
        assert "limit of 1 clients" in refusal["refused"]
        # A client that checks only the version must not take this for a welcome.
        assert "too many connections" in refusal["version"]
        assert await reader.read() == b""
        writer.close()
    assert "refused a connection: 1 clients are already connected" in caplog.text


@pytest.mark.slow
async def test_slow_requests_block_no_other_call_and_can_be_canceled(node, tmp_path):
    running = set()

    async def slow(request):
        running.add(request)
        try:
            await asyncio.Event().wait()
        finally:
            running.discard(request)

    node.handler("slow", slow, concurrency=1_000)
    node.handler("quick", lambda _request: b"quick")
    async with AsyncClient(tmp_path, timeout=WAIT_S) as client:
        count = 2 * client_sessions.MAX_CALLS
        calls = [asyncio.create_task(client.request_any(b"", handler="slow")) for _ in range(count)]
        await until(lambda: len(running) > 200)
        await client.broadcast(b"")
        assert await client.request_any(b"", handler="quick") == b"quick"
        for each in calls:
            each.cancel()
        await asyncio.wait(calls)
        await until(lambda: not running)


async def test_unexpected_error_is_logged_and_returned(node, tmp_path, monkeypatch, caplog):
    monkeypatch.setattr(Node, "members", lambda *_, **__: 1 / 0)
    async with AsyncClient(tmp_path, timeout=WAIT_S) as client:
        with pytest.raises(ReplyLost, match="ZeroDivisionError"):
            await client.members()
    assert [each.event for each in caplog.records if each.exc_info] == ["program.error"]


async def test_ack_counts_even_if_the_client_disconnects_immediately(pki, tmp_path):
    store = MemoryStore()
    async with (
        serving(pki, tmp_path, store=store) as node,
        raw_client(tmp_path) as (frames, writer),
    ):
        writer.write(pack({"number": 1, "op": "subscribe", "ack": "manual", "name": "till"}))
        await frames.next()
        await node.broadcast(b"")
        await frames.next()
        ack = pack({"number": 2, "op": "ack", "subscription": 1, "place": 1})
        writer.write(ack + pack({"number": "ends the connection"}))
        await read_until_closed(frames)
    assert store.reader("till").acked


async def test_stopping_node_waits_for_all_acks(pki, tmp_path):
    async with nodes.node(pki, store=MemoryStore()) as node, AsyncClient(tmp_path) as client:
        control = ControlServer(node, tmp_path)
        await control.start()
        finish = control._client_listener.drain
        async with client.subscribe("a", ack="manual", name="jobs") as messages:
            await node.broadcast_many([b"1", b"2"], "a")
            first, second = await anext(messages), await anext(messages)
            control.leave_asked.set()
            assert finish()
            await client.broadcast(b"the result of the first", "b")
            await first.ack()
            assert finish()
            await node.broadcast(b"for the next node", "a")
            await second.ack()
            assert not finish()
            assert not messages.pending
        await control.close()
