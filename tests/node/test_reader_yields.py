"""The yields of a task that reads subscriptions leave room in their buffers for a whole burst."""

import asyncio
import contextlib
import gc
import time
import weakref

import pytest

from plumtree_quic import AsyncClient, TimedOut
from plumtree_quic.api.buffer import MessageBuffer
from plumtree_quic.concurrency.yielding import READER_IDLE_S, YIELD_INTERVAL_S, Yielder
from plumtree_quic.testing import cluster
from tests.rigs.private import virtual

LIMIT = 20
BURSTS = 6
STEP_S = 2 * YIELD_INTERVAL_S


async def sample(node, payload=b"x"):
    async with node.subscribe("sample", own=True) as subscription:
        await node.broadcast(payload, "sample")
        return await anext(subscription)


@contextlib.asynccontextmanager
async def flooding(put_all, message):
    """Deliver `LIMIT` messages whenever the event loop runs, `BURSTS` times."""

    async def flood():
        for _ in range(BURSTS):
            put_all([message] * LIMIT)
            await asyncio.sleep(0)

    async with asyncio.timeout(3_600):
        task = asyncio.create_task(flood())
        yield
        await task


async def broadcast_yields(node):
    """Work for a while between broadcasts, and return whether one of them let the loop run."""
    has_run = []
    asyncio.get_running_loop().call_soon(has_run.append, True)
    for _ in range(2):
        time.sleep(STEP_S)
        await node.broadcast(b"result", "results")
    return bool(has_run)


async def overfill(node, **options):
    """Return a subscription that this task has just read, and that holds twice its limit."""
    message = await sample(node)
    subscription = node.subscribe("rows", buffer=LIMIT, **options)
    subscription.put_all([message] * 2)
    await anext(subscription)
    assert await broadcast_yields(node)
    subscription.put_all([message] * (2 * LIMIT - 1))
    assert subscription.pending == 2 * LIMIT
    return subscription


@pytest.mark.parametrize("sends_results", [False, True])
@pytest.mark.parametrize(
    "options",
    [
        {"buffer": LIMIT},
        {"buffer_bytes": LIMIT},
        {"buffer": LIMIT, "when_full": "drop_oldest"},
        {"buffer": LIMIT, "when_full": "drop_newest"},
        {"buffer": LIMIT, "on_gap": lambda: None},
        {"buffer": LIMIT, "order": "fifo"},
    ],
    ids=["count", "bytes", "drop_oldest", "drop_newest", "on_gap", "fifo"],
)
@virtual
async def test_bursts_that_fit_an_empty_buffer_lose_nothing(options, sends_results):
    async with cluster(1) as (a,):
        rows = a.subscribe("rows", **options)
        async with flooding(rows.put_all, await sample(a)):
            for _ in range(LIMIT * BURSTS):
                await anext(rows)
                assert not rows.dropped
                time.sleep(STEP_S)
                if sends_results:
                    await a.broadcast(b"result", "results")


@pytest.mark.parametrize("batch_size", [3, LIMIT])
@virtual
async def test_reader_of_batches_that_broadcasts_loses_nothing(batch_size):
    async with cluster(1) as (a,):
        rows = a.subscribe("rows", buffer=LIMIT)
        batches = rows.batches(batch_size)
        count = 0
        async with flooding(rows.put_all, await sample(a)):
            while count < LIMIT * BURSTS:
                for _ in await anext(batches):
                    count += 1
                    await broadcast_yields(a)


@virtual
async def test_reads_of_one_subscription_do_not_overflow_another_of_the_same_task():
    async with cluster(1) as (a,):
        message = await sample(a)
        small = a.subscribe("small", buffer=LIMIT)
        large = a.subscribe("large")
        large.put_all([message] * LIMIT * BURSTS)
        async with flooding(small.put_all, message):
            for _ in range(LIMIT * BURSTS):
                for subscription in (small, large):
                    await anext(subscription)
                    time.sleep(STEP_S)


@pytest.mark.parametrize("sends_results", [False, True])
@virtual
async def test_clients_reader_loses_nothing(sends_results, tmp_path, monkeypatch):
    class Connection:
        async def wait_readable(self, queue, deadline):
            await asyncio.sleep(0)

    async def subscribe():
        return Connection()

    async with cluster(1) as (a,):
        rows = AsyncClient(tmp_path).subscribe("rows", buffer=LIMIT, when_full="drop_oldest")
        monkeypatch.setattr(rows, "_subscribe", subscribe)
        async with flooding(rows._queue.buffer.add, await sample(a)):
            for _ in range(LIMIT * BURSTS):
                await anext(rows)
                time.sleep(STEP_S)
                for _ in range(3 * sends_results):
                    await broadcast_yields(a)
                assert not rows.dropped


@virtual
async def test_clients_closed_subscription_holds_back_no_yield(tmp_path):
    async with cluster(1) as (a,):
        message = await sample(a)
        rows = AsyncClient(tmp_path).subscribe("rows", buffer=LIMIT)
        rows._queue.buffer.add([message] * 2)
        await anext(rows)
        assert await broadcast_yields(a)
        rows._queue.buffer.add([message] * LIMIT)
        assert not await broadcast_yields(a)
        rows.close()
        assert await broadcast_yields(a)


@virtual
async def test_doubled_buffer_takes_one_message_of_any_size():
    async with cluster(1) as (a,):
        small = await sample(a)
        large = await sample(a, bytes(10 * LIMIT))
        rows = a.subscribe("rows", buffer_bytes=LIMIT, when_full="drop_newest")
        rows.put_all([small] * 2)
        await anext(rows)
        assert await broadcast_yields(a)
        rows.put_all([large] * 2)
        assert (rows.pending, rows.dropped) == (2, 1)


@virtual
async def test_limits_double_only_once_and_until_the_buffer_is_empty():
    async with cluster(1) as (a,):
        rows = await overfill(a, when_full="drop_oldest", on_gap=lambda: None)
        message = await anext(rows)
        rows.put_all([message] * LIMIT)
        assert rows.pending == 2 * LIMIT
        while rows.pending:
            await anext(rows)
        rows.signal_gap()
        rows.put_all([message] * 2 * LIMIT)
        assert rows.pending == LIMIT


@virtual
async def test_reader_that_awaits_by_itself_keeps_its_limits():
    async with cluster(1) as (a,):
        message = await sample(a)
        rows = a.subscribe("rows", buffer=LIMIT, when_full="drop_oldest")
        for _ in range(3):
            rows.put_all([message] * LIMIT)
            assert rows.pending == LIMIT
            await anext(rows)
            await asyncio.sleep(STEP_S)


@virtual
async def test_buffer_that_waits_neither_doubles_nor_holds_back_a_yield():
    async with cluster(1) as (a,):
        buffer = MessageBuffer("rows", LIMIT, 1_000, "wait")
        buffer.add([await sample(a)] * (LIMIT + 1))
        Yielder(buffer).note_read()
        assert await broadcast_yields(a)
        assert not buffer.has_capacity(1)


@pytest.mark.parametrize("end", ["close", "fail", "overflow"])
@virtual
async def test_closed_subscription_holds_back_no_yield(end):
    async with cluster(1) as (a,):
        rows = await overfill(a)
        message = await anext(rows)
        assert not await broadcast_yields(a)
        if end == "close":
            rows.close()
        elif end == "fail":
            rows.fail("failed")
        else:
            rows.put_all([message] * 2)
        assert not rows.is_open
        assert await broadcast_yields(a)


@virtual
async def test_subscription_that_is_no_longer_read_holds_back_no_yield():
    async with cluster(1) as (a,):
        rows = await overfill(a)
        assert not await broadcast_yields(a)
        time.sleep(READER_IDLE_S)
        assert await broadcast_yields(a)
        await anext(rows)
        assert not await broadcast_yields(a)


@virtual
async def test_other_tasks_still_yield():
    async with cluster(1) as (a,):
        rows = await overfill(a)
        assert await asyncio.create_task(broadcast_yields(a))
        assert rows.pending == 2 * LIMIT


@virtual
async def test_reading_keeps_neither_the_task_nor_the_buffer_alive():
    async with cluster(1) as (a,):
        buffer = weakref.ref((await overfill(a))._buffer)
        task = asyncio.create_task(overfill(a))
        rows = await task
        task = weakref.ref(task)
        await asyncio.sleep(1)
        gc.collect()
        assert (buffer(), task()) == (None, None)
        assert rows.is_open


@virtual
async def test_blocking_read_times_out_if_other_threads_take_the_messages():
    async def read():
        time.sleep(STEP_S)
        return await jobs._read_on_loop(1, 1)  # what `get` runs on the loop

    async with cluster(1) as (a,):
        jobs = await asyncio.to_thread(a.blocking.subscribe, "jobs", own=True)
        await a.broadcast_many([b"job"] * 2, "jobs")
        await asyncio.sleep(1)
        async with asyncio.timeout(60):
            results = await asyncio.gather(read(), read(), read(), return_exceptions=True)
        assert sum(isinstance(each, TimedOut) for each in results) == 1
