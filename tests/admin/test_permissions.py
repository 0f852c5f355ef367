"""What other local users can do with a node that is shared through `socket_group`."""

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
from plumtree_quic.admin import client_sessions, permissions
from plumtree_quic.admin.control_client import socket_path
from plumtree_quic.admin.control_server import ControlServer
from plumtree_quic.client.protocol.frames import FrameReader, client_socket_path, pack
from plumtree_quic.config import StorageConfig
from tests.rigs import nodes, other_user
from tests.rigs.other_user import GROUP, IS_ROOT, OTHER
from tests.rigs.waiting import WAIT_S

TRY_ALL = """
node = Client(state_dir)
path = socket_path(state_dir)
REPLAY = {"op": "replay", "source": "failed", "topics": "**", "since": 0}
result = {
    "publish": outcome(node.broadcast, b"x"),
    "subscribe": outcome(lambda: node.subscribe().__enter__()),
    "request": outcome(node.request_any, b"x", handler="none"),
    "members": outcome(node.members),
    "health": outcome(node.health),
    "describe": outcome(send_request, path, {"op": "describe", "data": {"a": "b"}}),
    "status": outcome(send_request, path, {"op": "status"}),
    "replay": outcome(send_request, path, REPLAY),
    "command": outcome(send_request, path, {"op": "publish", "payload": ""}),
}
node.close()
print(json.dumps(result))
"""


@pytest.fixture
def state_dir():
    """A path that does not exist yet, in a directory that every user can traverse."""
    parent = Path(tempfile.mkdtemp(prefix="permissions-"))
    parent.chmod(0o755)
    yield parent / "state"
    shutil.rmtree(parent)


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


@pytest.mark.slow
@pytest.mark.threat("local-user")
@pytest.mark.parametrize(
    ("permission", "allowed"),
    [
        ("publish", {"publish", "command"}),
        ("subscribe", {"subscribe"}),
        ("request", {"request"}),
        ("operate", {"describe"}),
    ],
)
async def test_group_has_only_its_permissions_plus_status(
    serve, state_dir, monkeypatch, permission, allowed
):
    """A user tries more than their group may do. The operation is denied, and the error names the
    missing permission.
    """
    await serve(f"{GROUP}={permission}")
    # Tests a primary group. The next test covers a supplementary one.
    found = await other_user.run(monkeypatch, TRY_ALL, state_dir, group=GROUP)
    denied = {call for call, result in found.items() if result.startswith("NotAllowed")}
    assert found.keys() - denied == {"members", "health", "status", *allowed}
    for call in denied:
        needed = {"describe": "operate", "command": "publish"}.get(call, call)
        if call == "replay":  # which needs both
            needed = "subscribe" if permission == "publish" else "publish"
        assert f"requires the {needed!r} permission" in found[call]
        assert permission in found[call]


@pytest.mark.slow
async def test_default_permissions_are_publish_subscribe_and_request(serve, state_dir, monkeypatch):
    await serve(GROUP)
    found = await other_user.run(monkeypatch, TRY_ALL, state_dir, groups=[GROUP])
    assert [call for call, result in found.items() if result.startswith("NotAllowed")] == [
        "describe"
    ]


@pytest.mark.slow
@pytest.mark.threat("local-user")
@pytest.mark.linux
async def test_user_outside_the_groups_is_denied_with_a_hint(serve, state_dir, monkeypatch):
    """A user outside every `socket_group` tries each operation. All raise `NotAllowed`."""
    await serve(GROUP, f"{OTHER}=operate")
    found = await other_user.run(monkeypatch, TRY_ALL, state_dir)
    for result in found.values():
        assert result.startswith("NotAllowed")
        assert "usermod -aG" in result


@pytest.mark.slow
@pytest.mark.threat("local-user")
async def test_other_files_in_the_state_directory_stay_private(serve, state_dir, monkeypatch):
    """A user with access to the sockets tries to read the state directory. It cannot be listed, and
    its files have mode 0600.
    """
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
    found = await other_user.run(monkeypatch, code, state_dir, group=GROUP)
    assert all(each.startswith("PermissionError") for each in found) or not IS_ROOT


@pytest.mark.slow
async def test_group_finds_every_node_in_a_shared_directory(serve, state_dir, monkeypatch):
    first = await serve(GROUP, instance="auto")
    second = await serve(GROUP, instance="auto")
    assert second.path.parent.parent == first.path.parent == state_dir
    await first.close()
    code = "print(json.dumps(outcome(Client(state_dir).members)))"
    assert await other_user.run(monkeypatch, code, state_dir, group=GROUP) == "done"


@pytest.mark.slow
@pytest.mark.linux
async def test_inaccessible_socket_error_names_the_group(serve, state_dir, monkeypatch):
    await serve(GROUP)
    if not IS_ROOT:
        # Without root, remove the owner's permissions to get the same error as another user.
        socket_path(state_dir).chmod(0o060)
        client_socket_path(state_dir).chmod(0o060)
    code = """
path = socket_path(state_dir)
calls = [outcome(send_request, path, {"op": "status"})]
calls.append(outcome(Client(state_dir, timeout=0.1).members))
print(json.dumps(calls))
"""
    for result in await other_user.run(monkeypatch, code, state_dir):
        assert result.startswith("LinkError: this node is restricted to group")
        assert "usermod -aG" in result


@pytest.mark.slow
async def test_client_without_directory_access_fails_immediately(serve, state_dir, monkeypatch):
    await serve()
    if not IS_ROOT:
        state_dir.chmod(0o000)
    # The process exits in time only if the calls do not wait for their timeout.
    code = """
async def twice():
    async with AsyncClient(state_dir, timeout=1e6) as client:
        return [await attempt(client.members()), await attempt(client.members())]

async def attempt(call):
    try:
        await call
    except Exception as error:
        return f"{type(error).__name__}: {error}"

from plumtree_quic import AsyncClient
print(json.dumps([outcome(Client(state_dir, timeout=1e6).members), *asyncio.run(twice())]))
"""
    found = await other_user.run(monkeypatch, code, state_dir)
    state_dir.chmod(0o700)
    for result in found:
        assert result.startswith("LinkError: ")
        assert "--socket-group" in result


async def test_payload_of_a_denied_request_is_never_parsed_as_a_command(
    serve, state_dir, monkeypatch
):
    await serve(f"{GROUP}=operate")
    peer = permissions.PeerUser(os.getuid() + 1, frozenset([GROUP]))
    monkeypatch.setattr(permissions, "get_peer_user", lambda _connection: peer)
    reader, writer = await asyncio.open_unix_connection(str(socket_path(state_dir)))
    payload = b'{"op": "describe", "data": {"a": "b"}}\n'
    writer.write(json.dumps({"op": "publish", "bytes": len(payload)}).encode() + b"\n" + payload)
    responses = []
    try:
        while line := await asyncio.wait_for(reader.readline(), WAIT_S):
            responses.append(json.loads(line))
    except ConnectionResetError:
        pass
    assert [(each["ok"], each["kind"]) for each in responses] == [(False, "NotAllowed")]
    writer.close()


@pytest.mark.threat("local-user")
async def test_unauthorized_user_cannot_hold_a_connection(serve, state_dir, monkeypatch):
    """A user without any permission holds a connection open. It is closed after 5 s."""
    await serve(GROUP, OTHER)
    peer = permissions.PeerUser(os.getuid() + 1, frozenset())
    monkeypatch.setattr(permissions, "get_peer_user", lambda _connection: peer)
    monkeypatch.setattr(permissions, "_UNAUTHORIZED_TIMEOUT_S", 0.0)
    for path in (socket_path(state_dir), client_socket_path(state_dir)):
        reader, writer = await asyncio.open_unix_connection(str(path))
        assert await asyncio.wait_for(reader.read(), WAIT_S) == b""
        writer.close()


@pytest.mark.slow
async def test_unauthorized_user_cannot_hold_a_connection_by_not_reading(
    serve, state_dir, monkeypatch
):
    await serve(GROUP, OTHER)
    peer = permissions.PeerUser(os.getuid() + 1, frozenset())
    monkeypatch.setattr(permissions, "get_peer_user", lambda _connection: peer)
    monkeypatch.setattr(permissions, "_UNAUTHORIZED_TIMEOUT_S", 0.5)
    with socket.socket(socket.AF_UNIX) as non_reader:
        non_reader.connect(str(socket_path(state_dir)))
        non_reader.setblocking(False)
        pings = b'{"op": "ping"}\n' * 1_000_000
        with pytest.raises(ConnectionError):
            await asyncio.wait_for(
                asyncio.get_running_loop().sock_sendall(non_reader, pings), WAIT_S
            )


@pytest.mark.threat("local-user")
async def test_guest_connection_limit_does_not_affect_the_owner(serve, state_dir, monkeypatch):
    """Other users occupy their 240 connections. The next is closed, and the node's owner can still
    connect.
    """
    await serve(GROUP)
    monkeypatch.setattr(permissions, "MAX_GUEST_CONNECTIONS", 0)
    own, guest = (
        permissions.get_peer_user,
        permissions.PeerUser(os.getuid() + 1, frozenset([GROUP])),
    )
    assert client_sessions.MAX_CLIENTS > 240
    for get_peer, is_served in ((lambda _connection: guest, False), (own, True)):
        monkeypatch.setattr(permissions, "get_peer_user", get_peer)
        reader, writer = await asyncio.open_unix_connection(str(client_socket_path(state_dir)))
        frames = FrameReader(reader, 0)
        writer.write(pack({"version": 1}))
        if is_served:
            assert (await frames.next())[0]["version"] == 1
        else:
            assert "limit of 0 clients" in (await frames.next())[0]["refused"]
        writer.close()


async def test_every_client_operation_has_a_required_permission(pki, state_dir):
    session = client_sessions._ClientSession(nodes.node(pki), *(Mock() for _ in range(9)))
    assert session._op_handlers.keys() <= permissions._REQUIRED_PERMISSION.keys()


# --- conditions that prevent sharing a node -------------------------------------------------------


async def test_readable_file_prevents_opening_the_state_directory(serve, state_dir):
    state_dir.mkdir(mode=0o700)
    key = state_dir / "node.key"
    key.write_text("secret")
    key.chmod(0o644)
    with pytest.raises(ConfigError, match=r"node\.key.*chmod go="):
        await serve(GROUP)
    assert stat.S_IMODE(state_dir.stat().st_mode) == 0o700


@pytest.mark.linux
async def test_failure_to_assign_the_group_is_reported(serve, state_dir, monkeypatch):
    def deny(*_arguments):
        raise PermissionError(1, "Operation not permitted")

    monkeypatch.setattr(permissions.os, "fchown", deny)
    with pytest.raises(ConfigError, match=f"to group {OTHER} .*usermod -aG {OTHER} "):
        await serve(OTHER)


@pytest.mark.linux
def test_unknown_group_is_rejected_before_the_node_starts(pki, state_dir):
    with pytest.raises(ConfigError, match="no group 'no-such-group'; create it with `groupadd"):
        ControlServer(nodes.node(pki), state_dir, ["no-such-group"])


async def test_untraversable_parent_directory_is_logged(serve, state_dir, caplog):
    state_dir.parent.chmod(0o700)
    await serve(OTHER if IS_ROOT else GROUP, OTHER)
    assert f"because it cannot traverse {state_dir.parent.resolve()}:" in caplog.text
