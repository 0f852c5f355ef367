"""A UDP relay on 127.0.0.1 that injects faults between the nodes of a test.

Each node advertises a proxy address owned by the relay. A packet that node A sends to B's proxy
address is forwarded to B from A's proxy address, so nodes see only proxy addresses and all traffic
passes through the relay.
"""

import asyncio
import contextlib
import random
import socket

import attrs

from plumtree_quic.config.addresses import Address, join_address
from plumtree_quic.testing.faults import Faults

HOST = "127.0.0.1"
DATAGRAMS_PER_WAKEUP = 64
MAX_DATAGRAM_BYTES = 65_535
SOCKET_BUFFER_BYTES = 1 << 20
# Below the ephemeral range, so the OS will not give a port away before its node binds it.
PORTS = range(20_000, 32_768)


@attrs.frozen
class RelayAddresses:
    """A node's real address, and the proxy socket whose address it advertises."""

    real: Address
    proxy: socket.socket

    @property
    def listen(self) -> str:
        """The "host:port" that the node listens on."""
        return join_address(*self.real)

    @property
    def advertise(self) -> str:
        """The "host:port" that other nodes dial."""
        return join_address(*self.proxy.getsockname())


class Relay:
    """Relays packets on the event loop that was running when it was created."""

    def __init__(self, faults: Faults) -> None:
        self._faults = faults
        self._loop = asyncio.get_running_loop()
        self._nodes: dict[str, RelayAddresses] = {}
        self._name_by_address: dict[Address, str] = {}

    def add(self, name: str) -> RelayAddresses:
        """Allocate addresses for a node. A replacement node keeps its predecessor's proxy."""
        previous = self._nodes.get(name)
        if previous is None:
            proxy = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
            proxy.setblocking(False)
            for option in (socket.SO_RCVBUF, socket.SO_SNDBUF):
                proxy.setsockopt(socket.SOL_SOCKET, option, SOCKET_BUFFER_BYTES)
            proxy.bind((HOST, 0))
            self._loop.add_reader(proxy.fileno(), self._on_readable, name, proxy)
        else:
            self.disconnect(name)
            proxy = previous.proxy
        # Exclude the other nodes' ports. A node that has crashed or not yet started is not bound to
        # its port, so the port would appear to be free.
        port = _free_port(reserved={other.real[1] for other in self._nodes.values()})
        node = self._nodes[name] = RelayAddresses((HOST, port), proxy)
        self._name_by_address[node.real] = name
        return node

    def disconnect(self, name: str) -> None:
        """Stop relaying for a node. A replacement can be added under the same name."""
        self._name_by_address.pop(self._nodes[name].real, None)

    def crashed(self) -> set[str]:
        """Return the names of the nodes that were disconnected and not replaced."""
        return {
            name for name, node in self._nodes.items() if node.real not in self._name_by_address
        }

    @property
    def addresses(self) -> dict[str, str]:
        """The advertised address of each node, by name."""
        return {name: node.advertise for name, node in self._nodes.items()}

    def close(self) -> None:
        """Close the proxy sockets. Delayed packets are dropped."""
        for node in self._nodes.values():
            self._loop.remove_reader(node.proxy.fileno())
            node.proxy.close()
        self._name_by_address.clear()

    def _on_readable(self, target: str, proxy: socket.socket) -> None:
        for _ in range(DATAGRAMS_PER_WAKEUP):
            try:
                data, address = proxy.recvfrom(MAX_DATAGRAM_BYTES)
            except BlockingIOError, InterruptedError:
                return
            except OSError:  # ICMP error for an earlier packet whose receiver has stopped
                continue
            source = self._name_by_address.get(address)
            if source is None:
                continue
            delay_s = self._faults.sample_delay(source, target)
            if delay_s:
                self._loop.call_later(delay_s, self._send, source, target, data)
            elif delay_s is not None:
                self._send(source, target, data)

    def _send(self, source: str, target: str, data: bytes) -> None:
        node = self._nodes[target]
        if node.real in self._name_by_address:
            # If the socket buffer is full or closed, drop the packet as a real network would.
            with contextlib.suppress(OSError):
                self._nodes[source].proxy.sendto(data, node.real)


def _free_port(reserved: set[int]) -> int:
    while True:
        if (port := random.choice(PORTS)) in reserved:
            continue
        with (
            socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as probe,
            contextlib.suppress(OSError),
        ):
            probe.bind((HOST, port))
            return port
