"""Serves a Unix socket, independently of the code that started it."""

import asyncio
import contextlib
import os
import socket
from collections.abc import Awaitable, Callable
from contextvars import Context

from plumtree_quic.concurrency.tasks import spawn

Serve = Callable[[asyncio.StreamReader, asyncio.StreamWriter], Awaitable[None]]

# More than a socket's buffer holds by default.
_LAST_READ_BYTES = 1 << 20


class LastBytesProtocol(asyncio.StreamReaderProtocol):
    """Delivers a peer's last bytes. asyncio discards them if a write finds the peer gone first."""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Remember the socket, which stays open until `connection_lost` has returned."""
        self._socket = transport.get_extra_info("socket")
        super().connection_made(transport)

    def connection_lost(self, exc: Exception | None) -> None:
        """Turn a reset into the end of the input."""
        if isinstance(exc, ConnectionError):
            exc = None  # an error would also discard what the reader has buffered
            with contextlib.suppress(OSError):
                if data := os.read(self._socket.fileno(), _LAST_READ_BYTES):
                    self.data_received(data)
        super().connection_lost(exc)


async def start_unix_server(
    serve: Serve,
    sock: socket.socket,
    limit: int,
    protocol: type[asyncio.StreamReaderProtocol] = asyncio.StreamReaderProtocol,
) -> asyncio.Server:
    """Accept connections. They inherit no context variables, such as the caller's current span."""
    # asyncio would delete the socket's file by its address, which for a long path is an alias that
    # has expired (see `socket_address`).
    starting = asyncio.get_running_loop().create_unix_server(
        lambda: protocol(asyncio.StreamReader(limit), serve), sock=sock, cleanup_socket=False
    )
    return await spawn(starting, context=Context())
