"""Cost of metrics per delivered bundle and per scrape.

    python -m benchmarks.metrics

Calls the instrumentation points of a single loopback node repeatedly with the same bundle. Each
result is the best of several rounds, because background load can only add time.
"""

import asyncio
import tempfile
import time
from pathlib import Path

from benchmarks.cleanup import clean_exit
from benchmarks.signatures import best_us
from plumtree_quic import Node, PlumtreeConfig, QuicConfig, wire
from plumtree_quic.admin.metrics import render
from plumtree_quic.ids import NodeId, member_key
from plumtree_quic.security.certs import DevCa
from plumtree_quic.store.contract import StoredBundle

ROUNDS = 20


async def main():
    with tempfile.TemporaryDirectory() as directory:
        ca = DevCa.create(Path(directory), trust_domain="bench")
        cert = ca.issue("a")
        quic = QuicConfig(cert.cert_path, cert.key_path, Path(directory) / "ca.crt")
        async with Node(quic, PlumtreeConfig.lan(), listen="127.0.0.1:0") as node:
            report(node)


def report(node):
    origin = NodeId("spiffe://bench/node/b")
    bundle = wire.build_bundle(
        origin=member_key(origin),
        epoch=1,
        first=1,
        messages=[("orders", b"x" * 100)],
        signed_at=time.time_ns() // 1_000_000 + 1,
    )
    stored = StoredBundle(0, bundle, 2, origin)
    driver = node._runtime.parts.driver
    endpoint = driver.endpoint.counters
    tree = driver.core.broadcasts.counters

    def record_bundle():
        # Mirrors the counters in the endpoint, the driver's bundle path and its timer.
        endpoint.bytes_in += len(bundle.raw)
        endpoint.bytes_out += sum([len(data) for data, _ in [(bundle.raw, None)]])
        duplicates = tree.tree_duplicates + tree.tree_repairs_late
        if tree.tree_duplicates + tree.tree_repairs_late > duplicates:
            raise AssertionError
        driver.measures.loop_lag.observe(0.001)
        node._runtime.parts.delivery._record_latency(stored, bundle.count, time.monotonic())

    for label, work in (
        ("a delivered bundle", record_bundle),
        ("a broadcast", lambda: driver.measures.message_size.observe(100)),
        ("the sample for health(), once per second", node._runtime.parts.status.sample),
        ("a scrape", lambda: render(node)),
    ):
        print(f"{label}: {best_us(work, ROUNDS):,.1f} µs")


if __name__ == "__main__":
    with clean_exit():
        asyncio.run(main())
