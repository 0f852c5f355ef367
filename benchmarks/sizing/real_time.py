"""Measures a row in real time, with one process per node."""

import asyncio
import contextlib
import gc
import os
import sys
import tempfile
import time
from multiprocessing.connection import Connection
from typing import Any

from benchmarks.compare.member import Timer
from benchmarks.compare.run import DELIVERY_TIMEOUT_S, SATURATED, Case
from benchmarks.processes import spawn
from benchmarks.sizing.rows import (
    Load,
    Usage,
    cache_growth_bytes,
    checkout_on_path,
    make_node,
    resident_bytes,
)

JOIN_TIMEOUT_S = 180.0
POLL_INTERVAL_S = 0.02
# Long enough for every node to learn when a phase starts.
LEAD_S = 0.2
# A faster warm-up could saturate the cores, which distorts the broadcast trees.
WARM_RATE = 20.0


def measure(load: Load) -> Usage:
    """Return the highest usage of each resource among the nodes."""
    from plumtree_quic.security.certs import DevCa
    from plumtree_quic.system import cpu_limits

    with tempfile.TemporaryDirectory() as keys:
        authority = DevCa.create(keys)
        arguments = {f"node{number}": (load, keys, number) for number in range(load.nodes)}
        for name in arguments:
            authority.issue(name)
        with spawn(_run_node, arguments) as pipes:

            def run_phase(value: object) -> list:
                for pipe in pipes:
                    pipe.send(value)
                return [pipe.recv() for pipe in pipes]

            addresses = [pipe.recv() for pipe in pipes]
            run_phase(addresses[0])  # join
            run_phase(time.monotonic() + LEAD_S)  # warm up
            usages, durations_s = zip(*run_phase(time.monotonic() + LEAD_S), strict=True)
    elapsed_s = max(durations_s)
    available_cpu_s = elapsed_s * min(cores for _, cores in cpu_limits())
    busiest = Usage(
        cores=max(each.cores for each in usages),
        memory_mb=max(each.memory_mb for each in usages),
        links=max(each.links for each in usages),
        received_kb_s=max(each.received_kb_s for each in usages),
        sent_kb_s=max(each.sent_kb_s for each in usages),
        utilization=sum(each.cores for each in usages) * load.run_s / available_cpu_s,
    )
    for problem in problems(load, busiest, elapsed_s):
        print(f"warning: {load.name} {problem}", file=sys.stderr)
    return busiest


def problems(load: Load, busiest: Usage, elapsed_s: float) -> list[str]:
    """Return the reasons why a run understates the CPU that its workload needs."""
    case = Case(load.size, load.count * load.publishers, load.rate or None)
    checks = {
        "missed its rate": case.is_rate_missed(elapsed_s),
        "saturated a node's core": busiest.cores >= SATURATED,
        "saturated the machine's cores": busiest.utilization >= SATURATED,
    }
    return [problem for problem, is_found in checks.items() if is_found]


def _run_node(parent: Connection, load: Load, keys: str, number: int) -> None:
    with checkout_on_path(load):
        from plumtree_quic.net.udp import UdpSocket

    # Use Ethernet-sized packets.
    UdpSocket.is_loopback = False
    asyncio.run(Participant(parent, load, keys, number).run())


class Participant:
    """The node of one process. The parent starts each phase on all nodes at once."""

    def __init__(self, parent: Connection, load: Load, keys: str, number: int) -> None:
        self._parent = parent
        self._load = load
        self._number = number
        self._node = make_node(load, keys, f"node{number}")
        self._missing = 0

    async def run(self) -> None:
        load = self._load
        async with self._node as node, asyncio.TaskGroup() as tasks:
            tasks.create_task(self._count_messages())
            seed = await self._end_phase(node.address)
            if self._number:
                await node.join([seed])
            async with asyncio.timeout(JOIN_TIMEOUT_S):
                while node.peer_count() < load.nodes - 1 or node.unsettled():
                    await asyncio.sleep(POLL_INTERVAL_S)
            await self._publish(await self._end_phase(None), load.warm_up, WARM_RATE)
            await self._wait_for_messages()
            # As `plumtree-quic node` does.
            gc.freeze()
            result = await self._measure(await self._end_phase(None))
            # The node keeps relaying until the parent kills it.
            await self._end_phase(result)

    async def _end_phase(self, result: object) -> Any:
        """Report a phase's result, and return the argument of the next one."""
        self._parent.send(result)
        return await asyncio.to_thread(self._parent.recv)

    async def _measure(self, start_at: float) -> tuple[Usage, float]:
        """Apply the load, and return this node's usage and the seconds that it took."""
        load = self._load
        await asyncio.sleep(start_at - time.monotonic())
        before = self._totals()
        if load.rate:
            await self._publish(start_at, load.count, load.rate)
        await asyncio.sleep(start_at + load.run_s - time.monotonic())
        await self._wait_for_messages()
        elapsed_s = time.monotonic() - start_at
        cpu_s, received, sent = (new - old for old, new in zip(before, self._totals(), strict=True))
        usage = Usage(
            cores=cpu_s / load.run_s,
            memory_mb=(resident_bytes() + cache_growth_bytes(load, self._node)) / 1e6,
            links=len(self._node.peers()),
            received_kb_s=received / load.run_s / 1e3,
            sent_kb_s=sent / load.run_s / 1e3,
        )
        return usage, elapsed_s

    def _totals(self) -> tuple[float, int, int]:
        stats = self._node.stats()
        return time.process_time(), stats["net_bytes_in"], stats["net_bytes_out"]

    async def _publish(self, start_at: float, count: int, rate: float) -> None:
        """Expect `count` messages from each other publisher, and send this node's share."""
        load = self._load
        is_publisher = self._number < load.publishers
        self._missing += count * (load.publishers - is_publisher)
        if not is_publisher:
            return
        with contextlib.closing(Timer()) as timer:
            for slot in range(self._number, count * load.publishers, load.publishers):
                await timer.sleep_until(start_at + slot / rate)
                await self._node.broadcast(os.urandom(load.size))

    async def _count_messages(self) -> None:
        async for _ in self._node.subscribe():
            self._missing -= 1

    async def _wait_for_messages(self) -> None:
        deadline = time.monotonic() + DELIVERY_TIMEOUT_S
        while self._missing:
            if time.monotonic() > deadline:
                raise RuntimeError(f"{self._load.name} is missing {self._missing} deliveries")
            await asyncio.sleep(POLL_INTERVAL_S)
