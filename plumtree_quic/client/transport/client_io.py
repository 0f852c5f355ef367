"""Socket I/O for client sessions. Subclasses implement waiting, with asyncio or with threads.

A session is one socket connection to a node. A client's coroutines run one at a time and await only
`ClientIO.wait`, which lets the blocking and asyncio clients share them. A step is a coroutine's
execution between two waits.
"""

# Not `socket`, which gevent replaces with a class that is bound to one thread.
import _socket
import contextlib
import os
from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable, Coroutine
from typing import Any

from plumtree_quic.client.protocol.frames import RECV_BYTES
from plumtree_quic.client.protocol.liveness import PING_AFTER_S
from plumtree_quic.client.protocol.session import Session, WaiterSet
from plumtree_quic.concurrency.fork import register_fork_hook
from plumtree_quic.system import peer_pid, socket_address

# The host application may have restored the default SIGPIPE action.
_SEND_FLAGS = getattr(_socket, "MSG_NOSIGNAL", 0)


class ClientIO(ABC):
    """Owns the non-blocking sockets of one client in one process.

    Attributes:
        is_forked_copy: whether this is a forked child's copy, which must not use the sockets.
        next_check_at: when `check_liveness` is due.
    """

    def __init__(self) -> None:
        self.sockets: dict[Session, _socket.socket] = {}
        self.is_forked_copy = False
        self.next_check_at = 0.0
        self._probes: dict[Session, _socket.socket] = {}
        self._pid = os.getpid()
        register_fork_hook(self, self._after_fork)

    def _after_fork(self) -> None:
        if self._pid != os.getpid():  # equal if a fork hook created this object in the child
            self.disown()

    @abstractmethod
    def now(self) -> float:
        """Return the current time on the clock used for deadlines."""

    @abstractmethod
    def wait(self, waiters: WaiterSet, deadline: float) -> Awaitable[None]:
        """Wait until woken through `waiters`, or until `deadline`. May wake up spuriously."""

    @abstractmethod
    def run[T](self, coroutine: Coroutine[Any, Any, T]) -> T:
        """Block this thread until `coroutine` completes."""

    @abstractmethod
    def execute(self, start: Callable[[], Coroutine[Any, Any, None]]) -> Awaitable[None]:
        """Call `start` now, and run its coroutine even if the result is never awaited."""

    def call_now(self, function: Callable[[], object]) -> None:
        """Run `function` as a step, on behalf of the application. It must not block."""
        function()

    @abstractmethod
    def call_soon(self, function: Callable[[], object]) -> None:
        """Schedule `function` to run between steps. Safe from any thread or a finalizer."""

    @abstractmethod
    def log(self, write: Callable[[], object]) -> None:
        """Call the logging function `write` as soon as a log handler can safely use the client."""

    @abstractmethod
    def flush_soon(self, session: Session) -> None:
        """Flush the session's output after the current step."""

    def connect(self, session: Session) -> None:
        """Open the session's socket. A Unix socket connects immediately or raises OSError."""
        self.sockets[session] = _open_socket(session)
        self.flush_soon(session)

    def disconnect(self, session: Session) -> None:
        """Close the session's socket."""
        self._end_probe(session)
        self._close_socket(self.sockets.pop(session))

    def _close_socket(self, sock: _socket.socket) -> None:
        sock.close()

    def read(self, session: Session) -> bool:
        """Pass any available bytes to `session`, and return whether there were any."""
        try:
            data = self.sockets[session].recv(RECV_BYTES) if session.is_open else b""
        except BlockingIOError:
            return False
        except ConnectionError:
            data = b""
        if data:
            session.liveness.on_heard(self.now())
            self._end_probe(session)
            session.receive(data)
        elif session.is_open:
            session.close("connection closed by peer")
        return bool(data)

    def flush(self, session: Session) -> None:
        """Send as much of the session's output as the socket accepts."""
        try:
            while session.outgoing:
                session.on_sent(self.sockets[session].send(session.outgoing, _SEND_FLAGS))
        except BlockingIOError:
            pass
        except OSError as error:
            if error.errno is None:
                raise  # not a socket error: a signal handler raised it
            while self.read(session):
                pass  # drain the node's final responses
            session.close(str(error.strerror))

    def check_liveness(self) -> None:
        """Take the steps that are due for silent nodes. See `Liveness`."""
        now = self.now()
        self.next_check_at = now + PING_AFTER_S
        for session in tuple(self.sockets):
            # Answers may be waiting, if it was the client that did not run.
            self.read(session)
            self._read_probe(session)
            match session.liveness.advance(now) if session.is_open else None:
                case "ping":
                    session.ping()
                # A probe counts toward the node's connection limit, so most clients send none.
                case "probe" if session.may_see_backpressure:
                    self._start_probe(session)
                case "freeze":
                    self._end_probe(session)
                    session.freeze()
            self.next_check_at = min(self.next_check_at, session.liveness.deadline)

    def _start_probe(self, session: Session) -> None:
        with contextlib.suppress(OSError):  # the backlog of a frozen node fills up
            probe = self._probes[session] = _open_socket(session)
            probe.shutdown(_socket.SHUT_WR)
            if peer_pid(probe) != peer_pid(self.sockets[session]):  # type: ignore[arg-type]
                self._end_probe(session)  # another node has taken over the path

    def _read_probe(self, session: Session) -> None:
        if session in self._probes:
            with contextlib.suppress(BlockingIOError, ConnectionError):
                self._probes[session].recv(1)
                self._end_probe(session)
                session.liveness.on_probe_answered()

    def _end_probe(self, session: Session) -> None:
        if session in self._probes:
            self._probes.pop(session).close()

    def _all_sockets(self) -> list[_socket.socket]:
        return [*self.sockets.values(), *self._probes.values()]

    def disown(self) -> None:
        """Close a forked child's copies of the sockets. The parent's stay open."""
        self.is_forked_copy = True
        for sock in self._all_sockets():
            try:  # not `suppress`: module globals are gone when the interpreter exits
                sock.close()
            except OSError:
                pass  # the host application may have closed all file descriptors
        self.sockets.clear()

    __del__ = disown


def _open_socket(session: Session) -> _socket.socket:
    sock = _socket.socket(_socket.AF_UNIX)
    try:
        sock.setblocking(False)
        with socket_address(session.path) as address:
            sock.connect(address)
    except BaseException:
        sock.close()
        raise
    return sock
