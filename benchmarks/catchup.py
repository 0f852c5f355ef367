"""A node comes back after 100,000 messages: how long it takes, and what the others feel of it.

    python -m benchmarks.catchup            five processes; the one that is away has a disk
    python -m benchmarks.catchup --passed-at 1000
                                            what it missed came one by one, each signed by itself
    python -m benchmarks.catchup --large 64 --rate 100
                                            what it missed is one message of 64 MiB
    python -m benchmarks.catchup --json     one object on the last line

One of the nodes is killed (-9). The others pass `--messages` of `--size` bytes as fast as they go,
or one large message, and then `--rate` a second for `--seconds`, whose latencies are the measure.
Then the node is started again, on the same store, and the same paced messages go on for as long as
it takes to have everything, and no longer. Latencies are those of the other nodes, from the call of
`broadcast` to their `async for`. Five processes that do nothing but take 200 messages a second are
most of what two processors can do, so a node that is merely there shows in the others' p99: the
same is measured before it goes, and once more when it has everything.
"""

import argparse
import asyncio
import json
import time
from collections import Counter

from rich.console import Console
from rich.table import Table

from plumtree_quic.cli.bench.cluster import local_cluster, percentile_ms

PATIENCE_S = 180.0
PERCENTILES = (0.5, 0.99)


class Bench:
    """The processes, and where the publisher's numbers have got to."""

    def __init__(self, made, options):
        self.made = made
        self.options = options
        self.seq = 0

    def settings(self, name):
        large_bytes = self.options.large << 20
        storage = {
            "enabled": True,
            "max_messages": 4 * self.options.messages,
            "max_bytes": max(256 << 20, 2 * large_bytes),
        }
        # What is in memory is lost with the process. The others have no disk to wait for, so that
        # one publisher alone can pass so many messages within seconds.
        is_away = name == f"n{self.options.nodes - 1}"
        state_dir = str(self.made.directory / f"state-{name}") if is_away else None
        config = {"max_message_size": max(65_536, large_bytes)}
        return {"storage": storage, "state_dir": state_dir, "config": config}

    async def start(self):
        names = [f"n{number}" for number in range(self.options.nodes)]
        workers = [await self.made.spawn(name, **self.settings(name)) for name in names]
        for worker in workers:
            worker.tell("join", seeds=[each.address for each in workers[:3]])
        await self.made.converge(len(workers))
        self.publisher, *self.others, self.away = workers

    async def expect(self, worker, count, base, publisher=None):
        worker.forget("done", "report", "expecting", "published")
        origin = (publisher or self.publisher).node_id
        worker.tell("expect", expected={origin: count}, base={origin: base}, warm={origin: 0})
        await worker.wait("expecting")

    async def publish(self, count, rate):
        """Latencies at the other nodes, when all have all; the longest; and how long that took."""
        workers = (self.publisher, *self.others)
        for worker in workers:
            await self.expect(worker, count, self.seq)
        began = time.monotonic()
        self.publisher.tell("publish", count=count, size=self.options.size, rate=rate)
        for worker in workers:
            await worker.wait("done", timeout_s=PATIENCE_S)
        took_s = time.monotonic() - began
        published = await self.publisher.wait("published", timeout_s=PATIENCE_S)
        self.seq = published["last_seq"]
        latencies, longest_s = Counter(), 0.0
        for worker in self.others:
            worker.tell("report")
            report = await worker.wait("report")
            latencies += Counter({int(k): v for k, v in report["latencies"].items()})
            longest_s = max(longest_s, report["latency_max_s"])
        return latencies, longest_s, took_s

    async def paced(self, enough):
        """p50 and p99 of `--rate` messages a second, a second at a time until `enough()`."""
        latencies, longest_s = Counter(), 0.0
        while not enough():
            more, longest_now_s, _ = await self.publish(int(self.options.rate), self.options.rate)
            latencies += more
            longest_s = max(longest_s, longest_now_s)
        return [percentile_ms(latencies, share, longest_s) for share in PERCENTILES]

    async def calm(self):
        """The same for `--seconds`."""
        end = time.monotonic() + self.options.seconds
        return await self.paced(lambda: time.monotonic() >= end)

    async def pass_large(self):
        """One large message, of a node that sends nothing else; how long until all have it."""
        workers, publisher = (self.publisher, *self.others), self.others[0]
        for worker in workers:
            await self.expect(worker, 1, 0, publisher)
        began = time.monotonic()
        publisher.tell("publish", count=1, size=self.options.large << 20)
        for worker in workers:
            await worker.wait("done", timeout_s=PATIENCE_S)
        return time.monotonic() - began

    async def run(self):
        options = self.options
        await self.start()
        await self.publish(100, 100.0)
        # The others of all five, of the four that are left, while the fifth catches up, and after.
        all_there = await self.calm()
        base = self.seq
        await self.away.kill()
        if options.large:
            passed_s = await self.pass_large()
        else:
            *_, passed_s = await self.publish(options.messages, options.passed_at)
        one_away = await self.calm()
        back_at = time.monotonic()
        again = await self.made.spawn(
            self.away.name, listen=self.away.address, **self.settings(self.away.name)
        )
        missed = 1 if options.large else self.seq - base
        if options.large:
            await self.expect(again, missed, 0, self.others[0])
        else:
            await self.expect(again, missed, base)
        again.tell("join", seeds=[each.address for each in self.others])
        catching_up = await self.paced(lambda: again.latest("done") or gave_up(back_at))
        done_s = again.latest("done")["at"] - back_at
        again.tell("report")
        report = await again.wait("report")
        all_back = await self.calm()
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
            # Of catching up alone; and with what one process more costs this machine.
            "p99_ratio_all_there": round(catching_up[1] / all_there[1], 2),
            "p99_ratio_one_away": round(catching_up[1] / one_away[1], 2),
        }


def gave_up(began):
    if time.monotonic() - began > PATIENCE_S:
        raise TimeoutError(f"it does not have everything after {PATIENCE_S:.0f} s")
    return False


def named(percentiles):
    return dict(zip(("p50", "p99"), percentiles, strict=True))


async def measure(options):
    async with local_cluster() as made:
        return await Bench(made, options).run()


def main():
    parser = argparse.ArgumentParser(prog="python -m benchmarks.catchup")
    parser.add_argument("--nodes", type=int, default=5)
    parser.add_argument("--messages", type=int, default=100_000)
    parser.add_argument("--size", type=int, default=256)
    parser.add_argument("--large", type=int, default=0, metavar="MIB")
    parser.add_argument("--passed-at", type=float, metavar="RATE", help="while it is away")
    parser.add_argument("--rate", type=float, default=200.0)
    parser.add_argument("--seconds", type=float, default=15.0)
    parser.add_argument("--json", action="store_true")
    options = parser.parse_args()
    found = asyncio.run(measure(options))
    table = Table(title="A node comes back", show_header=False)
    for name, value in found.items():
        table.add_row(name, str(value))
    Console(stderr=options.json).print(table)
    if options.json:
        print(json.dumps(found))


if __name__ == "__main__":
    main()
