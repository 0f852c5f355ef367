"""Creates and removes the file of a listening Unix socket, but never another process's."""

import contextlib
import os
import socket
import stat
from pathlib import Path

from plumtree_quic.admin.permissions import AccessControl
from plumtree_quic.errors import ConfigError
from plumtree_quic.system import socket_address


class SocketFile:
    """The file of one of a node's sockets.

    Attributes:
        addresses: what `getsockname` returns for the sockets bound so far and their connections.
    """

    def __init__(self, path: Path) -> None:
        self.path = path
        self.addresses: set[str] = set()
        # An open socket keeps its inode allocated, so no other file can get the same number.
        self._status: os.stat_result | None = None

    def is_ours(self) -> bool:
        """Return whether the path still leads to the socket that `bind` returned last."""
        try:
            return self._status is not None and os.path.samestat(self._status, self.path.lstat())
        except OSError:
            return False

    def remove_stale(self) -> bool:
        """Remove a socket that nobody listens on, and return whether the path is free now."""
        try:
            if not stat.S_ISSOCK(self.path.lstat().st_mode):
                raise ConfigError(f"{self.path} exists and is not a socket; move or delete it")
            if _is_listening(self.path):
                return False
            self.path.unlink()
        except FileNotFoundError:
            pass
        except OSError as error:
            raise ConfigError(f"cannot replace {self.path}: {error.strerror}")
        return True

    def bind(self, access: AccessControl) -> socket.socket:
        """Create the file with its mode and group, and start listening. Raises ConfigError."""
        with contextlib.ExitStack() as undo:
            try:
                sock = undo.enter_context(socket.socket(socket.AF_UNIX))
                with socket_address(self.path) as address:
                    sock.bind(address)
                self.addresses.add(address)
                self._status = self.path.lstat()
                undo.callback(self.remove)
                # Nobody can connect before `listen`. Setting the umask would affect other threads.
                self.path.chmod(access.socket_mode)
                access.set_socket_group(self.path)
                sock.listen()
            except OSError as error:
                raise ConfigError(f"cannot create {self.path}: {error.strerror}")
            undo.pop_all()
        return sock

    def remove(self) -> None:
        """Remove the file if it is still ours. Call this before closing the socket."""
        if self.is_ours():
            self.path.unlink(missing_ok=True)
        self._status = None


def _is_listening(path: Path) -> bool:
    with socket.socket(socket.AF_UNIX) as sock, socket_address(path) as address:
        sock.setblocking(False)
        try:
            sock.connect(address)
        except ConnectionRefusedError:
            return False
        except BlockingIOError:
            pass  # the backlog is full, because the node is frozen or busy
        return True
