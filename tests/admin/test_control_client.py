"""What a command says of a node that does not answer: which process, and what to look at."""

import os
import signal
import socket
import subprocess
import sys
import threading

import pytest

from plumtree_quic.admin import control_client as client
from plumtree_quic.admin.control_client import (
    NodeFrozen,
    check_condition,
    leave,
    send_request,
    stream,
)
from plumtree_quic.errors import ConfigError, LinkError

LISTENS = """
import socket, sys
listening = socket.socket(socket.AF_UNIX)
listening.bind(sys.argv[1])
listening.listen(4)
print("listens", flush=True)
sys.stdin.read()
"""


@pytest.fixture
def silent(tmp_path, monkeypatch):
    """A process that has the socket of a node and never answers."""
    monkeypatch.setattr(client, "PING_TIMEOUT_S", 0.05)
    path = tmp_path / "admin.sock"
    command = [sys.executable, "-c", LISTENS, str(path)]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        assert process.stdout.readline() == b"listens\n"
        yield path, process.pid
        os.kill(process.pid, signal.SIGCONT)
        process.kill()


@pytest.mark.parametrize(
    "question",
    [
        lambda path: send_request(path, {"op": "status"}),
        leave,
        lambda path: next(stream(path, None)),
    ],
    ids=["ask", "leave", "subscribe"],
)
def test_a_process_that_does_not_answer_is_named_with_what_shows_why(silent, question):
    path, pid = silent
    with pytest.raises(
        NodeFrozen, match=rf"\(process {pid}\) has not answered.*--pid {pid}"
    ) as said:
        question(path)
    assert not said.value.is_stopped


def test_a_process_that_was_stopped_is_told_apart(silent):
    path, pid = silent
    os.kill(pid, signal.SIGSTOP)
    os.waitid(os.P_PID, pid, os.WSTOPPED | os.WNOWAIT)
    with pytest.raises(NodeFrozen, match=f"it is stopped.*kill -CONT {pid}") as said:
        send_request(path, {"op": "status"})
    assert said.value.is_stopped


def test_a_node_that_was_killed_has_not_just_never_run(tmp_path):
    path = tmp_path / "admin.sock"
    with pytest.raises(LinkError, match="start one with"):
        send_request(path, {"op": "status"})
    with socket.socket(socket.AF_UNIX) as former:
        former.bind(str(path))
    with pytest.raises(LinkError, match="was killed, or crashed"):
        send_request(path, {"op": "status"})


def test_a_node_of_an_older_version_is_answered_by(tmp_path):
    """It does not know the question for a sign of life, and says so."""
    path = tmp_path / "admin.sock"

    def answer(listening):
        connection, _ = listening.accept()
        with connection, connection.makefile("rb") as lines:
            lines.readline()
            connection.sendall(b'{"ok": false, "error": "unknown op \'ping\'"}\n')
            lines.readline()
            connection.sendall(b'{"ok": true, "node_id": "a"}\n')

    with socket.socket(socket.AF_UNIX) as listening:
        listening.bind(str(path))
        listening.listen()
        thread = threading.Thread(target=answer, args=(listening,))
        thread.start()
        assert send_request(path, {"op": "status"}) == {"node_id": "a"}
        thread.join()


@pytest.mark.parametrize("text", ["healthy", "ready", "converged", "peers=0", "peers=12"])
def test_what_can_be_waited_for_is_taken(text):
    check_condition(text)


@pytest.mark.parametrize("text", ["helthy", "", "peers=N", "peers=", "Ready"])
def test_a_misspelt_condition_is_refused_before_anybody_waits(text):
    with pytest.raises(ConfigError, match="must be healthy, converged or peers=N"):
        check_condition(text)


@pytest.mark.parametrize("crashed", [False, True])
def test_without_an_answer_the_directories_of_other_workers_are_named(tmp_path, crashed):
    path = tmp_path / "admin.sock"
    if crashed:
        with socket.socket(socket.AF_UNIX) as gone:
            gone.bind(str(path))
    with pytest.raises(LinkError, match="no node answers") as alone:
        send_request(path, {"op": "status"})
    assert "there are nodes" not in str(alone.value)
    (tmp_path / "7947").mkdir()
    (tmp_path / "7947" / "admin.sock").touch()
    with pytest.raises(LinkError, match=f"; there are nodes in {tmp_path}/7947$"):
        send_request(path, {"op": "status"})
