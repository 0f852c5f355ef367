"""Measures rows in virtual time, so that a small machine can run a cluster that needs many cores.

All nodes of a row run in one process. The rows take short turns, so that they all see the same
changes in the machine's speed. The process never sleeps, so it understates the CPU time of real
processes, especially at low rates. Use that figure only for ratios.

The simulator reports only links and traffic, and its traffic excludes QUIC's headers and acks.
"""

import asyncio
import contextvars
import datetime
import gc
import os
import pickle
import sys
import tempfile
import time
from collections import Counter, deque
from collections.abc import Callable
from multiprocessing.connection import Connection
from typing import TYPE_CHECKING

from benchmarks.compare.run import SATURATED, Case
from benchmarks.counts import LATENCY_S, Clock
from benchmarks.processes import spawn
from benchmarks.sizing.rows import (
    Load,
    Usage,
    cache_growth_bytes,
    checkout_on_path,
    make_node,
    resident_bytes,
)

if TYPE_CHECKING:
    from plumtree_quic import Node

WARM_RATE = 200.0
SETTLE_S = 10.0
POLL_INTERVAL_S = 0.5
# How often to check for complete delivery. A busy machine needs several attempts.
MAX_POLLS = 20
# The number of turns into which a run is split.
TURNS = 20

_NODE: contextvars.ContextVar[int] = contextvars.ContextVar("node")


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


def measure(load: Load, best_s: float, end_turn: Callable[[], None]) -> Usage:
    """Measure one row. This patches globals, so it needs a dedicated process."""
    clock = Clock()
    # Must precede the imports of plumtree_quic, which capture the clocks.
    clock.install()
    meter = Meter(clock, best_s)
    from plumtree_quic.net import engine
    from plumtree_quic.net.udp import UdpSocket
    from plumtree_quic.runtime import instance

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
        growth_bytes = cache_growth_bytes(load, self._nodes[0])
        memory_bytes = baseline_bytes + nodes_bytes / load.nodes + growth_bytes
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
        self._authority.issue(name := f"node{number}")
        return make_node(self._load, self._keys, name)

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
        except EOFError, OSError:
            sys.exit(1)

    with checkout_on_path(load):
        usage = simulate(load) if is_simulated else measure(load, best_s, end_turn)
    parent.send(usage)


def run_rows(loads: list[Load], is_simulated: bool) -> dict[Load, Usage]:
    """Start a process for each row. Once all have warmed up, let them run one at a time."""
    best_s = min(_work_s() for _ in range(3_000))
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
