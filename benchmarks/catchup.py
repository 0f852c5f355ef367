"""Catch-up after 100,000 missed messages: its duration, and its effect on other nodes' latency.

    python -m benchmarks.catchup            five processes; the offline one has a disk store
    python -m benchmarks.catchup --passed-at 1000
                                            missed messages were sent and signed one at a time
    python -m benchmarks.catchup --large 64 --rate 100
                                            the node missed one message of 64 MiB
    python -m benchmarks.catchup --json     print a JSON object on the last line

One node is killed with SIGKILL. The others exchange `--messages` of `--size` bytes at full speed
(or one large message), then `--rate` messages per second for `--seconds`. The node then restarts on
the same store, and the paced traffic continues until it has caught up.

Latency is measured at the other nodes, from when a message was due. Five processes receiving
200 messages per second nearly saturate two cores, so even an idle extra node raises the p99. For
comparison, latency is also measured before the kill and after the catch-up.
"""

import argparse
import asyncio
import json
import time
from collections import Counter

from rich.console import Console
from rich.table import Table

from plumtree_quic.cli.bench.cleanup import supervise
from plumtree_quic.cli.bench.latency import percentile_ms
from plumtree_quic.cli.bench.processes import local_cluster
from plumtree_quic.cli.bench.workload import PREPARATION_S

TIMEOUT_S = 180.0
PERCENTILES = (0.5, 0.99)


class Bench:
    """The worker processes and the publisher's last sequence number."""

    def __init__(self, cluster, options):
        self.cluster = cluster
        self.options = options
        self.seq = 0

    def settings(self, name):
        large_bytes = self.options.large << 20
        settings = {
            "max_message_size": max(65_536, large_bytes),
            "storage.enabled": True,
            "storage.max_messages": 4 * self.options.messages,
            "storage.max_bytes": max(256 << 20, 2 * large_bytes),
        }
        # Only the node that is killed needs a disk store. The others use memory, so that one
        # publisher can send this many messages within seconds.
        goes_offline = name == f"n{self.options.nodes - 1}"
        return {"settings": settings, "on_disk": goes_offline}

    async def start(self):
        names = [f"n{number}" for number in range(self.options.nodes)]
        workers = [await self.cluster.spawn(name, **self.settings(name)) for name in names]
        for worker in workers:
            worker.send("join", seeds=[each.address for each in workers[:3]])
        await self.cluster.converge(len(workers))
        self.publisher, *self.others, self.offline = workers

    async def expect(self, worker, count, base, publisher=None):
        worker.clear_events("done", "report", "expecting", "published")
        origin = (publisher or self.publisher).node_id
        worker.send("expect", base={origin: base})
        sent = {origin: {"count": count, "last_seq": base + count}}
        worker.send("receive", sent=sent, stall_s=TIMEOUT_S)
        await worker.wait("expecting")

    async def publish(self, count, rate):
        """Publish and wait for delivery. Return the latencies, their maximum and the duration."""
        workers = (self.publisher, *self.others)
        for worker in workers:
            await self.expect(worker, count, self.seq)
        started_at = time.monotonic()
        workload = {"messages": count, "size": self.options.size, "rate": rate}
        self.publisher.send("publish", workload=workload, start_at=started_at + PREPARATION_S)
        for worker in workers:
            await worker.wait("done", timeout_s=TIMEOUT_S)
        took_s = time.monotonic() - started_at
        published = await self.publisher.wait("published", timeout_s=TIMEOUT_S)
        self.seq = published["last_seq"]
        latencies = Counter()
        longest_s = 0.0
        for worker in self.others:
            worker.send("report")
            report = await worker.wait("report")
            latencies += Counter({int(k): v for k, v in report["latencies"].items()})
            longest_s = max(longest_s, report["latency_max_s"])
        return latencies, longest_s, took_s

    async def paced(self, is_done):
        """Publish at `--rate`, one second at a time, until `is_done()`. Return p50 and p99."""
        latencies = Counter()
        longest_s = 0.0
        while not is_done():
            more, longest_now_s, _ = await self.publish(int(self.options.rate), self.options.rate)
            latencies += more
            longest_s = max(longest_s, longest_now_s)
        return [percentile_ms(latencies, quantile, longest_s) for quantile in PERCENTILES]

    async def steady_state(self):
        """Publish at `--rate` for `--seconds`. Return p50 and p99."""
        end = time.monotonic() + self.options.seconds
        return await self.paced(lambda: time.monotonic() >= end)

    async def publish_large(self):
        """Publish one large message from an otherwise silent node. Return the delivery time."""
        workers = (self.publisher, *self.others)
        publisher = self.others[0]
        for worker in workers:
            await self.expect(worker, 1, 0, publisher)
        started_at = time.monotonic()
        publisher.send("publish", workload={"messages": 1, "size": self.options.large << 20})
        for worker in workers:
            await worker.wait("done", timeout_s=TIMEOUT_S)
        return time.monotonic() - started_at

    async def run(self):
        options = self.options
        await self.start()
        await self.publish(100, 100.0)
        # Four phases: all nodes up, one offline, that one catching up, and all up again.
        all_there = await self.steady_state()
        base = self.seq
        await self.offline.kill()
        if options.large:
            passed_s = await self.publish_large()
        else:
            *_, passed_s = await self.publish(options.messages, options.passed_at)
        one_away = await self.steady_state()
        restarted_at = time.monotonic()
        restarted = await self.cluster.spawn(
            self.offline.name, listen=self.offline.address, **self.settings(self.offline.name)
        )
        missed = 1 if options.large else self.seq - base
        if options.large:
            await self.expect(restarted, missed, 0, self.others[0])
        else:
            await self.expect(restarted, missed, base)
        restarted.send("join", seeds=[each.address for each in self.others])
        catching_up = await self.paced(
            lambda: restarted.latest_event("done") or check_timeout(restarted_at)
        )
        done_s = restarted.latest_event("done")["at"] - restarted_at
        restarted.send("report")
        report = await restarted.wait("report")
        all_back = await self.steady_state()
        return {
            "nodes": options.nodes,
            "missed": missed,
            "size_bytes": options.large << 20 or options.size,
            "passed_s": round(passed_s, 2),
            "caught_up_s": round(done_s, 2),
            "duplicates": report["duplicates"],
            "paced_rate": options.rate,
            "all_there_ms": named(all_there),
            "one_away_ms": named(one_away),
            "catching_up_ms": named(catching_up),
            "all_back_ms": named(all_back),
            # The first ratio isolates the catch-up. The second includes the load of one more
            # process.
            "p99_ratio_all_there": round(catching_up[1] / all_there[1], 2),
            "p99_ratio_one_away": round(catching_up[1] / one_away[1], 2),
        }


def check_timeout(started_at):
    if time.monotonic() - started_at > TIMEOUT_S:
        raise TimeoutError(f"the node did not catch up within {TIMEOUT_S:.0f} s")
    return False


def named(percentiles):
    return dict(zip(("p50", "p99"), percentiles, strict=True))


async def measure(options):
    async with local_cluster() as cluster:
        return await supervise(Bench(cluster, options).run(), cluster.watch())


def main():
    parser = argparse.ArgumentParser(prog="python -m benchmarks.catchup")
    parser.add_argument("--nodes", type=int, default=5)
    parser.add_argument("--messages", type=int, default=100_000)
    parser.add_argument("--size", type=int, default=256)
    parser.add_argument("--large", type=int, default=0, metavar="MIB")
    parser.add_argument(
        "--passed-at", type=float, metavar="RATE", help="publish rate while it is offline"
    )
    parser.add_argument("--rate", type=float, default=200.0)
    parser.add_argument("--seconds", type=float, default=15.0)
    parser.add_argument("--json", action="store_true")
    options = parser.parse_args()
    results = asyncio.run(measure(options))
    table = Table(title="Catch-up after a restart", show_header=False)
    for name, value in results.items():
        table.add_row(name, str(value))
    Console(stderr=options.json).print(table)
    if options.json:
        print(json.dumps(results))


if __name__ == "__main__":
    main()
