"""What a large backlog costs a queue group, with real processes.

    python -m benchmarks.backlog                       about a minute
    python -m benchmarks.backlog --keys 1000 --crash

Replicas whose function takes 20 ms fall behind, and then another one joins. With --crash, one is
killed afterward. The exit status is 1 if a running member was suspected, if the group finished no
message for over two seconds, or if the backlog ran out during the measurement.
"""

import argparse
import asyncio
import itertools
import json
import logging
import os
import sys
import time
from pathlib import Path

from benchmarks.cleanup import clean_exit
from benchmarks.processes import read_line, supervise
from plumtree_quic import Delegate, Message, Node, QuicConfig, system
from plumtree_quic.node.application import ApplicationStatus
from plumtree_quic.security.certs import DevCa

WORK_S = 0.02
MAX_PAUSE_S = 2.0
TIMEOUT_S = 600.0
# Long enough for a suspicion to surface after the join, and for a crash to be detected.
AFTER_JOIN_S = 5.0
AFTER_CRASH_S = 25.0


class Suspicions(Delegate):
    def __init__(self) -> None:
        self.members: list[str] = []

    def on_member_suspected(self, node_id: str) -> None:
        self.members.append(node_id)


def make_node(folder: Path, name: str, delegate: Delegate, **options: object) -> Node:
    quic = QuicConfig(folder / f"{name}.crt", folder / f"{name}.key", folder / "ca.crt")
    return Node(quic, listen="127.0.0.1:0", delegate=delegate, **options)


async def serve(folder: Path, instance: str, seed: str, key_count: int) -> None:
    """Run a replica, which answers each line of its standard input with its state."""
    suspicions = Suspicions()
    finished_at = []
    node = make_node(folder, "worker", suspicions, seeds=[seed], instance=instance)

    async def work(message: Message) -> None:
        await asyncio.sleep(WORK_S)
        finished_at.append(time.monotonic())

    key = (lambda message: str(message.seq % key_count)) if key_count else None
    node.subscriber("orders", work, group="billing", key=key, durable=False)
    await node.start()
    await node.ready(TIMEOUT_S)
    while await asyncio.to_thread(sys.stdin.readline):
        state = {
            "backlog": ApplicationStatus(node).groups()[0].backlog,
            "finished_at": finished_at,
            "suspected": suspicions.members,
            "memory_mb": system.peak_rss_mb(),
        }
        print(json.dumps(state), flush=True)
        finished_at.clear()


class Replica:
    def __init__(self, process: asyncio.subprocess.Process) -> None:
        self.process = process
        self.finished_at: list[float] = []
        self.state: dict = {}

    async def poll(self) -> dict:
        self.process.stdin.write(b"\n")
        self.state = json.loads(await read_line(self.process))
        self.finished_at += self.state["finished_at"]
        return self.state


async def measure(options: argparse.Namespace, folder: Path) -> bool:
    ca = DevCa.create(folder, trust_domain="bench")
    suspicions = Suspicions()
    replicas = []
    ca.issue("api")
    ca.issue("worker")

    async def start() -> Replica:
        arguments = ("--serve", folder, len(replicas), api.address, "--keys", options.keys)
        pipe = asyncio.subprocess.PIPE
        process = await asyncio.create_subprocess_exec(
            *(sys.executable, "-m", "benchmarks.backlog", *map(str, arguments)),
            stdin=pipe,
            stdout=pipe,
            limit=1 << 24,
        )
        supervisor.watch(f"replica {len(replicas)}", process)
        replicas.append(replica := Replica(process))
        await replica.poll()
        return replica

    async def longest_pause_s(since: float, running: list[Replica]) -> float:
        until = time.monotonic()
        states = await asyncio.gather(*(each.poll() for each in running))
        if not any(each["backlog"] for each in states):
            raise SystemExit("error: the backlog ran out during the measurement; raise --messages")
        times = sorted(at for each in replicas for at in each.finished_at if since < at < until)
        return max(later - at for at, later in itertools.pairwise([since, *times, until]))

    async with (
        make_node(folder, "api", suspicions) as api,
        asyncio.timeout(TIMEOUT_S),
        supervise() as supervisor,
    ):
        for _ in range(options.replicas):
            await start()
        first = replicas[0]
        idle_mb = replicas[0].state["memory_mb"]
        while (missing := options.messages - (await first.poll())["backlog"]) > 0:
            for _ in range(max(missing, 1_000) // options.batch):
                payloads = [os.urandom(options.size) for _ in range(options.batch)]
                receipt = await api.broadcast_many(payloads, "orders")
                await asyncio.sleep(0)
            await receipt.covered(timeout=TIMEOUT_S)
        backlog = first.state["backlog"]
        added_mb = first.state["memory_mb"] - idle_mb
        print(f"backlog: {backlog:,} messages, {added_mb:.0f} MB more on a replica")
        started_at = time.monotonic()
        await start()
        ready_s = time.monotonic() - started_at
        await asyncio.sleep(AFTER_JOIN_S)
        pause_s = await longest_pause_s(started_at, replicas)
        print(f"join: ready after {ready_s:.1f} s, longest pause {pause_s:.2f} s")
        if options.crash:
            started_at = time.monotonic()
            supervisor.expect_exit(first.process)
            first.process.kill()
            await asyncio.sleep(AFTER_CRASH_S)
            crash_pause_s = await longest_pause_s(started_at, replicas[1:])
            print(f"crash: longest pause {crash_pause_s:.2f} s")
            pause_s = max(pause_s, crash_pause_s)
        suspected = {name for each in replicas for name in each.state["suspected"]}
        suspected.update(suspicions.members)
        wrongly = sorted(each for each in suspected if not (options.crash and each[-2:] == "#0"))
        print(f"running members suspected: {', '.join(wrongly) or 'none'}")
    return pause_s <= MAX_PAUSE_S and not wrongly


def main() -> int:
    parser = argparse.ArgumentParser(
        prog="benchmarks.backlog",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("--messages", type=int, default=250_000, help="the size of the backlog")
    parser.add_argument("--size", type=int, default=100, help="bytes per message")
    parser.add_argument("--batch", type=int, default=100, help="messages per broadcast_many")
    parser.add_argument("--keys", type=int, default=0, help="ordering keys (default: none)")
    parser.add_argument("--replicas", type=int, default=2, help="before the join")
    parser.add_argument("--crash", action="store_true", help="also kill a replica")
    parser.add_argument("--serve", nargs=3, help=argparse.SUPPRESS)
    options = parser.parse_args()
    logging.disable(logging.WARNING)  # the replicas are killed, which the others would log
    if options.serve:
        folder, instance, seed = options.serve
        asyncio.run(serve(Path(folder), instance, seed, options.keys))
        return 0
    with clean_exit() as folder:
        return int(not asyncio.run(measure(options, folder)))


if __name__ == "__main__":
    sys.exit(main())
