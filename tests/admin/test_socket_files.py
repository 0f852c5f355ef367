"""A node restores its deleted sockets, and leaves those of other nodes alone."""

import asyncio
import contextlib
import os
import shutil
import socket
import stat

import pytest

from plumtree_quic import AsyncClient, ConfigError
from plumtree_quic.admin import socket_directory
from plumtree_quic.admin.control_client import send_request, socket_path
from plumtree_quic.admin.control_server import ControlServer
from plumtree_quic.admin.socket_directory import StateDirInUse
from plumtree_quic.admin.unix_server import start_unix_server
from plumtree_quic.node.node import runtime_of
from plumtree_quic.runtime.state_dir import StateDir
from tests.rigs import nodes
from tests.rigs.waiting import until

NAMES = ("admin.sock", "node.sock")


@pytest.fixture(autouse=True)
def frequent_checks(monkeypatch):
    monkeypatch.setattr(socket_directory, "_CHECK_INTERVAL_S", 0.01)


@pytest.fixture
def state(tmp_path):
    return tmp_path / "s"


@pytest.fixture
async def node(pki):
    async with nodes.node(pki) as node:
        yield node


@contextlib.asynccontextmanager
async def serving(node, state, groups=()):
    server = ControlServer(node, state, groups)
    try:
        await server.start()
        yield server
    finally:
        await server.close()


def listener(path):
    """Return a socket that stands in for that of another node."""
    sock = socket.socket(socket.AF_UNIX)
    sock.bind(str(path))
    sock.listen(0)
    return sock


def logged(caplog, level):
    """Return the warnings about restored sockets, or the errors about unrestorable ones."""
    records = [each for each in caplog.records if getattr(each, "event", "") == "admin.unavailable"]
    return [each.getMessage() for each in records if each.levelname == level]


def access(state):
    statuses = [(state / name).stat() for name in ("", *NAMES)]
    return [(stat.S_IMODE(each.st_mode), each.st_gid) for each in statuses]


async def assert_reachable(state):
    await asyncio.to_thread(send_request, socket_path(state), {"op": "status"})
    async with AsyncClient(state) as client:
        assert await client.members()


@pytest.mark.parametrize("names", [NAMES[:1], NAMES[1:], NAMES])
async def test_deleted_sockets_are_restored_every_time(node, state, names, caplog):
    async with serving(node, state), AsyncClient(state) as connected:
        await connected.members()
        for count in (1, 2):
            for name in names:
                (state / name).unlink()
            await until(lambda count=count: len(logged(caplog, "WARNING")) == count)
            await assert_reachable(state)
        assert await connected.members()
    assert not list(state.iterdir())


@pytest.mark.parametrize("has_group", [False, True])
async def test_deleted_directory_is_restored_with_the_same_access(node, state, has_group, caplog):
    gid = 61_002 if os.geteuid() == 0 else os.getegid()
    async with serving(node, state, [str(gid)] * has_group):
        before = access(state)
        shutil.rmtree(state)
        await until(lambda: logged(caplog, "WARNING"))
        assert access(state) == before
        await assert_reachable(state)


async def test_instances_restore_their_shared_directory(pki, state, caplog):
    async with (
        nodes.node(pki, instance="one", state_dir=state),
        nodes.node(pki, instance="two", state_dir=state) as two,
        serving(two, state),
    ):
        shutil.rmtree(state)
        await until(lambda: logged(caplog, "WARNING"))
        assert stat.S_IMODE(state.stat().st_mode) == 0o700
        await assert_reachable(state / "worker-2")


@pytest.mark.parametrize("only_lock", [False, True])
async def test_restored_instance_keeps_its_directory_to_itself(pki, state, only_lock, caplog):
    async with nodes.node(pki, instance="one", state_dir=state) as one, serving(one, state):
        if only_lock:
            (state / "lock").unlink()
        else:
            shutil.rmtree(state)
        await until(lambda: logged(caplog, "WARNING"))
        async with nodes.node(pki, instance="two", state_dir=state) as two, serving(two, state):
            assert runtime_of(two).state_dir_path == state / "worker-2"


async def test_instance_leaves_a_directory_that_another_has_locked(pki, state, caplog):
    async with nodes.node(pki, instance="one", state_dir=state) as one, serving(one, state):
        shutil.rmtree(state)
        lock_fd = StateDir(state, "test", "default").try_lock()
        await until(lambda: logged(caplog, "ERROR"))
        assert [path.name for path in state.iterdir()] == ["lock"]
        os.close(lock_fd)
        await until(lambda: logged(caplog, "WARNING"))
        await assert_reachable(state)


@pytest.mark.parametrize("stop", ["leave", "shutdown"])
async def test_stopping_node_restores_nothing(node, state, stop, monkeypatch):
    monkeypatch.setattr(socket_directory, "_CHECK_INTERVAL_S", 0)
    async with serving(node, state):
        await getattr(node, stop)()
        shutil.rmtree(state)
        for _ in range(10):
            await asyncio.sleep(0)
        assert not state.exists()


async def test_drained_node_restores_its_sockets(node, state, caplog):
    async with serving(node, state):
        await node.drain()
        shutil.rmtree(state)
        await until(lambda: logged(caplog, "WARNING"))
        await asyncio.to_thread(send_request, socket_path(state), {"op": "status"})


async def test_event_loop_leaves_the_socket_file_alone(state):
    state.mkdir()
    server = await start_unix_server(None, listener(state / "a.sock"), limit=1)
    server.close()
    assert (state / "a.sock").is_socket()


@pytest.mark.parametrize("name", NAMES)
async def test_taken_path_is_reported_and_restored_once_it_is_stale(node, state, name, caplog):
    async with serving(node, state):
        (state / name).unlink()
        with listener(state / name):
            taken = (state / name).stat()
            await until(lambda: logged(caplog, "ERROR"))
            assert os.path.samestat((state / name).stat(), taken)
            assert "cannot restore its sockets" in str(node.health().reasons)
        await until(lambda: logged(caplog, "WARNING"))
        await assert_reachable(state)
        assert "sockets" not in str(node.health().reasons)
    (error,) = logged(caplog, "ERROR")
    assert "another node is using" in error


async def test_directory_that_cannot_be_restored_is_reported(node, state, caplog):
    async with serving(node, state):
        shutil.rmtree(state)
        state.touch()
        await until(lambda: logged(caplog, "ERROR"))
    assert "cannot create state_dir" in logged(caplog, "ERROR")[0]


async def test_shutdown_keeps_the_sockets_of_a_successor(node, state, monkeypatch):
    monkeypatch.setattr(socket_directory, "_CHECK_INTERVAL_S", 3_600)
    async with serving(node, state) as first:
        shutil.rmtree(state)
        async with serving(node, state):
            await first.close()
            await assert_reachable(state)


@pytest.mark.parametrize("name", NAMES)
@pytest.mark.parametrize("is_frozen", [False, True])
async def test_start_is_refused_if_either_socket_is_in_use(node, state, name, is_frozen):
    state.mkdir()
    with listener(state / name), socket.socket(socket.AF_UNIX) as waiting:
        if is_frozen:
            waiting.connect(str(state / name))  # fills the backlog
        with pytest.raises(StateDirInUse):
            async with serving(node, state):
                pass
    assert [path.name for path in state.iterdir()] == [name]


async def test_socket_that_cannot_be_probed_is_kept(node, state, monkeypatch):
    # Fake the error, because the tests may run as root.
    def deny(_socket, _path):
        raise PermissionError(13, "Permission denied")

    state.mkdir()
    monkeypatch.setattr(socket.socket, "connect", deny)
    with listener(socket_path(state)), pytest.raises(ConfigError, match="Permission denied"):
        await ControlServer(node, state).start()
    assert socket_path(state).is_socket()


@pytest.mark.parametrize("turns", range(4))
async def test_shutdown_during_a_restore_leaves_nothing(node, state, turns, monkeypatch):
    monkeypatch.setattr(socket_directory, "_CHECK_INTERVAL_S", 0)
    async with serving(node, state):
        shutil.rmtree(state)
        for _ in range(2 + 2 * turns):
            await asyncio.sleep(0)
    for _ in range(10):
        await asyncio.sleep(0)
    assert not list(state.iterdir())
