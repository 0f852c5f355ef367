"""UdpSocket: reads and writes the datagrams of one address on the running event loop.

It reads up to 64 datagrams at each wake-up and passes them on together. asyncio's own datagram
protocol calls back for each packet, which costs three times as much CPU.
"""

import asyncio
import contextlib
import errno
import ipaddress
import socket
import struct
import sys
from collections import deque
from functools import lru_cache
from itertools import groupby
from typing import Any

import attrs

from plumtree_quic import system
from plumtree_quic.config.addresses import Address, join_address
from plumtree_quic.errors import LinkError
from plumtree_quic.net.engine import HANDSHAKE_PACKET_BYTES
from plumtree_quic.net.interface import OnDatagrams
from plumtree_quic.net.pmtud import IPV4_HEADER_BYTES, IPV6_HEADER_BYTES, UDP_HEADER_BYTES
from plumtree_quic.net.settings import LOOPBACK_BYTES
from plumtree_quic.system import Ancillary

DATAGRAMS_PER_WAKE_UP = 64
BUFFER_BYTES = 4 << 20
UNSENT_MAX = 1_024
MAPPED = "::ffff:"
_DATAGRAM_BYTES = 65_535
_ANCILLARY_BYTES = 128
_RETURN_ADDRESSES_CACHED = 1_024
# Linux's limits for UDP_SEGMENT.
SEGMENTS_MAX = 64
SEGMENTED_BYTES_MAX = 65_000
# Errors of a kernel that cannot cut a run for this path: the device makes no checksums, or the
# path takes smaller packets.
_NO_SEGMENTS = (errno.EINVAL, errno.EIO, errno.EMSGSIZE)
# All but OSError are raised for texts that are no addresses.
_UNSENDABLE = (OSError, ValueError, TypeError, OverflowError)


@attrs.define
class Run:
    """Datagrams of one sender that the kernel has joined.

    Each has `size` bytes, but the last one may be shorter.
    """

    data: bytes
    size: int

    def cut(self) -> list[bytes]:
        """Return the datagrams."""
        data, size = self.data, self.size
        return [data[at : at + size] for at in range(0, len(data), size)]


class ReturnAddress(tuple[str, int]):
    """A sender's address that also knows which of our addresses the sender used.

    Datagrams for it leave from that address, because a dialer drops replies from any other (RFC
    9000, section 9). It equals the plain address, so links keep it and return it without knowing.

    source: the control messages that set the source address.
    """

    source: tuple[Ancillary, ...]


class UdpSocket:
    """A bound UDP socket of the running loop.

    Attributes:
        joins: whether to pass on datagrams that came together as a `Run`.
        dropped: datagrams that could not be sent.
    """

    def __init__(self, bound: socket.socket, on_datagrams: OnDatagrams) -> None:
        self._socket = bound
        self._on_datagrams = on_datagrams
        self._loop = asyncio.get_running_loop()
        self._unsent: deque[tuple[bytes, Address, tuple[Ancillary, ...]]] = deque()
        self._is_ipv6 = bound.family is socket.AF_INET6
        # All datagrams are read into this buffer and copied out of it. A buffer for each, cut to
        # its length, would leave holes in the heap: a tenth of what a full cache takes.
        self._room = memoryview(bytearray(_DATAGRAM_BYTES))
        self.dropped = 0
        self.joins = False
        # Linux sends and reads many datagrams with one system call (udp(7)). On other systems, and
        # on paths that refuse it, each datagram needs its own.
        self._segments = system.enable_segmentation(bound)
        self._is_wildcard = ipaddress.ip_address(self.address[0]).is_unspecified
        if self._is_wildcard:
            system.report_destinations(bound)
        self._loop.add_reader(bound.fileno(), self._on_readable)

    @classmethod
    def bind(cls, host: str, port: int, on_datagrams: OnDatagrams) -> "UdpSocket":
        """Bind a socket.

        Args:
            host: an IP address; empty for all interfaces, IPv4 and IPv6.
            port: 0 for a free one.
            on_datagrams: gets what the socket reads: each datagram as bytes, or several as a `Run`
                if the socket `joins`.

        Raises:
            LinkError: the address is taken, of another machine, or not allowed. The message says
                what to do.
        """
        return cls(open_socket(host, port), on_datagrams)

    @property
    def address(self) -> Address:
        """The address to which the socket is bound."""
        return _canonical(self._socket.getsockname())

    @property
    def is_loopback(self) -> bool:
        """Whether only this machine can reach the socket."""
        return ipaddress.ip_address(self.address[0]).is_loopback

    def send(self, datagrams: list[tuple[bytes, Address]]) -> None:
        """Send `datagrams`. Up to 1,024 wait while the kernel is busy; more are dropped."""
        if not self._is_wildcard:
            self._send(datagrams, ())
            return
        for source, some in groupby(datagrams, lambda each: getattr(each[1], "source", ())):
            self._send(list(some), source)

    def _send(self, datagrams: list[tuple[bytes, Address]], source: tuple[Ancillary, ...]) -> None:
        if self._is_ipv6:
            datagrams = [(data, _as_ipv6(address)) for data, address in datagrams]
        if self._unsent:
            self._keep(datagrams, source)
            return
        number, count, singly_to = 0, len(datagrams), 0
        while number < count:
            run = self._run_from(datagrams, number) if number >= singly_to else 1
            try:
                if run > 1:
                    self._send_run(datagrams[number : number + run], source)
                elif source:
                    data, address = datagrams[number]
                    self._socket.sendmsg((data,), source, 0, address)
                else:
                    self._socket.sendto(*datagrams[number])
            except (BlockingIOError, InterruptedError):
                self._keep(datagrams[number:], source)
                self._loop.add_writer(self._socket.fileno(), self._on_writable)
                return
            except _UNSENDABLE as error:
                if run > 1 and isinstance(error, OSError) and error.errno in _NO_SEGMENTS:
                    # Only for this run, so that one peer's path does not slow down the others.
                    singly_to = number + run
                    continue
                # Unreachable, refused or too large for the path: QUIC treats it as lost.
                self.dropped += run
            number += run

    def _run_from(self, datagrams: list[tuple[bytes, Address]], number: int) -> int:
        """Count the datagrams from `number` on that the kernel can cut from one buffer.

        They have one address and one size, but the last one may be shorter.
        """
        if not self._segments:
            return 1
        data, address = datagrams[number]
        size = len(data)
        end = number + min(SEGMENTS_MAX, SEGMENTED_BYTES_MAX // (size or 1))
        run = 1
        for data, other in datagrams[number + 1 : end]:
            if len(data) != size or other != address:
                return run + (len(data) < size and other == address)
            run += 1
        return run

    def _send_run(self, run: list[tuple[bytes, Address]], source: tuple[Ancillary, ...]) -> None:
        data, address = run[0]
        segment = (socket.IPPROTO_UDP, system.UDP_SEGMENT, struct.pack("=H", len(data)))
        self._socket.sendmsg([each for each, _ in run], (segment, *source), 0, address)

    def close(self) -> None:
        """Free the address."""
        if self._socket.fileno() != -1:
            self._loop.remove_reader(self._socket.fileno())
            self._loop.remove_writer(self._socket.fileno())
            self._socket.close()

    def _keep(self, datagrams: list[tuple[bytes, Address]], source: tuple[Ancillary, ...]) -> None:
        room = UNSENT_MAX - len(self._unsent)
        self._unsent.extend((data, address, source) for data, address in datagrams[:room])
        self.dropped += max(0, len(datagrams) - room)

    def _on_writable(self) -> None:
        while self._unsent:
            data, address, source = self._unsent[0]
            try:
                self._socket.sendmsg((data,), source, 0, address)
            except (BlockingIOError, InterruptedError):
                return
            except _UNSENDABLE:
                self.dropped += 1
            self._unsent.popleft()
        self._loop.remove_writer(self._socket.fileno())

    def _on_readable(self) -> None:
        received: list[tuple[Any, Address]] = []
        receive, room = self._socket.recvmsg_into, self._room
        count = 0
        while count < DATAGRAMS_PER_WAKE_UP:
            count += 1
            try:
                total, ancillary, _flags, address = receive((room,), _ANCILLARY_BYTES)
            except (BlockingIOError, InterruptedError):
                break
            except OSError:
                # An ICMP error for an earlier send, which anybody can forge.
                continue
            size, destination = total, None
            for message in ancillary:
                if message[0] == socket.IPPROTO_UDP:
                    # The kernel has joined datagrams of one sender, and says the size of each.
                    size = int.from_bytes(message[2], sys.byteorder) or size
                else:
                    destination = message
            if destination is not None:
                address = _return_address(address, destination)
            elif len(address) != 2:
                address = _canonical(address)
            if size >= total:
                received.append((bytes(room[:total]), address))
                continue
            run = Run(bytes(room[:total]), size)
            count += total // size
            if self.joins:
                received.append((run, address))
            else:
                received += [(each, address) for each in run.cut()]
        if received:
            self._on_datagrams(received)


def open_socket(host: str, port: int) -> socket.socket:
    """Return a socket as `UdpSocket.bind` needs it. Raises LinkError as that does."""
    # "::" takes IPv4, too, if the machine has both.
    host = host or ("::" if socket.has_dualstack_ipv6() else "0.0.0.0")  # noqa: S104
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    bound = socket.socket(family, socket.SOCK_DGRAM)
    try:
        bound.setblocking(False)
        for option in (socket.SO_RCVBUF, socket.SO_SNDBUF):
            # If the system's limit is lower, its default stays.
            with contextlib.suppress(OSError):
                bound.setsockopt(socket.SOL_SOCKET, option, BUFFER_BYTES)
        if family is socket.AF_INET6:
            # So that "::" takes IPv4, too, whatever the system's default is.
            with contextlib.suppress(OSError):
                bound.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 0)
        system.forbid_fragments(bound)
        bound.bind((host, port))
    except OSError as error:
        bound.close()
        raise LinkError(_explain(error, host, port))
    except (ValueError, TypeError, OverflowError):
        bound.close()
        raise LinkError(f"{host!a}:{port} is not an address; give an IP address to listen on")
    return bound


def leads_to(address: Address, bound: Address) -> bool:
    """Whether datagrams for `address` reach the socket of this machine that is bound to `bound`.

    Both addresses are numeric. Never raises.
    """
    (host, port), (own, own_port) = address, bound
    if port != own_port:
        return False
    if own != "::" and (own != "0.0.0.0" or ":" in host):  # noqa: S104 - compared with
        return host == own
    there = ipaddress.ip_address(host)
    if there.is_loopback or there.is_unspecified:
        return True
    family = socket.AF_INET6 if there.version == 6 else socket.AF_INET
    try:
        with socket.socket(family, socket.SOCK_DGRAM) as out:
            # This sends nothing. A machine reaches its own address from that same address.
            out.connect(address)
            return str(out.getsockname()[0]) == host.partition("%")[0]
    except OSError:
        return False


def _canonical(name: tuple[str, int, int, int] | tuple[str, int]) -> Address:
    """Return the one form of an address: IPv4 as IPv4, and link-local IPv6 with its interface."""
    host, port = name[0], name[1]
    if host.startswith(MAPPED) and "." in host:
        return (host[len(MAPPED) :], port)
    if len(name) == 4 and name[3] and "%" not in host:
        return (f"{host}%{name[3]}", port)
    return (host, port)


@lru_cache(_RETURN_ADDRESSES_CACHED)
def _return_address(sender: Any, destination: Ancillary) -> ReturnAddress:
    address = ReturnAddress(_canonical(sender))
    address.source = system.reply_from(destination)
    return address


def _as_ipv6(address: Address) -> Address:
    return address if ":" in address[0] else (MAPPED + address[0], address[1])


def _explain(error: OSError, host: str, port: int) -> str:
    where = join_address(host, port)
    match error.errno:
        case errno.EADDRINUSE:
            return (
                f"{where} is in use by another process; stop that one, or listen on another port "
                "(port 0 takes a free one)"
            )
        case errno.EADDRNOTAVAIL:
            return f"{where} is not an address of this machine; listen on one that is"
        case errno.EACCES:
            return f"{where} needs more rights: ports below 1024 are reserved; choose a larger one"
    return f"{where} cannot be bound: {error.strerror or error}; give an IP address to listen on"


def loopback_bytes(address: Address) -> int:
    """Return the largest UDP payload to send from this loopback address. Some machines give their
    loopback interface the MTU of an Ethernet.
    """
    header_bytes = IPV6_HEADER_BYTES if ":" in address[0] else IPV4_HEADER_BYTES
    fits = system.loopback_payload_max(address, header_bytes + UDP_HEADER_BYTES)
    return max(HANDSHAKE_PACKET_BYTES, min(fits or LOOPBACK_BYTES, LOOPBACK_BYTES))
