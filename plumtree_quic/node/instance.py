"""Finds a port and a directory for each of several processes that share their settings."""

import errno
import os
import socket

import attrs

from plumtree_quic.concurrency.fork import Held
from plumtree_quic.config.addresses import (
    Address,
    advertised_address,
    join_address,
    parse_address,
)
from plumtree_quic.errors import LinkError
from plumtree_quic.net.interface import OnDatagrams
from plumtree_quic.net.udp import UdpSocket, open_socket
from plumtree_quic.node.state_dir import StateDir

PORTS_MAX = 16
"""So many processes of one machine can share the setting of a port."""


@attrs.define
class Place:
    """The address and the directory of one process.

    Attributes:
        advertise: the address for others to dial; None for the bound one.
        state_dir: keeps the start epoch and the known peers; or None.
    """

    advertise: str | None
    state_dir: StateDir | None
    _bound: socket.socket | None = None
    _lock: int | None = None

    @classmethod
    def find(cls, listen: Address, advertise: str | None, state_dir: StateDir | None) -> "Place":
        """Take the port of `listen`, or one of the next 15 if other processes have it, and the
        directory in `state_dir` that belongs to it.

        Raises:
            LinkError: all these ports are taken, or the address is none of this machine's.
            ConfigError: the directory cannot be used.
        """
        bound, advertise = open_next(listen, advertise)
        if state_dir is None:
            return cls(advertise, None, bound)
        try:
            own, lock = state_dir.take(listen[1], bound.getsockname()[1])
        except BaseException:
            bound.close()
            raise
        return cls(advertise, own, bound, lock)

    def open_socket(self, host: str, port: int, on_datagrams: OnDatagrams) -> UdpSocket:
        """Return the socket of this place, which the caller closes. Without one, bind one."""
        bound, self._bound = self._bound, None
        if bound is None:
            return UdpSocket.bind(host, port, on_datagrams)
        return UdpSocket(bound, on_datagrams)

    def free(self) -> None:
        """Let other processes take this place."""
        if self._bound is not None:
            self._bound.close()
            self._bound = None
        if self._lock is not None:
            os.close(self._lock)
            self._lock = None

    def held(self) -> list[Held]:
        """Return what a forked child must close."""
        held: list[Held] = []
        if self._bound is not None:
            held.append((socket.SOCK_DGRAM, self._bound.getsockname()[1]))
        if self._lock is not None and self.state_dir is not None:
            held.append(self.state_dir.lock)
        return held


def next_ports(port: int) -> range:
    """Return the ports to try, one after the other: `port` and the next 15. 0 stands for any."""
    return range(port, min(port + PORTS_MAX, 65_536)) if port else range(1)


def is_taken(error: LinkError) -> bool:
    """Whether `error` says that another process has the address."""
    cause = error.__context__
    return isinstance(cause, OSError) and cause.errno == errno.EADDRINUSE


def open_next(listen: Address, advertise: str | None) -> tuple[socket.socket, str | None]:
    """Bind the first free port. Return the socket, and what the process advertises.

    If `advertise` has the port of `listen`, that is removed, and the driver adds the bound one. If
    it has another port, somebody forwards that to the port of `listen` alone.

    Raises:
        LinkError: as `Place.find`.
    """
    host, port = listen
    ports = next_ports(port)
    if advertise is not None:
        dialled, dialled_port = parse_address(advertised_address(advertise, port))
        if dialled_port == port:
            advertise = dialled
        else:
            ports = range(port, port + 1)
    for each in ports:
        try:
            return open_socket(host, each), advertise
        except LinkError as error:
            if len(ports) == 1 or not is_taken(error):
                raise
    raise LinkError(
        f"{join_address(host, port)} and the next {len(ports) - 1} ports are in use by other "
        "processes; stop one of them, or listen on another port (port 0 takes a free one)"
    )
