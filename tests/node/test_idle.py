"""Counts the wakeups and periodic steps in an idle cluster, in virtual time."""

import asyncio
import json
import subprocess
import sys

import pytest

from plumtree_quic.node import lifecycle
from plumtree_quic.testing import cluster, run_in_virtual_time

NODES, SECONDS = 8, 30


@pytest.mark.slow
def test_idle_node_wakes_only_for_due_work():
    command = ["-m", "benchmarks.turns", "--json", "--nodes", str(NODES), "--idle", str(SECONDS)]
    command += ["--count", "20"]
    done = subprocess.run([sys.executable, *command], stdout=subprocess.PIPE, text=True, check=True)
    per_second = json.loads(done.stdout)["reader"]
    # Each of seven links is probed about once a second from one end, plus push-pull syncs.
    assert 3 < per_second["turns"] < 12.5
    assert per_second["spurious timers"] < 1.0
    # Acknowledgments ride on other packets, so they need no timer.
    assert per_second.get("turn, timer: ACK", 0.0) < 0.2
    # A ping needs no reply other than its QUIC acknowledgment.
    assert per_second["datagrams"] < 8.0


ALWAYS_DUE = {"NodeRuntime._reload_files", "NodeStatus._check_losses", "NodeStatus.sample"}


@pytest.fixture
def ticks(monkeypatch):
    """The names of the periodic steps that any node has run."""
    names = set()

    def record(tick):
        names.add(getattr(tick, "func", tick).__qualname__)
        tick()

    monkeypatch.setattr(lifecycle, "_run_tick", record)
    return names


def test_idle_node_only_reads_its_files_and_counters(ticks):
    async def main():
        async with cluster(2) as (a, b):
            a.subscriber("orders")(lambda message: None)
            a.handler("echo")(lambda request: request.payload)
            await b.broadcast(b"x", "orders")
            await b.request_any(b"x", handler="echo")
            await asyncio.sleep(90)
            ticks.clear()
            await asyncio.sleep(3)
            assert ticks == ALWAYS_DUE

    run_in_virtual_time(main())


def test_resting_publisher_finds_a_group_that_a_member_adds(ticks):
    async def main():
        async with cluster(2) as (worker, publisher):
            await publisher.broadcast(b"x", "news")
            await asyncio.sleep(15)
            assert publisher._runtime.queues.job_store is None
            worker.subscriber("orders", group="billing", durable=True)(lambda message: None)
            await asyncio.sleep(2)
            assert publisher._runtime.queues.job_store is not None
            assert "QueueService._tick_job_store" in ticks

    run_in_virtual_time(main())
