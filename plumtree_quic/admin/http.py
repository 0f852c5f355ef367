"""One node over HTTP: the live page and its data, health and metrics. Read only.

Only the Unix socket (control.py) can change a node. Everybody who reaches the address may read. The
Host header keeps out pages of other sites whose name was resolved to this address (DNS rebinding).

A slow reader must not delay the node: a connection carries one request and ends after REQUEST_S. If
there are too many connections, the oldest ends.
"""

import asyncio
import ipaddress
import json
import logging
import os
import time
from collections.abc import Callable, Iterable
from functools import partial
from importlib.resources import files

import attrs

from plumtree_quic.admin.dashboard import Recorder, view
from plumtree_quic.admin.reports import status
from plumtree_quic.config.addresses import Address, parse_address
from plumtree_quic.errors import ConfigError, LinkError, PlumtreeError
from plumtree_quic.node import HealthStatus, Node
from plumtree_quic.node.instance import is_taken, next_ports

try:
    from aiohttp import web

    from plumtree_quic.admin.metrics import render
except ModuleNotFoundError as missing:
    raise ConfigError(
        f"HTTP needs {missing.name}, which is not installed; pip install 'plumtree-quic[admin]'"
    )

logger = logging.getLogger("plumtree_quic")

PROBES = ("/healthz", "/readyz", "/metrics")
"""The paths that are served with `probes_only`."""
HTTP_PORT = 9464
"""The port of the examples."""

# A connection ends after this time, also within its answer. Prometheus gives up after ten seconds,
# too.
REQUEST_S = 10.0
CONNECTIONS_MAX = 64
# The most connections accepted in one turn of the event loop, because each takes up to a
# millisecond. The others wait in the kernel while the node handles its packets.
ACCEPTED_AT_ONCE = 4
WAITING_MAX = 128
# The most bytes of answers that readers have not read yet. The status of a large cluster has a few
# MB.
UNREAD_BYTES_MAX = 16 << 20
HEADER_BYTES_MAX = 8_190
HEADERS_MAX = 64
# An answer is cached for this many times the time that it took to build. So each path takes at most
# 2 % of the event loop, whatever the number of readers and the size of the cluster.
KEPT_TIMES = 50

_LOOPBACK = ("localhost", "127.0.0.1", "::1")
_PAGE = {
    "/": ("index.html", "text/html"),
    "/page.css": ("page.css", "text/css"),
    "/page.js": ("page.js", "text/javascript"),
    "/icon.svg": ("icon.svg", "image/svg+xml"),
}
_SECURITY = {
    # Trusted types: the browser refuses scripts that would turn text into markup.
    "Content-Security-Policy": "default-src 'none'; script-src 'self'; style-src 'self'; "
    "img-src 'self'; connect-src 'self'; base-uri 'none'; form-action 'none'; "
    "frame-ancestors 'none'; require-trusted-types-for 'script'; trusted-types 'none'",
    "Cross-Origin-Opener-Policy": "same-origin",
    "Cross-Origin-Resource-Policy": "same-origin",
    "Referrer-Policy": "no-referrer",
    "X-Content-Type-Options": "nosniff",
    "X-Frame-Options": "DENY",
    "Cache-Control": "no-store",
    "Server": "plumtree-quic",
}
# Without this, aiohttp logs a traceback for every stranger that does not speak HTTP.
_SILENT = logging.Logger("plumtree_quic.http", level=logging.CRITICAL + 1)


@attrs.frozen
class _Answer:
    status: int
    body: bytes
    content_type: str


@attrs.frozen
class _Kept:
    answer: _Answer
    until: float


class HttpServer:
    """Serves one started node from `start` to `close`.

    Args:
        node: the node.
        listen: "host:port". Without a host, it is 127.0.0.1 or, with `probes_only`, every address
            of this machine. Port 0 takes a free port. If the node has an instance name, others with
            the same setting may run beside it: if the port is taken, the server tries the next 15.
        probes_only: serve only PROBES, for a kubelet and for Prometheus, which come over the
            network.
        names: further hosts that a request may name, beside loopback, the bound address and the
            node's advertised one.

    Raises:
        ConfigError: `listen` is not "host:port".
    """

    def __init__(
        self,
        node: Node,
        listen: str,
        *,
        probes_only: bool = False,
        names: Iterable[str] = (),
    ) -> None:
        self._node = node
        self.probes_only = probes_only
        self._at = served_at(listen, probes_only=probes_only)
        self._names = {_plain_host(name) for name in (*_LOOPBACK, self._at[0], *names)} - {""}
        self._recorder = None if probes_only else Recorder(node)
        self._page = {} if probes_only else _read_page()
        self._kept: dict[str, _Kept] = {}
        self._server: asyncio.Server | None = None
        self._requests: web.Server | None = None
        self._open: dict[_Connection, None] = {}
        self.address = ""

    async def start(self) -> None:
        """Bind and serve. `address` is the result.

        Raises:
            ConfigError, LinkError: as `open_server`.
        """
        self._names.add(_plain_host(parse_address(self._node.address)[0]))
        self._requests = web.Server(self._respond)
        try:
            shared = bool(self._node.id.instance)
            self._server = await open_server(self._accept, self._at, shared=shared)
        except PlumtreeError:
            await self._requests.shutdown(0)
            raise
        for each in self._server.sockets:
            # asyncio accepts as many at once as may wait. Here these are two numbers.
            with each.dup() as listening:
                listening.listen(WAITING_MAX)
        host, port = self._server.sockets[0].getsockname()[:2]
        self.address = f"[{host}]:{port}" if ":" in host else f"{host}:{port}"
        if self._recorder is not None:
            self._recorder.start()

    async def close(self) -> None:
        """End the server and all its connections."""
        if self._recorder is not None:
            await self._recorder.close()
        if self._server is None or self._requests is None:
            return
        self._server.close()
        for connection in tuple(self._open):
            connection.abort()
        await self._requests.shutdown(0)
        await self._server.wait_closed()

    @property
    def connections(self) -> int:
        """The number of open connections."""
        return len(self._open)

    @property
    def is_exposed(self) -> bool:
        """Whether other machines can reach the server."""
        host = parse_address(self.address)[0]
        return not ipaddress.ip_address(host.partition("%")[0]).is_loopback

    # --- connections ----------------------------------------------------------------------------

    def _accept(self) -> "_Connection":
        if len(self._open) >= CONNECTIONS_MAX:
            # Keep the newest: a health check then succeeds even if others hold all places.
            next(iter(self._open)).abort()
        assert self._requests is not None
        connection = _Connection(self._requests, self._open)
        self._open[connection] = None
        return connection

    async def _respond(self, request: web.BaseRequest) -> web.Response:
        try:
            answer = self._answer(request)
        except PlumtreeError as error:
            answer = _say(503, str(error))
        except Exception:
            logger.exception(
                "%s could not be answered; going on", request.path, extra={"event": "http.error"}
            )
            answer = _say(500, "this node failed to answer; its log says why")
        self._make_room(len(answer.body))
        return _respond_with(answer)

    def _make_room(self, size: int) -> None:
        """Close the connections with the most unread bytes until `size` more bytes fit."""
        unread = sorted(((each.unread, each) for each in self._open), key=lambda pair: -pair[0])
        total = size + sum(count for count, _ in unread)
        for count, connection in unread:
            if total <= UNREAD_BYTES_MAX or not count:
                return
            connection.abort()
            total -= count

    def _answer(self, request: web.BaseRequest) -> _Answer:
        hosts = request.headers.getall("Host", [])
        if len(hosts) != 1 or not self._is_ours(hosts[0], request):
            told = ascii(hosts[0][:200]) if hosts else "no host"
            return _say(
                421,
                f"this node is not known as {told}; if it should be, start it with "
                "--http-names HOST (PLUMTREE_HTTP_NAMES)",
            )
        if request.method not in ("GET", "HEAD"):
            return _say(405, "only GET and HEAD: what changes a node is on its Unix socket")
        path = request.path
        if path in self._page:
            return self._page[path]
        node = self._node
        match path:
            case "/healthz":
                return self._keep(path, partial(_health, node))
            case "/readyz":
                return self._keep(path, partial(_readiness, node))
            case "/metrics":
                accept = _format(request.headers.get("Accept", ""))
                return self._keep(path + accept, partial(_metrics, node, accept))
            case "/status" if self._recorder is not None:
                return self._keep(path, lambda: _json(200, status(node)))
            case "/view" if self._recorder is not None:
                recorder = self._recorder
                return self._keep(path, lambda: _json(200, view(node, recorder)))
        served = PROBES if self._recorder is None else ("/", *PROBES, "/status")
        return _say(404, f"nothing is here; this address serves {', '.join(served)}")

    def _is_ours(self, text: str, request: web.BaseRequest) -> bool:
        host = _plain_host(_without_port(text))
        if host in self._names:
            return True
        # The server may be bound to every address, so take that of this connection.
        transport = request.transport
        name = transport.get_extra_info("sockname") if transport is not None else None
        return name is not None and host == _plain_host(name[0])

    def _keep(self, key: str, build: Callable[[], _Answer]) -> _Answer:
        now = time.monotonic()
        kept = self._kept.get(key)
        if kept is None or now >= kept.until:
            answer = build()
            done = time.monotonic()
            kept = self._kept[key] = _Kept(answer, done + KEPT_TIMES * (done - now))
        return kept.answer


def served_at(listen: str, *, probes_only: bool) -> Address:
    """Return host and port of `listen`. Raises ConfigError, as `HttpServer` does."""
    host, port = parse_address(listen, HTTP_PORT)
    return (host or ("" if probes_only else "127.0.0.1"), port)


async def open_server(
    accept: Callable[[], asyncio.BaseProtocol], at: Address, *, shared: bool = False
) -> asyncio.Server:
    """Listen at an address that `served_at` has returned.

    shared: other processes may have the same address in their settings, so if the port is taken,
      try the next 15.

    Raises:
        ConfigError: its host is no valid name.
        LinkError: the address is in use, does not belong to this machine, or does not resolve.
    """
    host, port = at
    *ports, last = next_ports(port) if shared else (port,)
    for each in ports:
        try:
            return await _open_server(accept, host, each)
        except LinkError as error:
            if not is_taken(error):
                raise
    return await _open_server(accept, host, last)


async def _open_server(
    accept: Callable[[], asyncio.BaseProtocol], host: str, port: int
) -> asyncio.Server:
    told = f"HTTP cannot be served at {host}:{port}"
    try:
        return await asyncio.get_running_loop().create_server(
            accept, host, port, backlog=ACCEPTED_AT_ONCE
        )
    except OSError as error:
        # The text of asyncio names the address twice. A number below 0 comes from the look-up of a
        # name.
        number = error.errno or 0
        why = os.strerror(number) if number > 0 else error.strerror or error
        raise LinkError(f"{told}: {why}; choose an address of this machine and a free port")
    except UnicodeError:
        raise ConfigError(f"{told}: that is no host; give an IP address")


class _Connection(web.RequestHandler):
    """A connection of aiohttp that ends in time."""

    __slots__ = ("_deadline", "_open", "_wire")

    def __init__(self, requests: web.Server, open_: "dict[_Connection, None]") -> None:
        super().__init__(
            requests,
            loop=asyncio.get_running_loop(),
            logger=_SILENT,
            access_log=None,  # type: ignore[arg-type]  # documented so
            max_line_size=HEADER_BYTES_MAX,
            max_field_size=HEADER_BYTES_MAX,
            max_headers=HEADERS_MAX,
            # No request has a body.
            lingering_time=0,
            read_bufsize=HEADER_BYTES_MAX,
        )
        self._open = open_
        self._wire: asyncio.Transport | None = None
        self._deadline: asyncio.TimerHandle | None = None

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        assert isinstance(transport, asyncio.Transport)
        self._wire = transport
        self._deadline = asyncio.get_running_loop().call_later(REQUEST_S, self.abort)
        super().connection_made(transport)
        if self not in self._open:
            # Too many others arrived at once, so it was removed before it was made.
            transport.abort()

    def connection_lost(self, exc: BaseException | None) -> None:
        self._open.pop(self, None)
        if self._deadline is not None:
            self._deadline.cancel()
        super().connection_lost(exc)

    def handle_error(
        self,
        request: web.BaseRequest,  # noqa: ARG002  (aiohttp's)
        status: int = 500,
        exc: BaseException | None = None,  # noqa: ARG002  (aiohttp's)
        message: str | None = None,  # noqa: ARG002  (aiohttp's)
    ) -> web.StreamResponse:
        """Do not quote the bytes of a stranger, and do not name the server's software."""
        return _respond_with(_say(status, "this is no HTTP request that is answered here"))

    @property
    def unread(self) -> int:
        """The bytes of the answer that wait here."""
        return self._wire.get_write_buffer_size() if self._wire is not None else 0

    def abort(self) -> None:
        """End the connection now, without the rest of its answer."""
        self._open.pop(self, None)
        if self._wire is not None:
            self._wire.abort()


# --- answers ------------------------------------------------------------------------------------


def _respond_with(answer: _Answer) -> web.Response:
    headers = {**_SECURITY, "Content-Type": answer.content_type}
    if answer.status == 405:
        headers["Allow"] = "GET, HEAD"
    response = web.Response(status=answer.status, body=answer.body, headers=headers)
    response.force_close()
    return response


def _say(status_: int, text: str) -> _Answer:
    return _Answer(status_, text.encode() + b"\n", "text/plain; charset=utf-8")


def _json(status_: int, value: object) -> _Answer:
    return _Answer(status_, json.dumps(value).encode() + b"\n", "application/json")


def _health(node: Node) -> _Answer:
    health = node.health()
    is_well = health.status is not HealthStatus.UNHEALTHY
    found = {"status": health.status.value, "reasons": list(health.reasons)}
    return _json(200 if is_well else 503, found)


def _readiness(node: Node) -> _Answer:
    reasons = node.readiness()
    return _json(503 if reasons else 200, {"ready": not reasons, "reasons": list(reasons)})


def _metrics(node: Node, accept: str) -> _Answer:
    body, content_type = render(node, accept)
    return _Answer(200, body, content_type)


def _format(accept: str) -> str:
    """Return one of the two formats that scrapers know, so that only two answers are cached."""
    wanted = "application/openmetrics-text"
    return f"{wanted}; version=1.0.0" if wanted in accept else ""


def _read_page() -> dict[str, _Answer]:
    folder = files("plumtree_quic.admin") / "page"
    return {
        path: _Answer(200, (folder / name).read_bytes(), f"{kind}; charset=utf-8")
        for path, (name, kind) in _PAGE.items()
    }


# --- hosts --------------------------------------------------------------------------------------


def _without_port(text: str) -> str:
    """Return the host of a Host header like "name:80" or "[::1]:80", without the port."""
    if text.startswith("["):
        return text[1:].partition("]")[0]
    return text.partition(":")[0]


def _plain_host(host: str) -> str:
    """Return one spelling of a host: lower-case names without a last dot, shortened addresses."""
    host = host.strip(" []").partition("%")[0]
    try:
        return ipaddress.ip_address(host).compressed
    except ValueError:
        return host.lower().removesuffix(".")
