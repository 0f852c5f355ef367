"""The table of docs/sizing.md: what a node takes of CPU, memory and network, by size and rate.

    python -m benchmarks.sizing                             the whole table
    python -m benchmarks.sizing --nodes 50 --rates 500      one row, for your own cluster

The nodes have the preset `lan`, and take other settings from PLUMTREE_ variables.

All nodes of a row run in one process, on a clock that jumps from one timer to the next. So a small
machine can measure a cluster that needs many cores. Packets pass real sockets on 127.0.0.1, and are
as large as on an Ethernet.

CPU and traffic are those of the node that takes most. Memory is that of a program with one node and
nothing else, when its message cache is as full as it gets: the run fills a part of the cache, and
the rest is calculated from that.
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

from benchmarks.counts import CROSSING_S, Clock

if TYPE_CHECKING:
    from plumtree_quic import Node

NODES = (3, 10, 50)
RATES = (0.0, 10.0, 100.0, 500.0, 1_000.0)
# Unless variables say otherwise.
SETTINGS = {"PLUMTREE_PRESET": "lan", "PLUMTREE_ENGINE": "aioquic"}
# Each publisher's first messages make its tree.
WARM_MESSAGES, WARM_RATE = 5, 200.0
SETTLE_S, ARRIVE_S = 10.0, 0.5
# A busy machine needs longer. So often the benchmark looks whether all messages have arrived.
LOOKS = 20
# A run has so many messages, or those of so many seconds, and at least two of each publisher.
RUN_MESSAGES, RUN_S, IDLE_S = 500, 10.0, 60.0
COLUMNS = ("nodes", "messages a second", "CPU", "memory", "links", "received", "sent")

_NODE: contextvars.ContextVar[int] = contextvars.ContextVar("node")


@attrs.frozen
class Load:
    """One row.

    rate: messages a second of all publishers together. config: a pickled PlumtreeConfig, because a
    process sets its clock before it imports that.
    """

    nodes: int
    rate: float
    size: int
    publishers: int
    config: bytes


@attrs.frozen
class Taken:
    """What a node takes. received and sent: bytes of UDP payload a second."""

    cores: float
    memory_bytes: float
    links: int
    received: float
    sent: float

    def cells(self) -> list[str]:
        """Return what stands behind the size and the rate in a row of the table."""
        traffic = (f"{each / 1e3:,.{each < 1e4:d}f} KB/s" for each in (self.received, self.sent))
        memory = f"{self.memory_bytes / 1e6:.0f} MB"
        cores = f"{self.cores:.2f}" if self.cores >= 0.01 else "< 0.01"
        return [cores, memory, str(self.links), *traffic]


def _work_s() -> float:
    """Return the CPU time that a fixed piece of work takes now."""
    begun, total = time.thread_time(), 0
    for each in range(1_000):
        total += len(str(each))
    return time.thread_time() - begun


class Meter:
    """Counts the CPU time of each node, by the callbacks that run in its context.

    On a busy machine the same work takes more CPU time. So a fixed piece of work is timed again and
    again, and all times are converted to those of a machine that does nothing else.

    busy_until: when each node has done its work, if it has a core for itself.
    """

    def __init__(self, clock: Clock) -> None:
        spent_s, busy_until = Counter[int](), Counter[int]()
        self.spent_s, self.busy_until = spent_s, busy_until
        self._best_s = min(_work_s() for _ in range(3_000))
        self._speed = 1.0
        run, spent = asyncio.Handle._run, time.thread_time

        def _run(handle: asyncio.Handle) -> None:
            begun = spent()
            run(handle)
            node, took_s = handle._context.get(_NODE, -1), (spent() - begun) * self._speed
            spent_s[node] += took_s
            busy_until[node] = max(busy_until[node], clock.now) + took_s

        asyncio.Handle._run = _run

    async def watch(self) -> None:
        """Find out how fast this machine is at the moment, as long as this runs."""
        newest: deque[float] = deque(maxlen=50)
        while True:
            newest.append(_work_s())
            self._speed = min(1.0, self._best_s * len(newest) / sum(newest))
            await asyncio.sleep(0.01)


class Calendar:
    """In place of the module `datetime`: the date by the clock that jumps."""

    UTC = datetime.UTC

    class datetime:  # noqa: N801
        """Only what is asked of it."""

        @staticmethod
        def now(zone: datetime.tzinfo) -> datetime.datetime:
            return datetime.datetime.fromtimestamp(time.time(), zone)


def resident_bytes() -> int:
    """Memory of this process (Linux)."""
    gc.collect()
    pages = Path("/proc/self/statm").read_text(encoding="ascii").split()[1]
    return int(pages) * os.sysconf("SC_PAGE_SIZE")


def measure(load: Load) -> Taken:
    """Measure one row, in a process that was made for it and does nothing else."""
    clock = Clock()
    # Before anything of plumtree_quic takes a clock.
    clock.rule()
    meter = Meter(clock)
    from plumtree_quic.net import engine
    from plumtree_quic.net.udp import UdpSocket
    from plumtree_quic.node import instance as place

    class Socket(UdpSocket):
        """Packets take a moment between machines, and wait while the node is busy."""

        # Then packets are as large as on an Ethernet.
        is_loopback = False

        def __init__(self, bound: object, on_datagrams: Callable[[list], None]) -> None:
            loop, node, waiting = asyncio.get_running_loop(), _NODE.get(-1), []

            def arrive(datagrams: list) -> None:
                if not waiting:
                    loop.call_at(meter.busy_until[node], hand_over)
                waiting.extend(datagrams)

            def hand_over() -> None:
                datagrams = waiting.copy()
                waiting.clear()
                on_datagrams(datagrams)

            super().__init__(bound, lambda each: loop.call_later(CROSSING_S, arrive, each))

    place.UdpSocket = Socket
    # Otherwise the nodes see that the two clocks differ more and more.
    engine.datetime = Calendar
    loop = asyncio.SelectorEventLoop(clock)
    with tempfile.TemporaryDirectory() as keys:
        return loop.run_until_complete(Cluster(load, clock, meter, keys).measure())


class Cluster:
    """The nodes of one row. keys: a directory for their certificates."""

    def __init__(self, load: Load, clock: Clock, meter: Meter, keys: str) -> None:
        from plumtree_quic.security.certs import DevCa

        self._config = pickle.loads(load.config)
        self._load, self._clock, self._keys = load, clock, keys
        self._authority, self._meter = DevCa.create(keys), meter
        self._nodes: list[Node] = []
        self._arrived = 0

    async def measure(self) -> Taken:
        """Start the nodes, let them carry the load, and return what the busiest one took."""
        # The first node loads the code that all share.
        first = self._make_node(self._load.nodes)
        await first.start()
        await first.shutdown()
        load, program_bytes = self._load, resident_bytes()
        living = [asyncio.create_task(self._meter.watch())]
        for number in range(load.nodes):
            living.append(asyncio.create_task(self._live(number)))
            await asyncio.sleep(0.1)
        # A node that still joins may take the first messages for older than itself.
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
        nodes_bytes = resident_bytes() - program_bytes
        memory_bytes = program_bytes + nodes_bytes / load.nodes + self._to_come_bytes()
        links = max(len(node.peers()) for node in self._nodes)
        for each in living:
            each.cancel()
        for node in self._nodes:
            await node.shutdown()
        cores, received, sent = most
        return Taken(cores, memory_bytes, links, received, sent)

    def _make_node(self, number: int) -> "Node":
        from plumtree_quic import Node, QuicConfig

        self._authority.issue(name := f"node{number}")
        files = (f"{self._keys}/{each}" for each in (f"{name}.crt", f"{name}.key", "ca.crt"))
        return Node(QuicConfig(*files), self._config, listen="127.0.0.1:0")

    async def _live(self, number: int) -> None:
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
        """Let each publisher send `count` messages. Return the seconds that this takes."""
        load, clock = self._load, self._clock
        self._arrived, begun = 0, clock.now

        async def publish(number: int) -> None:
            _NODE.set(number)
            for each in range(count):
                # The publishers take turns.
                turn = number + each * load.publishers
                await asyncio.sleep(begun + turn / rate - clock.now)
                await self._nodes[number].broadcast(os.urandom(load.size))

        await asyncio.gather(*map(publish, range(load.publishers)))
        due = count * load.publishers * (load.nodes - 1)
        for _ in range(LOOKS):
            await asyncio.sleep(ARRIVE_S)
            if self._arrived == due:
                break
        if self._arrived != due:
            raise RuntimeError(f"{load}: {self._arrived} deliveries, not {due}")
        return count * load.publishers / rate

    def _read(self) -> tuple[list[float], list[int], list[int]]:
        """Return what each node has taken until now: seconds of CPU, bytes received and sent."""
        stats = [node.stats() for node in self._nodes]
        return (
            [self._meter.spent_s[number] for number in range(self._load.nodes)],
            [each["net_bytes_in"] for each in stats],
            [each["net_bytes_out"] for each in stats],
        )

    def _to_come_bytes(self) -> float:
        """Return what the cache of a node will take in the end beside what it has."""
        from plumtree_quic.proto.broadcast.cache import CACHE_BYTES_MAX
        from plumtree_quic.proto.broadcast.plumtree import REPAIR_WINDOW_S

        rate, config, stats = self._load.rate, self._config, self._nodes[0].stats()
        if not rate:
            return 0.0
        most = max(config.message_cache_max_size, rate * REPAIR_WINDOW_S)
        kept = min(rate * config.message_cache_ttl, most)
        each_bytes = stats["cache_bytes"] / stats["cache_messages"]
        return max(0.0, min(kept * each_bytes, CACHE_BYTES_MAX) - stats["cache_bytes"])


def _from(least: float, most: float, kind: type = int) -> Callable[[str], float]:
    def number(text: str) -> float:
        if not least <= (value := kind(text)) <= most:
            raise argparse.ArgumentTypeError(f"{text} is not from {least:,} to {most:,}")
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
    add("--nodes", type=_from(2, 500), nargs="+", default=NODES, help="default: %(default)s")
    add(
        "--rates",
        type=_from(0, 100_000, float),
        nargs="+",
        default=RATES,
        help="default: %(default)s",
    )
    add("--size", type=_from(0, 65_536), default=1_024, help="bytes of a message (%(default)s)")
    add("--publishers", type=_from(1, 500), help="so many nodes publish (all)")
    given = parser.parse_args()
    try:
        config = pickle.dumps(PlumtreeConfig.from_env(SETTINGS | os.environ))
    except ConfigError as error:
        parser.error(str(error))
    print(f"| {' | '.join(COLUMNS)} |\n|{' --- |' * len(COLUMNS)}", flush=True)
    context = multiprocessing.get_context("spawn")
    with ProcessPoolExecutor(1, context, max_tasks_per_child=1) as pool:
        for nodes in given.nodes:
            for rate in given.rates:
                publishers = min(given.publishers or nodes, nodes)
                load = Load(nodes, rate, given.size, publishers, config)
                cells = pool.submit(measure, load).result().cells()
                print(f"| {nodes} | {rate:,.9g} | {' | '.join(cells)} |", flush=True)


if __name__ == "__main__":
    main()
