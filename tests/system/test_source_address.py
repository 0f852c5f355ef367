"""A node on all interfaces replies from the address that was dialed.

Each test runs `main` of this file in a network namespace whose loopback has several addresses.
"""

import asyncio
import socket
import subprocess

import pytest

from plumtree_quic import Node, PlumtreeConfig
from plumtree_quic.config.addresses import join_address
from plumtree_quic.net.udp import UdpSocket
from tests.rigs.engines import BOTH
from tests.rigs.nodes import collect, node, quic
from tests.rigs.pki import Pki
from tests.rigs.systems import AS_ROOT, MACOS, NATIVE, python
from tests.rigs.waiting import until

# The wildcard, the dialer's address (the kernel's default source for replies), and two others.
FAMILIES = [
    ("0.0.0.0", "127.0.0.1", "127.0.0.2", "127.0.0.3"),
    ("::", "127.0.0.1", "127.0.0.2", "127.0.0.3"),
    ("::", "fd00::1", "fd00::2", "fd00::3"),
]


@pytest.mark.slow
@pytest.mark.linux
@pytest.mark.parametrize("env", [NATIVE, MACOS], ids=["linux", "macos"])
def test_replies_leave_from_the_dialed_address(env):
    python(env, __file__, prefix=("unshare", "--net", *AS_ROOT))


class FullSocket(socket.socket):
    """A socket whose send buffer is full."""

    __slots__ = ()

    def sendmsg(self, *_):
        raise BlockingIOError


async def one_peer_dials_two_addresses(wildcard, own, *dialed):
    """Covers single datagrams, batches, and datagrams queued because the send buffer was full."""
    requests, replies = [], []
    server = UdpSocket.bind(wildcard, 0, requests.extend)
    client = UdpSocket.bind(own, 0, replies.extend)
    for count, is_full in ((1, False), (4, False), (4, True)):
        sent = [(host.encode(), (host, server.address[1])) for host in dialed for _ in range(count)]
        requests.clear()
        replies.clear()
        client.send(sent)
        await until(lambda sent=sent: len(requests) == len(sent))
        server._socket.__class__ = FullSocket if is_full else socket.socket
        server.send(requests)
        server._socket.__class__ = socket.socket
        await until(lambda sent=sent: len(replies) == len(sent))
        assert replies == sent
    server.close()
    client.close()


async def nodes_join_or_are_rejected(pki, engine, wildcard, own, dialed, _):
    config, listen = PlumtreeConfig.lan(engine=engine), join_address(own, 0)
    async with (
        node(pki, "a", config, listen=join_address(wildcard, 7946), advertise=dialed) as a,
        node(pki, "b", config, listen=listen) as b,
    ):
        messages = b.subscribe()
        assert await b.join([join_address(dialed, 7946)], timeout=10) == 1
        await a.broadcast_many([bytes([number]) * 5_000 for number in range(20)])
        await collect(messages, 20)
        other = quic(pki, "c", cluster="other")
        async with Node(other, config, listen=listen, seeds=[a.address]) as c:
            await until(lambda: c.stats().get("net_refused_by_peer"))


async def main():
    subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
    for host in FAMILIES[-1][1:]:
        subprocess.run(["ip", "address", "add", host, "dev", "lo", "nodad"], check=True)
    pki = Pki("test")
    for family in FAMILIES:
        await one_peer_dials_two_addresses(*family)
        for engine in BOTH:
            await nodes_join_or_are_rejected(pki, engine, *family)


if __name__ == "__main__":
    asyncio.run(main())
