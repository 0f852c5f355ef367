"""Errors for an unresponsive node: they name the process and suggest how to diagnose it."""

import os
import signal
import socket
import subprocess
import sys

import pytest

from plumtree_quic.admin import control_client
from plumtree_quic.admin.control_client import (
    NodeUnresponsive,
    check_condition,
    leave,
    send_request,
    stream,
)
from plumtree_quic.errors import ConfigError, LinkError

SILENT_LISTENER = """
import socket, sys
listening = socket.socket(socket.AF_UNIX)
listening.bind(sys.argv[1])
listening.listen(4)
print("listens", flush=True)
sys.stdin.read()
"""


@pytest.fixture
def silent(tmp_path, monkeypatch):
    """A process that listens on a node's socket and never responds."""
    monkeypatch.setattr(control_client, "PING_TIMEOUT_S", 0.05)
    monkeypatch.setattr(control_client._connect, "__defaults__", (0.05,))
    path = tmp_path / "admin.sock"
    command = [sys.executable, "-c", SILENT_LISTENER, str(path)]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        assert process.stdout.readline() == b"listens\n"
        yield path, process.pid
        os.kill(process.pid, signal.SIGCONT)
        process.kill()


@pytest.mark.parametrize(
    "call",
    [
        lambda path: send_request(path, {"op": "status"}),
        leave,
        lambda path: next(stream(path, None)),
    ],
    ids=["request", "leave", "subscribe"],
)
def test_unresponsive_process_is_named_with_a_diagnostic_hint(silent, call):
    path, pid = silent
    with pytest.raises(
        NodeUnresponsive, match=rf"\(process {pid}\) has not responded.*--pid {pid}"
    ) as raised:
        call(path)
    assert not raised.value.is_suspended


def test_stopped_process_is_recognized(silent):
    path, pid = silent
    os.kill(pid, signal.SIGSTOP)
    os.waitid(os.P_PID, pid, os.WSTOPPED | os.WNOWAIT)
    with pytest.raises(NodeUnresponsive, match=f"it was stopped.*kill -CONT {pid}") as raised:
        send_request(path, {"op": "status"})
    assert raised.value.is_suspended


def test_stale_socket_is_distinguished_from_a_missing_one(tmp_path):
    path = tmp_path / "admin.sock"
    with pytest.raises(LinkError, match="start one with"):
        send_request(path, {"op": "status"})
    with socket.socket(socket.AF_UNIX) as former:
        former.bind(str(path))
    with pytest.raises(LinkError, match="crashed or was killed"):
        send_request(path, {"op": "status"})


@pytest.mark.parametrize("text", ["healthy", "ready", "converged", "peers=0", "peers=12"])
def test_valid_condition_is_accepted(text):
    check_condition(text)


@pytest.mark.parametrize("text", ["helthy", "", "peers=N", "peers=", "Ready"])
def test_misspelled_condition_is_rejected(text):
    with pytest.raises(ConfigError, match="must be healthy, ready, converged or peers=N"):
        check_condition(text)


@pytest.mark.parametrize("crashed", [False, True])
def test_connection_error_lists_the_directories_of_other_workers(tmp_path, crashed):
    path = tmp_path / "admin.sock"
    if crashed:
        with socket.socket(socket.AF_UNIX) as gone:
            gone.bind(str(path))
    with pytest.raises(LinkError, match="no node is listening") as alone:
        send_request(path, {"op": "status"})
    assert "there are nodes" not in str(alone.value)
    (tmp_path / "7947").mkdir()
    (tmp_path / "7947" / "admin.sock").touch()
    with pytest.raises(LinkError, match=f"; there are nodes in {tmp_path}/7947$"):
        send_request(path, {"op": "status"})
