"""CPU, memory and traffic of a node by cluster size and message rate: the table in docs/sizing.md.

    python -m benchmarks.sizing                             the whole table
    python -m benchmarks.sizing --nodes 50 --rates 500      one row, for your own cluster

Nodes use the `lan` preset, and read other settings from PLUMTREE_ environment variables.

All nodes of a row run in one process in virtual time, so a small machine can measure a cluster that
needs many cores. Ethernet-sized packets go through real sockets on 127.0.0.1.

CPU and traffic are those of the busiest node. Memory is that of a process with a single node whose
message cache has reached its steady size. The run fills part of the cache, and the rest is
extrapolated.
"""

import argparse
import asyncio
import contextvars
import datetime
import gc
import multiprocessing
import os
import pickle
import tempfile
import time
from collections import Counter, deque
from collections.abc import Callable
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path
from typing import TYPE_CHECKING

import attrs

from benchmarks.counts import LATENCY_S, Clock

if TYPE_CHECKING:
    from plumtree_quic import Node

NODES = (3, 10, 50)
RATES = (0.0, 10.0, 100.0, 500.0, 1_000.0)
# Defaults, which the environment overrides.
SETTINGS = {"PLUMTREE_PRESET": "lan", "PLUMTREE_ENGINE": "aioquic"}
# Each publisher's first messages build its tree.
WARM_MESSAGES, WARM_RATE = 5, 200.0
SETTLE_S, POLL_INTERVAL_S = 10.0, 0.5
# How often to check for complete delivery. A busy machine needs several attempts.
MAX_POLLS = 20
# A run ends after RUN_MESSAGES or RUN_S, but has at least two messages per publisher.
RUN_MESSAGES, RUN_S, IDLE_S = 500, 10.0, 60.0
COLUMNS = ("nodes", "messages a second", "CPU", "memory", "links", "received", "sent")

_NODE: contextvars.ContextVar[int] = contextvars.ContextVar("node")


@attrs.frozen
class Load:
    """The workload of one row.

    `rate` is in messages per second over all publishers. `config` is a pickled PlumtreeConfig,
    because a process must install its clock before it imports that class.
    """

    nodes: int
    rate: float
    size: int
    publishers: int
    config: bytes


@attrs.frozen
class Usage:
    """Resource usage of a node. `received` and `sent` are UDP payload bytes per second."""

    cores: float
    memory_bytes: float
    links: int
    received: float
    sent: float

    def cells(self) -> list[str]:
        """Return the table cells that follow the size and the rate."""
        traffic = (f"{each / 1e3:,.{each < 1e4:d}f} KB/s" for each in (self.received, self.sent))
        memory = f"{self.memory_bytes / 1e6:.0f} MB"
        cores = f"{self.cores:.2f}" if self.cores >= 0.01 else "< 0.01"
        return [cores, memory, str(self.links), *traffic]


def _work_s() -> float:
    """Return the current CPU time of a fixed reference workload."""
    started_at, total = time.thread_time(), 0
    for each in range(1_000):
        total += len(str(each))
    return time.thread_time() - started_at


class Meter:
    """Measures each node's CPU time in the callbacks that run in its context.

    The same work takes more CPU time on a busy machine, so all times are scaled to an idle machine
    using a reference workload. `busy_until` is when each node would finish its work on a dedicated
    core.
    """

    def __init__(self, clock: Clock) -> None:
        spent_s, busy_until = Counter[int](), Counter[int]()
        self.spent_s, self.busy_until = spent_s, busy_until
        self._best_s = min(_work_s() for _ in range(3_000))
        self._speed = 1.0
        run, spent = asyncio.Handle._run, time.thread_time

        def _run(handle: asyncio.Handle) -> None:
            started_at = spent()
            run(handle)
            node, took_s = handle._context.get(_NODE, -1), (spent() - started_at) * self._speed
            spent_s[node] += took_s
            busy_until[node] = max(busy_until[node], clock.now) + took_s

        asyncio.Handle._run = _run

    async def calibrate(self) -> None:
        """Keep measuring the current speed of this machine."""
        newest: deque[float] = deque(maxlen=50)
        while True:
            newest.append(_work_s())
            self._speed = min(1.0, self._best_s * len(newest) / sum(newest))
            await asyncio.sleep(0.01)


class VirtualDatetime:
    """Replaces the `datetime` module, so that dates follow the virtual clock."""

    UTC = datetime.UTC

    class datetime:  # noqa: N801
        """The subset of `datetime.datetime` that the engine uses."""

        @staticmethod
        def now(zone: datetime.tzinfo) -> datetime.datetime:
            return datetime.datetime.fromtimestamp(time.time(), zone)


def resident_bytes() -> int:
    """Return the RSS of this process (Linux only)."""
    gc.collect()
    pages = Path("/proc/self/statm").read_text(encoding="ascii").split()[1]
    return int(pages) * os.sysconf("SC_PAGE_SIZE")


def measure(load: Load) -> Usage:
    """Measure one row. This patches globals, so it needs a dedicated process."""
    clock = Clock()
    # Must precede the imports of plumtree_quic, which capture the clocks.
    clock.install()
    meter = Meter(clock)
    from plumtree_quic.net import engine
    from plumtree_quic.net.udp import UdpSocket
    from plumtree_quic.node import instance

    class Socket(UdpSocket):
        """Delays packets by the network latency, and while the node is busy."""

        # Use Ethernet-sized packets.
        is_loopback = False

        def __init__(self, bound: object, on_datagrams: Callable[[list], None]) -> None:
            loop, node, waiting = asyncio.get_running_loop(), _NODE.get(-1), []

            def arrive(datagrams: list) -> None:
                if not waiting:
                    loop.call_at(meter.busy_until[node], deliver)
                waiting.extend(datagrams)

            def deliver() -> None:
                datagrams = waiting.copy()
                waiting.clear()
                on_datagrams(datagrams)

            super().__init__(bound, lambda each: loop.call_later(LATENCY_S, arrive, each))

    instance.UdpSocket = Socket
    # Otherwise the nodes would see the wall clock drift from the monotonic clock.
    engine.datetime = VirtualDatetime
    loop = asyncio.SelectorEventLoop(clock)
    with tempfile.TemporaryDirectory() as keys:
        return loop.run_until_complete(Cluster(load, clock, meter, keys).measure())


class Cluster:
    """The nodes of one row. `keys` is a directory for their certificates."""

    def __init__(self, load: Load, clock: Clock, meter: Meter, keys: str) -> None:
        from plumtree_quic.security.certs import DevCa

        self._config = pickle.loads(load.config)
        self._load, self._clock, self._keys = load, clock, keys
        self._authority, self._meter = DevCa.create(keys), meter
        self._nodes: list[Node] = []
        self._arrived = 0

    async def measure(self) -> Usage:
        """Start the nodes, apply the load, and return the usage of the busiest node."""
        # A throwaway node loads the code that all nodes share.
        first = self._make_node(self._load.nodes)
        await first.start()
        await first.shutdown()
        load, baseline_bytes = self._load, resident_bytes()
        tasks = [asyncio.create_task(self._meter.calibrate())]
        for number in range(load.nodes):
            tasks.append(asyncio.create_task(self._run_node(number)))
            await asyncio.sleep(0.1)
        # A node that is still joining may count the first messages as part of its baseline.
        while any(node.peer_count() < load.nodes - 1 or node.unsettled() for node in self._nodes):
            await asyncio.sleep(0.1)
        if load.rate:
            await self._publish(WARM_MESSAGES, WARM_RATE)
        await asyncio.sleep(SETTLE_S)
        # As `plumtree-quic node` does.
        gc.freeze()
        before = self._read()
        if load.rate:
            messages = min(RUN_MESSAGES, load.rate * RUN_S)
            run_s = await self._publish(max(2, round(messages / load.publishers)), load.rate)
        else:
            await asyncio.sleep(run_s := IDLE_S)
        most = [
            max(new - old for old, new in zip(*pair, strict=True)) / run_s
            for pair in zip(before, self._read(), strict=True)
        ]
        nodes_bytes = resident_bytes() - baseline_bytes
        memory_bytes = baseline_bytes + nodes_bytes / load.nodes + self._cache_growth_bytes()
        links = max(len(node.peers()) for node in self._nodes)
        for each in tasks:
            each.cancel()
        for node in self._nodes:
            await node.shutdown()
        cores, received, sent = most
        return Usage(cores, memory_bytes, links, received, sent)

    def _make_node(self, number: int) -> "Node":
        from plumtree_quic import Node, QuicConfig

        self._authority.issue(name := f"node{number}")
        files = (f"{self._keys}/{each}" for each in (f"{name}.crt", f"{name}.key", "ca.crt"))
        return Node(QuicConfig(*files), self._config, listen="127.0.0.1:0")

    async def _run_node(self, number: int) -> None:
        _NODE.set(number)
        node = self._make_node(number)
        self._nodes.append(node)
        await node.start()
        messages = node.subscribe()
        if number:
            await node.join([self._nodes[0].address])
        async for _ in messages:
            self._arrived += 1

    async def _publish(self, count: int, rate: float) -> float:
        """Send `count` messages from each publisher. Return the duration in seconds."""
        load, clock = self._load, self._clock
        self._arrived, started_at = 0, clock.now

        async def publish(number: int) -> None:
            _NODE.set(number)
            for each in range(count):
                # Publishers send round-robin.
                slot = number + each * load.publishers
                await asyncio.sleep(started_at + slot / rate - clock.now)
                await self._nodes[number].broadcast(os.urandom(load.size))

        await asyncio.gather(*map(publish, range(load.publishers)))
        expected = count * load.publishers * (load.nodes - 1)
        for _ in range(MAX_POLLS):
            await asyncio.sleep(POLL_INTERVAL_S)
            if self._arrived == expected:
                break
        if self._arrived != expected:
            raise RuntimeError(f"{load}: {self._arrived} deliveries, not {expected}")
        return count * load.publishers / rate

    def _read(self) -> tuple[list[float], list[int], list[int]]:
        """Return each node's CPU seconds, bytes received and bytes sent so far."""
        stats = [node.stats() for node in self._nodes]
        return (
            [self._meter.spent_s[number] for number in range(self._load.nodes)],
            [each["net_bytes_in"] for each in stats],
            [each["net_bytes_out"] for each in stats],
        )

    def _cache_growth_bytes(self) -> float:
        """Return how much a node's cache will still grow before it reaches its steady size."""
        from plumtree_quic.proto.broadcast.cache import MAX_CACHE_BYTES
        from plumtree_quic.proto.broadcast.plumtree import REPAIR_WINDOW_S

        rate, config, stats = self._load.rate, self._config, self._nodes[0].stats()
        if not rate:
            return 0.0
        most = max(config.message_cache_max_size, rate * REPAIR_WINDOW_S)
        cached = min(rate * config.message_cache_ttl, most)
        each_bytes = stats["cache_bytes"] / stats["cache_messages"]
        return max(0.0, min(cached * each_bytes, MAX_CACHE_BYTES) - stats["cache_bytes"])


def _in_range(least: float, most: float, kind: type = int) -> Callable[[str], float]:
    def number(text: str) -> float:
        if not least <= (value := kind(text)) <= most:
            raise argparse.ArgumentTypeError(f"{text} is not between {least:,} and {most:,}")
        return value

    return number


def main() -> None:
    from plumtree_quic import PlumtreeConfig
    from plumtree_quic.errors import ConfigError

    parser = argparse.ArgumentParser(
        prog="benchmarks.sizing",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    add = parser.add_argument
    add("--nodes", type=_in_range(2, 500), nargs="+", default=NODES, help="default: %(default)s")
    add(
        "--rates",
        type=_in_range(0, 100_000, float),
        nargs="+",
        default=RATES,
        help="default: %(default)s",
    )
    add(
        "--size",
        type=_in_range(0, 65_536),
        default=1_024,
        help="message size in bytes (default: %(default)s)",
    )
    add("--publishers", type=_in_range(1, 500), help="number of publishing nodes (default: all)")
    options = parser.parse_args()
    try:
        config = pickle.dumps(PlumtreeConfig.from_env(SETTINGS | os.environ))
    except ConfigError as error:
        parser.error(str(error))
    print(f"| {' | '.join(COLUMNS)} |\n|{' --- |' * len(COLUMNS)}", flush=True)
    context = multiprocessing.get_context("spawn")
    with ProcessPoolExecutor(1, context, max_tasks_per_child=1) as pool:
        for nodes in options.nodes:
            for rate in options.rates:
                publishers = min(options.publishers or nodes, nodes)
                load = Load(nodes, rate, options.size, publishers, config)
                cells = pool.submit(measure, load).result().cells()
                print(f"| {nodes} | {rate:,.9g} | {' | '.join(cells)} |", flush=True)


if __name__ == "__main__":
    main()
