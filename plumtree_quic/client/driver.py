"""Moves bytes between sockets and links. Subclasses add the waiting: on asyncio, or in threads.

The coroutines of a client await nothing but `Driver.wait`, and only one of them runs at a time. So
the same code serves both clients.
"""

# Not `socket`, which gevent replaces with a class that belongs to one thread.
import _socket
import os
from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable, Coroutine
from typing import Any

from plumtree_quic.client.frames import RECV_BYTES
from plumtree_quic.client.session import Link, Waiters
from plumtree_quic.concurrency.fork import watch

# A host may have restored the default action of SIGPIPE.
_SEND_FLAGS = getattr(_socket, "MSG_NOSIGNAL", 0)


class Driver(ABC):
    """Owns the non-blocking sockets of one client in one process.

    Attributes:
        is_inherited: this is a copy in a forked child, which must not touch the sockets.
    """

    def __init__(self) -> None:
        self.sockets: dict[Link, _socket.socket] = {}
        self.is_inherited = False
        self._process = os.getpid()
        watch(self, self._after_fork)

    def _after_fork(self) -> None:
        if self._process != os.getpid():  # an earlier fork hook may have created this driver
            self.disown()

    @abstractmethod
    def now(self) -> float:
        """Return the time for deadlines."""

    @abstractmethod
    def wait(self, waiters: Waiters, end_by: float) -> Awaitable[None]:
        """Wait until `waiters` are woken, or until `end_by`. It may also return earlier."""

    @abstractmethod
    def execute(self, start: Callable[[], Coroutine[Any, Any, None]]) -> Awaitable[None]:
        """Call `start` now, and run its coroutine even if the result is never awaited."""

    @abstractmethod
    def call_soon(self, function: Callable[[], object]) -> None:
        """Call a function of the client. This is safe in any thread, and in a finalizer."""

    @abstractmethod
    def log(self, write: Callable[[], object]) -> None:
        """Call `write` at a point where a logging handler can use the client."""

    @abstractmethod
    def flush_soon(self, link: Link) -> None:
        """Send the output of `link` after the current step."""

    def connect(self, link: Link) -> None:
        """Open the socket of `link`. A Unix socket connects at once, or raises OSError."""
        connection = _socket.socket(_socket.AF_UNIX)
        try:
            connection.setblocking(False)
            connection.connect(os.fspath(link.path))
        except BaseException:
            connection.close()
            raise
        self.sockets[link] = connection
        self.flush_soon(link)

    def disconnect(self, link: Link) -> None:
        """Close the socket of `link`."""
        self.sockets.pop(link).close()

    def read(self, link: Link) -> bool:
        """Pass available bytes to `link`. Return whether there were any."""
        try:
            data = self.sockets[link].recv(RECV_BYTES) if link.is_open else b""
        except BlockingIOError:
            return False
        except ConnectionError:
            data = b""
        if data:
            link.receive(data)
        elif link.is_open:
            link.close("the other side has closed the connection")
        return bool(data)

    def flush(self, link: Link) -> None:
        """Send as much output of `link` as the socket accepts."""
        try:
            while link.outgoing:
                link.note_sent(self.sockets[link].send(link.outgoing, _SEND_FLAGS))
        except BlockingIOError:
            pass
        except OSError as error:
            if error.errno is None:
                raise  # from a signal handler
            while self.read(link):
                pass  # the node's last answers
            link.close(str(error.strerror))

    def _all_sockets(self) -> list[_socket.socket]:
        return list(self.sockets.values())

    def disown(self) -> None:
        """Close a forked child's copies of the sockets. The parent's stay open."""
        self.is_inherited = True
        for each in self._all_sockets():
            try:  # not `suppress`: module globals are gone when the interpreter exits
                each.close()
            except OSError:
                pass  # the host may have closed all files
        self.sockets.clear()

    __del__ = disown
