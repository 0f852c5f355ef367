"""The client of a running node's Unix socket (control.py), for commands.

It blocks, and loads no node, so that commands start at once.
"""

import contextlib
import json
import os
import socket
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

from plumtree_quic import system
from plumtree_quic.admin.peercred import pid_of
from plumtree_quic.client.access_errors import why_closed
from plumtree_quic.errors import ConfigError, LinkError, NotAllowed, PlumtreeError

SOCKET_NAME = "admin.sock"
CONDITIONS = ("healthy", "ready", "converged", "peers=N")
"""The conditions of `plumtree-quic wait`."""
# A working node answers at once. After this time a command reports that the node does not answer:
# within 5 s of the command's start, also on a busy machine.
SIGN_S = 3.0
# How long a command waits for an answer, and the bytes of a message that add another second.
ANSWER_S = 30.0
_ANSWER_BYTES_PER_S = 65_536
# The time for the end of a process after its shutdown_timeout.
_ENDED_S = 2.0


class NodeFrozen(LinkError):
    """The node's process exists, but its event loop does not run.

    is_stopped: somebody has stopped the process, so waiting does not help.
    """

    def __init__(self, text: str, *, is_stopped: bool = False) -> None:
        super().__init__(text)
        self.is_stopped = is_stopped


def socket_path(state_dir: str | Path) -> Path:
    """Return the path of the socket in `state_dir`. Raises ConfigError if it is too long."""
    path = Path(state_dir) / SOCKET_NAME
    if len(os.fsencode(path)) > system.SOCKET_PATH_BYTES_MAX:
        raise ConfigError(
            f"{str(path)!r} is longer than {system.SOCKET_PATH_BYTES_MAX} bytes, the limit for a "
            "Unix socket; choose a shorter state directory"
        )
    return path


def check_condition(text: str) -> None:
    """Raise ConfigError if `text` is none of CONDITIONS."""
    name, _, count = text.partition("=")
    is_count = name == "peers" and count.isascii() and count.isdigit()
    if text not in CONDITIONS[:-1] and not is_count:
        raise ConfigError(
            f"{text!r}: must be healthy, converged or peers=N, like peers=3, or ready"
        )


def ask(
    path: Path, request: dict[str, Any], payload: bytes = b"", *, patience_s: float = ANSWER_S
) -> dict[str, Any]:
    """Send one request to a running node and return its answer. Blocks.

    payload: raw bytes after the request.
    patience_s: how long to wait for the answer. A large payload gets more time.

    Raises:
        LinkError: no node serves `path`, or the node ended.
        NodeFrozen: the process that serves `path` does not answer.
        NotAllowed: this user lacks the right to it.
        PlumtreeError: the node rejected the request; with the node's message.
    """
    sign_s = min(SIGN_S, patience_s)
    with _connect(path, sign_s) as connection, connection.makefile("rb") as lines:
        connection.settimeout(patience_s + len(payload) / _ANSWER_BYTES_PER_S)
        _send(connection, request, payload)
        return _checked(_read(lines.readline, path))


def leave(path: Path) -> bool:
    """Let a running node leave, and wait until it has ended. Return False if it still runs after
    its `shutdown_timeout`.

    Raises:
        LinkError: no node serves `path`.
    """
    with _connect(path) as connection, connection.makefile("rb") as lines:
        _send(connection, {"op": "leave"})
        answer = _checked(_read(lines.readline, path))
        # The node closes the socket at its very end, and sends nothing before.
        connection.settimeout(answer["within_s"] + _ENDED_S)
        try:
            lines.readline()
        except TimeoutError:
            return False
        except ConnectionResetError:
            pass
        return True


def stream(
    path: Path,
    topic: str | Sequence[str] | None,
    order: str = "unordered",
    since: float | None = None,
    own: bool = False,
) -> Iterator[dict[str, Any]]:
    """Yield the messages that a running node delivers, until the node ends.

    topic: a topic or pattern, or several. None: all topics.
    order: "fifo" yields each sender's messages in order. An object with ``gap`` stands for messages
      that did not arrive in time.
    since: also yield messages broadcast since this time, in seconds since 1970. 0 yields all that
      the node has.
    own: also yield what the node itself broadcasts, and programs through it. Nodes of version 0.1
      do not.

    Raises:
        LinkError: no node serves `path`.
        PlumtreeError: the node ended the stream, for example because this reader was too slow.
    """
    with _connect(path) as connection, connection.makefile("rb") as lines:
        connection.settimeout(None)
        asked = {"op": "subscribe", "topic": topic, "order": order, "since": since, "own": own}
        _send(connection, asked)
        _checked(_read(lines.readline, path))
        for line in lines:
            value = json.loads(line)
            yield _checked(value) if "ok" in value else value


def _connect(path: Path, sign_s: float = SIGN_S) -> socket.socket:
    """Return a connection to a node that has answered on it within `sign_s`."""
    connection = _open(path, sign_s)
    try:
        _greet(connection, path)
    except BaseException:
        connection.close()
        raise
    connection.settimeout(ANSWER_S)
    return connection


def _greet(connection: socket.socket, path: Path) -> None:
    """Ask for a sign of life. Nodes of version 0.1 do not know the question, and answer that."""
    _send(connection, {"op": "ping"})
    try:
        # Read one answer and no byte more, because the next bytes belong to the next question.
        while (byte := connection.recv(1)) != b"\n":
            if not byte:
                raise ConnectionResetError
    except TimeoutError:
        raise _frozen(connection, path)
    except ConnectionError:
        raise LinkError(f"the node at {path} closed the connection (is it another user's?)")


def _frozen(connection: socket.socket, path: Path) -> NodeFrozen:
    """Return the error for a process that does not answer, with its reason and the remedy."""
    pid = pid_of(connection)
    who = f"the node at {path}" + (f" (process {pid})" if pid else "")
    text = f"{who} has not answered for {connection.gettimeout():.3g} s: "
    if not pid:
        return NodeFrozen(f"{text}it is stopped, its event loop is blocked, or it gets no CPU")
    match system.process_state(pid):
        case "T" | "t":
            cure = f"it is stopped, by a signal or a debugger; `kill -CONT {pid}` lets it go on"
            return NodeFrozen(text + cure, is_stopped=True)
        case "D":
            return NodeFrozen(f"{text}it waits for a disk; see `dmesg`, and its volumes")
    top = system.SHOW_CPU.format(pid=pid)
    return NodeFrozen(
        f"{text}something in it blocks the event loop, or the machine gives it no CPU; `{top}` "
        f"shows its CPU, and `py-spy dump --pid {pid}` (pip install py-spy) where it is"
    )


def _open(path: Path, sign_s: float) -> socket.socket:
    connection = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
    connection.settimeout(sign_s)
    try:
        connection.connect(str(path))
    except PermissionError:
        connection.close()
        raise LinkError(why_closed(path))
    except (TimeoutError, BlockingIOError):
        connection.close()
        raise NodeFrozen(
            f"the node at {path} does not answer, and many commands wait for it already: something "
            "in its process blocks the event loop, or it is stopped"
        )
    except ConnectionRefusedError:
        connection.close()
        raise LinkError(
            f"no node answers at {path}: the one that ran there was killed, or crashed; the end of "
            f"its log says more. Start it again{_others(path)}"
        )
    except OSError as error:
        connection.close()
        raise LinkError(
            f"no node answers at {path} ({error.strerror}): start one with "
            f"`plumtree-quic node --state-dir {path.parent}`, or name its directory with "
            f"--state-dir{_others(path)}"
        )
    return connection


def _others(path: Path) -> str:
    """Name the directories in this one that have a socket, like those of other workers."""
    found = sorted(str(each.parent) for each in path.parent.glob(f"*/{SOCKET_NAME}"))
    return f"; there are nodes in {', '.join(found[:5])}" if found else ""


def _send(connection: socket.socket, request: dict[str, Any], payload: bytes = b"") -> None:
    # If the node has closed the connection early, its answer says why.
    with contextlib.suppress(ConnectionError):
        connection.sendall(json.dumps(request).encode() + b"\n")
        connection.sendall(payload)


def _read(readline: Any, path: Path) -> dict[str, Any]:
    try:
        line = readline()
    except ConnectionResetError:
        line = b""
    except TimeoutError:
        raise LinkError(
            f"the node at {path} is still busy with this request, and may yet carry it out; "
            "`plumtree-quic status` says how it is"
        )
    except OSError as error:
        raise LinkError(f"the node at {path} did not answer: {error}")
    if not line:
        raise LinkError(f"the node at {path} closed the connection (is it another user's?)")
    value = json.loads(line)
    assert isinstance(value, dict)
    return value


def _checked(answer: dict[str, Any]) -> dict[str, Any]:
    if not answer.pop("ok"):
        kind = NotAllowed if answer.get("kind") == "NotAllowed" else PlumtreeError
        raise kind(answer.get("error", "refused"))
    return answer
