"""Runs a shared map through faults, with real nodes in virtual time.

    python -m tests.rigs.maps [--seed N] [--seeds COUNT] [--jobs J]
    python -m tests.rigs.maps --idle COPIES [--writers W]

Five nodes, with clocks within 30 s of each other, suffer crashes, partitions, packet loss and
restarts from old files. Within 90 s of healing, every copy must equal a plain dict of the newest
entries that the writers hold. With odd seeds, two nodes are readers, and only they get old files:
a reader keeps a write that all writers have lost. `--idle` measures an idle map's traffic instead.
"""

import argparse
import asyncio
import contextlib
import logging
import random
import sys
import tempfile
import time
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path
from unittest import mock

from plumtree_quic import Node, PlumtreeError
from plumtree_quic.node.node import map_copies_of
from plumtree_quic.sim.network import Network
from plumtree_quic.testing import cluster, run_in_virtual_time
from tests.rigs.site import ALLOW_ALL

KEYS = [f"key.{number}" for number in range(12)]
POLICY = ALLOW_ALL + '[[deny]]\nidentities = ["/node/r*"]\nmay = ["publish"]\ntopics = ["flags"]\n'
HEALING_S = 90.0


class Fleet:
    """Nodes with state directories that have the map "flags". Names with "r" only read it."""

    def __init__(self, net, directory):
        self.net, self.directory, self.nodes, self.maps = net, Path(directory), {}, {}
        self.policy = self.directory / "policy.toml"
        self.policy.write_text(POLICY)

    async def start(self, name, skew_s=0.0):
        settings = {"STATE_DIR": self.directory / name, "POLICY": self.policy, "PRESET": "lan"}
        environ = self.net.env(name) | {f"PLUMTREE_{k}": str(v) for k, v in settings.items()}
        node = self.nodes[name] = Node.from_env(environ, join=True)
        self.maps[name] = node.shared_map("flags")
        self.copy(name).wall_us = lambda: int(1e6 * (time.time() + skew_s))
        await node.start()
        return self.maps[name]

    def copy(self, name):
        return map_copies_of(self.nodes[name])["flags"]

    def file(self, name):
        return self.directory / name / "flags.map"

    async def crash(self, name):
        self.net.crash(name)
        self.copy(name).file = None  # a crash saves nothing more
        node = self.nodes.pop(name)
        del self.maps[name]
        node._lifecycle.abort()
        await node.shutdown()

    async def agree(self, expected, timeout_s=HEALING_S):
        """Return how long it takes until all copies equal `expected`, or None."""
        started_at = time.monotonic()
        while time.monotonic() - started_at <= timeout_s:
            with contextlib.suppress(PlumtreeError):
                if all(dict(each) == expected for each in self.maps.values()):
                    return time.monotonic() - started_at
            await asyncio.sleep(0.25)
        return None


@contextlib.asynccontextmanager
async def fleet_of(*names):
    with tempfile.TemporaryDirectory() as directory:
        async with cluster(0) as net:
            fleet = Fleet(net, directory)
            try:
                for name in names:
                    await (await fleet.start(name)).ready()
                yield fleet
            finally:
                await asyncio.gather(*(node.shutdown() for node in fleet.nodes.values()))


async def chaos(seed):
    """Return the time until agreement, or None."""
    rng, old_files, faults = random.Random(seed), {}, []
    names = ("w1", "w2", "w3", *(("r1", "r2") if seed % 2 else ("w4", "w5")))
    skews = {name: rng.uniform(-15.0, 15.0) for name in names}
    async with fleet_of() as fleet:
        for name in names:
            await (await fleet.start(name, skews[name])).ready()

        async def restart(name):
            may_roll_back = name.startswith("r") or not seed % 2
            if name in old_files and may_roll_back and rng.random() < 0.7:
                fleet.file(name).write_bytes(old_files[name])
            await fleet.start(name, skews[name])

        for step in range(25):
            await asyncio.sleep(rng.expovariate(1.0))
            name, action = rng.choice(names), rng.random()
            if name not in fleet.nodes:
                await restart(name)
            elif action < 0.15:
                await fleet.crash(name)
            elif action < 0.25:
                faults.append(fleet.net.partition(*rng.sample(names, rng.randint(1, 2))))
            elif action < 0.3:
                faults.append(fleet.net.lose(0.05))
            elif action < 0.38 and faults:
                faults.pop(0).heal()
            elif action < 0.5 and fleet.file(name).exists():
                old_files[name] = fleet.file(name).read_bytes()
            elif name.startswith("w") and fleet.copy(name).is_ready:
                shared = fleet.maps[name]
                await shared.put_many(dict.fromkeys(rng.sample(KEYS, 2), b"%d" % step))
                await shared.delete(rng.choice(KEYS))
        for name in names:
            if name not in fleet.nodes:
                await restart(name)
        for fault in faults:
            fault.heal()
        newest = {}
        for name in (name for name in names if name.startswith("w")):
            for key, entry in fleet.copy(name).state.entries.items():
                newest[key] = max(newest.get(key, entry), entry)
        return await fleet.agree({key: e.value for key, e in newest.items() if not e.is_deleted})


def run_seed(seed):
    """Return the seconds until agreement, or None."""
    return run_in_virtual_time(chaos(seed), seed=seed)


def idle_traffic(copies, writers, window_s=30.0):
    """Return a node's bytes of frames per second without and with an idle map, and to open it."""
    sent = 0

    def count(_now, _source, _target, _lane, body):
        nonlocal sent
        sent += len(body)

    def create(network, *arguments, create=Network.__init__, **options):
        create(network, *arguments, **options | {"on_frame": count})

    async def measure():
        before = sent
        await asyncio.sleep(window_s)
        return (sent - before) / window_s / copies

    async def main():
        async with fleet_of() as fleet:
            nodes = []
            for number in range(copies):
                name = f"{'w' if number < writers else 'r'}{number}"
                environ = fleet.net.env(name) | {"PLUMTREE_POLICY": str(fleet.policy)}
                seeds = ",".join(environ["PLUMTREE_SEEDS"].split(",")[-3:])
                environ |= {"PLUMTREE_PRESET": "lan", "PLUMTREE_SEEDS": seeds}
                nodes.append(fleet.nodes.setdefault(name, Node.from_env(environ, join=True)))
                await nodes[-1].start()
                await asyncio.sleep(0.02)
            await asyncio.sleep(15.0)
            without = await measure()
            maps, sent_before = [node.shared_map("flags") for node in nodes], sent
            await maps[0].put_many(dict.fromkeys(KEYS, b"on"))
            started_at = time.monotonic()
            await asyncio.gather(*(each.ready(120.0) for each in maps))
            print(f"all copies were ready after {time.monotonic() - started_at:.1f} s", flush=True)
            # Until the pause between comparisons stops growing, and probes no longer carry the
            # changed member records, which takes about half a second per record.
            await asyncio.sleep(max(60.0, 0.75 * copies))
            opening = (sent - sent_before) / copies - without * (time.monotonic() - started_at)
            assert all(len(each) == len(KEYS) for each in maps)
            return without, await measure(), opening

    with mock.patch.object(Network, "__init__", create):
        return run_in_virtual_time(main())


def main():
    parser = argparse.ArgumentParser(prog="scripts/soak maps", description=__doc__)
    parser.add_argument("--seed", type=int, default=0, help="the first seed (default: 0)")
    parser.add_argument("--seeds", type=int, default=300, help="how many (default: 300)")
    parser.add_argument("--jobs", type=int, default=2, help="processes (default: 2)")
    parser.add_argument("--idle", type=int, metavar="COPIES", help="measure idle traffic")
    parser.add_argument("--writers", type=int, default=2, help="with --idle (default: 2)")
    options = parser.parse_args()
    logging.disable()
    if options.idle:
        without, with_map, opening = idle_traffic(options.idle, options.writers)
        print(f"{without:.1f} B/s per node without the map, {with_map:.1f} B/s with it")
        print(f"opening the map on all nodes at once cost each {opening / 1000:.0f} KB")
        return int(with_map > 1.1 * without)
    seeds, results = range(options.seed, options.seed + options.seeds), []
    with ProcessPoolExecutor(options.jobs, initializer=logging.disable) as pool:
        for seed, result in zip(seeds, pool.map(run_seed, seeds), strict=True):
            print(f"seed {seed}: {'FAILED' if result is None else 'ok'}", flush=True)
            results.append(result)
    times = [took_s for took_s in results if took_s is not None]
    print(f"{len(seeds) - len(times)} of {len(seeds)} seeds failed")
    print(f"agreement took at most {max(times, default=0):.1f} s")
    return int(len(times) < len(seeds))


if __name__ == "__main__":
    sys.exit(main())
