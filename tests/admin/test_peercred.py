"""Without trustworthy peer credentials, only file modes grant access to the sockets."""

import asyncio
import json
import os
import shutil
import socket
import struct
import subprocess
import sys

import pytest

from plumtree_quic import AsyncClient, ConfigError
from plumtree_quic.admin import peercred
from plumtree_quic.admin.control_server import ControlServer
from plumtree_quic.system import NO_ID
from tests.rigs import nodes
from tests.rigs.other_user import IS_ROOT, UID
from tests.rigs.waiting import WAIT_S

# Starts a node, and reports what its owner and another user can do.
NODE = """
import asyncio, json, os, subprocess, sys, tempfile
from plumtree_quic import AsyncClient, ConfigError, Node, QuicConfig
from plumtree_quic.admin.control_client import NodeUnresponsive, send_request
from plumtree_quic.admin.control_server import ControlServer

CONNECT = '''
import os, socket, sys
os.setuid(61001)
sys.exit(socket.socket(socket.AF_UNIX).connect_ex(sys.argv[1]))
'''

async def main(state):
    os.chmod(state, 0o755)
    os.umask(0)
    found = {}
    quic = QuicConfig(*(f"{sys.argv[1]}/{name}" for name in ("a.crt", "a.key", "ca.crt")))
    async with Node(quic, listen="127.0.0.1:0", state_dir=state) as node:
        try:
            ControlServer(node, state, ["61002"])
        except ConfigError as error:
            found["socket_group"] = str(error)
        control = ControlServer(node, state)
        await control.start()
        paths = control.path, control.client_socket_path
        found["modes"] = [each.stat().st_mode & 0o777 for each in paths]
        found["errno"] = [subprocess.call([sys.executable, "-Sc", CONNECT, x]) for x in paths]
        async with AsyncClient(state) as client:
            found["members"] = len(await client.members())
        try:
            send_request(control.path, {"op": "status"}, timeout_s=0.05)  # blocks the event loop
        except NodeUnresponsive as error:
            found["frozen"] = str(error)
        await control.close()
    print(json.dumps(found))

with tempfile.TemporaryDirectory() as state:
    asyncio.run(main(state))
"""

# Enters a user namespace without any mapping, in which every user is the overflow uid.
UNMAPPED = """
import ctypes, json, socket, sys
from plumtree_quic.admin import peercred
first, second = socket.socketpair()
if ctypes.CDLL(None).unshare(0x10000000):
    sys.exit(77)
peer = peercred.get_peer_user(first)
print(json.dumps([peercred.untrusted_reason(), peer.uid, sorted(peer.gids)]))
"""


def run(*command):
    return subprocess.run(command, capture_output=True, text=True, check=False)


@pytest.mark.threat("local-user")
@pytest.mark.slow
@pytest.mark.skipif(not (IS_ROOT and shutil.which("runsc")), reason="needs root and runsc")
@pytest.mark.linux
def test_under_gvisor_sockets_are_private_and_socket_group_is_rejected(files, tmp_path):
    """Under gVisor, the kernel reports the wrong peer credentials. The sockets have mode 0600, and
    `socket_group` is rejected.
    """
    runsc = ["runsc", "--root", tmp_path / "runsc", "--ignore-cgroups", "--network=none"]
    done = run("unshare", "-n", *runsc, "do", "-quiet", sys.executable, "-c", NODE, files)
    assert done.returncode == 0, done.stderr
    found = json.loads(done.stdout)
    assert "does not report the real peer" in found["socket_group"]
    assert found["modes"] == [0o600, 0o600]
    assert found["errno"] == [13, 13]
    assert found["members"] == 1
    # gVisor would name the command's own process as the node.
    assert "process" not in found["frozen"]


def test_linux_credentials_are_trusted():
    assert peercred.untrusted_reason() == ""


@pytest.mark.slow
@pytest.mark.skipif(not IS_ROOT, reason="needs root")
@pytest.mark.parametrize("uid", [UID, 2**31 + 5])
def test_peer_uid_is_read_unsigned(uid):
    code = f"""
import os, socket
from plumtree_quic.admin.peercred import get_peer_user
os.seteuid({uid})
first, second = socket.socketpair()
os.seteuid(0)
print(get_peer_user(first).uid)
"""
    assert run(sys.executable, "-c", code).stdout == f"{uid}\n"


@pytest.mark.slow
@pytest.mark.linux
def test_unmapped_ids_in_a_user_namespace_are_not_trusted():
    done = run(sys.executable, "-c", UNMAPPED)
    if done.returncode == 77:
        pytest.skip("needs root or unprivileged user namespaces")
    why, uid, gids = json.loads(done.stdout)
    assert "user namespace" in why
    assert (uid, gids) == (NO_ID, [])


def fail():
    raise OSError(92, "Protocol not available")


FAULTS = {
    "missing": None,
    "failing": fail,
    "truncated": bytes,
    "own": lambda: struct.pack("iII", os.getpid(), os.geteuid(), os.getegid()),
    "zeros": lambda: bytes(12),
}


def break_credentials(monkeypatch, fault):
    real, option = socket.socket.getsockopt, (socket.SOL_SOCKET, socket.SO_PEERCRED)

    def getsockopt(self, *arguments):
        return FAULTS[fault]() if arguments[:2] == option else real(self, *arguments)

    if fault == "missing":
        monkeypatch.delattr(socket, "SO_PEERCRED")
    else:
        monkeypatch.setattr(socket.socket, "getsockopt", getsockopt)


@pytest.mark.parametrize("fault", FAULTS)
@pytest.mark.linux
async def test_without_credentials_only_the_owner_is_served(pki, tmp_path, monkeypatch, fault):
    break_credentials(monkeypatch, fault)
    async with nodes.node(pki) as node:
        with pytest.raises(ConfigError, match=r"peer credentials.*remove socket_group"):
            ControlServer(node, tmp_path, [str(os.getegid())])
        control = ControlServer(node, tmp_path)
        await control.start()
        for path in (control.path, control.client_socket_path):
            assert path.stat().st_mode & 0o777 == 0o600
        async with AsyncClient(tmp_path) as client:
            await client.broadcast(b"x")
        await control.close()


@pytest.mark.linux
async def test_connection_is_refused_if_its_credentials_cannot_be_read(pki, tmp_path, monkeypatch):
    async with nodes.node(pki) as node:
        control = ControlServer(node, tmp_path)
        await control.start()
        break_credentials(monkeypatch, "failing")
        reader, writer = await asyncio.open_unix_connection(str(control.path))
        assert await asyncio.wait_for(reader.read(), WAIT_S) == b""
        writer.close()
        await control.close()
