"""Throughput between a local client and its node, over the control socket.

    python -m benchmarks.clients [--count 20000] [--size 100] [--rounds 3] [--json]

The node runs in its own process and the client in this one. Each result is the best of several
rounds after a warm-up, because background load can only lower it. CPU is per message, for both
processes together.
"""

import argparse
import asyncio
import json
import os
import tempfile
import time
from collections.abc import Callable, Iterator
from multiprocessing.connection import Connection
from pathlib import Path

from benchmarks.cleanup import clean_exit
from benchmarks.processes import spawn
from plumtree_quic import AsyncClient, Client, Node, PlumtreeConfig, QuicConfig
from plumtree_quic.admin.control_server import ControlServer
from plumtree_quic.security.certs import DevCa

CONCURRENCY = 64
TIMEOUT_S = 120.0


async def serve(commands: Connection, directory: str, payloads: list[bytes]) -> None:
    """Run a node, which broadcasts the payloads on each command."""
    authority = DevCa.create(directory, trust_domain="bench")
    cert = authority.issue("a")
    quic = QuicConfig(cert.cert_path, cert.key_path, Path(directory) / "ca.crt")
    async with Node(quic, PlumtreeConfig.lan(), listen="127.0.0.1:0") as node:
        control = ControlServer(node, directory)
        await control.start()
        commands.send(os.getpid())
        while await asyncio.to_thread(commands.recv):
            await node.broadcast_many(payloads, "out")


def run_node(commands: Connection, directory: str, payloads: list[bytes]) -> None:
    asyncio.run(serve(commands, directory, payloads))


def cpu_s(process: int) -> float:
    """Return the CPU time used by this process and `process`."""
    fields = Path(f"/proc/{process}/stat").read_text().rpartition(")")[2].split()
    other = (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")
    return time.process_time() + other


def cases(
    client: Client, commands: Connection, payloads: list[bytes]
) -> Iterator[tuple[str, int, Callable[[], object]]]:
    """Yield each case's name, message count and workload."""
    count = len(payloads)
    few = max(1, count // 10)

    def one_by_one() -> None:
        for payload in payloads[:few]:
            client.broadcast(payload, "in")

    def while_subscribed() -> None:
        with Client(client._directory) as other, other.subscribe("idle"):
            for payload in payloads[:few]:
                other.broadcast(payload, "in")

    async def concurrent() -> None:
        remaining = iter(payloads)
        async with AsyncClient(client._directory) as other:

            async def send() -> None:
                for _ in range(few // CONCURRENCY):
                    await other.broadcast(next(remaining), "in")

            await asyncio.gather(*(send() for _ in range(CONCURRENCY)))

    def read() -> None:
        with client.subscribe("out") as messages:
            commands.send("broadcast")
            for _ in range(count):
                messages.get(TIMEOUT_S)

    async def read_async() -> None:
        async with AsyncClient(client._directory) as other, other.subscribe("out") as messages:
            commands.send("broadcast")
            for _ in range(count):
                await anext(messages)

    yield "broadcast, one thread", few, one_by_one
    yield "broadcast, while subscribed", few, while_subscribed
    yield (
        f"broadcast, {CONCURRENCY} at once",
        few // CONCURRENCY * CONCURRENCY,
        lambda: asyncio.run(concurrent()),
    )
    if hasattr(client, "broadcast_many"):
        yield "broadcast_many", count, lambda: client.broadcast_many(payloads, "in")
    yield "subscription, one thread", count, read
    yield "subscription, asyncio", count, lambda: asyncio.run(read_async())


def measure(args: argparse.Namespace) -> list[dict]:
    payloads = [os.urandom(args.size) for _ in range(args.count)]
    rows = []
    with (
        tempfile.TemporaryDirectory() as directory,
        spawn(run_node, {"the node": (directory, payloads)}) as (commands,),
    ):
        process = commands.recv()
        with Client(directory, timeout=TIMEOUT_S) as client:
            for name, count, work in cases(client, commands, payloads):
                work()  # warm-up
                best = {"case": name, "per_s": 0.0, "cpu_us": 0.0}
                for _ in range(args.rounds):
                    started_at = time.perf_counter()
                    cpu = cpu_s(process)
                    work()
                    rate = count / (time.perf_counter() - started_at)
                    used_us = 1e6 * (cpu_s(process) - cpu) / count
                    if rate > best["per_s"]:
                        best |= {"per_s": round(rate), "cpu_us": round(used_us, 1)}
                rows.append(best)
    return rows


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--count", type=int, default=20_000, help="messages per round")
    parser.add_argument("--size", type=int, default=100, help="message size in bytes")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--json", action="store_true", help="print JSON on the last line")
    args = parser.parse_args()
    rows = measure(args)
    if args.json:
        print(json.dumps(rows))
        return
    print(f"messages of {args.size} B            per second      cpu/msg")
    for row in rows:
        print(f"  {row['case']:<28}{row['per_s']:>8,} {row['cpu_us']:>9,.1f} µs")


if __name__ == "__main__":
    with clean_exit():
        main()
