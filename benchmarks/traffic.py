"""What messages cost on the wire and in CPU, beside the deployment guide's formulas.

    python -m benchmarks.traffic            five processes, 1 KiB messages
    python -m benchmarks.traffic --json     one object on the last line

Bytes are those that the nodes gave to their sockets: payload, headers, signatures, encryption,
acknowledgements, announcements and probes. The tree of one publisher has as many edges as there
are other nodes, and each message crosses each edge once, so no fewer than payload x edges can do.
Three phases: as fast as the links take it; 1,000 messages a second, which is also when CPU is
measured; and few enough that each message is a bundle, and each announced id an announcement.
All nodes live on this machine, so that CPU is a node's mean over a phase in which they get it.
"""

import argparse
import asyncio
import json

from rich.console import Console
from rich.table import Table

from plumtree_quic.cli.bench.cluster import local_cluster

# The guide's figures (memberlist-plumtree), held against ours.
GOSSIP_FORMULA = "payload x tree edges x 1.15"
IHAVE_FORMULA = "20 bytes an id and lazy link"
CPU_FORMULA = "0.5 to 1 core at 1,000 messages a second of 1 KiB"
GUIDE_RATE = 1_000.0
SINGLY_RATE = 100.0
WARM_MESSAGES = 200
PATIENCE_S = 300.0


class Bench:
    def __init__(self, workers, size):
        self.workers = workers
        self.publisher = workers[0]
        self.size = size
        self.seq = 0

    async def reports(self):
        found = []
        for worker in self.workers:
            worker.forget("report")
            worker.tell("report")
            found.append(await worker.wait("report"))
        return found

    async def publish(self, count, rate):
        """What all nodes counted meanwhile, each counter as a list with a number a node."""
        origin = self.publisher.node_id
        for worker in self.workers:
            worker.forget("done", "expecting", "published")
            worker.tell(
                "expect", expected={origin: count}, base={origin: self.seq}, warm={origin: 0}
            )
            await worker.wait("expecting")
        before = await self.reports()
        self.publisher.tell("publish", count=count, size=self.size, rate=rate)
        for worker in self.workers:
            await worker.wait("done", timeout_s=PATIENCE_S)
        self.seq = (await self.publisher.wait("published"))["last_seq"]
        after = await self.reports()
        both = list(zip(before, after, strict=True))
        grown = {
            name: [new["stats"][name] - old["stats"][name] for old, new in both]
            for name in ("net_bytes_out", "net_lane_ihave_sent", "announcements_sent")
        }
        grown["cpu_s"] = [new["cpu_s"] - old["cpu_s"] for old, new in both]
        return grown


async def measure(options):
    async with local_cluster() as made:
        await made.start(options.nodes)
        bench = Bench(made.live(), options.size)
        edges = options.nodes - 1
        # The first bundle is flooded, and makes the tree.
        await bench.publish(WARM_MESSAGES, GUIDE_RATE)
        full = await bench.publish(options.messages, None)
        paced = await bench.publish(int(GUIDE_RATE * options.seconds), GUIDE_RATE)
        singly = await bench.publish(int(SINGLY_RATE * options.seconds), SINGLY_RATE)
        least = options.messages * options.size * edges
        cores = [spent / options.seconds for spent in paced["cpu_s"]]
        return {
            "nodes": options.nodes,
            "size_bytes": options.size,
            "bytes_to_payload_x_edges": round(sum(full["net_bytes_out"]) / least, 3),
            "formula_gossip": GOSSIP_FORMULA,
            "same_when_each_travels_alone": round(
                sum(singly["net_bytes_out"])
                / (SINGLY_RATE * options.seconds * options.size * edges),
                3,
            ),
            "ihave_bytes_an_id": round(
                sum(singly["net_lane_ihave_sent"]) / sum(singly["announcements_sent"]), 1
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
    found = asyncio.run(measure(options))
    table = Table(title="Traffic and CPU", show_header=False)
    for name, value in found.items():
        table.add_row(name, str(value))
    Console(stderr=options.json).print(table)
    if options.json:
        print(json.dumps(found))


if __name__ == "__main__":
    main()
