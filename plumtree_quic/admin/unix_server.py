"""Serves a Unix socket, independently of the code that started it."""

import asyncio
import socket
import sys
from collections.abc import Awaitable, Callable
from contextvars import Context
from typing import Any

from plumtree_quic.concurrency.tasks import spawn

Serve = Callable[[asyncio.StreamReader, asyncio.StreamWriter], Awaitable[None]]

# Python 3.13 and later would look up and delete the socket's file by its address, which for a long
# path is an alias that has expired (see `socket_address`).
_OPTIONS: dict[str, Any] = {"cleanup_socket": False} if sys.version_info >= (3, 13) else {}


async def start_unix_server(serve: Serve, sock: socket.socket, limit: int) -> asyncio.Server:
    """Accept connections. They inherit no context variables, such as the caller's current span."""
    starting = asyncio.start_unix_server(serve, sock=sock, limit=limit, **_OPTIONS)
    return await spawn(starting, context=Context())
