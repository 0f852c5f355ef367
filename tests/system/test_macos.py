"""The macOS branch of plumtree_quic/system.py, under the emulation in tests/rigs/macos."""

import json
import os
import re
import signal
import socket
import struct

import pytest

from plumtree_quic import system
from plumtree_quic.admin import peercred
from tests.rigs.other_user import IS_ROOT
from tests.rigs.systems import MACOS, ROOT, python
from tests.rigs.terminals import address_of, identity, started
from tests.rigs.waiting import WAIT_S

pytestmark = [pytest.mark.slow, pytest.mark.linux]


def command(*arguments, status=0):
    return python(MACOS, "-m", "plumtree_quic", *arguments, status=status)


CLIENTS = """
import asyncio, sys
from plumtree_quic import AsyncClient, Client

async def send(payload):
    async with AsyncClient(sys.argv[1]) as client:
        await client.broadcast(payload, "large")

with Client(sys.argv[2]) as client, client.subscribe("large") as messages:
    asyncio.run(send(bytes(range(256)) * 200))
    print(len(messages.get(timeout=30).payload))
"""


def test_nodes_serve_both_clients_and_every_command(files):
    at_a, at_b = ("--state-dir", str(files / "a")), ("--state-dir", str(files / "b"))
    # A group is accepted only if peer credentials work.
    options = ("--socket-group", str(os.getegid()), "--set", "compression.enabled=false")
    stored = ("--set", "storage.enabled=true")
    with (
        started(files, "a", *at_a, *options, env=MACOS) as a,
        started(files, "b", *at_b, "--seed", address_of(a), *stored, env=MACOS) as b,
    ):
        b.until("node/a joined")
        assert python(MACOS, "-c", CLIENTS, at_a[1], at_b[1]) == "51200\n"
        # One process runs them all, because each start takes half a second.
        lines = [
            "wait peers=1", "publish hello", "status", "members", "peers", "tree", "top",
            "describe v=1", "reload", "request x --handler missing --timeout 1s", "drain",
        ]  # fmt: skip
        script = (
            "import sys; from plumtree_quic.cli.main import run\n"
            f"print([run([*line.split(), *{at_a}]) for line in {lines}])"
        )
        output = python(MACOS, "-c", script)
        assert output.endswith("[0, 0, 0, 0, 0, 0, 0, 0, 0, 1, 0]\n"), output
        assert re.search("error: .*handler 'missing'", output)
        assert "hello" in command("subscribe", "--since=all", "--count=2", *at_b)
        assert "node/a" in command("connect", address_of(a), *identity(files, "c"))
        os.kill(b.process.pid, signal.SIGSTOP)
        try:
            frozen = command("status", *at_b, status=1)
        finally:
            os.kill(b.process.pid, signal.SIGCONT)
        assert f"`kill -CONT {b.process.pid}`" in frozen
        command("leave", *at_a)
        assert a.process.wait(WAIT_S) == 0


def test_config_check_passes_and_suggests_macos_commands(files):
    check = ("config", "check", "--listen", "127.0.0.1:0", *identity(files, "a"))
    output = command(*check, "--state-dir", files / "state")
    assert "cannot be checked on this system" not in output
    assert not re.search("net.core|systemd-timesyncd", output)
    output = command(*check, "--state-dir", files / "state", "--socket-group=nope", status=1)
    assert "dseditgroup -o create nope" in " ".join(output.split())


def test_cluster_and_sim_report_memory_in_megabytes():
    for arguments in ("cluster --nodes 2 --messages 20 --size 60000", "sim stable --nodes 5"):
        line = command(*arguments.split(), "--json").splitlines()[-1]
        sizes = [float(each) for each in re.findall(r'rss_mb\w*": \[?([\d.]+)', line)]
        assert sizes, line
        assert all(10 < each < 5_000 for each in sizes)


PATHS = """
from plumtree_quic import Client, ConfigError
from plumtree_quic.admin.control_client import socket_path
socket_path("/" + "x" * 91)
for call in (lambda: socket_path("/" + "x" * 92), lambda: Client("/" + "x" * 93).members()):
    try:
        call()
    except ConfigError as error:
        print(error)
"""


def test_socket_paths_are_limited_to_103_bytes():
    assert python(MACOS, "-c", PATHS).count("longer than 103 bytes") == 2


DETAILS = """
import json, os, pathlib, socket, sys, sitecustomize
from plumtree_quic import system
from plumtree_quic.net.udp import loopback_packet_bytes, open_socket
from plumtree_quic.security.certs import DevCa

DevCa.create(sys.argv[1])
linux = sitecustomize.Real.getsockopt
print(json.dumps({
    "synced": os.stat(sys.argv[1] + "/ca.key").st_ino in sitecustomize.full_syncs,
    "datagram": loopback_packet_bytes(("127.0.0.1", 1)),
    "dont_fragment": [
        linux(open_socket("127.0.0.1", 0), socket.IPPROTO_IP, 10),
        linux(open_socket("::1", 0), socket.IPPROTO_IPV6, 62),
    ],
    "sees_sleep": system.SLEEP_CLOCK is not None,
}))
"""


def test_syncs_datagrams_and_clocks_use_the_macos_variants(tmp_path):
    assert json.loads(python(MACOS, "-c", DETAILS, tmp_path / "ca")) == {
        "synced": True,
        "datagram": 9_216,
        "dont_fragment": [2, 1],
        "sees_sleep": True,
    }


@pytest.mark.skipif(not IS_ROOT, reason="needs root")
def test_peer_is_identified_with_its_groups():
    script = """
import os, socket
from plumtree_quic.admin.peercred import get_peer_user
os.setgroups([61003]); os.setegid(61002); os.seteuid(61001)
first, second = socket.socketpair()
os.seteuid(0); os.setegid(0)
peer = get_peer_user(first)
print(peer.uid, sorted(peer.gids))
"""
    assert python(MACOS, "-c", script) == "61001 [61002, 61003]\n"


def xucred(version=0, count=1):
    return struct.pack("IIh16I", version, os.geteuid(), count, *[os.getegid()] * 16)


@pytest.mark.parametrize(
    ("reply", "why"),
    [
        (xucred(), "does not report the real peer"),  # also for a socket without a peer
        (xucred(version=1), "unknown format"),
        (xucred(count=0), "unknown format"),
        (xucred(count=17), "unknown format"),
        (xucred()[:12], "truncated"),
    ],
    ids=["constant", "version", "no groups", "17 groups", "short"],
)
def test_implausible_credentials_are_not_trusted(monkeypatch, reply, why):
    replies = {1: reply, 2: struct.pack("i", os.getpid())}
    monkeypatch.setattr(system, "_IS_MACOS", True)
    monkeypatch.setattr(socket.socket, "getsockopt", lambda _, level, option, size: replies[option])
    assert why in peercred.untrusted_reason()


def test_only_one_module_depends_on_the_operating_system():
    specific = re.compile(r"sys\.platform|[\"']/proc/|ru_maxrss|os\.fsync|SO_PEERCRED|sched_get")
    package = ROOT / "plumtree_quic"
    found = {path for path in package.rglob("*.py") if specific.search(path.read_text())}
    # __init__.py rejects Windows, where system.py cannot even be imported.
    assert found == {package / "system.py", package / "__init__.py"}
