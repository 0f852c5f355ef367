"""Allocates a port and a state directory to each instance.

An instance is one of several processes that share a certificate and settings, such as web workers.
"""

import errno
import os
import socket

from plumtree_quic import structs
from plumtree_quic.concurrency.fork import OpenResource
from plumtree_quic.config.addresses import Address, advertised_address, join_address, parse_address
from plumtree_quic.errors import LinkError
from plumtree_quic.net.interface import DatagramCallback
from plumtree_quic.net.udp import UdpSocket, open_socket
from plumtree_quic.runtime.state_dir import StateDir

AUTO = "auto"
"""The `instance` setting that derives the name from the address."""
MAX_PORTS = 16
"""How many consecutive ports to try. This limits the processes per host that can share `listen`."""


@structs.define
class InstanceSlot:
    """One process's port and state directory. If `advertise` is None, the bound address is used."""

    advertise: str | None
    state_dir: StateDir | None
    _socket: socket.socket | None = None
    _lock_fd: int | None = None

    @classmethod
    def acquire(
        cls, listen: Address, advertise: str | None, state_dir: StateDir | None
    ) -> "InstanceSlot":
        """Bind the first free port of the 16 starting at `listen`, and lock a state directory.

        Raises:
            LinkError: all these ports are in use, or the address is not local.
            ConfigError: the directory is unusable.
        """
        sock, advertise = bind_first_free(listen, advertise)
        if state_dir is None:
            return cls(advertise, None, sock)
        try:
            instance_dir, lock_fd = state_dir.acquire(listen[1], sock.getsockname()[1])
        except BaseException:
            sock.close()
            raise
        return cls(advertise, instance_dir, sock, lock_fd)

    def open_socket(self, host: str, port: int, on_datagrams: DatagramCallback) -> UdpSocket:
        """Hand over the reserved socket, or bind one if there is none. The caller closes it."""
        sock = self._socket
        self._socket = None
        if sock is None:
            return UdpSocket.bind(host, port, on_datagrams)
        return UdpSocket(sock, on_datagrams)

    def has_lost_lock(self) -> bool:
        """Return whether the lock file was deleted, so that another process can claim it."""
        if self._lock_fd is None or self.state_dir is None:
            return False
        try:
            return not os.path.samestat(os.fstat(self._lock_fd), self.state_dir.lock.lstat())
        except OSError:
            return True

    def restore_lock(self) -> bool:
        """Replace a lost lock. Return False if another process was faster. Raises ConfigError."""
        if self._lock_fd is None or self.state_dir is None or not self.has_lost_lock():
            return True
        lock_fd = self.state_dir.try_lock()
        if lock_fd is None:
            return False
        os.close(self._lock_fd)
        self._lock_fd = lock_fd
        return True

    def release(self) -> None:
        """Release the port and the directory lock."""
        if self._socket is not None:
            self._socket.close()
            self._socket = None
        if self._lock_fd is not None:
            os.close(self._lock_fd)
            self._lock_fd = None

    def open_resources(self) -> list[OpenResource]:
        """Return the resources that a forked child must close."""
        resources: list[OpenResource] = []
        if self._socket is not None:
            resources.append((socket.SOCK_DGRAM, self._socket.getsockname()[1]))
        if self._lock_fd is not None and self.state_dir is not None:
            resources.append(self.state_dir.lock)
        return resources


def candidate_ports(port: int) -> range:
    """Return the ports to try: `port` and the next 15, or just 0 for an ephemeral port."""
    return range(port, min(port + MAX_PORTS, 65_536)) if port else range(1)


def is_address_in_use(error: LinkError) -> bool:
    """Return whether `error` was caused by EADDRINUSE."""
    cause = error.__context__
    return isinstance(cause, OSError) and cause.errno == errno.EADDRINUSE


def bind_first_free(listen: Address, advertise: str | None) -> tuple[socket.socket, str | None]:
    """Bind the first free port, and return the socket and the address to advertise.

    If `advertise` has the same port as `listen`, only its host is returned, and the node later
    appends the port that it actually bound. If the ports differ, the advertised port is assumed to
    be forwarded to the `listen` port, so no other port is tried. Raises LinkError.
    """
    host, port = listen
    ports = candidate_ports(port)
    if advertise is not None:
        advertised_host, advertised_port = parse_address(advertised_address(advertise, port))
        if advertised_port == port:
            advertise = advertised_host
        else:
            ports = range(port, port + 1)
    for candidate in ports:
        try:
            return open_socket(host, candidate), advertise
        except LinkError as error:
            if len(ports) == 1 or not is_address_in_use(error):
                raise
    raise LinkError(
        f"{join_address(host, port)} and the next {len(ports) - 1} ports are in use by other "
        "processes; stop one of them, or listen on another port (port 0 picks a free one)"
    )
