"""Checks that stuck subscribers and a paused process do not affect the other nodes.

``python -m tests.soak.stuck`` (``scripts/soak stuck``) starts five node processes with in-memory
stores. One publishes at a steady rate. One has a subscription that is never read for each
`when_full` policy. One is paused with SIGSTOP for most of the run, so that its socket is not read.
Each node's memory is sampled once per second.

It exits with 1 if one of these rules is broken:

    bound     no running node exceeds its initial memory plus what its settings allow
    growth    no running node's memory grows in the second half of the run
    delivery  every running node receives every message exactly once
"""

import argparse
import asyncio
import json
import os
import signal
import sys
import time

import attrs
from rich.console import Console
from rich.table import Table

from plumtree_quic.cli.bench.latency import percentile_ms
from plumtree_quic.cli.bench.processes import local_cluster

WHEN_FULL_POLICIES = ("wait", "disconnect", "drop_oldest", "drop_newest")
# The fraction at the start and at the end of the run in which no process is paused.
RUNNING_FRACTION = 0.1
# Allowance for the interpreter's allocator and for data in flight.
SLACK_MB = 24.0
# A queued or stored message takes this multiple of its size, because of the objects around it.
OVERHEAD = 3.0
DELIVERY_TIMEOUT_S = 120.0


@attrs.frozen(kw_only=True)
class Plan:
    """The run's parameters. `store_mb` limits each store, and `buffer` each subscription."""

    minutes: float = 10.0
    rate: float = 500.0
    size: int = 1_024
    store_mb: int = 16
    buffer: int = 2_000

    @property
    def messages(self):
        return int(self.minutes * 60 * self.rate)

    @property
    def allowed_mb(self):
        """The memory that the settings allow a node to use beyond its initial size."""
        message_mb = self.size / (1 << 20)
        # The cache keeps bundles for 30 s, and each subscription fills its buffer.
        cache_mb = 30.0 * self.rate * message_mb
        readers_mb = len(WHEN_FULL_POLICIES) * self.buffer * message_mb
        return OVERHEAD * (self.store_mb + cache_mb + readers_mb) + SLACK_MB


@attrs.define
class Record:
    """The results of a run. `rss_mb` holds one sample per second for each node."""

    plan: Plan
    rss_mb: dict = attrs.field(factory=dict)
    missing: int = 0
    duplicates: int = 0
    dropped: int = 0
    latency_ms: dict = attrs.field(factory=dict)


def broken_rules(record):
    """Return a description of each broken rule."""
    broken = []
    for name, samples in record.rss_mb.items():
        start, half = samples[0], samples[len(samples) // 2 :]
        limit = start + record.plan.allowed_mb
        if max(samples) > limit:
            broken.append(f"bound: {name} had {max(samples):.0f} MiB, above {limit:.0f}")
        grown = max(half) - max(samples[: len(samples) // 2])
        if grown > SLACK_MB:
            broken.append(f"growth: {name} grew by {grown:.0f} MiB in the second half")
    if record.missing:
        broken.append(f"delivery: {record.missing} deliveries are missing")
    if record.duplicates:
        broken.append(f"delivery: {record.duplicates} duplicates")
    if not record.dropped:
        broken.append("no subscription was stuck: nothing was dropped")
    return broken


def rss_mb(pid):
    with open(f"/proc/{pid}/status") as status:
        line = next(line for line in status if line.startswith("VmRSS:"))
    return int(line.split()[1]) / 1024


async def run(plan):
    record = Record(plan)
    settings = {"storage.enabled": True, "storage.max_bytes": plan.store_mb << 20}
    async with local_cluster() as cluster:
        names = ("publisher", "reader", "other", "stuck", "stopped")
        workers = [await cluster.spawn(name, settings=settings) for name in names]
        for worker in workers:
            worker.send("join", seeds=[each.address for each in workers[:3]])
        await cluster.converge(len(workers))
        publisher, *_, stuck, stopped = workers
        for when_full in WHEN_FULL_POLICIES:
            stuck.clear_events("stuck")
            stuck.send("stick", when_full=when_full, buffer=plan.buffer)
            await stuck.wait("stuck")
        checked = workers[:-1]
        origin = publisher.node_id
        for worker in checked:
            worker.send("expect", base={origin: 0})
            await worker.wait("expecting")
        record.rss_mb = {worker.name: [rss_mb(worker.process.pid)] for worker in checked}
        workload = {"messages": plan.messages, "size": plan.size, "rate": plan.rate}
        publisher.send("publish", workload=workload)
        await _watch(plan, record, checked, stopped)
        sent = {origin: await publisher.wait("published", timeout_s=DELIVERY_TIMEOUT_S)}
        for worker in checked:
            worker.send("receive", sent=sent, stall_s=DELIVERY_TIMEOUT_S)
            await worker.wait("done", timeout_s=DELIVERY_TIMEOUT_S)
        await _collect_reports(plan, record, checked)
    return record


async def _watch(plan, record, checked, stopped):
    """Sample memory once per second, and pause and resume the `stopped` process."""
    started, seconds = time.monotonic(), 60 * plan.minutes
    is_stopped = False
    try:
        while (elapsed_s := time.monotonic() - started) < seconds:
            should_stop = RUNNING_FRACTION < elapsed_s / seconds < 1 - RUNNING_FRACTION
            if should_stop != is_stopped:
                os.kill(stopped.process.pid, signal.SIGSTOP if should_stop else signal.SIGCONT)
                is_stopped = should_stop
            await asyncio.sleep(1.0)
            for worker in checked:
                record.rss_mb[worker.name].append(rss_mb(worker.process.pid))
    finally:
        if is_stopped:
            os.kill(stopped.process.pid, signal.SIGCONT)


async def _collect_reports(plan, record, checked):
    for worker in checked:
        worker.send("report")
        report = await worker.wait("report")
        if worker is not checked[0]:
            record.missing += plan.messages - report["delivered"]
            latencies = {int(bucket): count for bucket, count in report["latencies"].items()}
            record.latency_ms[worker.name] = tuple(
                percentile_ms(latencies, fraction, report["latency_max_s"])
                for fraction in (0.5, 0.99)
            )
        record.duplicates += report["duplicates"]
        record.dropped += report["stats"]["subscription_dropped"]


def show(record, console):
    table = Table(title="Stuck subscribers", show_edge=False)
    for name in ("node", "initial", "peak", "final", "p50 ms", "p99 ms"):
        table.add_column(name, justify="left" if name == "node" else "right")
    for name, samples in record.rss_mb.items():
        p50, p99 = record.latency_ms.get(name, ("", ""))
        figures = (f"{each:.0f} MiB" for each in (samples[0], max(samples), samples[-1]))
        table.add_row(name, *figures, str(p50), str(p99))
    console.print(table)
    console.print(
        f"{record.plan.messages} messages of {record.plan.size} bytes at {record.plan.rate:g}/s; "
        f"{record.dropped} dropped for stuck subscriptions; {record.plan.allowed_mb:.0f} MiB "
        "of growth allowed"
    )


def main():
    parser = argparse.ArgumentParser(
        prog="scripts/soak stuck",
        description="Check that memory stays bounded with stuck subscribers and a paused process.",
        formatter_class=argparse.ArgumentDefaultsHelpFormatter,
    )
    parser.add_argument("--minutes", type=float, default=Plan().minutes, help="duration")
    parser.add_argument("--rate", type=float, default=Plan().rate, help="messages per second")
    parser.add_argument("--json", action="store_true", help="print the result as a JSON object")
    options = parser.parse_args()
    record = asyncio.run(run(Plan(minutes=options.minutes, rate=options.rate)))
    broken = broken_rules(record)
    console = Console(stderr=True)
    show(record, console)
    for each in broken:
        console.print(f"[red]broken:[/red] {each}")
    console.print("every rule held" if not broken else f"{len(broken)} rules were broken")
    if options.json:
        peaks = {name: round(max(samples), 1) for name, samples in record.rss_mb.items()}
        print(json.dumps({"rss_mb_max": peaks, "latency_ms": record.latency_ms, "broken": broken}))
    return 1 if broken else 0


if __name__ == "__main__":
    sys.exit(main())
