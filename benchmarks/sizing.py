"""CPU, memory and traffic of a node by cluster size and message rate: the table in docs/sizing.md.

    python -m benchmarks.sizing                             the whole table
    python -m benchmarks.sizing --nodes 50 --rates 500      one row, for your own cluster
    python -m benchmarks.sizing --nodes 10 50 --rates 500 --repeats 3 --baseline ../old
    python -m benchmarks.sizing --nodes 200 --rates 100 --simulate --publishers 50 --messages 100

Nodes use the `lan` preset, and read other settings from PLUMTREE_ environment variables.

All nodes of a row run in one process in virtual time, so a small machine can measure a cluster that
needs many cores. Ethernet-sized packets go through real sockets on 127.0.0.1. The rows take short
turns, so that they all see the same changes in the machine's speed.

CPU and traffic are those of the busiest node. Memory is that of a process with a single node whose
message cache has reached its steady size. The run fills part of the cache, and the rest is
extrapolated. Values in parentheses come from the formulas in benchmarks/formulas.py.

The simulator reports only links and traffic, and its traffic excludes QUIC's headers and acks.
"""

import argparse
import asyncio
import contextvars
import datetime
import gc
import itertools
import json
import os
import pickle
import statistics
import sys
import tempfile
import time
from collections import Counter, deque
from collections.abc import Callable
from importlib.util import find_spec
from multiprocessing.connection import Connection
from pathlib import Path
from typing import TYPE_CHECKING

import attrs

from benchmarks.cleanup import clean_exit
from benchmarks.compare import report
from benchmarks.compare.run import ROOT, SATURATED, Case
from benchmarks.counts import LATENCY_S, SETTLING_MESSAGES, Clock
from benchmarks.formulas import estimate
from benchmarks.processes import spawn

if TYPE_CHECKING:
    from plumtree_quic import Node

NODES = (3, 10, 50)
RATES = (0.0, 10.0, 100.0, 500.0, 1_000.0)
# Defaults, which the environment overrides.
SETTINGS = {"PLUMTREE_PRESET": "lan", "PLUMTREE_ENGINE": "aioquic"}
# Each publisher's first message builds its tree, and the next ones settle it.
WARM_MESSAGES = 1 + SETTLING_MESSAGES
WARM_RATE = 200.0
SETTLE_S = 10.0
POLL_INTERVAL_S = 0.5
# How often to check for complete delivery. A busy machine needs several attempts.
MAX_POLLS = 20
# A run ends after RUN_MESSAGES or RUN_S, but has at least two messages per publisher.
RUN_MESSAGES = 500
RUN_S = 10.0
IDLE_S = 60.0
# The number of turns into which a run is split.
TURNS = 20
COLUMNS = ("nodes", "messages a second", "CPU", "memory", "links", "received", "sent")

_NODE: contextvars.ContextVar[int] = contextvars.ContextVar("node")


@attrs.frozen
class Load:
    """The workload of one row.

    `rate` is in messages per second over all publishers, and `warm_up` in messages per publisher.
    The nodes run the code in `checkout`. `config` is a pickled PlumtreeConfig, because parsing
    settings would add its imports to the measured memory.
    """

    nodes: int
    rate: float
    size: int
    publishers: int
    warm_up: int
    messages: int
    checkout: Path
    config: bytes = attrs.field(repr=False)

    @property
    def label(self) -> str:
        return f"{self.nodes:,}{'' if self.checkout == ROOT else report.BASE}"

    @property
    def name(self) -> str:
        return f"the row of {self.label} nodes at {self.rate:,.9g}/s"

    @property
    def count(self) -> int:
        """The number of measured messages per publisher."""
        return max(2, round(min(self.messages, self.rate * RUN_S) / self.publishers))

    @property
    def run_s(self) -> float:
        return self.count * self.publishers / self.rate if self.rate else IDLE_S


@attrs.frozen
class Usage:
    """Resource usage of a node. Traffic is UDP payload. A simulated row has no CPU or memory."""

    cores: float | None
    memory_mb: float | None
    links: int
    received_kb_s: float
    sent_kb_s: float

    def cells(self, formulas: tuple[float, ...] | None) -> list[str]:
        """Return the table cells that follow the size and the rate."""

        def kb_s(value: float) -> str:
            return f"{value:,.{value < 10:d}f} KB/s"

        columns = (
            (self.cores, lambda value: f"{value:.2f}" if value >= 0.01 else "< 0.01"),
            (self.memory_mb, "{:.0f} MB".format),
            (self.received_kb_s, kb_s),
            (self.sent_kb_s, kb_s),
        )
        cells = [
            "simulated"
            if value is None
            else show(value) + (f" ({show(formulas[at]).rstrip(' KMB/s')})" if formulas else "")
            for at, (value, show) in enumerate(columns)
        ]
        return [*cells[:2], f"{self.links:.0f}", *cells[2:]]


def median(runs: list[Usage]) -> Usage:
    columns = zip(*map(attrs.astuple, runs), strict=True)
    return Usage(*(None if None in each else statistics.median(each) for each in columns))


def _work_s() -> float:
    """Return the current CPU time of a fixed reference workload."""
    started_at = time.thread_time()
    total = 0
    for each in range(1_000):
        total += len(str(each))
    return time.thread_time() - started_at


class Meter:
    """Measures each node's CPU time in the callbacks that run in its context.

    The same work takes more CPU time on a busy machine, so all times are scaled to an idle machine
    using a reference workload, which takes `best_s` there. `busy_until` is when each node would
    finish its work on a dedicated core.
    """

    def __init__(self, clock: Clock, best_s: float) -> None:
        spent_s = Counter[int]()
        busy_until = Counter[int]()
        self.spent_s = spent_s
        self.busy_until = busy_until
        self._best_s = best_s
        self._speed = 1.0
        run = asyncio.Handle._run
        spent = time.thread_time

        def _run(handle: asyncio.Handle) -> None:
            started_at = spent()
            run(handle)
            node = handle._context.get(_NODE, -1)
            took_s = (spent() - started_at) * self._speed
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


def measure(load: Load, best_s: float, end_turn: Callable[[], None]) -> Usage:
    """Measure one row. This patches globals, so it needs a dedicated process."""
    clock = Clock()
    # Must precede the imports of plumtree_quic, which capture the clocks.
    clock.install()
    meter = Meter(clock, best_s)
    from plumtree_quic.net import engine
    from plumtree_quic.net.udp import UdpSocket
    from plumtree_quic.node import instance

    class Socket(UdpSocket):
        """Delays packets by the network latency, and while the node is busy."""

        # Use Ethernet-sized packets.
        is_loopback = False

        def __init__(self, bound: object, on_datagrams: Callable[[list], None]) -> None:
            loop = asyncio.get_running_loop()
            node = _NODE.get(-1)
            waiting = []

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
        return loop.run_until_complete(Cluster(load, clock, meter, keys).measure(end_turn))


class Cluster:
    """The nodes of one row. `keys` is a directory for their certificates."""

    def __init__(self, load: Load, clock: Clock, meter: Meter, keys: str) -> None:
        from plumtree_quic.security.certs import DevCa

        self._config = pickle.loads(load.config)
        self._load = load
        self._clock = clock
        self._keys = keys
        self._authority = DevCa.create(keys)
        self._meter = meter
        self._nodes: list[Node] = []
        self._arrived = 0

    async def measure(self, end_turn: Callable[[], None]) -> Usage:
        """Start the nodes, apply the load, and return the usage of the busiest node."""
        # A throwaway node loads the code that all nodes share.
        first = self._make_node(self._load.nodes)
        await first.start()
        await first.shutdown()
        load = self._load
        baseline_bytes = resident_bytes()
        tasks = [asyncio.create_task(self._meter.calibrate())]
        for number in range(load.nodes):
            tasks.append(asyncio.create_task(self._run_node(number)))
            await asyncio.sleep(0.1)
        # A node that is still joining may count the first messages as part of its baseline.
        while any(node.peer_count() < load.nodes - 1 or node.unsettled() for node in self._nodes):
            await asyncio.sleep(0.1)
        if load.rate:
            await self._publish(load.warm_up, WARM_RATE)
        await asyncio.sleep(SETTLE_S)
        # As `plumtree-quic node` does.
        gc.freeze()
        for turn in range(TURNS):
            asyncio.get_running_loop().call_later(turn * load.run_s / TURNS, end_turn)
        before = self._read()
        if load.rate:
            case = Case(load.size, load.count * load.publishers, load.rate)
            if case.is_rate_missed(await self._publish(load.count, load.rate)):
                print(f"warning: {load.name} missed its rate", file=sys.stderr)
        else:
            await asyncio.sleep(load.run_s)
        most = [
            max(new - old for old, new in zip(*pair, strict=True)) / load.run_s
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
        if cores >= SATURATED:
            print(f"warning: {load.name} saturated a node's core", file=sys.stderr)
        return Usage(cores, memory_bytes / 1e6, links, received / 1e3, sent / 1e3)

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
        """Send `count` messages from each publisher, and wait for their delivery.

        Returns the seconds that sending took.
        """
        load = self._load
        clock = self._clock
        self._arrived = 0
        started_at = clock.now

        async def publish(number: int) -> None:
            _NODE.set(number)
            for each in range(count):
                # Publishers send round-robin.
                slot = number + each * load.publishers
                await asyncio.sleep(started_at + slot / rate - clock.now)
                await self._nodes[number].broadcast(os.urandom(load.size))

        await asyncio.gather(*map(publish, range(load.publishers)))
        await asyncio.sleep(started_at + count * load.publishers / rate - clock.now)
        sending_s = clock.now - started_at
        expected = count * load.publishers * (load.nodes - 1)
        for _ in range(MAX_POLLS):
            await asyncio.sleep(POLL_INTERVAL_S)
            if self._arrived == expected:
                break
        if self._arrived != expected:
            raise RuntimeError(f"{load}: {self._arrived} deliveries, not {expected}")
        return sending_s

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

        rate = self._load.rate
        config = self._config
        stats = self._nodes[0].stats()
        if not rate:
            return 0.0
        most = max(config.message_cache_max_size, rate * REPAIR_WINDOW_S)
        cached = min(rate * config.message_cache_ttl, most)
        each_bytes = stats["cache_bytes"] / stats["cache_messages"]
        return max(0.0, min(cached * each_bytes, MAX_CACHE_BYTES) - stats["cache_bytes"])


def simulate(load: Load) -> Usage:
    """Run one row in the simulator, with about the same latency as a measured row."""
    from plumtree_quic.sim.cluster import Cluster as SimCluster
    from plumtree_quic.sim.faults import NetworkConditions
    from plumtree_quic.sim.network import FRAME_OVERHEAD_BYTES, LinkEnd

    gc.disable()
    conditions = NetworkConditions(latency_s=(LATENCY_S, LATENCY_S))
    cluster = SimCluster(config=pickle.loads(load.config), conditions=conditions)
    hosts = cluster.start_converged(load.nodes)
    received = Counter[str]()
    sent = Counter[str]()
    journal = cluster.network.on_frame

    def on_frame(now: float, source: LinkEnd, target: LinkEnd, lane: object, body: bytes) -> None:
        sent[source.owner.id] += len(body) + FRAME_OVERHEAD_BYTES
        received[target.owner.id] += len(body) + FRAME_OVERHEAD_BYTES
        journal(now, source, target, lane, body)

    def publish(count: int, rate: float) -> None:
        for host in hosts[: load.publishers] * count:
            host.publish(os.urandom(load.size))
            cluster.run(1 / rate)
        cluster.run(POLL_INTERVAL_S)
        if not cluster.all_delivered():
            raise RuntimeError(f"{load}: messages were not delivered")

    if load.rate:
        publish(load.warm_up, WARM_RATE)
    cluster.network.on_frame = on_frame
    if load.rate:
        publish(load.count, load.rate)
    else:
        cluster.run(load.run_s)
    traffic = (max(each.values()) / load.run_s / 1e3 for each in (received, sent))
    return Usage(None, None, max(len(host.links) for host in hosts), *traffic)


def _run_row(parent: Connection, load: Load, is_simulated: bool, best_s: float) -> None:
    def end_turn() -> None:
        try:
            parent.send(None)
            parent.recv()
        except (EOFError, OSError):
            sys.exit(1)

    sys.path.insert(0, str(load.checkout))
    usage = simulate(load) if is_simulated else measure(load, best_s, end_turn)
    if Path(imported := sys.modules["plumtree_quic"].__file__).parents[1] != load.checkout:
        sys.exit(f"error: imported {imported}, not {load.checkout}")
    parent.send(usage)


def run_rows(loads: list[Load], is_simulated: bool, best_s: float) -> dict[Load, Usage]:
    """Start a process for each row. Once all have warmed up, let them run one at a time."""
    arguments = {load.name: (load, is_simulated, best_s) for load in loads}
    with spawn(_run_row, arguments) as connections:
        pipes = dict(zip(loads, connections, strict=True))
        found = {load: pipe.recv() for load, pipe in pipes.items()}
        while waiting := [load for load in loads if found[load] is None]:
            for load in waiting:
                pipes[load].send(None)
                found[load] = pipes[load].recv()
            loads = loads[::-1]
        return found


def print_ratios(runs: dict[Load, list[Usage]], baseline: Path | None) -> None:
    """Print each row's CPU relative to the smallest cluster, and to the baseline."""
    smallest = min(runs, key=lambda load: load.nodes)
    for load, usages in runs.items():
        for other in (
            attrs.evolve(smallest, rate=load.rate, checkout=load.checkout),
            attrs.evolve(load, checkout=baseline),
        ):
            if other in runs and other != load:
                cores = ([each.cores for each in row] for row in (usages, runs[other]))
                ratio = report.format_ratio(*report.quartiles(*cores))
                print(f"CPU at {load.rate:,.9g}/s, {load.label} / {other.label} nodes: {ratio}")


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
    add("--nodes", type=_in_range(2, 10_000), nargs="+", default=NODES, help="default: %(default)s")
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
    add(
        "--warm-up",
        type=report.positive,
        default=WARM_MESSAGES,
        help="messages per publisher before the run, to settle its tree (default: %(default)s)",
    )
    add(
        "--messages",
        type=report.positive,
        default=RUN_MESSAGES,
        help="per run (default: %(default)s)",
    )
    add("--repeats", type=report.positive, default=1, help="report the median of this many runs")
    add("--baseline", metavar="DIR", type=report.checkout, help="also run this checkout")
    add("--simulate", action="store_true", help="use the simulator, for large clusters")
    add("--json", metavar="FILE", type=Path, help="write every run")
    options = parser.parse_args()
    try:
        config = PlumtreeConfig.from_env(SETTINGS | os.environ)
    except ConfigError as error:
        parser.error(str(error))
    turbo = config.engine != "aioquic" and find_spec("qh3") is not None
    runs: dict[Load, list[Usage]] = {}
    checkouts = [ROOT, options.baseline] if options.baseline else [ROOT]
    for checkout, nodes, rate in itertools.product(checkouts, options.nodes, options.rates):
        publishers = min(options.publishers or nodes, nodes)
        workload = (nodes, rate, options.size, publishers, options.warm_up, options.messages)
        runs[Load(*workload, checkout, pickle.dumps(config))] = []
    best_s = min(_work_s() for _ in range(3_000))
    for _ in range(options.repeats):
        for load, usage in run_rows(list(runs), options.simulate, best_s).items():
            runs[load].append(usage)
    print(f"| {' | '.join(COLUMNS)} |\n|{' --- |' * len(COLUMNS)}")
    for load, usages in runs.items():
        is_current = load.checkout == ROOT
        formulas = (
            estimate(load.nodes, load.rate, load.size, load.publishers, turbo)
            if is_current
            else None
        )
        print(f"| {load.label} | {load.rate:,.9g} | {' | '.join(median(usages).cells(formulas))} |")
    if not options.simulate and (options.repeats > 1 or options.baseline):
        print_ratios(runs, options.baseline)
    if options.json:
        rows = [
            attrs.asdict(load, filter=lambda field, _: field.repr)
            | {"turbo": turbo, "runs": [attrs.asdict(each) for each in usages]}
            for load, usages in runs.items()
        ]
        options.json.write_text(json.dumps(rows, indent=1, default=str) + "\n")


if __name__ == "__main__":
    with clean_exit():
        main()
