"""What other users of a host can do with a node that the setting `socket_group` opens to them."""

import asyncio
import json
import os
import shutil
import socket
import stat
import tempfile
from pathlib import Path
from unittest.mock import Mock

import pytest

from plumtree_quic import ConfigError, PlumtreeConfig
from plumtree_quic.admin import client_sessions as programs
from plumtree_quic.admin import permissions as rights
from plumtree_quic.admin.control_client import socket_path
from plumtree_quic.admin.control_server import ControlServer
from plumtree_quic.client.frames import FrameReader, control_socket_path, pack
from plumtree_quic.config import StorageConfig
from tests.rigs import nodes, outsiders
from tests.rigs.outsiders import GROUP, IS_ROOT, OTHER
from tests.rigs.waiting import WAIT_S

TRY_ALL = """
node = Client(state_dir)
path = socket_path(state_dir)
result = {
    "publish": outcome(node.broadcast, b"x"),
    "subscribe": outcome(lambda: node.subscribe().__enter__()),
    "request": outcome(node.request_any, b"x", handler="none"),
    "members": outcome(node.members),
    "health": outcome(node.health),
    "describe": outcome(ask, path, {"op": "describe", "data": {"a": "b"}}),
    "status": outcome(ask, path, {"op": "status"}),
    "command": outcome(ask, path, {"op": "publish", "payload": ""}),
}
node.close()
print(json.dumps(result))
"""


@pytest.fixture
def state_dir():
    """A directory that does not exist yet, in one that everybody can enter."""
    made = Path(tempfile.mkdtemp(prefix="rights-"))
    made.chmod(0o755)
    yield made / "state"
    shutil.rmtree(made)


@pytest.fixture
async def serve(pki, state_dir):
    """Start a node that these groups may use."""
    started = []

    async def start(*groups, **options):
        config = PlumtreeConfig.lan(storage=StorageConfig(enabled=True))
        node = nodes.node(pki, config=config, state_dir=state_dir, **options)
        await node.start()
        started.append(node)
        control = ControlServer(node, state_dir, [str(each) for each in groups])
        started.append(control)
        await control.start()
        return control

    yield start
    for each in reversed(started):
        await (each.close() if isinstance(each, ControlServer) else each.shutdown())


@pytest.mark.parametrize(
    ("right", "allowed"),
    [
        ("publish", {"publish", "command"}),
        ("subscribe", {"subscribe"}),
        ("request", {"request"}),
        ("operate", {"describe"}),
    ],
)
async def test_a_group_can_do_what_it_has_the_right_to_and_see_how_the_node_is(
    serve, state_dir, monkeypatch, right, allowed
):
    await serve(f"{GROUP}={right}")
    # As its own group here, and as a further one in the next test.
    found = await outsiders.run(monkeypatch, TRY_ALL, state_dir, group=GROUP)
    refused = {call for call, said in found.items() if said.startswith("NotAllowed")}
    assert found.keys() - refused == {"members", "health", "status", *allowed}
    for call in refused:
        needed = {"describe": "operate", "command": "publish"}.get(call, call)
        assert f"needs the right {needed!r}" in found[call]
        assert f"{right}" in found[call]


async def test_publish_subscribe_and_request_are_the_rights_of_a_group_by_default(
    serve, state_dir, monkeypatch
):
    await serve(GROUP)
    found = await outsiders.run(monkeypatch, TRY_ALL, state_dir, groups=[GROUP])
    assert [call for call, said in found.items() if said.startswith("NotAllowed")] == ["describe"]


@pytest.mark.linux
async def test_who_is_in_no_group_is_told_how_to_get_in(serve, state_dir, monkeypatch):
    await serve(GROUP, f"{OTHER}=operate")
    found = await outsiders.run(monkeypatch, TRY_ALL, state_dir)
    for said in found.values():
        assert said.startswith("NotAllowed")
        assert "usermod -aG" in said


async def test_other_files_of_the_state_directory_stay_closed(serve, state_dir, monkeypatch):
    await serve(GROUP)
    files = {each.name: each.lstat() for each in state_dir.iterdir()}
    sockets = {name for name, info in files.items() if stat.S_ISSOCK(info.st_mode)}
    assert sockets == {"admin.sock", "node.sock"}
    assert len(files) > 4
    for name, info in files.items():
        assert stat.S_IMODE(info.st_mode) == (0o660 if name in sockets else 0o600), name
        assert name not in sockets or info.st_gid == GROUP
    assert stat.S_IMODE(state_dir.stat().st_mode) == 0o710
    code = f"""
def read(name):
    open(os.path.join(state_dir, name)).read()
names = {sorted(files.keys() - sockets)}
print(json.dumps([outcome(os.listdir, state_dir), *(outcome(read, each) for each in names)]))
"""
    found = await outsiders.run(monkeypatch, code, state_dir, group=GROUP)
    assert all(each.startswith("PermissionError") for each in found) or not IS_ROOT


async def test_a_group_finds_each_of_several_nodes_that_share_the_directory(
    serve, state_dir, monkeypatch
):
    first = await serve(GROUP, instance="auto")
    second = await serve(GROUP, instance="auto")
    assert second.path.parent.parent == first.path.parent == state_dir
    await first.close()
    code = "print(json.dumps(outcome(Client(state_dir).members)))"
    assert await outsiders.run(monkeypatch, code, state_dir, group=GROUP) == "done"


@pytest.mark.linux
async def test_a_closed_socket_names_the_group_that_can_use_it(serve, state_dir, monkeypatch):
    await serve(GROUP)
    if not IS_ROOT:
        # A process of ours is refused like another user's when the mode has nothing for the owner.
        socket_path(state_dir).chmod(0o060)
        control_socket_path(state_dir).chmod(0o060)
    code = """
path = socket_path(state_dir)
calls = [outcome(ask, path, {"op": "status"}), outcome(Client(state_dir, timeout=0.1).members)]
print(json.dumps(calls))
"""
    for said in await outsiders.run(monkeypatch, code, state_dir):
        assert said.startswith("LinkError: this node is for the group")
        assert "usermod -aG" in said


async def test_a_client_without_a_right_to_the_directory_learns_that_at_once(
    serve, state_dir, monkeypatch
):
    await serve()
    if not IS_ROOT:
        state_dir.chmod(0o000)
    # The process ends in time only if the calls do not wait for their timeout.
    code = """
async def twice():
    async with AsyncClient(state_dir, timeout=1e6) as client:
        return [await say(client.members()), await say(client.members())]

async def say(call):
    try:
        await call
    except Exception as error:
        return f"{type(error).__name__}: {error}"

from plumtree_quic import AsyncClient
print(json.dumps([outcome(Client(state_dir, timeout=1e6).members), *asyncio.run(twice())]))
"""
    found = await outsiders.run(monkeypatch, code, state_dir)
    state_dir.chmod(0o700)
    for said in found:
        assert said.startswith("LinkError: ")
        assert "--socket-group" in said


async def test_what_follows_a_refused_message_is_never_read_as_a_command(
    serve, state_dir, monkeypatch
):
    await serve(f"{GROUP}=operate")
    peer = rights.PeerUser(os.getuid() + 1, frozenset([GROUP]))
    monkeypatch.setattr(rights, "get_peer_user", lambda _connection: peer)
    reader, writer = await asyncio.open_unix_connection(str(socket_path(state_dir)))
    payload = b'{"op": "describe", "data": {"a": "b"}}\n'
    writer.write(json.dumps({"op": "publish", "bytes": len(payload)}).encode() + b"\n" + payload)
    answers = []
    try:
        while line := await asyncio.wait_for(reader.readline(), WAIT_S):
            answers.append(json.loads(line))
    except ConnectionResetError:
        pass
    assert [(each["ok"], each["kind"]) for each in answers] == [(False, "NotAllowed")]
    writer.close()


async def test_who_has_no_right_cannot_hold_a_connection(serve, state_dir, monkeypatch):
    await serve(GROUP, OTHER)
    peer = rights.PeerUser(os.getuid() + 1, frozenset())
    monkeypatch.setattr(rights, "get_peer_user", lambda _connection: peer)
    monkeypatch.setattr(rights, "_UNAUTHORIZED_TIMEOUT_S", 0.0)
    for path in (socket_path(state_dir), control_socket_path(state_dir)):
        reader, writer = await asyncio.open_unix_connection(str(path))
        assert await asyncio.wait_for(reader.read(), WAIT_S) == b""
        writer.close()


async def test_who_has_no_right_cannot_hold_a_connection_by_not_reading(
    serve, state_dir, monkeypatch
):
    await serve(GROUP, OTHER)
    peer = rights.PeerUser(os.getuid() + 1, frozenset())
    monkeypatch.setattr(rights, "get_peer_user", lambda _connection: peer)
    monkeypatch.setattr(rights, "_UNAUTHORIZED_TIMEOUT_S", 0.5)
    with socket.socket(socket.AF_UNIX) as deaf:
        deaf.connect(str(socket_path(state_dir)))
        deaf.setblocking(False)
        pings = b'{"op": "ping"}\n' * 1_000_000
        with pytest.raises(ConnectionError):
            await asyncio.wait_for(asyncio.get_running_loop().sock_sendall(deaf, pings), WAIT_S)


async def test_other_users_leave_room_for_the_owner(serve, state_dir, monkeypatch):
    await serve(GROUP)
    monkeypatch.setattr(rights, "GUEST_CONNECTIONS_MAX", 0)
    own, guest = rights.get_peer_user, rights.PeerUser(os.getuid() + 1, frozenset([GROUP]))
    assert programs.CLIENTS_MAX > 240
    for peer_of, is_served in ((lambda _connection: guest, False), (own, True)):
        monkeypatch.setattr(rights, "get_peer_user", peer_of)
        reader, writer = await asyncio.open_unix_connection(str(control_socket_path(state_dir)))
        frames = FrameReader(reader, 0)
        writer.write(pack({"version": 1}))
        if is_served:
            assert (await frames.next())[0]["version"] == 1
        else:
            with pytest.raises((EOFError, ConnectionError)):
                await frames.next()
        writer.close()


async def test_every_call_of_a_program_has_a_right(pki, state_dir):
    calls = programs._ClientSession(nodes.node(pki), None, Mock(), None, None, None)._handlers
    assert calls.keys() <= rights._REQUIRED_PERMISSION.keys()


# --- what keeps a node from letting others in -----------------------------------------------------


async def test_a_file_that_only_the_directory_protects_keeps_it_closed(serve, state_dir):
    state_dir.mkdir(mode=0o700)
    key = state_dir / "node.key"
    key.write_text("secret")
    key.chmod(0o644)
    with pytest.raises(ConfigError, match=r"node\.key.*chmod go="):
        await serve(GROUP)
    assert stat.S_IMODE(state_dir.stat().st_mode) == 0o700


@pytest.mark.linux
async def test_a_group_that_this_process_cannot_give_files_to_is_named(
    serve, state_dir, monkeypatch
):
    def refuse(*_arguments):
        raise PermissionError(1, "Operation not permitted")

    monkeypatch.setattr(rights.os, "fchown", refuse)
    with pytest.raises(ConfigError, match=f"to the group {OTHER} .*usermod -aG {OTHER} "):
        await serve(OTHER)


@pytest.mark.linux
def test_an_unknown_group_is_refused_before_the_node_starts(pki, state_dir):
    with pytest.raises(ConfigError, match="no group 'no-such-group'; make it with `groupadd"):
        ControlServer(nodes.node(pki), state_dir, ["no-such-group"])


async def test_a_closed_directory_above_is_told(serve, state_dir, caplog):
    state_dir.parent.chmod(0o700)
    await serve(OTHER if IS_ROOT else GROUP, OTHER)
    assert f"because {state_dir.parent.resolve()} is closed to it" in caplog.text
