"""Conducts a local benchmark: its warm-up, the measured round, and any kills and restarts."""

import asyncio
import time
from collections.abc import Callable, Sequence
from typing import Any, NoReturn

import attrs

from plumtree_quic.cli.bench.cleanup import supervise
from plumtree_quic.cli.bench.processes import LocalCluster, WorkerProcess
from plumtree_quic.cli.bench.results import Event, aggregate
from plumtree_quic.cli.bench.workload import PREPARATION_S, Workload
from plumtree_quic.errors import PlumtreeError

_PROGRESS_INTERVAL_S = 0.5


async def warm_up(cluster: LocalCluster, workload: Workload) -> None:
    """Run the warm-up rounds of `workload`. Raises PlumtreeError if a node fails."""
    for each in workload.warmup():
        await measure(cluster, each)
        for worker in cluster.live_workers():
            if worker.latest_event("stalled"):
                raise PlumtreeError(f"node process {worker.name} did not receive the warm-up")


async def measure(
    cluster: LocalCluster,
    workload: Workload,
    on_start: Callable[[], None] = lambda: None,
    on_progress: Callable[[int], None] = lambda _delivered: None,
) -> dict[str, Any]:
    """Publish, wait until all surviving nodes have every message, and aggregate their reports.

    Raises:
        PlumtreeError: a node process failed, exited or froze.
    """
    run = _Round(cluster, workload)
    return await supervise(run.measure(on_start), cluster.watch(), run.show_progress(on_progress))


async def _wait_all(workers: Sequence[WorkerProcess], *kinds: str) -> list[dict[str, Any]]:
    # No timeout: the workers detect a stall themselves, and `LocalCluster.watch` any other failure.
    return [await worker.wait(*kinds, timeout_s=None) for worker in workers]


class _Round:
    def __init__(self, cluster: LocalCluster, workload: Workload) -> None:
        self._cluster = cluster
        self._workload = workload
        self._workers = cluster.live_workers()
        self._publishers = self._workers[: workload.publishers]
        self._survivors = self._workers[: len(self._workers) - workload.kill]
        self._victims = self._workers[len(self._survivors) :]
        self._events: list[Event] = []
        self._unreported_cpu_s = 0.0  # of killed and restarted nodes

    async def measure(self, on_start: Callable[[], None]) -> dict[str, Any]:
        workload = self._workload
        cpu_at_start = time.process_time()
        await self._prepare()
        on_start()
        start_at = time.monotonic() + (PREPARATION_S if workload.rate else 0.0)
        fields = attrs.asdict(workload)
        for position, worker in enumerate(self._publishers):
            worker.clear_events("published", "kill_due")
            worker.send("publish", workload=fields, position=position, start_at=start_at)
        if self._victims:
            await _wait_all(self._publishers, "kill_due")
            await asyncio.gather(*map(self._kill, self._victims))
            for worker in self._publishers:
                worker.send("resume")
        (reports, other_cpu_s), _ = await asyncio.gather(self._collect(), self._restart_victims())
        overhead_cpu_s = time.process_time() - cpu_at_start + self._unreported_cpu_s
        nodes = len(self._workers)
        return aggregate(workload, nodes, reports, self._events, other_cpu_s, overhead_cpu_s)

    async def show_progress(self, on_progress: Callable[[int], None]) -> NoReturn:
        while True:
            await asyncio.sleep(_PROGRESS_INTERVAL_S)
            on_progress(sum(worker.delivered for worker in self._survivors))

    async def _prepare(self) -> None:
        base_seqs = {
            worker.node_id: (worker.latest_event("published") or {}).get("last_seq", 0)
            for worker in self._publishers
        }
        for worker in self._workers:
            worker.clear_events("expecting", "done", "stalled", "report", "suspected", "failed")
            worker.send("expect", base=base_seqs)
        await _wait_all(self._workers, "expecting")
        for worker in self._cluster.workers:
            worker.delivered = 0
            worker.cpu_s = 0.0

    async def _collect(self) -> tuple[list[dict[str, Any]], float]:
        """Return the survivors' reports, and the CPU time of the killed and restarted nodes."""
        published = await _wait_all(self._publishers, "published")
        sent = dict(zip((worker.node_id for worker in self._publishers), published, strict=True))
        for worker in self._survivors:
            worker.send("receive", sent=sent)
        await _wait_all(self._survivors, "done", "stalled")
        for worker in self._survivors:
            worker.send("report")
        others = [worker for worker in self._cluster.workers if worker not in self._survivors]
        reports = await _wait_all(self._survivors, "report")
        for worker in others:
            if not worker.killed:
                self._unreported_cpu_s += worker.max_sampled_cpu_s()
        return reports, sum(worker.cpu_s for worker in others)

    async def _kill(self, worker: WorkerProcess) -> None:
        await worker.check()  # a victim that crashed by itself is a failure
        self._events.append(Event("killed", worker.name, time.monotonic()))
        await worker.kill()
        self._unreported_cpu_s += worker.max_sampled_cpu_s()

    async def _restart_victims(self) -> None:
        async def restart(worker: WorkerProcess) -> None:
            await self._cluster.restart(worker)
            self._events.append(Event("restarted", worker.name, time.monotonic()))

        if self._workload.restart:
            await asyncio.gather(*map(restart, self._victims))
            await self._cluster.converge(len(self._workers))
