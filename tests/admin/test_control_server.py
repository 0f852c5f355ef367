"""A node's control socket: access control and responses."""

import asyncio
import base64
import contextlib
import json
import os
import socket
import stat

import pytest

from plumtree_quic import AsyncClient, ConfigError, LinkError, PlumtreeConfig, PlumtreeError
from plumtree_quic.admin import client_sessions, control_client, permissions
from plumtree_quic.admin.control_client import send_request, socket_path, stream
from plumtree_quic.admin.control_server import ControlServer
from plumtree_quic.api.subscribe import MAX_SUBSCRIPTION_BYTES
from plumtree_quic.ids import member_key
from plumtree_quic.node import Message
from plumtree_quic.store.contract import StoredBundle
from plumtree_quic.wire import build_bundle
from tests.rigs import inside, nodes
from tests.rigs.waiting import WAIT_S, until


@pytest.fixture
async def node(pki):
    async with nodes.node(pki) as node:
        yield node


@pytest.fixture
async def control(node, tmp_path):
    """The control server of `node`."""
    server = ControlServer(node, tmp_path)
    await server.start()
    yield server
    await server.close()


@pytest.fixture
def path(control, tmp_path):
    return socket_path(tmp_path)


async def call(path, request, payload=b""):
    """Send a request and return the response."""
    return await asyncio.to_thread(send_request, path, request, payload)


@contextlib.asynccontextmanager
async def connected(path):
    reader, writer = await asyncio.open_unix_connection(str(path))
    yield reader, writer
    writer.close()
    await writer.wait_closed()


async def test_status_reports_the_node_its_members_and_its_health(node, path):
    response = await call(path, {"op": "status"})
    assert response["node_id"] == node.id
    assert response["health"] == "healthy"
    assert [each["state"] for each in response["members"]] == ["alive"]


async def test_publish_returns_the_message_id(node, path):
    payload = base64.b64encode(b"x").decode()
    response = await call(path, {"op": "publish", "payload": payload, "topic": "t"})
    assert response["id"].startswith("a/")
    assert node.stats()["messages_accepted"] == 1


@pytest.mark.parametrize(
    ("request_", "expected"),
    [
        ({"op": "explode"}, "unknown op"),
        ({"op": "publish", "payload": "!"}, "base64"),
        ({"op": "publish", "payload": "", "topic": "x" * 300}, "topic"),
        ({"op": "publish", "bytes": -1}, "bytes must be a non-negative integer"),
        ({"op": "publish", "bytes": True}, "bytes must be a non-negative integer"),
        ({"op": "subscribe", "order": "total"}, "unknown order 'total'"),
        ({"op": "publish", "payload": "x" * 8_000_000}, "closed the connection"),
    ],
)
async def test_invalid_request_gets_an_error_and_the_server_survives(path, request_, expected):
    with pytest.raises(PlumtreeError, match=expected):
        await call(path, request_)
    await call(path, {"op": "status"})


async def test_raw_payload_is_published_unchanged(node, path):
    payload = b"\n{}\0" * 16_384
    async with node.subscribe(own=True) as messages:
        response = await call(path, {"op": "publish", "bytes": len(payload)}, payload)
        message = await anext(messages)
        assert (str(message.id), message.payload) == (response["id"], payload)


async def test_oversized_payload_is_rejected_and_the_next_request_works(path):
    async with connected(path) as (reader, writer):
        writer.write(b'{"op": "publish", "bytes": 1000000}\n' + bytes(1_000_000))
        writer.write(b'{"op": "status"}\n')
        response = json.loads(await reader.readline())
        assert not response["ok"]
        assert "max_message_size (65536)" in response["error"]
        assert json.loads(await reader.readline())["ok"]


LARGE_BYTES = 8 << 20
BUDGET_BYTES = 8 * LARGE_BYTES


@pytest.fixture
async def large(pki, tmp_path):
    """The control server of a node that accepts large messages, and its owner's memory budget."""
    async with nodes.node(pki, config=PlumtreeConfig.lan(max_message_size=LARGE_BYTES)) as node:
        server = ControlServer(node, tmp_path)
        await server.start()
        yield server, server._client_listener.memory_budget(permissions._OWNER_PERMISSIONS)
        await server.close()


def announcement(op):
    return json.dumps({"op": op, "bytes": LARGE_BYTES}).encode() + b"\n"


@pytest.mark.parametrize("op", ["publish", "request"])
async def test_large_uploads_share_the_memory_budget_of_clients(large, tmp_path, monkeypatch, op):
    server, budget = large
    monkeypatch.setattr(client_sessions, "upload_timeout", lambda _size: None)
    async with AsyncClient(tmp_path) as client:
        async with contextlib.AsyncExitStack() as stalled:
            for _ in range(9):
                _, writer = await stalled.enter_async_context(connected(server.path))
                writer.write(announcement(op))
            await until(lambda: len(budget._waiters) == 1)
            broadcast = asyncio.create_task(client.broadcast(bytes(2 << 20), timeout=WAIT_S))
            await until(lambda: len(budget._waiters) == 2)
            await call(server.path, {"op": "publish", "bytes": 5}, b"small")
        await broadcast
    await until(lambda: budget._available_bytes == BUDGET_BYTES)


async def test_stalled_upload_is_disconnected_with_an_error(large, monkeypatch):
    server, budget = large
    monkeypatch.setattr(client_sessions, "upload_timeout", lambda _size: 0.01)
    async with connected(server.path) as (reader, writer):
        writer.write(announcement("publish") + b'{"op": "leave"}\n')
        response = json.loads(await reader.read())
    assert response["error"].startswith("timed out waiting for an announced payload")
    assert not server.leave_asked.is_set()
    assert budget._available_bytes == BUDGET_BYTES


@pytest.mark.parametrize("partial", [b"", b"partial"])
async def test_stalled_upload_is_freed_even_if_its_client_does_not_read(
    large, monkeypatch, partial
):
    server, budget = large
    monkeypatch.setattr(client_sessions, "upload_timeout", lambda _size: 0.01)
    handle_request = server._handle_request
    readers = []

    async def with_unread_responses(line, reader, writer, permissions):
        readers.append(reader)
        writer.write(bytes(LARGE_BYTES))
        await handle_request(line, reader, writer, permissions)

    monkeypatch.setattr(server, "_handle_request", with_unread_responses)
    async with connected(server.path) as (_, writer):
        writer.write(announcement("publish") + partial)
        await until(lambda: readers and budget._available_bytes == BUDGET_BYTES)
        assert not readers[0]._buffer


async def test_large_request_holds_its_memory_until_it_ends(large, monkeypatch):
    server, budget = large
    monkeypatch.setattr(client_sessions, "upload_timeout", lambda _size: None)
    size = 2 << 20

    @server._node.handler("available")
    async def available(_request):
        return str(budget._available_bytes).encode()

    request = {"op": "request", "handler": "available", "bytes": size}
    response = await call(server.path, request, bytes(size))
    assert int(base64.b64decode(response["payload"])) == BUDGET_BYTES - size
    with pytest.raises(PlumtreeError, match="topic"):
        await call(server.path, {"op": "publish", "topic": "x" * 300, "bytes": size}, bytes(size))
    assert budget._available_bytes == BUDGET_BYTES


async def test_command_reports_that_it_waited_too_long_for_memory(large, monkeypatch):
    server, budget = large
    monkeypatch.setattr(control_client, "_PAYLOAD_BYTES_PER_S", 1e12)
    connect = control_client._connect
    monkeypatch.setattr(control_client, "_connect", lambda path, _timeout_s: connect(path, WAIT_S))
    await budget.acquire(BUDGET_BYTES)
    request, payload = {"op": "publish", "bytes": LARGE_BYTES}, bytes(LARGE_BYTES)
    with pytest.raises(LinkError, match="timed out sending the request"):
        await asyncio.to_thread(send_request, server.path, request, payload, timeout_s=0.1)


async def test_disconnect_during_a_payload_is_harmless(node, path, caplog):
    async with connected(path) as (_, writer):
        writer.write(b'{"op": "publish", "bytes": 1000}\nhalf')
        await writer.drain()
    await call(path, {"op": "status"})
    assert node.stats()["messages_accepted"] == 0
    assert not caplog.records


@pytest.mark.parametrize(
    "line",
    [
        b'{"op": "publish"}',
        b'{"op": "publish", "payload": [1]}',
        b"[" * 100_000,
        b"{",
        b"[1, 2]",
        b"\x00\xff",
    ],
)
async def test_malformed_request_gets_an_error_response(path, line):
    async with connected(path) as (reader, writer):
        writer.write(line + b"\n")
        response = json.loads(await reader.readline())
        assert response["ok"] is False
        assert response["error"]


async def test_socket_has_mode_0600_and_is_removed_on_close(control, path):
    assert stat.S_IMODE(path.stat().st_mode) == 0o600
    await control.close()
    assert not path.exists()


async def test_second_node_in_the_same_state_directory_is_rejected(node, path):
    with pytest.raises(ConfigError, match="state directory"):
        await ControlServer(node, path.parent).start()


async def test_stale_socket_is_replaced(node, control, path):
    await control.close()
    with socket.socket(socket.AF_UNIX) as stale:
        stale.bind(str(path))
    again = ControlServer(node, path.parent)
    await again.start()
    await call(path, {"op": "status"})
    await again.close()


@pytest.mark.threat("local-user")
async def test_connection_from_another_user_is_closed_without_a_response(path, monkeypatch):
    """Another user connects to the control socket. The connection is closed without a response."""
    other_user = permissions.PeerUser(os.getuid() + 1, frozenset())
    monkeypatch.setattr(permissions, "get_peer_user", lambda _connection: other_user)
    with pytest.raises(LinkError, match="closed"):
        await call(path, {"op": "status"})


async def test_subscription_streams_messages_and_gaps(node, path):
    streamed = stream(path, None, "fifo")
    reading = asyncio.create_task(asyncio.to_thread(lambda: [next(streamed), next(streamed)]))
    await until(lambda: inside.subscriptions(node).ordered())
    (reader,) = inside.subscriptions(node)
    message = Message(node.id, 1, 3, "t", b"hi", 1, 0.0)
    bundle = build_bundle(origin=member_key(node.id), epoch=1, first=3, messages=[("t", b"hi")])
    reader.deliver(StoredBundle(0, bundle, 1, node.id), [message], 0.0)
    reader.close()
    gap, got = await asyncio.wait_for(reading, WAIT_S)
    assert gap == {"gap": {"origin": node.id, "epoch": 1, "first": 1, "last": 2}}
    assert base64.b64decode(got["payload"]) == b"hi"


async def test_subscription_accepts_patterns(node, path):
    streamed = stream(path, ("a.*", "b"))
    reading = asyncio.create_task(asyncio.to_thread(lambda: [next(streamed), next(streamed)]))
    await until(lambda: [*inside.subscriptions(node)])
    (reader,) = inside.subscriptions(node)
    assert [reader.matches(topic) for topic in ("a.b", "b", "c")] == [True, True, False]
    messages = [
        Message(node.id, 1, at, topic, b"", 1, 0.0) for at, topic in enumerate(("b", "c", "a.b"))
    ]
    reader.deliver(None, messages, 0.0)
    assert [each["topic"] for each in await asyncio.wait_for(reading, WAIT_S)] == ["b", "a.b"]


async def test_permission_error_names_the_socket_owner(tmp_path, monkeypatch):
    # Fake the error, because the tests may run as root.
    def deny(_socket, _path):
        raise PermissionError(13, "Permission denied")

    socket_path(tmp_path).touch(mode=0o600)
    monkeypatch.setattr(socket.socket, "connect", deny)
    with pytest.raises(LinkError, match=r"is restricted to user .*: start it with --socket-group"):
        send_request(socket_path(tmp_path), {"op": "status"})


def test_overlong_socket_path_is_rejected():
    with pytest.raises(ConfigError, match="shorter"):
        socket_path("/" + "x" * 120)


async def test_disconnected_subscriber_is_removed_without_any_traffic(node, path):
    async with connected(path) as (reader, writer):
        writer.write(b'{"op": "subscribe"}\n')
        assert json.loads(await reader.readline()) == {"ok": True}
        assert len([*inside.subscriptions(node)]) == 1
    await until(lambda: not [*inside.subscriptions(node)])


async def test_lagging_subscriber_gets_an_error_and_is_closed(node, path):
    async with connected(path) as (reader, writer):
        writer.write(b'{"op": "subscribe"}\n')
        await reader.readline()
        (subscription,) = inside.subscriptions(node)
        subscription.put(Message(node.id, 1, 1, "t", b"x", 1, 0.0))
        subscription.put(Message(node.id, 1, 2, "t", bytes(MAX_SUBSCRIPTION_BYTES), 1, 0.0))
        assert subscription not in inside.subscriptions(node)
        async with asyncio.timeout(WAIT_S):
            while "ok" not in (response := json.loads(await reader.readline())):
                assert response["topic"] == "t"
        assert "behind" in response["error"]
        assert "=" not in response["error"]  # the command has no keyword arguments


@pytest.mark.slow
@pytest.mark.parametrize("order", ["unordered", "fifo"])
async def test_subscriber_survives_a_burst(node, path, order):
    payloads = [b"%d" % number for number in range(10_000)]
    async with connected(path) as (reader, writer), asyncio.timeout(WAIT_S):
        writer.write(json.dumps({"op": "subscribe", "own": True, "order": order}).encode() + b"\n")
        await reader.readline()
        await node.broadcast_many(payloads, "t")
        for payload in payloads:
            assert base64.b64decode(json.loads(await reader.readline())["payload"]) == payload


async def test_backlog_that_a_stop_discards_is_logged(node, control, path, caplog):
    async with connected(path) as (reader, writer):
        writer.write(b'{"op": "subscribe"}\n')
        await reader.readline()
        (subscription,) = inside.subscriptions(node)
        for seq in range(100):
            subscription.put(Message(node.id, 1, seq, "t", bytes(65_536), 1, 0.0))
        await control.close()
        await reader.read()
    assert "that a subscribe command has not read" in caplog.text


async def test_since_without_a_store_advises_only_the_setting(path):
    with pytest.raises(PlumtreeError, match=r"^[^=]*set storage\.enabled[^=]*$"):
        await asyncio.to_thread(next, stream(path, None, since=0))


async def test_stream_that_ends_within_a_message_is_an_error(tmp_path):
    async def serve(reader, writer):
        for _request in ("ping", "subscribe"):
            await reader.readline()
            writer.write(b'{"ok": true}\n')
        writer.write(b'{"id": "a/')
        writer.close()

    async with await asyncio.start_unix_server(serve, socket_path(tmp_path)):
        with pytest.raises(LinkError, match="before it had sent all messages"):
            await asyncio.to_thread(list, stream(socket_path(tmp_path), None))
