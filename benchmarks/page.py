"""Cost of the dashboard in a cluster of 100 members: building its data, and serving a request.

    python -m benchmarks.page

The node is real and runs on loopback; its members, links and trees are fake. Each result is the
best of several rounds, because background load can only add time.
"""

import asyncio
import tempfile
import time
from pathlib import Path

from benchmarks.signatures import best_us
from plumtree_quic import MemberState, Node, PlumtreeConfig, QuicConfig
from plumtree_quic.admin.dashboard import HistoryRecorder, view
from plumtree_quic.admin.http import HttpServer
from plumtree_quic.admin.reports import status
from plumtree_quic.ids import NodeId
from plumtree_quic.node import Branch, Member, Peer
from plumtree_quic.security.certs import DevCa

MEMBERS, LINKS, REQUESTS = 100, 16, 500


class LargeClusterNode(Node):
    """A node that reports 100 members."""

    others = tuple(NodeId(f"spiffe://bench/node/n{number}") for number in range(1, MEMBERS))

    def members(self):
        own = super().members()
        return own + [
            Member(each, MemberState.ALIVE, ("10.0.0.1:7946",), 1, 0, f"zone {at % 3}", b"")
            for at, each in enumerate(self.others)
        ]

    def peers(self):
        return [
            Peer(each, "10.0.0.1:7946", at % 2 == 0, 0.001, 0.5, "", "1.1")
            for at, each in enumerate(self.others[:LINKS])
        ]

    def tree(self):
        return [Branch(each, self.others[0], self.others[1:5], 2, 1.0) for each in self.others]


async def main():
    with tempfile.TemporaryDirectory() as directory:
        ca = DevCa.create(Path(directory), trust_domain="bench")
        cert = ca.issue("a")
        quic = QuicConfig(cert.cert_path, cert.key_path, Path(directory) / "ca.crt")
        async with LargeClusterNode(quic, PlumtreeConfig.lan(), listen="127.0.0.1:0") as node:
            recorder = HistoryRecorder(node)
            for label, work in (
                ("dashboard data", lambda: view(node, recorder)),
                ("/status", lambda: status(node)),
            ):
                print(f"{label}: {best_us(work, rounds=20):.0f} µs")
            server = HttpServer(node, "127.0.0.1:0")
            await server.start()
            started_at = time.process_time()
            for _ in range(REQUESTS):
                await request(server.address)
            each_us = (time.process_time() - started_at) / REQUESTS * 1e6
            print(f"HTTP request, with response cache, including the client: {each_us:.0f} µs")
            await server.close()


async def request(address):
    reader, writer = await asyncio.open_connection(*address.split(":"))
    writer.write(b"GET /view HTTP/1.1\r\nHost: localhost\r\n\r\n")
    await reader.read()
    writer.close()


if __name__ == "__main__":
    asyncio.run(main())
