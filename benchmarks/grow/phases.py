"""The phases of a run, and the checks at its end."""

import asyncio
import gc
import time
from collections.abc import Mapping, Set
from random import Random
from typing import Any

from benchmarks.grow.cluster import (
    SEEDS,
    TIMEOUT_S,
    TOPIC,
    Cluster,
    Failed,
    Member,
    Observer,
    Socket,
)
from benchmarks.grow.process import ITERATION_S, peak_memory_bytes
from plumtree_quic import HealthStatus, NodeId

SINGLE_JOINS = 3
PUBLISHERS = 4
# All durations are in virtual time.
PUBLISH_INTERVAL_S = 2.0
ROUNDS_BEFORE_AND_AFTER = 3
# Long enough to close the links that the last wave replaced, at one per second and node.
SETTLE_S = 12.0
# One cycle of anti-entropy. It also covers closing the links that a single join replaces.
WINDOW_S = 3.0


def report(text: str) -> None:
    print(
        f"[{time.process_time():5.0f} s CPU {peak_memory_bytes() / 1e9:5.2f} GB] {text}", flush=True
    )


async def run(cluster: Cluster, wave: int, seed: int) -> None:
    """Run all phases and print the results. Raises Failed."""
    await cluster.add(1)
    base_bytes = peak_memory_bytes()
    await grow(cluster, wave)
    await measure_joins(cluster)
    await crash_a_tenth(cluster, Random(seed))
    for event, count in cluster.log.counts.most_common():
        report(f"logged {event} {count} times, such as: {cluster.log.examples[event]}")
    if cluster.log.errors:
        raise Failed(f"nodes logged {len(cluster.log.errors)} errors: {cluster.log.errors[0]}")
    node_mb = (peak_memory_bytes() - base_bytes) / (cluster.size - 1) / 1e6
    report(f"passed with {cluster.size} nodes, {node_mb:.1f} MB each")


async def grow(cluster: Cluster, wave: int) -> None:
    await cluster.add(SEEDS - 1)
    while remaining := cluster.size - SINGLE_JOINS - len(cluster.members):
        started_at = time.monotonic()
        await cluster.add(min(wave, remaining))
        report(f"{len(cluster.members)} nodes; the wave took {time.monotonic() - started_at:.1f} s")
    await cluster.sleep(SETTLE_S)


async def measure_joins(cluster: Cluster) -> None:
    gc.collect()  # so that no full collection falls into a measurement
    idle_cpu_s, idle_datagrams = await measure_window(cluster, joins=0)
    size = len(cluster.members)
    report(
        f"idle, per node and second: {1000 * idle_cpu_s / size / WINDOW_S:.1f} ms of CPU, "
        f"{idle_datagrams / size / WINDOW_S:.0f} datagrams"
    )
    cpu_s = 0.0
    datagrams = 0.0
    for _ in range(SINGLE_JOINS):
        window_cpu_s, window_datagrams = await measure_window(cluster, joins=1)
        growth = len(cluster.members) / size
        cpu_s += (window_cpu_s - growth * idle_cpu_s) / SINGLE_JOINS
        datagrams += (window_datagrams - growth * idle_datagrams) / SINGLE_JOINS
    report(
        f"one more join: {cpu_s:.2f} s of CPU in all; per member, "
        f"{1000 * cpu_s / cluster.size:.1f} ms and {datagrams / cluster.size:.0f} datagrams"
    )


async def measure_window(cluster: Cluster, *, joins: int) -> tuple[float, float]:
    """Return the CPU time and datagrams of all nodes, in a window that starts with `joins`."""
    cpu_s = time.process_time()
    datagrams = Socket.datagrams_sent
    end = time.monotonic() + WINDOW_S
    await cluster.add(joins)
    await cluster.sleep(end - time.monotonic())
    return time.process_time() - cpu_s, Socket.datagrams_sent - datagrams


class Traffic:
    """Publishes rounds of one message per publisher."""

    def __init__(self, cluster: Cluster, publishers: list[Member]) -> None:
        self.sent: dict[bytes, NodeId] = {}
        self.tasks: list[asyncio.Task[Any]] = []
        self._cluster = cluster
        self._publishers = publishers

    def publish(self) -> None:
        for member in self._publishers:
            payload = f"message {len(self.sent)}".encode()
            self.sent[payload] = member.node.id
            self.tasks.append(member.spawn(member.node.broadcast(payload, TOPIC)))

    async def run(self, rounds: int) -> None:
        for _ in range(rounds):
            self.publish()
            await self._cluster.sleep(PUBLISH_INTERVAL_S)


async def crash_a_tenth(cluster: Cluster, rng: Random) -> None:
    victims = rng.sample(cluster.members, cluster.size // 10)
    survivors = [member for member in cluster.members if member not in victims]
    crashed = {member.node.id for member in victims}
    observers = {member.node.id: member.observer for member in survivors}
    traffic = Traffic(cluster, rng.sample(survivors, PUBLISHERS))
    await traffic.run(ROUNDS_BEFORE_AND_AFTER)

    traffic.publish()
    await asyncio.sleep(2 * ITERATION_S)  # these messages are now partway down their trees
    for member in victims:
        member.crash()
    crashed_at = time.monotonic()
    report(f"crashed {len(victims)} nodes")
    while time.monotonic() < crashed_at + TIMEOUT_S:
        await traffic.run(1)
        if all(crashed <= observer.failed for observer in observers.values()):
            report(f"every survivor detected that within {time.monotonic() - crashed_at:.0f} s")
            break

    await traffic.run(ROUNDS_BEFORE_AND_AFTER)
    await cluster.finish(traffic.tasks, "publishing")
    await cluster.sleep(WINDOW_S)  # for late repairs, and any duplicates that they cause
    suspected = set().union(*(observer.suspected for observer in observers.values()))
    report(f"suspected: {len(suspected & crashed)} crashed, {len(suspected - crashed)} survivors")
    if faults := find_faults(observers, traffic.sent, crashed):
        raise Failed("\n  ".join([f"{len(faults)} faults, starting with:", *faults[:10]]))
    report(f"{len(survivors)} survivors received each of {len(traffic.sent)} messages once")
    healths = [member.node.health() for member in survivors]
    if ailing := [health for health in healths if health.status is not HealthStatus.HEALTHY]:
        report(f"{len(ailing)} survivors are not healthy, such as: {'; '.join(ailing[0].reasons)}")


def find_faults(
    survivors: Mapping[NodeId, Observer], sent: Mapping[bytes, NodeId], crashed: Set[NodeId]
) -> list[str]:
    """Describe each wrong delivery and verdict. `sent` gives the publisher of each message."""
    faults = []
    for node_id, observer in survivors.items():
        for payload, publisher in sent.items():
            count = observer.received[payload]
            if count != (publisher != node_id):
                faults.append(f"{node_id} received {payload.decode()} {count} times")
        faults += [f"{node_id} missed the crash of {each}" for each in crashed - observer.failed]
        faults += [f"{node_id} declared {each} dead" for each in observer.failed - crashed]
        faults += [f"{node_id} saw {each} leave" for each in observer.left]
    return faults
