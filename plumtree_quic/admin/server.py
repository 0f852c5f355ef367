"""Serves the operator of a node, as its settings say, over HTTP and the Unix socket.

The `node` command uses it, and so do `Node.run` and `Node.lifespan`.
"""

import asyncio
import contextlib
import logging
import socket
from collections.abc import Iterable, Iterator
from types import TracebackType
from typing import TYPE_CHECKING, Self

from plumtree_quic.admin.control_server import ControlServer
from plumtree_quic.concurrency.fork import Held, is_disowned, watch
from plumtree_quic.config import Settings
from plumtree_quic.config.addresses import parse_address
from plumtree_quic.config.arguments import check_instance
from plumtree_quic.errors import ConfigError, PlumtreeError
from plumtree_quic.node import Node
from plumtree_quic.node.node import service_of
from plumtree_quic.node.supervisor import Supervised

if TYPE_CHECKING:
    from plumtree_quic.admin.http import HttpServer

__all__ = ["AdminServer"]

logger = logging.getLogger("plumtree_quic")


class AdminServer:
    """Serves the operator and the clients of one node, over HTTP and Unix sockets, as the settings
    say.

    `Node.run` and `Node.lifespan` do this automatically. Create your own for a node that you start
    with `async with`, or to get an error instead of a warning when a server cannot start. It
    replaces the automatic one.

    Enter its context before that of the node. Then it serves health over HTTP until the node has
    ended, and `plumtree-quic leave` waits for that::

        async with AdminServer(node, settings) as admin, node:
            await admin.start()
            await node.join(settings.node.seeds)
            await admin.leave_asked.wait()

    Args:
        node: a node that has not started, so that wrong settings are reported before it does.
        settings: uses `state_dir`, `socket_group`, `http`, `http_probes` and `http_names` of
            `settings.node`.

    Attributes:
        leave_asked: an event that `plumtree-quic leave` sets, and the end of the node. The service
            must end then.
        control: the server of the Unix sockets; None without `state_dir`.
        http: the servers of `http` and `http_probes`.

    Raises:
        ConfigError: a setting is wrong, or HTTP needs the extra `admin`.
    """

    def __init__(self, node: Node, settings: Settings) -> None:
        check_instance("node", node, Node, "a Node")
        check_instance("settings", settings, Settings, "what Settings.read() returns")
        self._is_open = False
        self._node = node
        self._following: Supervised | None = None
        watch(self, self._after_fork)
        self.control: ControlServer | None = None
        self.http: list[HttpServer] = []
        with self._attempt("the control socket"):
            self.control = _control_server(node, settings)
        for key in ("http", "http_probes"):
            with self._attempt(key):
                self.http += _http_servers(node, settings, key)
        self.leave_asked = self.control.leave_asked if self.control else asyncio.Event()
        service_of(node).has_own_server |= not isinstance(self, AutomaticServer)

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(
        self,
        exc_type: type[BaseException] | None,
        exc: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        if not is_disowned(self):
            await self.close()

    async def start(self) -> None:
        """Serve the node, which has started. The Unix sockets appear last.

        Raises:
            ConfigError: another node serves the state directory, or a setting cannot be used.
            LinkError: an address for HTTP cannot be used.
        """
        service = service_of(self._node)
        if service.automatic is not self:
            await service.close_automatic()
        self._is_open = True
        self._following = Supervised("admin server", self._follow_node)
        for server in self.http:
            with self._attempt("http_probes" if server.probes_only else "http"):
                await server.start()
        if self.control is not None:
            with self._attempt("the control socket"):
                await self.control.start()

    def _attempt(self, what: str) -> contextlib.AbstractContextManager[None]:  # noqa: ARG002
        """Return the context in which one server is made or started."""
        return contextlib.nullcontext()

    async def close(self) -> None:
        """End all servers."""
        if self._following is not None:
            self._following.cancel()
        for server in self.http:
            await server.close()
        if self.control is not None:
            await self.control.close()
        self._is_open = False

    async def _follow_node(self) -> None:
        """A node ends by itself when another process takes its identity."""
        await self._node.wait_closed()
        self.leave_asked.set()

    def _after_fork(self) -> Iterable[Held] | None:
        """Return what is open here, for a forked child (see `forks.watch`)."""
        if not self._is_open:
            return None
        held: list[Held] = [
            (socket.SOCK_STREAM, parse_address(each.address)[1])
            for each in self.http
            if each.address
        ]
        if self.control is not None:
            held += [self.control.path, self.control.programs_path]
        return held


class AutomaticServer(AdminServer):
    """The server of `Node.run` and `Node.lifespan`. The node keeps running if a part fails."""

    @contextlib.contextmanager
    def _attempt(self, what: str) -> Iterator[None]:
        try:
            yield
        except (PlumtreeError, OSError) as error:
            logger.warning(
                "cannot serve %s, continuing without it: %s",
                what,
                error,
                extra={"event": "admin.unavailable"},
            )


def _control_server(node: Node, settings: Settings) -> ControlServer | None:
    own = settings.node
    with settings.naming("socket_group"):
        if own.state_dir is not None:
            return ControlServer(node, own.state_dir, own.socket_group)
        if own.socket_group:
            raise ConfigError("the sockets are in the state directory; set state_dir, too")
    return None


def _http_servers(node: Node, settings: Settings, key: str) -> "list[HttpServer]":
    """Return the server of the setting `key`, if that is set."""
    listen = getattr(settings.node, key)
    if listen is None:
        return []
    # It is an extra that not every installation has.
    from plumtree_quic.admin.http import HttpServer

    names = (settings.node.http_names or "").split(",")
    with settings.naming(key):
        return [HttpServer(node, listen, probes_only=key == "http_probes", names=names)]
