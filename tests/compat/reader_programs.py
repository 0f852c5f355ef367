"""Programs for earlier releases that read subscriptions. Pass the name of one to run it."""

import asyncio
import contextlib
import sys
import threading
import time

from plumtree_quic import TimedOut
from plumtree_quic.testing import cluster, run_in_virtual_time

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


def small_buffer():
    run_in_virtual_time(read_bursts(), seed=1)
    run_in_virtual_time(read_bursts(when_full="drop_oldest"), seed=1)


def reader_that_broadcasts():
    run_in_virtual_time(read_bursts(sends_results=True), seed=1)


async def share_a_subscription():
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


def threads_with_timeouts():
    asyncio.run(share_a_subscription())


if __name__ == "__main__":
    globals()[sys.argv[1]]()
