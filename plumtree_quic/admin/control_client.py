"""Client for a node's control socket (control_server.py), used by the CLI.

It is synchronous and does not import the node, so that commands start quickly.
"""

import json
import os
import socket
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import IO, Any

from plumtree_quic import system
from plumtree_quic.admin.peercred import get_peer_pid
from plumtree_quic.client.protocol.frames import check_socket_path, unpack_error
from plumtree_quic.client.transport.access_errors import explain_permission_error
from plumtree_quic.concurrency.paths import absolute_path
from plumtree_quic.errors import UNKNOWN_OP, ConfigError, LinkError
from plumtree_quic.instance_dirs import instance_directories, start_advice

SOCKET_NAME = "admin.sock"
CONDITIONS = ("healthy", "ready", "converged", "peers=N")
"""The conditions that `plumtree-quic wait` accepts."""
# A working node answers a ping immediately. This timeout lets a command report an unresponsive node
# within 5 s of starting, even on a busy machine.
PING_TIMEOUT_S = 3.0
# The response timeout is extended by one second for every 64 KiB of request payload.
RESPONSE_TIMEOUT_S = 30.0
_PAYLOAD_BYTES_PER_S = 65_536
# Extra time for the process to exit after its shutdown_timeout.
_EXIT_GRACE_S = 2.0


class NodeUnresponsive(LinkError):
    """The node's process exists, but its event loop is not running.

    `is_suspended` is true if a signal or a debugger has paused the process, so waiting is futile.
    """

    def __init__(self, text: str, *, is_suspended: bool = False) -> None:
        super().__init__(text)
        self.is_suspended = is_suspended


class NodeNotRunning(LinkError):
    """No process is listening on the socket."""


def socket_path(state_dir: str | Path) -> Path:
    """Return the path of the socket in `state_dir`. Raises ConfigError if it is too long."""
    directory = absolute_path(state_dir)
    check_socket_path(Path(directory.given, SOCKET_NAME))
    return Path(directory, SOCKET_NAME)


def other_nodes(state_dir: Path) -> list[str]:
    """Return the subdirectories that have a control socket, to suggest them to the user."""
    directories = instance_directories(state_dir, or_containing=(SOCKET_NAME,))[1:]
    return [str(each) for each in directories if os.path.exists(each / SOCKET_NAME)]


def is_running(path: Path) -> bool:
    """Return False if no process listens on a socket. An unresponsive node is running."""
    try:
        _open_socket(path, PING_TIMEOUT_S).close()
    except LinkError as error:
        return not isinstance(error, NodeNotRunning)
    return True


def node_pid(path: Path) -> int:
    """Return the ID of the process that listens on a socket, or 0 if unknown. Raises LinkError."""
    with _connect(path) as connection:
        return get_peer_pid(connection)


def check_condition(text: str) -> None:
    """Raise ConfigError unless `text` matches one of CONDITIONS."""
    name, _, count = text.partition("=")
    is_peer_count = name == "peers" and count.isascii() and count.isdigit()
    if text not in CONDITIONS[:-1] and not is_peer_count:
        raise ConfigError(f"{text!r}: must be healthy, ready, converged or peers=N (e.g. peers=3)")


def send_request(
    path: Path,
    request: dict[str, Any],
    payload: bytes = b"",
    *,
    timeout_s: float = RESPONSE_TIMEOUT_S,
) -> dict[str, Any]:
    """Send a request to a running node and block until it responds.

    Args:
        payload: raw bytes to send after the request line.
        timeout_s: how long to wait for the response. Extended for large payloads.

    Raises:
        LinkError: no node is listening at `path`, or the node stopped.
        NodeUnresponsive: the node's process is unresponsive.
        NotAllowed: this user lacks the required permission.
        PlumtreeError: the node rejected the request. The text is the node's error message.
    """
    ping_timeout_s = min(PING_TIMEOUT_S, timeout_s)
    with _connect(path, ping_timeout_s) as connection, connection.makefile("rb") as lines:
        connection.settimeout(timeout_s + len(payload) / _PAYLOAD_BYTES_PER_S)
        _send(connection, request, payload)
        return _read_response(lines, path)


def leave(path: Path) -> bool:
    """Ask a node to leave, and return whether it stopped within its `shutdown_timeout`.

    Raises:
        LinkError: no node is listening at `path`.
    """
    with _connect(path) as connection, connection.makefile("rb") as lines:
        _send(connection, {"op": "leave"})
        response = _read_response(lines, path)
        # "within_s" is the node's shutdown_timeout. The node sends nothing more and closes the
        # socket as the last step of its shutdown, so wait for EOF.
        connection.settimeout(response["within_s"] + _EXIT_GRACE_S)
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
    """Yield the messages that a running node delivers, until it stops.

    Args:
        topic: one or more topics or patterns, or None for all topics.
        order: "fifo" yields each sender's messages in order. If some do not arrive in time, an
            object with a ``gap`` key is yielded in their place.
        since: also yield stored messages broadcast since this Unix time; 0 for all of them.
        own: include broadcasts by the node and its local clients.

    Raises:
        LinkError: no node is listening at `path`.
        PlumtreeError: the node ended the stream, for example because we read too slowly.
    """
    with _connect(path) as connection, connection.makefile("rb") as lines:
        connection.settimeout(None)
        request = {"op": "subscribe", "topic": topic, "order": order, "since": since, "own": own}
        _send(connection, request)
        _read_response(lines, path)
        for line in lines:
            if not line.endswith(b"\n"):
                raise LinkError(f"the node at {path} stopped before it had sent all messages")
            value = json.loads(line)
            yield _check_response(value) if "ok" in value else value


def stream_results(
    path: Path, request: dict[str, Any], payload: bytes = b"", *, timeout_s: float | None = None
) -> Iterator[dict[str, Any]]:
    """Send a request, and yield the objects that precede its response. See `send_request`."""
    with _connect(path) as connection, connection.makefile("rb") as lines:
        connection.settimeout(timeout_s)
        _send(connection, request, payload)
        while (line := _read_line(lines, path)).endswith(b"\n"):
            value = json.loads(line)
            if "ok" in value:
                _check_response(value)
                return
            yield value
    raise LinkError(f"the node at {path} stopped before it had finished")


def _connect(path: Path, ping_timeout_s: float = PING_TIMEOUT_S) -> socket.socket:
    """Connect to the node and check that it responds within `ping_timeout_s`."""
    connection = _open_socket(path, ping_timeout_s)
    try:
        _ping(connection, path)
    except BaseException:
        connection.close()
        raise
    connection.settimeout(RESPONSE_TIMEOUT_S)
    return connection


def _ping(connection: socket.socket, path: Path) -> None:
    """Ping the node. Any response shows that it is alive."""
    _send(connection, {"op": "ping"})
    try:
        # Read byte by byte, so as not to consume any of the next response.
        while (byte := connection.recv(1)) != b"\n":
            if not byte:
                raise ConnectionResetError
    except TimeoutError:
        raise _unresponsive_error(connection, path)
    except ConnectionError:
        raise LinkError(f"the node at {path} closed the connection (is it run by another user?)")


def _unresponsive_error(connection: socket.socket, path: Path) -> NodeUnresponsive:
    pid = get_peer_pid(connection)
    node_name = f"the node at {path}" + (f" (process {pid})" if pid else "")
    prefix = f"{node_name} has not responded for {connection.gettimeout():.3g} s: "
    if not pid:
        return NodeUnresponsive(f"{prefix}it is suspended, blocked or starved of CPU")
    match system.process_state(pid):
        case "T" | "t":  # process states, as shown by `ps`
            hint = f"it was stopped by a signal or a debugger; resume it with `kill -CONT {pid}`"
            return NodeUnresponsive(prefix + hint, is_suspended=True)
        case "D":
            return NodeUnresponsive(
                f"{prefix}it is blocked on disk I/O; check `dmesg` and its volumes"
            )
    cpu_command = system.SHOW_CPU.format(pid=pid)
    return NodeUnresponsive(
        f"{prefix}its event loop is blocked or it is starved of CPU; check its CPU usage with "
        f"`{cpu_command}` and its stack with `py-spy dump --pid {pid}` (pip install py-spy)"
    )


def _open_socket(path: Path, ping_timeout_s: float) -> socket.socket:
    connection = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
    connection.settimeout(ping_timeout_s)
    try:
        with system.socket_address(path) as address:
            connection.connect(address)
    except OSError as error:
        connection.close()
        raise _connect_error(error, path)
    return connection


def _connect_error(error: OSError, path: Path) -> LinkError:
    if isinstance(error, PermissionError):
        return LinkError(explain_permission_error(path))
    if isinstance(error, TimeoutError | BlockingIOError):
        return NodeUnresponsive(
            f"the node at {path} is not responding and its connection backlog is full: its event "
            "loop is blocked or the process is suspended"
        )
    node_dirs = other_nodes(path.parent)
    hint = f"; there are nodes in {', '.join(node_dirs[:5])}" if node_dirs else ""
    if isinstance(error, ConnectionRefusedError):
        return NodeNotRunning(
            f"no node is listening at {path}: it crashed or was killed; check the end of its log "
            f"and restart it{hint}"
        )
    error_type = NodeNotRunning if isinstance(error, FileNotFoundError) else LinkError
    return error_type(
        f"no node is listening at {path} ({error.strerror}): {start_advice(path.parent)}, "
        f"or select another directory with --state-dir{hint}"
    )


def _send(connection: socket.socket, request: dict[str, Any], payload: bytes = b"") -> None:
    try:
        connection.sendall(json.dumps(request).encode() + b"\n")
        connection.sendall(payload)
    except ConnectionError:
        pass  # the node closed the connection early, and its response will explain why
    except TimeoutError:
        raise LinkError("timed out sending the request: the node is busy; retry later")


def _read_line(lines: IO[bytes], path: Path) -> bytes:
    try:
        return lines.readline()
    except ConnectionResetError:
        return b""
    except TimeoutError:
        raise LinkError(
            f"the node at {path} is still processing this request and may yet complete it; "
            "check it with `plumtree-quic status`"
        )
    except OSError as error:
        raise LinkError(f"the node at {path} did not respond: {error}")


def _read_response(lines: IO[bytes], path: Path) -> dict[str, Any]:
    if not (line := _read_line(lines, path)):
        raise LinkError(f"the node at {path} closed the connection (is it run by another user?)")
    return _check_response(json.loads(line))


def _check_response(response: dict[str, Any]) -> dict[str, Any]:
    if not response.pop("ok"):
        text = response.get("error", "refused")
        if text.startswith(UNKNOWN_OP):
            text = f"the node is too old for this command ({text}); upgrade it"
        missing = [response["missing"]] if "missing" in response else []
        raise unpack_error([response.get("kind"), text, *missing])
    return response
