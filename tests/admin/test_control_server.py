"""The Unix socket of a running node: who may use it, and what it answers."""

import asyncio
import base64
import contextlib
import json
import os
import socket
import stat

import pytest

from plumtree_quic import ConfigError, LinkError, PlumtreeError
from plumtree_quic.admin import permissions as rights
from plumtree_quic.admin.control_client import send_request, socket_path, stream
from plumtree_quic.admin.control_server import ControlServer
from plumtree_quic.ids import member_key
from plumtree_quic.node import Message
from plumtree_quic.store.contract import Kept
from plumtree_quic.wire import build_bundle
from tests.rigs import inside, nodes
from tests.rigs.waiting import WAIT_S, until


@pytest.fixture
async def node(pki):
    async with nodes.node(pki) as node:
        yield node


@pytest.fixture
async def control(node, tmp_path):
    """The socket of `node`."""
    made = ControlServer(node, tmp_path)
    await made.start()
    yield made
    await made.close()


@pytest.fixture
def path(control, tmp_path):
    return socket_path(tmp_path)


async def tell(path, request, payload=b""):
    """What the node answers."""
    return await asyncio.to_thread(send_request, path, request, payload)


@contextlib.asynccontextmanager
async def connected(path):
    reader, writer = await asyncio.open_unix_connection(str(path))
    yield reader, writer
    writer.close()
    await writer.wait_closed()


async def test_status_names_the_node_its_members_and_its_health(node, path):
    answer = await tell(path, {"op": "status"})
    assert answer["node_id"] == node.id
    assert answer["health"] == "healthy"
    assert [each["state"] for each in answer["members"]] == ["alive"]


async def test_publish_returns_the_message_id(node, path):
    payload = base64.b64encode(b"x").decode()
    answer = await tell(path, {"op": "publish", "payload": payload, "topic": "t"})
    assert answer["id"].startswith("a/")
    assert node.stats()["messages_accepted"] == 1


@pytest.mark.parametrize(
    ("request_", "complaint"),
    [
        ({"op": "explode"}, "unknown op"),
        ({"op": "publish", "payload": "!"}, "base64"),
        ({"op": "publish", "payload": "", "topic": "x" * 300}, "topic"),
        ({"op": "publish", "bytes": -1}, "bytes is a count"),
        ({"op": "publish", "bytes": True}, "bytes is a count"),
        ({"op": "subscribe", "order": "total"}, "unknown order 'total'"),
        ({"op": "publish", "payload": "x" * 8_000_000}, "closed the connection"),
    ],
)
async def test_a_bad_request_is_answered_and_ends_nothing(path, request_, complaint):
    with pytest.raises(PlumtreeError, match=complaint):
        await tell(path, request_)
    await tell(path, {"op": "status"})


async def test_what_follows_a_request_is_published_as_it_is(node, path):
    payload = b"\n{}\0" * 16_384
    async with node.subscribe(own=True) as messages:
        answer = await tell(path, {"op": "publish", "bytes": len(payload)}, payload)
        message = await anext(messages)
        assert (str(message.id), message.payload) == (answer["id"], payload)


async def test_too_much_behind_a_request_is_refused_and_the_next_request_answered(path):
    async with connected(path) as (reader, writer):
        writer.write(b'{"op": "publish", "bytes": 1000000}\n' + bytes(1_000_000))
        writer.write(b'{"op": "status"}\n')
        answer = json.loads(await reader.readline())
        assert not answer["ok"]
        assert "max_message_size (65536)" in answer["error"]
        assert json.loads(await reader.readline())["ok"]


async def test_who_goes_before_all_of_a_message_was_sent_ends_nothing(node, path, caplog):
    async with connected(path) as (_, writer):
        writer.write(b'{"op": "publish", "bytes": 1000}\nhalf')
        await writer.drain()
    await tell(path, {"op": "status"})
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
async def test_whatever_is_asked_is_answered(path, line):
    async with connected(path) as (reader, writer):
        writer.write(line + b"\n")
        answer = json.loads(await reader.readline())
        assert answer["ok"] is False
        assert answer["error"]


async def test_the_socket_is_0600_and_goes_when_the_node_goes(control, path):
    assert stat.S_IMODE(path.stat().st_mode) == 0o600
    await control.close()
    assert not path.exists()


async def test_a_second_node_with_the_same_state_directory_is_refused(node, path):
    with pytest.raises(ConfigError, match="state directory"):
        await ControlServer(node, path.parent).start()


async def test_a_socket_that_a_killed_node_left_behind_is_replaced(node, control, path):
    await control.close()
    with socket.socket(socket.AF_UNIX) as stale:
        stale.bind(str(path))
    again = ControlServer(node, path.parent)
    await again.start()
    await tell(path, {"op": "status"})
    await again.close()


async def test_another_users_connection_is_closed_unanswered(path, monkeypatch):
    stranger = rights.PeerUser(os.getuid() + 1, frozenset())
    monkeypatch.setattr(rights, "get_peer_user", lambda _connection: stranger)
    with pytest.raises(LinkError, match="closed"):
        await tell(path, {"op": "status"})


async def test_a_subscription_streams_messages_and_gaps(node, path):
    streamed = stream(path, None, "fifo")
    reading = asyncio.create_task(asyncio.to_thread(lambda: [next(streamed), next(streamed)]))
    await until(lambda: inside.readers(node).ordered())
    (reader,) = inside.readers(node)
    message = Message(node.id, 1, 3, "t", b"hi", 1, 0.0)
    made = build_bundle(origin=member_key(node.id), epoch=1, first=3, messages=[("t", b"hi")])
    reader.deliver(Kept(0, made, 1, node.id), [message], 0.0)
    reader.close()
    gap, got = await asyncio.wait_for(reading, WAIT_S)
    assert gap == {"gap": {"origin": node.id, "epoch": 1, "first": 1, "last": 2}}
    assert base64.b64decode(got["payload"]) == b"hi"


async def test_a_subscription_through_the_socket_takes_patterns(node, path):
    streamed = stream(path, ("a.*", "b"))
    reading = asyncio.create_task(asyncio.to_thread(lambda: [next(streamed), next(streamed)]))
    await until(lambda: [*inside.readers(node)])
    (reader,) = inside.readers(node)
    assert [reader.matches(topic) for topic in ("a.b", "b", "c")] == [True, True, False]
    made = [
        Message(node.id, 1, at, topic, b"", 1, 0.0) for at, topic in enumerate(("b", "c", "a.b"))
    ]
    reader.deliver(None, made, 0.0)
    assert [each["topic"] for each in await asyncio.wait_for(reading, WAIT_S)] == ["b", "a.b"]


async def test_the_socket_of_another_user_says_so(tmp_path, monkeypatch):
    # The superuser, as whom tests may run, is refused by no socket.
    def refuse(_socket, _path):
        raise PermissionError(13, "Permission denied")

    socket_path(tmp_path).touch(mode=0o600)
    monkeypatch.setattr(socket.socket, "connect", refuse)
    with pytest.raises(LinkError, match=r"is for the user .* alone: start it with --socket-group"):
        send_request(socket_path(tmp_path), {"op": "status"})


def test_a_path_too_long_for_a_unix_socket_is_named():
    with pytest.raises(ConfigError, match="shorter"):
        socket_path("/" + "x" * 120)


async def test_a_subscriber_that_goes_away_is_forgotten_before_any_message_comes(node, path):
    async with connected(path) as (reader, writer):
        writer.write(b'{"op": "subscribe"}\n')
        assert json.loads(await reader.readline()) == {"ok": True}
        assert len([*inside.readers(node)]) == 1
    await until(lambda: not [*inside.readers(node)])


async def test_a_subscriber_that_falls_behind_is_told_and_ended(node, path):
    async with connected(path) as (reader, writer):
        writer.write(b'{"op": "subscribe"}\n')
        await reader.readline()
        (subscription,) = inside.readers(node)
        while subscription in inside.readers(node):
            subscription.put(Message(node.id, 1, 1, "t", b"x", 1, 0.0))
        async with asyncio.timeout(WAIT_S):
            while "ok" not in (answer := json.loads(await reader.readline())):
                assert answer["topic"] == "t"
        assert "behind" in answer["error"]
