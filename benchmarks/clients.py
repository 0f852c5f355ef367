"""How many messages a second a program exchanges with the node of its host, over its socket.

    python -m benchmarks.clients [--count 20000] [--size 100] [--rounds 3] [--json]

The node runs alone in a process of its own, and the client in this one. Each figure is the best of
several rounds, because other work of the machine only lowers it. "cpu" is what one message costs
both processes together.
"""

import argparse
import asyncio
import json
import multiprocessing
import os
import tempfile
import time
from collections.abc import Callable, Iterator
from multiprocessing.connection import Connection
from pathlib import Path

from plumtree_quic import AsyncClient, Client, Node, PlumtreeConfig, QuicConfig
from plumtree_quic.admin.control_server import ControlServer
from plumtree_quic.security.certs import DevCa

AT_ONCE = 64
LIMIT_S = 120.0


async def serve(folder: str, orders: Connection) -> None:
    """Run a node. Each order is how many messages of which size to broadcast."""
    authority = DevCa.create(folder, trust_domain="bench")
    cert = authority.issue("a")
    quic = QuicConfig(cert.cert_path, cert.key_path, Path(folder) / "ca.crt")
    async with Node(quic, PlumtreeConfig.lan(), listen="127.0.0.1:0") as node:
        control = ControlServer(node, folder)
        await control.start()
        orders.send(os.getpid())
        while order := await asyncio.to_thread(orders.recv):
            count, size = order
            await node.broadcast_many([bytes(size)] * count, "out")
        await control.close()


def run_node(folder: str, orders: Connection) -> None:
    asyncio.run(serve(folder, orders))


def cpu_s(process: int) -> float:
    """Return the processor time that this process and `process` have used."""
    fields = Path(f"/proc/{process}/stat").read_text().rpartition(")")[2].split()
    other = (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")
    return time.process_time() + other


def cases(
    client: Client, orders: Connection, count: int, size: int
) -> Iterator[tuple[str, int, Callable[[], object]]]:
    """Return what is measured: a name, how many messages, and the work."""
    payload = bytes(size)
    few = max(1, count // 10)

    def one_by_one() -> None:
        for _ in range(few):
            client.broadcast(payload, "in")

    def beside_a_subscription() -> None:
        with Client(client._directory) as other, other.subscribe("idle"):
            for _ in range(few):
                other.broadcast(payload, "in")

    async def at_once() -> None:
        async with AsyncClient(client._directory) as other:

            async def send() -> None:
                for _ in range(few // AT_ONCE):
                    await other.broadcast(payload, "in")

            await asyncio.gather(*(send() for _ in range(AT_ONCE)))

    def read() -> None:
        with client.subscribe("out") as messages:
            orders.send((count, size))
            for _ in range(count):
                messages.get(LIMIT_S)

    async def read_async() -> None:
        async with AsyncClient(client._directory) as other, other.subscribe("out") as messages:
            orders.send((count, size))
            for _ in range(count):
                await anext(messages)

    yield "broadcast, one thread", few, one_by_one
    yield "broadcast, while subscribed", few, beside_a_subscription
    yield f"broadcast, {AT_ONCE} at once", few // AT_ONCE * AT_ONCE, lambda: asyncio.run(at_once())
    if hasattr(client, "broadcast_many"):
        yield "broadcast_many", count, lambda: client.broadcast_many([payload] * count, "in")
    yield "subscription, one thread", count, read
    yield "subscription, asyncio", count, lambda: asyncio.run(read_async())


def measure(args: argparse.Namespace) -> list[dict]:
    spawn = multiprocessing.get_context("spawn")
    ours, theirs = spawn.Pipe()
    rows = []
    with tempfile.TemporaryDirectory(prefix="plumtree-") as folder:
        node = spawn.Process(target=run_node, args=(folder, theirs))
        node.start()
        process = ours.recv()
        with Client(folder, timeout=LIMIT_S) as client:
            for name, count, work in cases(client, ours, args.count, args.size):
                best = {"case": name, "per_s": 0.0, "cpu_us": 0.0}
                for _ in range(args.rounds):
                    began, cpu = time.perf_counter(), cpu_s(process)
                    work()
                    rate = count / (time.perf_counter() - began)
                    used_us = 1e6 * (cpu_s(process) - cpu) / count
                    if rate > best["per_s"]:
                        best |= {"per_s": round(rate), "cpu_us": round(used_us, 1)}
                rows.append(best)
        ours.send(None)
        node.join()
    return rows


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--count", type=int, default=20_000, help="messages a round")
    parser.add_argument("--size", type=int, default=100, help="bytes of a message")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--json", action="store_true", help="one object on the last line")
    args = parser.parse_args()
    rows = measure(args)
    if args.json:
        print(json.dumps(rows))
        return
    print(f"messages of {args.size} B              a second   cpu of one")
    for row in rows:
        print(f"  {row['case']:<28}{row['per_s']:>8,} {row['cpu_us']:>9,.1f} µs")


if __name__ == "__main__":
    main()
