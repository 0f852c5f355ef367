"""CPU time of an idle node, in a cluster with one process for each node.

    python -m benchmarks.idle [--nodes 8] [--seconds 60] [--store]

Each node has the default settings, one subscriber and one handler, and has published one message.
"""

import argparse
import asyncio
import statistics
import time
from multiprocessing.connection import Connection
from pathlib import Path

from benchmarks.cleanup import clean_exit
from benchmarks.processes import process_group
from plumtree_quic import Node, PlumtreeConfig, QuicConfig, StorageConfig
from plumtree_quic.security.certs import DevCa

SETTLE_S = 15.0


async def run_node(
    pipe: Connection, directory: Path, name: str, seeds: list[str], args: argparse.Namespace
) -> None:
    quic = QuicConfig(f"{directory}/{name}.crt", f"{directory}/{name}.key", f"{directory}/ca.crt")
    config = PlumtreeConfig(storage=StorageConfig(enabled=args.store))
    state_dir = directory / name if args.store else None
    node = Node(quic, config, listen="127.0.0.1:0", seeds=seeds, state_dir=state_dir)
    node.subscriber("orders")(lambda message: None)
    node.handler("echo")(lambda request: request.payload)
    async with node:
        pipe.send(node.address)
        await node.wait_for_peers(args.nodes - 1, timeout=120)
        await node.broadcast(b"hello", "orders")
        await asyncio.sleep(SETTLE_S)
        started_s = time.process_time()
        await asyncio.sleep(args.seconds)
        pipe.send((time.process_time() - started_s) / args.seconds)
        await asyncio.sleep(2)  # until the others have finished measuring


def run_process(*arguments: object) -> None:
    asyncio.run(run_node(*arguments))


def main(args: argparse.Namespace) -> None:
    with clean_exit() as directory, process_group("spawn") as group:
        authority = DevCa.create(directory)
        pipes = []
        seeds: list[str] = []
        for number in range(args.nodes):
            authority.issue(name := f"node{number}")
            pipes.append(group.start(name, run_process, directory, name, seeds[:1], args))
            seeds.append(pipes[-1].recv())
        cpu_s = statistics.mean(pipe.recv() for pipe in pipes)
    print(f"{1000 * cpu_s:.2f} ms of CPU per second and node")


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--nodes", type=int, default=8)
    parser.add_argument("--seconds", type=float, default=60.0)
    parser.add_argument("--store", action="store_true", help="give each node a store on disk")
    main(parser.parse_args())
