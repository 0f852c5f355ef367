"""Runs queue groups through joins, leaves and faults, with real nodes in virtual time.

    python -m tests.rigs.groups [SCENARIO] [--seed N] [--seeds COUNT] [--jobs J]

One publisher sends numbered messages on twenty keys to three replicas. The run counts the messages
that were lost, handled twice or out of order, and the calls that overlapped on one key.
"""

import argparse
import asyncio
import contextlib
import itertools
import logging
import random
import sys
from collections import Counter
from concurrent.futures import ProcessPoolExecutor
from functools import partial

from plumtree_quic.testing import cluster, run_in_virtual_time

KEYS = 20


class Shop:
    """A publisher and the replicas of one group, which record their calls."""

    def __init__(self, net, seed=0):
        self.net, self.rng = net, random.Random(seed)
        self.replicas, self.work_s, self.sent = {}, 0.01, 0
        self.calls, self.redelivered = [], set()
        self.problems = Counter(reordered=0, overlapped=0)
        self._names, self._running, self._latest = itertools.count(), {}, {}

    async def join(self, name=None, **options):
        name = name or f"worker#{next(self._names)}"
        node = self.net.node(name)
        keyed = {"order": "fifo", "key": lambda message: message.headers["key"], "concurrency": 2}
        node.subscriber("orders", partial(self._handle, name), group="g", **keyed | options)
        await node.start()
        await node.ready(90)
        self.replicas[name] = node
        return node

    async def leave(self, name):
        node = self.replicas.pop(name)
        await node.leave()
        await node.shutdown()

    def crash(self, name):
        del self.replicas[name]
        self.net.crash(name)

    async def _handle(self, name, message):
        number, key = int(message.payload), message.headers["key"]
        self.problems["overlapped"] += self._running.get(key, 0) > 0
        self._running[key] = self._running.get(key, 0) + 1
        try:
            await asyncio.sleep(self.work_s * self.rng.uniform(0.5, 1.5))
        finally:
            self._running[key] -= 1
        self.problems["reordered"] += number < self._latest.get(key, 0) and not message.redelivered
        self._latest[key] = max(number, self._latest.get(key, 0))
        self.calls.append((number, name))
        if message.redelivered:
            self.redelivered.add(number)

    @contextlib.asynccontextmanager
    async def traffic(self, rate=30):
        async def publish():
            while not stop.is_set():
                headers = {"key": str(self.rng.randrange(KEYS))}
                await self.net[0].broadcast(b"%d" % self.sent, "orders", headers=headers)
                self.sent += 1
                if self.rng.random() < 0.1:
                    await self.net[0].broadcast(b"", "news")
                await asyncio.sleep(self.rng.expovariate(rate))

        stop = asyncio.Event()
        task = asyncio.create_task(publish())
        await asyncio.sleep(0.5)
        yield
        stop.set()
        await task

    async def outcome(self):
        await self.net.converged(300)
        counts = Counter(number for number, _ in self.calls)
        twice = len(self.calls) - len(counts)
        return {"sent": self.sent, "lost": self.sent - len(counts), "twice": twice, **self.problems}


async def rolling(shop, rate=30):
    async with shop.traffic(rate):
        for name in list(shop.replicas):
            await shop.join()
            await shop.leave(name)


async def backlog(shop):
    shop.work_s = 0.3
    await rolling(shop, rate=80)


async def churn(shop):
    """One replica stays, while others join and leave at overlapping times, under packet loss."""

    async def after_pause(action, *arguments):
        await asyncio.sleep(shop.rng.uniform(0.0, 1.0))
        await action(*arguments)

    async def visit():
        node = await shop.join()
        await after_pause(shop.leave, node.id.name)

    shop.work_s = shop.rng.choice([0.01, 0.1, 0.3])
    leavers = shop.rng.sample(list(shop.replicas), 2)
    with shop.net.lose(0.03):
        async with shop.traffic():
            leaves = (after_pause(shop.leave, name) for name in leavers)
            await asyncio.gather(*leaves, after_pause(shop.join), after_pause(visit))


async def crash(shop):
    async with shop.traffic():
        shop.crash("worker#0")
        await asyncio.sleep(10.0)


async def restart(shop):
    async with shop.traffic():
        shop.crash("worker#0")
        await asyncio.sleep(1.0)
        await shop.join("worker#0")


async def partition(shop):
    async with shop.traffic(rate=10):
        with shop.net.partition("worker#0"):
            await asyncio.sleep(25.0)
        await asyncio.sleep(10.0)


SCENARIOS = {each.__name__: each for each in (rolling, backlog, churn, crash, restart, partition)}


def run(scenario, seed):
    """Return the outcome of one run."""

    async def main():
        async with cluster(1) as net:
            shop = Shop(net, seed)
            await asyncio.gather(*(shop.join() for _ in range(3)))
            await SCENARIOS[scenario](shop)
            outcome.update(await shop.outcome())

    outcome = {}
    run_in_virtual_time(main(), seed=seed)
    return outcome


def main():
    parser = argparse.ArgumentParser(prog="scripts/soak groups", description=__doc__)
    parser.add_argument("scenario", nargs="?", choices=SCENARIOS, default="churn")
    parser.add_argument("--seed", type=int, default=0, help="the first seed (default: 0)")
    parser.add_argument("--seeds", type=int, default=300, help="how many (default: 300)")
    parser.add_argument("--jobs", type=int, default=2, help="processes (default: 2)")
    options = parser.parse_args()
    seeds, totals = range(options.seed, options.seed + options.seeds), Counter()
    with ProcessPoolExecutor(options.jobs, initializer=logging.disable) as pool:
        for seed, outcome in zip(
            seeds, pool.map(partial(run, options.scenario), seeds), strict=True
        ):
            print(f"seed {seed}: {outcome}", flush=True)
            totals.update(outcome)
    print(f"{len(seeds)} seeds: {dict(totals)}")
    is_graceful = options.scenario in ("rolling", "backlog", "churn")
    return int(
        any(totals[name] for name in totals if name == "lost" or (is_graceful and name != "sent"))
    )


if __name__ == "__main__":
    sys.exit(main())
