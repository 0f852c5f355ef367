"""Wire and CPU cost of messages, compared with the formulas in memberlist-plumtree's guide.

    python -m benchmarks.traffic            five processes, 1 KiB messages
    python -m benchmarks.traffic --json     print a JSON object on the last line

Bytes are counted at the sockets, and include payload, headers, signatures, encryption, ACKs, IHAVEs
and probes. A publisher's tree has one edge per other node and each message crosses each edge once,
so payload x edges is the lower bound.

There are three phases: full speed; 1,000 messages per second, where CPU is measured; and a rate low
enough that each message is its own bundle and its own IHAVE entry. All nodes run on this machine,
so CPU is each node's mean over a phase that does not saturate it.
"""

import argparse
import asyncio
import json

from rich.console import Console
from rich.table import Table

from plumtree_quic.cli.bench.cluster import local_cluster

# From memberlist-plumtree's deployment guide, for comparison.
GOSSIP_FORMULA = "payload x tree edges x 1.15"
IHAVE_FORMULA = "20 bytes per ID and lazy link"
CPU_FORMULA = "0.5 to 1 core at 1,000 messages per second of 1 KiB"
GUIDE_RATE = 1_000.0
UNBATCHED_RATE = 100.0
WARM_MESSAGES = 200
TIMEOUT_S = 300.0


class Bench:
    def __init__(self, workers, size):
        self.workers = workers
        self.publisher = workers[0]
        self.size = size
        self.seq = 0

    async def reports(self):
        results = []
        for worker in self.workers:
            worker.clear_events("report")
            worker.send("report")
            results.append(await worker.wait("report"))
        return results

    async def publish(self, count, rate):
        """Publish, and return each counter's increase as a list with one value per node."""
        origin = self.publisher.node_id
        for worker in self.workers:
            worker.clear_events("done", "expecting", "published")
            worker.send(
                "expect", expected={origin: count}, base={origin: self.seq}, warm={origin: 0}
            )
            await worker.wait("expecting")
        before = await self.reports()
        self.publisher.send("publish", count=count, size=self.size, rate=rate)
        for worker in self.workers:
            await worker.wait("done", timeout_s=TIMEOUT_S)
        self.seq = (await self.publisher.wait("published"))["last_seq"]
        after = await self.reports()
        both = list(zip(before, after, strict=True))
        deltas = {
            name: [new["stats"][name] - old["stats"][name] for old, new in both]
            for name in ("net_bytes_out", "net_lane_ihave_sent", "announcements_sent")
        }
        deltas["cpu_s"] = [new["cpu_s"] - old["cpu_s"] for old, new in both]
        return deltas


async def measure(options):
    async with local_cluster() as cluster:
        await cluster.start(options.nodes)
        bench = Bench(cluster.live_workers(), options.size)
        edges = options.nodes - 1
        # The first bundle is flooded and builds the tree.
        await bench.publish(WARM_MESSAGES, GUIDE_RATE)
        full = await bench.publish(options.messages, None)
        paced = await bench.publish(int(GUIDE_RATE * options.seconds), GUIDE_RATE)
        unbatched = await bench.publish(int(UNBATCHED_RATE * options.seconds), UNBATCHED_RATE)
        minimum_bytes = options.messages * options.size * edges
        cores = [spent / options.seconds for spent in paced["cpu_s"]]
        return {
            "nodes": options.nodes,
            "size_bytes": options.size,
            "bytes_to_payload_x_edges": round(sum(full["net_bytes_out"]) / minimum_bytes, 3),
            "formula_gossip": GOSSIP_FORMULA,
            "same_when_each_travels_alone": round(
                sum(unbatched["net_bytes_out"])
                / (UNBATCHED_RATE * options.seconds * options.size * edges),
                3,
            ),
            "ihave_bytes_an_id": round(
                sum(unbatched["net_lane_ihave_sent"]) / sum(unbatched["announcements_sent"]), 1
            ),
            "formula_ihave": IHAVE_FORMULA,
            "cores_publisher": round(cores[0], 2),
            "cores_others": round(sum(cores[1:]) / edges, 2),
            "formula_cpu": CPU_FORMULA,
        }


def main():
    parser = argparse.ArgumentParser(prog="python -m benchmarks.traffic")
    parser.add_argument("--nodes", type=int, default=5)
    parser.add_argument("--messages", type=int, default=50_000)
    parser.add_argument("--size", type=int, default=1_024)
    parser.add_argument("--seconds", type=float, default=10.0, help="of each paced phase")
    parser.add_argument("--json", action="store_true")
    options = parser.parse_args()
    results = asyncio.run(measure(options))
    table = Table(title="Traffic and CPU", show_header=False)
    for name, value in results.items():
        table.add_row(name, str(value))
    Console(stderr=options.json).print(table)
    if options.json:
        print(json.dumps(results))


if __name__ == "__main__":
    main()
