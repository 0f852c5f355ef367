"""Programs that read subscriptions keep working, although reads yield to the event loop."""

import asyncio
import contextlib
import threading
import time

import pytest

from plumtree_quic import TimedOut
from plumtree_quic.testing import cluster, run_in_virtual_time

pytestmark = pytest.mark.slow
BUFFER = 100
BURST = 90
BURSTS = 8


async def read_bursts(*, sends_results=False, **options):
    """Spend 1 ms on each message, while a burst arrives whenever the event loop runs."""

    async def publish():
        for _ in range(BURSTS):
            await node.broadcast_many([b"row"] * BURST, "rows")
            await asyncio.sleep(0)

    async with cluster(1) as (node,):
        rows = node.subscribe("rows", own=True, buffer=BUFFER, **options)
        publishing = asyncio.create_task(publish())
        for _ in range(BURST * BURSTS):
            await anext(rows)
            assert not rows.dropped
            time.sleep(0.001)
            if sends_results:
                await node.broadcast(b"ok", "results")
        await publishing


def test_busy_reader_with_a_small_buffer_drops_nothing():
    run_in_virtual_time(read_bursts(), seed=1)
    run_in_virtual_time(read_bursts(when_full="drop_oldest"), seed=1)


def test_busy_reader_that_broadcasts_drops_nothing():
    run_in_virtual_time(read_bursts(sends_results=True), seed=1)


async def test_threads_that_share_a_subscription_time_out():
    """Three threads read two messages, and the loop is busy between their reads."""

    def read():
        with contextlib.suppress(TimedOut):
            taken.append(jobs.get(timeout=0.05))

    taken = []
    loop = asyncio.get_running_loop()
    async with cluster(1) as (node,):
        jobs = await asyncio.to_thread(node.blocking.subscribe, "jobs", own=True)
        await node.broadcast_many([b"job"] * 2, "jobs")
        while jobs.pending < 2:
            await asyncio.sleep(0.01)
        threads = [threading.Thread(target=read) for _ in range(3)]
        for thread in threads:
            thread.start()
            # Queue the reads for one iteration. A late thread only makes the program easier.
            time.sleep(0.05)
            loop.call_soon(loop.call_soon, time.sleep, 0.02)
        for thread in threads:
            await asyncio.to_thread(thread.join, 30)
            assert not thread.is_alive(), "get(timeout=0.05) is still waiting"
    assert len(taken) == 2
