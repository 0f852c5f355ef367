"""The node's Unix socket: one JSON object on each line, in both directions.

``STATE_DIR/admin.sock`` obeys root and the user that runs the node, and others as far as rights.py
says. A request has an ``op``, and gets one answer with ``ok``.
``subscribe`` is answered with one object for each message and, with ``order`` "fifo", for each gap.
``publish`` and ``request`` have a ``payload`` in base64, or name in ``bytes`` how many raw bytes
follow their line.
"""

import asyncio
import base64
import binascii
import datetime
import json
import logging
import os
import socket
import stat
from collections.abc import Sequence
from functools import partial
from pathlib import Path
from typing import Any

from cryptography.hazmat.primitives.hashes import SHA256

from plumtree_quic.admin.client_sessions import ProgramServer
from plumtree_quic.admin.control_client import socket_path
from plumtree_quic.admin.permissions import Access, Refused, Rights
from plumtree_quic.admin.reports import lacks, members, peers, pulse, status, tree, update_order
from plumtree_quic.api.results import Reply
from plumtree_quic.client.frames import socket_of
from plumtree_quic.errors import ConfigError, MessageTooLarge, PlumtreeError
from plumtree_quic.node import Gap, Message, Node, OrderedSubscription, Subscription
from plumtree_quic.node.node import (
    credentials_of,
    directory_of,
    read_crls_of,
    service_of,
    state_dir_of,
    wait_for_clients,
)
from plumtree_quic.node.state_dir_permissions import warn_if_writable

logger = logging.getLogger("plumtree_quic")

# 64 KiB of payload in base64, and space for the other fields.
_LINE_BYTES_MAX = 128 * 1024
# A reader that falls further behind gets an error, and its stream ends. A guess.
_SUBSCRIPTION_MESSAGES_MAX = 1_024
_SUBSCRIPTION_BYTES_MAX = 64 << 20
_VIEWS = {"status": status, "members": members, "peers": peers, "tree": tree, "pulse": pulse}


class StateDirInUse(ConfigError):
    """Another process serves this state directory. It may be an earlier one that is ending."""


class ControlServer:
    """Serves the socket of one node from `start` to `close`, and beside it that for programs.

    path: the socket. If several processes share the state directory, `start` moves it to that of
      this process.
    groups: which other users may use the node, as in the setting `socket_group`.
    """

    def __init__(self, node: Node, state_dir: str | Path, groups: Sequence[str] = ()) -> None:
        self._node = node
        self._state_dir = Path(state_dir)
        self._access = Access(groups)
        self.path = socket_path(state_dir)
        self._server: asyncio.Server | None = None
        self._sessions: set[asyncio.Task[None]] = set()
        self.leave_asked = asyncio.Event()
        self._programs = ProgramServer(node, self._access, self.leave_asked)

    async def start(self) -> None:
        """Make the socket. Raises ConfigError if another live process serves it."""
        own = directory_of(self._node)
        if own is not None:
            self.path = socket_path(own)
        path = self.path
        try:
            path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        except OSError as error:
            raise ConfigError(f"state_dir {path.parent} cannot be made: {error.strerror}")
        if path.parent != state_dir_of(self._node):  # the node reports its own directory
            warn_if_writable(path.parent)
        if path.exists():
            if not stat.S_ISSOCK(path.lstat().st_mode):
                raise ConfigError(f"{path} exists and is not a socket; move it away")
            if _answers(path):
                raise StateDirInUse(
                    f"another node runs with the state directory {path.parent}; give each node "
                    "a state directory of its own"
                )
            path.unlink()
        is_shared = self._node.id.instance != ""
        self._access.open_directories(self._state_dir, path.parent, is_shared=is_shared)
        self._server = await asyncio.start_unix_server(
            self._serve, sock=self._bind(path), limit=_LINE_BYTES_MAX
        )
        # Whoever has the first socket may replace the second one.
        self.programs_path.unlink(missing_ok=True)
        await self._programs.start(self._bind(self.programs_path))
        wait_for_clients(self._node, self._programs.finish)

    @property
    def programs_path(self) -> Path:
        """The socket for programs."""
        return socket_of(self.path.parent)

    async def close(self) -> None:
        """Remove the socket and end all sessions."""
        if self._server is None:
            return
        self.programs_path.unlink(missing_ok=True)
        await self._programs.close()
        self._server.close()
        for task in tuple(self._sessions):
            task.cancel()
        await asyncio.gather(*self._sessions, return_exceptions=True)
        self.path.unlink(missing_ok=True)
        self._server = None  # Another process may take the paths now.

    def _bind(self, path: Path) -> socket.socket:
        listening = _bind(path, self._access.socket_mode)
        try:
            self._access.give_socket(path)
        except ConfigError:
            listening.close()
            path.unlink()
            raise
        return listening

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        task = asyncio.current_task()
        assert task is not None
        self._sessions.add(task)
        try:
            async with self._access.admit(writer) as rights:
                while line := await reader.readline():
                    await self._answer(line, reader, writer, rights)
        except (ConnectionError, EOFError, ValueError, asyncio.CancelledError):
            pass  # the other side went away, wrote an endless line, or we close
        finally:
            self._sessions.discard(task)
            writer.close()

    async def _answer(
        self,
        line: bytes,
        reader: asyncio.StreamReader,
        writer: asyncio.StreamWriter,
        rights: Rights,
    ) -> None:
        try:
            request = json.loads(line)
            if not isinstance(request, dict):
                raise ValueError("a request is a JSON object")
            if request.get("op") != "ping":
                rights.check(request.get("op"))
            if request.get("op") == "subscribe":
                await self._subscribe(request, reader, writer)
                return
            answer = {"ok": True, **await self._run(request, reader)}
        except Refused as error:
            await _write(writer, {"ok": False, "error": str(error), "kind": "NotAllowed"})
            # What follows may be the payload of this request, and no line.
            raise ConnectionAbortedError
        except (PlumtreeError, ValueError, TypeError, RecursionError) as error:
            answer = {"ok": False, "error": str(error) or type(error).__name__}
        await _write(writer, answer)

    async def _run(self, request: dict[str, Any], reader: asyncio.StreamReader) -> dict[str, Any]:
        node = self._node
        match request.get("op"):
            case "ping":
                return {}
            case "status" | "members" | "peers" | "tree" | "pulse" as view:
                return _VIEWS[view](node)
            case "update_order":
                return {"update_order": update_order(node)}
            case "lacks":
                return {"lacks": lacks(node, str(request.get("wanted")))}
            case "publish":
                payload = await self._payload(request, reader)
                topic, headers = str(request.get("topic", "")), request.get("headers")
                receipt = await node.broadcast(payload, topic, headers=headers)
                return {"id": str(receipt.id)}
            case "describe":
                data = request.get("data")
                if not isinstance(data, dict):
                    raise ValueError("data is an object")
                await node.describe(**data)
                return {}
            case "request":
                return await _ask(node, request, await self._payload(request, reader))
            case "reload":
                await read_crls_of(node)
                reloaded = node.reload_credentials()
                if lost := credentials_of(node).revocation.unusable:
                    raise ConfigError("; ".join(lost))
                ends = node.stats()["certificate_not_after"]
                not_after = datetime.datetime.fromtimestamp(ends, datetime.UTC).isoformat()
                own = credentials_of(node).leaf.fingerprint(SHA256()).hex()
                return {
                    "reloaded": reloaded,
                    "not_after": not_after,
                    "sha256": own,
                    "cas": _cas(node),
                }
            case "drain":
                return {"acknowledged": await node.drain()}
            case "leave":
                self.leave_asked.set()
                service_of(node).on_leave()
                return {"within_s": node.config.shutdown_timeout}
            case other:
                raise ValueError(f"unknown op {other!r}")

    async def _payload(self, request: dict[str, Any], reader: asyncio.StreamReader) -> bytes:
        size = request.get("bytes")
        if size is None:
            try:
                return base64.b64decode(request.get("payload", "!"), validate=True)
            except (binascii.Error, TypeError):
                raise ValueError("payload is missing or not base64")
        if type(size) is not int or size < 0:
            raise ValueError("bytes is a count")
        largest = self._node.config.max_message_size
        if size > largest:
            # Read everything, even if it is too much, so that the client reads the answer.
            while size and (some := await reader.read(min(size, _LINE_BYTES_MAX))):
                size -= len(some)
            raise MessageTooLarge(
                f"payload is above max_message_size ({largest}); split it, or raise the limit on "
                "every node (PLUMTREE_MAX_MESSAGE_SIZE)"
            )
        return await reader.readexactly(size)

    async def _subscribe(
        self,
        request: dict[str, Any],
        reader: asyncio.StreamReader,
        writer: asyncio.StreamWriter,
    ) -> None:
        async with self._subscription(request) as messages:
            # The client sends nothing more. When it closes its side, the subscription ends, also if
            # no message ever arrives.
            gone = asyncio.ensure_future(reader.read(1))
            gone.add_done_callback(lambda _: messages.close())
            try:
                await _write(writer, {"ok": True})
                async for item in messages:
                    await _write(writer, _gap(item) if isinstance(item, Gap) else _message(item))
            finally:
                gone.cancel()
                await asyncio.gather(gone, return_exceptions=True)

    def _subscription(self, request: dict[str, Any]) -> Subscription | OrderedSubscription:
        topic, order = request.get("topic"), request.get("order", "unordered")
        wanted = topic if topic is None or isinstance(topic, list) else str(topic)
        since = request.get("since")
        at = float(since) if since is not None else None
        subscribe = partial(
            self._node.subscribe,
            wanted,
            own=request.get("own", False),
            buffer=_SUBSCRIPTION_MESSAGES_MAX,
            buffer_bytes=_SUBSCRIPTION_BYTES_MAX,
            since=at,
        )
        if order == "fifo":
            return subscribe(order="fifo")
        if order != "unordered":
            raise ValueError(f"unknown order {order!r}")
        return subscribe()


async def _ask(node: Node, request: dict[str, Any], payload: bytes) -> dict[str, Any]:
    """Ask the member `to`, any member, or with `all` each one that has the handler."""
    asked = {
        "handler": str(request.get("handler", "")),
        "timeout": request.get("timeout", 10.0),
        "headers": request.get("headers"),
    }
    if request.get("all"):
        replies = [each async for each in node.request_all(payload, own=True, **asked)]
        return {"replies": [_reply(each) for each in replies]}
    if request.get("to") is None:
        return _reply(await node.request_any_reply(payload, own=True, **asked))
    reply = await node.request(request["to"], payload, **asked)
    return {"payload": base64.b64encode(reply).decode()}


def _reply(reply: Reply) -> dict[str, Any]:
    if reply.error is not None:
        return {"origin": reply.origin, "error": str(reply.error)}
    return {"origin": reply.origin, "payload": base64.b64encode(reply.payload).decode()}


def _cas(node: Node) -> list[dict[str, str]]:
    """Return the CAs whose certificates the node accepts."""
    return [
        {"subject": each.subject.rfc4514_string(), "sha256": each.fingerprint(SHA256()).hex()}
        for each in credentials_of(node).anchors
    ]


def _message(message: Message) -> dict[str, Any]:
    return {
        "id": str(message.id),
        "origin": message.origin,
        "topic": message.topic,
        "headers": message.headers,
        "payload": base64.b64encode(message.payload).decode(),
        "hops": message.hops,
    }


def _gap(gap: Gap) -> dict[str, Any]:
    return {"gap": {"origin": gap.origin, "epoch": gap.epoch, "first": gap.first, "last": gap.last}}


async def _write(writer: asyncio.StreamWriter, value: dict[str, Any]) -> None:
    writer.write(json.dumps(value).encode() + b"\n")
    await writer.drain()


def _bind(path: Path, mode: int) -> socket.socket:
    """Return a new Unix socket at `path`, whose file has this mode. Raises ConfigError."""
    listening = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
    mask = os.umask(0o777 & ~mode)
    try:
        listening.bind(str(path))
    except OSError as error:
        listening.close()
        raise ConfigError(f"{path} cannot be made: {error.strerror}")
    finally:
        os.umask(mask)
    return listening


def _answers(path: Path) -> bool:
    with socket.socket(socket.AF_UNIX, socket.SOCK_STREAM) as probe:
        probe.settimeout(1.0)
        try:
            probe.connect(str(path))
        except OSError:
            return False
        return True
