"""Relative paths keep their meaning after `os.chdir`, and symbolic links are followed anew."""

import asyncio
import os
import pickle
import shutil
from pathlib import Path

import attrs
import msgpack
import pytest

from plumtree_quic import AsyncClient, ConfigError, Node, NotAllowed, QuicConfig, SqliteStore
from plumtree_quic.admin import control_client, socket_directory
from plumtree_quic.admin.server import AdminServer
from plumtree_quic.config import Settings
from plumtree_quic.testing import cluster
from tests.rigs import nodes
from tests.rigs.forks import idle_child
from tests.rigs.pki import crl
from tests.rigs.systems import MACOS, NATIVE, python
from tests.rigs.waiting import WAIT_S, until

POLICY = """[[allow]]
identities = ["/node/*"]
may = ["join", "relay", "publish"]
"""
CONFIG = """[node]
listen = "127.0.0.1:0"
cert = "secret/a.crt"
key = "secret/a.key"
ca = "secret/ca.crt"
"""


@pytest.fixture(autouse=True)
def home(tmp_path, monkeypatch, pki):
    """A working directory that is too deep for absolute socket paths, with a mounted Secret."""
    home = tmp_path / ("d" * 110) / "$HOME"
    (home / "elsewhere").mkdir(parents=True)
    (home / "secret").mkdir()
    monkeypatch.chdir(home)
    rotate_secret(home, pki, "..1")
    for name in ("a.crt", "a.key", "ca.crt", "ca.crl"):
        Path("secret", name).symlink_to(f"..data/{name}")
    Path("node.toml").write_text(CONFIG)
    Path("policy.toml").write_text(POLICY)
    return home


def rotate_secret(home, pki, version):
    """Write new files and swap the `..data` link, as the kubelet does."""
    secret = home / "secret"
    (secret / version).mkdir()
    pki.node("a").write(secret / version, "a")
    (secret / version / "ca.crt").write_bytes(pki.ca_pem)
    (secret / version / "ca.crl").write_bytes(crl(pki))
    (secret / "..tmp").symlink_to(version)
    (secret / "..tmp").replace(secret / "..data")


def read_settings(**variables):
    variables = {"CONFIG": "node.toml", "STATE_DIR": "state", **variables}
    return Settings.read({f"PLUMTREE_{name}": value for name, value in variables.items()})


async def test_store_and_state_directory_stay_in_place(pki, home):
    node = nodes.node(pki, store=SqliteStore("messages.db"), state_dir="state")
    os.chdir("elsewhere")
    async with node:
        await node.broadcast(b"x", "orders")
    assert not os.listdir()
    assert (home / "messages.db").exists()
    assert (home / "state" / "epoch").exists()


@pytest.mark.parametrize("more", [{}, {"INSTANCE": "auto"}])
async def test_settings_refer_to_the_directory_in_which_they_were_read(pki, home, more):
    settings = read_settings(CRL="secret/ca.crl", POLICY="policy.toml", SECURITY_LOG="log", **more)
    os.chdir("elsewhere")
    node = Node.from_settings(settings)
    async with AdminServer(node, settings) as admin, node:
        await admin.start()
        rotate_secret(home, pki, "..2")
        shutil.rmtree(home / "secret" / "..1")
        path = control_client.socket_path(settings.path("state_dir"))
        await asyncio.to_thread(control_client.send_request, path, {"op": "reload"})
        async with AsyncClient(settings.path("state_dir")) as client:
            assert await client.members()
    assert "credentials.rotated" in (home / "log").read_text()
    assert not os.listdir()
    assert not list(home.glob("state/*.sock"))
    assert settings.node.state_dir == "state"


def test_settings_hold_plain_strings_and_copies_keep_their_directory(home):
    settings = read_settings()
    os.chdir("elsewhere")
    msgpack.packb(settings.node.cert, strict_types=True)  # like YAML and msgspec, no subclasses
    changed = attrs.evolve(settings, node=attrs.evolve(settings.node, cluster="other"))
    for copy in (changed, pickle.loads(pickle.dumps(settings))):
        assert copy.path("cert") == str(home / "secret" / "a.crt")
        QuicConfig.from_settings(copy)


async def test_long_sockets_are_restored_in_place_and_not_kept_by_a_fork(home, monkeypatch):
    monkeypatch.setattr(socket_directory, "_CHECK_INTERVAL_S", 0.01)
    settings = read_settings()
    node = Node.from_settings(settings)
    path = control_client.socket_path("state")
    async with AdminServer(node, settings) as admin, node:
        await admin.start()
        leaving = asyncio.create_task(asyncio.to_thread(control_client.leave, path))
        await admin.leave_asked.wait()
        os.chdir("elsewhere")
        path.unlink()
        await until(path.is_socket)
        with idle_child():
            await node.shutdown()
            await admin.close()
            assert await asyncio.wait_for(leaving, WAIT_S)
    assert not os.listdir()


LONG_SOCKETS = """
import asyncio, os, sys
from plumtree_quic import Node
from plumtree_quic.admin.control_client import send_request, socket_path
from plumtree_quic.admin.control_server import ControlServer

async def main():
    async with Node.from_env({"PLUMTREE_CONFIG": "node.toml"}) as node:
        control, path = ControlServer(node, "state"), socket_path("state")
        os.chdir("elsewhere")
        await control.start()
        print((await asyncio.to_thread(send_request, path, {"op": "status"}))["node_id"])
        await control.close()

asyncio.run(main())
"""


@pytest.mark.slow
@pytest.mark.parametrize(
    "system", [NATIVE, pytest.param(MACOS, marks=pytest.mark.linux)], ids=["native", "macos"]
)
def test_socket_path_needs_to_fit_only_as_given(system):
    assert "spiffe://test/node/a" in python(system, "-c", LONG_SOCKETS)


async def test_test_cluster_keeps_its_policy_file():
    Path("policy.toml").write_text(POLICY + 'topics = ["orders"]\n')
    starting = cluster(1, policy="policy.toml")
    os.chdir("elsewhere")
    async with starting as net, net.node("b") as later:
        for node in (net[0], later):
            await node.broadcast(b"x", "orders")
            with pytest.raises(NotAllowed):
                await node.broadcast(b"x", "refunds")


def test_relative_path_in_a_deleted_directory_is_a_config_error(home):
    os.chdir("elsewhere")
    os.rmdir(home / "elsewhere")
    with pytest.raises(ConfigError, match="use an absolute path"):
        SqliteStore("messages.db")
    SqliteStore(home / "messages.db")
    settings = Settings.read({"PLUMTREE_CERT": "/a.crt", "PLUMTREE_KEY": "a.key"})
    assert settings.path("cert") == "/a.crt"
    with pytest.raises(ConfigError, match="use an absolute path"):
        settings.path("key")
