"""Serves a Unix socket, independently of the code that started it."""

import asyncio
import socket
from collections.abc import Awaitable, Callable
from contextvars import Context

from plumtree_quic.concurrency.tasks import spawn

Serve = Callable[[asyncio.StreamReader, asyncio.StreamWriter], Awaitable[None]]


async def start_unix_server(serve: Serve, sock: socket.socket, limit: int) -> asyncio.Server:
    """Accept connections. They inherit no context variables, such as the caller's current span."""
    # asyncio would delete the socket's file by its address, which for a long path is an alias that
    # has expired (see `socket_address`).
    starting = asyncio.start_unix_server(serve, sock=sock, limit=limit, cleanup_socket=False)
    return await spawn(starting, context=Context())
