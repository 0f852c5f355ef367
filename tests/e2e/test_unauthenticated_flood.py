"""An unauthenticated flood against one node causes no message loss and no memory growth."""

import asyncio
import os
import random
import socket
from pathlib import Path

import pytest

from plumtree_quic.cli.bench.local import measure
from plumtree_quic.cli.bench.processes import local_cluster
from plumtree_quic.cli.bench.workload import Workload
from tests.rigs.evil_quic import Initials, crypto_frame, header_of

HALF_OPEN = 3_000
GARBAGE_BYTES = 200_000_000
MEMORY_MIB = 32


def resident_mib(worker):
    for line in Path(f"/proc/{worker.process.pid}/status").read_text().splitlines():
        if line.startswith("VmRSS:"):
            return int(line.split()[1]) / 1024
    raise AssertionError("no VmRSS")


def send_half_open(address, count):
    """Start handshakes, pass the Retry check and abandon them. Returns how many got that far."""
    host, port = address.rsplit(":", 1)
    hello, started = crypto_frame(b"\x01"), 0
    for _ in range(count):
        with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sock:
            sock.connect((host, int(port)))
            sock.settimeout(0.5)
            cid = os.urandom(8)
            first = Initials(cid, from_dialer=True)
            sock.send(first.packet(hello, to=cid, source=b"attacker", number=0))
            try:
                retry = header_of(sock.recv(2048))
            except TimeoutError, ConnectionError:
                continue
            second = Initials(retry.source_cid, from_dialer=True)
            sock.send(
                second.packet(
                    hello, to=retry.source_cid, source=b"attacker", number=1, token=retry.token
                )
            )
            started += 1
    return started


def send_garbage(address, size):
    """Send `size` bytes of invalid datagrams of various kinds."""
    host, port = address.rsplit(":", 1)
    rng = random.Random(1)
    datagrams = []
    for length in (1_200, 60_000):
        noise = rng.randbytes(length)
        long = bytes([0xC3, 0, 0, 0, 1, 8]) + rng.randbytes(8) + b"\x08sourceid\0\x44\x00"
        datagrams += [
            noise,
            b"\x45" + noise[1:],  # a short header for an unknown connection
            (long + noise)[:length],  # an Initial that does not decrypt
            (b"\xc0\x00\x00\x00\x00" + noise)[:length],  # version negotiation
            (b"\xc3\x0a\x0a\x0a\x0a" + noise)[:length],  # an unsupported version
        ]
    sent = 0
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sock:
        sock.connect((host, int(port)))
        while sent < size:
            for data in datagrams:
                try:
                    sent += sock.send(data)
                except ConnectionError:
                    continue
    return sent


@pytest.mark.threat("unauthenticated")
@pytest.mark.slow
@pytest.mark.linux
async def test_handshake_and_garbage_flood_loses_nothing_and_bounds_memory():
    """A node under load is flooded with about 3,000 half-open handshakes and 200 MB of garbage. Its
    memory grows by less than 32 MiB, every message is delivered, and no member is declared failed.
    """
    async with local_cluster() as cluster:
        await cluster.start(4)
        target = cluster.workers[0]
        await measure(cluster, Workload(messages=2_000, size=1_024, publishers=4))
        before = resident_mib(target)

        async def flood():
            started = await asyncio.to_thread(send_half_open, target.address, HALF_OPEN)
            sent = await asyncio.to_thread(send_garbage, target.address, GARBAGE_BYTES)
            return started, sent, resident_mib(target)

        flooding = asyncio.ensure_future(flood())
        workload = Workload(messages=2_000, size=1_024, publishers=4, rate=200.0)
        result = await measure(cluster, workload)
        started, sent, after = await flooding
        assert started >= 0.9 * HALF_OPEN
        assert sent >= GARBAGE_BYTES
        assert (result["lost"], result["duplicates"]) == (0, 0)
        assert after - before < MEMORY_MIB, (before, after)
        assert not [e for w in cluster.workers for e in w.events if e["event"] == "failed"]
        target.clear_events("report")
        target.send("report")
        stats = (await target.wait("report"))["stats"]
        assert stats["net_over_budget"] > 0
        assert stats["net_filtered"] > 0
        print(result["latency_ms"], started, sent, before, after, stats["net_filtered"])
