"""Effect of a 16 MiB message on the p99 latency of concurrent small messages.

    python -m benchmarks.large                  5 processes, 10,000 small messages at 1,000/s
    python -m benchmarks.large --same           one node sends both large and small messages
    python -m benchmarks.large --idle --nodes 2 MiB/s in messages of 64 KiB and 1 MiB, each alone
    python -m benchmarks.large --json           print a JSON object on the last line

Each node is a process on loopback with its own certificate, and signs its messages. One node sends
the small messages, of 256 bytes. Latency is measured from the time when a message was due to its
arrival on each other node. The baseline is measured before and after the mixed phase, so that
background load affects both alike.
"""

import argparse
import asyncio
import json
import os
import statistics
import sys
import time

import attrs

from benchmarks.cleanup import clean_exit
from benchmarks.compare.member import schedule
from benchmarks.compare.run import SATURATED, Case, utilization
from benchmarks.processes import spawn
from plumtree_quic import Node, PlumtreeConfig, QuicConfig
from plumtree_quic.security.certs import DevCa

SMALL_BYTES = 256
STAMP_BYTES = 8
MIB = 1 << 20
IDLE_SIZES = {"64_kib": 65_536, "1_mib": MIB}
# Enough requests of either size to keep a link busy.
CONCURRENT_REQUESTS = 4


@attrs.frozen
class Phase:
    """The latencies of one phase, and whether the machine kept up with it."""

    small_s: list[float]
    large_s: list[float]
    missed_rate: bool
    saturated_cores: bool


def main():
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--nodes", type=int, default=5)
    parser.add_argument("--messages", type=int, default=10_000)
    parser.add_argument("--rate", type=float, default=1_000.0, help="small messages per second")
    parser.add_argument("--mib", type=float, default=16.0)
    parser.add_argument("--same", action="store_true", help="send both sizes from one node")
    parser.add_argument("--idle", action="store_true", help="measure throughput on idle links")
    parser.add_argument("--engine", choices=("auto", "aioquic", "qh3"), default="auto")
    parser.add_argument("--rounds", type=int, default=1)
    parser.add_argument("--json", action="store_true")
    options = parser.parse_args()
    with clean_exit() as directory:
        results = measure(options, directory)
    for name, result in results.items():
        print(f"{name:9} " + "  ".join(f"{key} {value}" for key, value in result.items()))
    if not options.idle:
        results["ratio"] = round(results["together"]["p99_ms"] / results["alone"]["p99_ms"], 2)
        print(f"p99 together / alone: {results['ratio']:.2f}")
    if options.json:
        print(json.dumps(results))
    return 0


def measure(options, directory):
    """Start the nodes, run the phases, and return their results."""
    ca = DevCa.create(directory / "certs", trust_domain="bench")
    arguments = {}
    for number in range(options.nodes):
        issued = ca.issue(f"n{number}")
        paths = (issued.cert_path, issued.key_path, ca.directory / "ca.crt")
        arguments[f"node n{number}"] = (paths, int(options.mib * MIB), options.engine)
    with spawn(work, arguments) as pipes:
        addresses = [pipe.recv() for pipe in pipes]
        call_all(pipes, [("join", addresses[0], options.nodes - 1)] * options.nodes)
        phase(options, pipes, large=False, count=500)
        if options.idle:
            kinds = ("broadcast", "request", "reply")
            return {kind: throughput(options, pipes, kind) for kind in kinds}
        phases = {"alone": [], "together": []}
        for name in ("alone", "together", "alone") * options.rounds:
            phases[name].append(phase(options, pipes, large=name == "together"))
        stats = call_all(pipes, [("stats",)] * options.nodes)
    out = {name: summary(each) for name, each in phases.items()}
    large_s = [latency for each in phases["together"] for latency in each.large_s]
    out["large"] = {"mib": options.mib, "arrived_s": [round(each, 2) for each in sorted(large_s)]}
    out["counters"] = {
        name: sum(each[name] for each in stats)
        for name in ("copies_bulk", "copies_repair", "tree_duplicates", "grafts_sent", "congested")
    }
    return out


def call_all(pipes, requests):
    for pipe, request in zip(pipes, requests, strict=True):
        pipe.send(request)
    return [pipe.recv() for pipe in pipes]


def throughput(options, pipes, kind):
    """Return the median MiB/s for each of IDLE_SIZES, and their ratio."""
    rates = {name: [] for name in IDLE_SIZES}
    for name, size in list(IDLE_SIZES.items()) * options.rounds:
        time.sleep(0.5)  # let the links become idle
        count = max(1, int(options.mib * MIB / size))
        started_at = time.monotonic()
        call_all(pipes, [("transfer", kind, size, count, pipe is pipes[0]) for pipe in pipes])
        rates[name].append(count * size / MIB / (time.monotonic() - started_at))
    medians = {name: round(statistics.median(each), 1) for name, each in rates.items()}
    return {**medians, "ratio": round(medians["1_mib"] / medians["64_kib"], 2)}


def phase(options, pipes, *, large, count=None):
    count = count or options.messages
    sender = 0 if options.same else 1
    started_at = time.monotonic()
    replies = call_all(
        pipes,
        [
            ("phase", count, options.rate, number == 0, large, large and number == sender)
            for number in range(options.nodes)
        ],
    )
    duration_s = time.monotonic() - started_at
    small_s, large_s, last_small_at, cpu_s = zip(*replies, strict=True)
    case = Case(SMALL_BYTES, count, options.rate)
    return Phase(
        small_s=[latency for each in small_s for latency in each],
        large_s=[each for each in large_s if each],
        missed_rate=case.is_rate_missed(max(last_small_at) - started_at),
        saturated_cores=utilization(sum(cpu_s), duration_s) >= SATURATED,
    )


def summary(phases):
    ordered = sorted(latency for each in phases for latency in each.small_s)
    return {
        "count": len(ordered),
        "p50_ms": round(1e3 * ordered[len(ordered) // 2], 2),
        "p99_ms": round(1e3 * ordered[len(ordered) * 99 // 100], 2),
        "max_ms": round(1e3 * ordered[-1], 2),
        "missed_rate": any(each.missed_rate for each in phases),
        "saturated_cores": any(each.saturated_cores for each in phases),
    }


# --- worker process -------------------------------------------------------------------------------


def work(pipe, paths, large_bytes, engine):
    cert, key, ca = paths
    quic = QuicConfig(cert_path=cert, key_path=key, ca_path=ca)
    config = PlumtreeConfig.lan(max_message_size=max(MIB, large_bytes), engine=engine)
    # Generate the payload up front, so that the measurement excludes it.
    large = os.urandom(large_bytes)
    asyncio.run(serve(pipe, Node(quic, config, listen="127.0.0.1:0"), large))


async def serve(pipe, node, large):
    block = os.urandom(MIB)

    @node.handler("transfer", concurrency=CONCURRENT_REQUESTS)
    async def reply(request):
        return block[: int(request.headers["reply-bytes"])]

    async with node, node.subscribe(own=True) as messages:
        pipe.send(node.address)
        while True:
            op, *fields = await asyncio.to_thread(pipe.recv)
            if op == "join":
                seed, others = fields
                await node.join([seed])
                await node.wait_for_peers(others)
                while len(node.peers()) < others:
                    await asyncio.sleep(0.02)
                pipe.send(True)
            if op == "stats":
                pipe.send(node.stats())
            if op == "phase":
                pipe.send(await run_phase(node, messages, large, *fields))
            if op == "transfer":
                await transfer(node, messages, block, *fields)
                pipe.send(True)


async def transfer(node, messages, block, kind, size, count, sends):
    """Take part in moving `count` payloads of `size` bytes as broadcasts, requests or replies."""
    payloads = iter([b"" if kind == "reply" else block[:size]] * count)
    headers = {"reply-bytes": str(size if kind == "reply" else 0)}

    async def send():
        peer = node.peers()[0].node_id
        for payload in payloads:
            if kind == "broadcast":
                await node.broadcast(payload)
            else:
                await node.request(peer, payload, handler="transfer", headers=headers)

    async with asyncio.TaskGroup() as tasks:
        if sends:
            for _ in range(1 if kind == "broadcast" else CONCURRENT_REQUESTS):
                tasks.create_task(send())
        if kind == "broadcast":
            for _ in range(count):
                await anext(messages)


async def run_phase(node, messages, payload, count, rate, sends, large, sends_large):
    """Return the small and large latencies, the last small message's arrival, and the CPU time."""
    cpu_before_s = time.process_time()
    async with asyncio.TaskGroup() as tasks:
        if sends:
            tasks.create_task(send_small(node, count, rate))
        if sends_large:
            tasks.create_task(send_large(node, payload, count / rate / 10))
        received = await receive(node, messages, count, awaits_large=large)
    return *received, time.process_time() - cpu_before_s


async def receive(node, messages, count, *, awaits_large):
    small = []
    large_latency = 0.0
    left = count
    while left or awaits_large:
        message = await anext(messages)
        seconds = (time.monotonic_ns() - int.from_bytes(message.payload[:STAMP_BYTES])) / 1e9
        if len(message.payload) == SMALL_BYTES:
            left -= 1
            last_small_at = time.monotonic()
            if message.origin != node.id:
                small.append(seconds)
        else:
            awaits_large = False
            if message.origin != node.id:
                large_latency = seconds
    return small, large_latency, last_small_at


def stamp(at):
    return int(1e9 * at).to_bytes(STAMP_BYTES)


async def send_small(node, count, rate):
    bodies = [os.urandom(SMALL_BYTES - STAMP_BYTES) for _ in range(count)]
    async for due_at in schedule(count, rate):
        await node.broadcast(stamp(due_at) + bodies.pop())


async def send_large(node, payload, after_s):
    await asyncio.sleep(after_s)
    await node.broadcast(stamp(time.monotonic()) + payload[STAMP_BYTES:])


if __name__ == "__main__":
    sys.exit(main())
