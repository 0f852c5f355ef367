"""An application that works between its calls neither starves its node nor blames a seed."""

import asyncio
import contextlib
import itertools
import math
import time

import pytest

from plumtree_quic import AsyncClient, Node, PlumtreeConfig, QuicConfig
from plumtree_quic.concurrency.yielding import MAX_SKIPS, YIELD_INTERVAL_S
from plumtree_quic.node.join import SEED_TIMEOUT_S, UNRESPONSIVE_SEEDS_WARNING_S
from plumtree_quic.testing import cluster
from tests.rigs.clients import serving
from tests.rigs.durable import logged
from tests.rigs.lifecycle import fails_unsent
from tests.rigs.private import payloads, take_all, virtual
from tests.rigs.waiting import until

STEP_S = 0.04
PAYLOADS = [b"%03d" % number for number in range(20)]


@contextlib.contextmanager
def loop_iterations():
    """Yield a list of the times at which the event loop has run."""
    times = []

    def tick():
        nonlocal handle
        times.append(time.monotonic())
        handle = asyncio.get_running_loop().call_soon(tick)

    handle = asyncio.get_running_loop().call_soon(tick)
    try:
        yield times
    finally:
        handle.cancel()


# --- joining --------------------------------------------------------------------------------------


@pytest.mark.parametrize("block_s", [4, 12])
@virtual
async def test_blocked_loop_does_not_count_against_a_seed(caplog, block_s):
    async with cluster(1, config=PlumtreeConfig()) as net:
        subscription = net[0].subscribe("files", order="fifo")
        job = net.node("job")
        # Drop the first dial, because a simulated handshake would finish despite the blocked loop.
        partition = net.partition("job")
        async with job:
            await asyncio.sleep(0)
            partition.heal()
            time.sleep(block_s)
            await job.broadcast(b"first", "files")
            while not job.peer_count():
                assert job.stats()["messages_accepted"] == 0
                await asyncio.sleep(0.01)
            await asyncio.sleep(UNRESPONSIVE_SEEDS_WARNING_S)
        assert payloads(await take_all(subscription)) == [b"first"]
    assert not logged(caplog, "seeds.silent")


@virtual
async def test_busy_node_still_gives_up_on_a_silent_seed_and_says_so(caplog):
    async with cluster(1) as net:
        job = net.node("job")
        net.partition("job")
        async with fails_unsent(), job:
            own = job.subscribe(own=True)
            await job.broadcast(b"buffered")
            await asyncio.sleep(0)
            time.sleep(30)
            await asyncio.sleep(SEED_TIMEOUT_S - 1)
            assert not own.pending
            await asyncio.sleep(2)
            assert own.pending
            assert not logged(caplog, "seeds.silent")
            await asyncio.sleep(UNRESPONSIVE_SEEDS_WARNING_S)
            assert logged(caplog, "seeds.silent")


@virtual
async def test_node_that_never_gets_to_wait_still_finishes_its_join():
    async with cluster(1) as net:
        job = net.node("job")
        net.partition("job")
        async with fails_unsent(), job:
            own = job.subscribe(own=True)
            for _ in range(100):
                time.sleep(1)
                await job.broadcast(b"x")
            assert own.pending


@virtual
async def test_job_that_only_blocks_and_leaves_does_not_blame_its_seed(caplog):
    async with cluster(1) as net:
        net.delay(0.5)
        async with net.node("job"):
            time.sleep(4)
    assert not logged(caplog, "seeds.silent")


@virtual
async def test_burst_after_a_blocked_start_still_waits_for_the_seed():
    async with cluster(1, config=PlumtreeConfig()) as net:
        net.delay(0.05)
        async with net.node("job") as job:
            time.sleep(4)
            await job.broadcast_many([bytes(16_000)] * 20)
            assert job.stats()["messages_accepted"] == 20


@virtual
async def test_blocked_loop_does_not_make_a_seed_assume_that_it_is_the_first():
    async with cluster(1) as net:
        environ = net.env("b")
        files = (environ[f"PLUMTREE_{name}"] for name in ("CERT", "KEY", "CA"))
        async with Node(QuicConfig(*files), listen=environ["PLUMTREE_LISTEN"]) as b:
            with net.partition("b"):
                joining = asyncio.create_task(b.join([b.address, net[0].address]))
                await asyncio.sleep(0.01)
            time.sleep(6)
            assert await joining == 1


# --- yielding -------------------------------------------------------------------------------------


async def broadcast(node, _):
    for payload in PAYLOADS:
        yield await node.broadcast(payload)


async def broadcast_with_headers(node, _):
    for payload in PAYLOADS:
        yield await node.broadcast(payload, headers={"a": "b"})


async def broadcast_many(node, _):
    for payload in PAYLOADS:
        yield await node.broadcast_many([payload])


async def put(node, _):
    shared = node.shared_map("flags")
    await shared.ready()
    for payload in PAYLOADS:
        yield await shared.put(payload.decode(), payload)


async def backlog(node, other, **options):
    subscription = node.subscribe(**options)
    await other.broadcast_many(PAYLOADS)
    await asyncio.sleep(1)
    assert subscription.pending == len(PAYLOADS)
    return subscription


def reading(*, is_closed=False, batch_size=0, **options):
    async def read(node, other):
        subscription = await backlog(node, other, **options)
        if is_closed:
            subscription.close()
        reader = subscription.batches(batch_size) if batch_size else subscription
        for _ in PAYLOADS:
            yield await anext(reader)

    return read


@pytest.mark.parametrize(
    "steps",
    [
        broadcast,
        broadcast_with_headers,
        broadcast_many,
        put,
        pytest.param(reading(), id="read"),
        pytest.param(reading(order="fifo"), id="read fifo"),
        pytest.param(reading(batch_size=1), id="read batches"),
        pytest.param(reading(is_closed=True), id="read closed"),
    ],
)
@virtual
async def test_loop_of_calls_lets_the_node_run_after_every_step(steps):
    async with cluster(2) as (a, b):
        await a.broadcast(b"forms the tree", "other")
        await asyncio.sleep(1)
        calls = steps(a, b)
        await anext(calls)
        with loop_iterations() as times:
            async for _ in calls:
                time.sleep(STEP_S)
        assert len({round(at / STEP_S) for at in times}) >= len(PAYLOADS) - 3


@virtual
async def test_loops_that_turn_slow_after_many_quick_steps_soon_yield():
    async def blocked_steps(call):
        for _ in range(100):
            await call()
        with loop_iterations() as times:
            for count in range(20):
                if times:
                    return count
                time.sleep(STEP_S)
                await call()
        return math.inf

    async with cluster(1) as (a,):
        subscription = a.subscribe(own=True)
        assert await blocked_steps(lambda: a.broadcast(b"x")) <= MAX_SKIPS + 1
        await a.broadcast_many(PAYLOADS)
        await asyncio.sleep(1)
        assert await blocked_steps(lambda: anext(subscription)) <= MAX_SKIPS + 1


async def read_flood(node, buffer, per_iteration, count):
    """Read at 1 ms per message, while more arrive whenever the loop runs. Return those times."""
    subscription = node.subscribe(buffer=buffer, own=True)
    await node.broadcast(b"x")
    message = await anext(subscription)
    times = []

    async def flood():
        for _ in range(count // per_iteration):
            subscription.put_all([message] * per_iteration)
            times.append(time.monotonic())
            await asyncio.sleep(0)

    task = asyncio.create_task(flood())
    for _ in range(count):
        await anext(subscription)
        time.sleep(0.001)
    await task
    return [later - earlier for earlier, later in itertools.pairwise(times)]


@virtual
async def test_yielding_does_not_let_a_faster_publisher_overflow_the_buffer():
    async with cluster(1) as (a,):
        pauses_s = await read_flood(a, buffer=2_000, per_iteration=300, count=6_000)
        assert max(pauses_s) == pytest.approx(0.3, abs=0.02)


@virtual
async def test_growing_backlog_delays_a_yield_only_briefly_while_the_buffer_has_room():
    async with cluster(1) as (a,):
        pauses_s = await read_flood(a, buffer=100_000, per_iteration=300, count=3_000)
        assert max(pauses_s) == pytest.approx(0.1, abs=0.01)


@virtual
async def test_full_buffer_that_does_not_grow_delays_no_yield():
    async with cluster(2) as (a, b):
        subscription = await backlog(a, b, buffer=len(PAYLOADS))
        with loop_iterations() as times:
            for _ in range(5):
                await anext(subscription)
                time.sleep(STEP_S)
        assert len(times) == 4


@virtual
async def test_concurrent_broadcasts_keep_their_order():
    async def work_and_broadcast(payload):
        time.sleep(STEP_S)
        return (await a.broadcast(payload)).id.seq

    async with cluster(1) as (a,):
        assert await asyncio.gather(*map(work_and_broadcast, PAYLOADS)) == list(range(1, 21))


@virtual
async def test_broadcast_that_is_canceled_while_it_yields_is_sent():
    async with cluster(2) as (a, b):
        subscription = b.subscribe()
        await a.broadcast(b"forms the tree")
        await asyncio.sleep(1)
        await a.broadcast(b"first")
        time.sleep(STEP_S)
        with pytest.raises(TimeoutError):
            async with asyncio.timeout(0):
                await a.broadcast(b"second")
        assert payloads(await take_all(subscription))[1:] == [b"first", b"second"]


@pytest.mark.parametrize(
    ("step_s", "count", "bundles"), [(0, 20, 1), (1e-4, 500, 2), (1e-4, 700, 3), (0.04, 5, 4)]
)
@virtual
async def test_yields_split_a_burst_into_bundles_only_if_it_is_slow_or_long(step_s, count, bundles):
    async with cluster(2) as (a, _):
        await a.broadcast(b"forms the tree")
        await asyncio.sleep(1)
        for _ in range(count):
            time.sleep(step_s)
            await a.broadcast(b"x")
        await asyncio.sleep(0.001)
        assert a.stats()["bundles_built"] == 1 + bundles


@virtual
async def test_read_that_is_canceled_while_it_yields_loses_nothing_and_can_be_retried():
    async def read_now():
        async with asyncio.timeout(0):
            return (await anext(subscription)).payload

    async with cluster(2) as (a, b):
        subscription = await backlog(a, b)
        for expected in PAYLOADS[:3]:
            assert await read_now() == expected
            time.sleep(2 * YIELD_INTERVAL_S)
            with pytest.raises(TimeoutError):
                await read_now()
            time.sleep(2 * YIELD_INTERVAL_S)


def test_blocking_reads_after_shutdown_work_with_or_without_a_running_loop():
    def read(count):
        for _ in range(count):
            time.sleep(2 * YIELD_INTERVAL_S)
            yield subscription.get().payload

    async def read_in_a_coroutine(count):
        return list(read(count))

    with cluster(1) as (a,):
        subscription = a.subscribe(own=True)
        a.broadcast_many(PAYLOADS[:6])
        a.drain()
    assert [*read(3), *asyncio.run(read_in_a_coroutine(3))] == PAYLOADS[:6]


async def test_clients_iterator_yields_before_it_takes_a_message(pki, tmp_path):
    async with (
        serving(pki, tmp_path) as node,
        AsyncClient(tmp_path) as client,
        client.subscribe("data", own=True) as subscription,
    ):
        await node.broadcast_many(PAYLOADS, "data")
        await until(lambda: subscription.pending == len(PAYLOADS))
        assert (await anext(subscription)).payload == PAYLOADS[0]
        time.sleep(2 * YIELD_INTERVAL_S)
        with pytest.raises(TimeoutError):
            async with asyncio.timeout(0):
                await anext(subscription)
        async with asyncio.timeout(0):
            assert (await anext(subscription)).payload == PAYLOADS[1]
