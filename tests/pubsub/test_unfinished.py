"""Each message that a subscriber does not finish is recovered, or reported as lost exactly once."""

import asyncio
import contextlib
import threading
import time

import attrs
import pytest

from plumtree_quic import GiveUp, MemoryStore, NodeClosed
from plumtree_quic.api.message import Gap
from plumtree_quic.testing import cluster
from plumtree_quic.typed import typed
from tests.rigs.marks import matrix
from tests.rigs.private import take_all, virtual
from tests.rigs.waiting import WAIT_S, until
from tests.rigs.workers import Losses

pytestmark = pytest.mark.slow

PAYLOADS = [b"1", b"2", b"3"]


async def fail(message):
    raise ConnectionError("the database is down")


def fail_in_thread(message):
    raise ConnectionError("the database is down")


async def give_up(message):
    raise GiveUp("no such customer")


@typed
async def expect_text(text: str):
    pass


async def hang(message):
    await asyncio.Event().wait()


async def fail_when_canceled(message):
    with contextlib.suppress(asyncio.CancelledError):
        await hang(message)
    await fail(message)


async def fail_late(message):
    """Fail once a node that began to stop a second after the call rejects broadcasts."""
    await asyncio.sleep(9.0)
    await fail(message)


@contextlib.asynccontextmanager
async def worker(net, function, *, store=None, **options):
    """Yield a node that has received PAYLOADS a second ago, and the losses that it reports."""
    delegate = Losses()
    async with net.node("worker", delegate=delegate, store=store) as node:
        node.subscriber("orders", function, **options)
        await net.converged()
        await net[0].broadcast_many(PAYLOADS, "orders")
        await asyncio.sleep(1.0)
        yield node, delegate.counts


ONE_KEY = {"key": lambda _: ""}


@matrix(
    has_store=[False, True],
    options=[{}, {"concurrency": 2}, ONE_KEY],
    function=[fail, fail_in_thread, hang, fail_when_canceled, fail_late],
    ci=[
        (False, {}, fail),
        (True, {"concurrency": 2}, fail),
        (False, ONE_KEY, fail),
        (True, {}, fail_in_thread),
        (False, {"concurrency": 2}, fail_in_thread),
        (True, ONE_KEY, hang),
        (False, {}, hang),
        (False, {"concurrency": 2}, fail_when_canceled),
        (True, {}, fail_when_canceled),
        (False, ONE_KEY, fail_late),
        (True, {}, fail_late),
    ],
)
@virtual
async def test_shutdown_hands_over_each_unfinished_message_once(function, options, has_store):
    async with cluster(1) as net:
        store = MemoryStore() if has_store else None
        async with worker(net, function, store=store, retries=100, **options) as (_, losses):
            pass
        handled = []
        node = net.node("worker", store=store)
        node.subscriber("orders", lambda each: handled.append((each.payload, each.redelivered)))
        async with node:
            await asyncio.sleep(5.0)
        started_count = options.get("concurrency", 1)
        assert handled == [(each, index < started_count) for index, each in enumerate(PAYLOADS)]
        assert losses == {}


@pytest.mark.parametrize("function", [fail, hang])
@pytest.mark.parametrize("concurrency", [1, 2])
@virtual
async def test_shutdown_without_a_peer_reports_each_unfinished_message_once(function, concurrency):
    async with cluster(1) as net:
        async with worker(net, function, retries=100, concurrency=concurrency) as (_, losses):
            await net[0].leave()
            await net[0].shutdown()
        assert losses == {"messages_abandoned": len(PAYLOADS)}


@pytest.mark.parametrize("has_left", [True, False])
@pytest.mark.parametrize("concurrency", [1, 3])
@virtual
async def test_shutdown_brings_a_distant_retry_forward(concurrency, has_left):
    handled, is_up = [], False

    async def save(message):
        if not is_up:
            await fail(message)
        handled.append(message.payload)

    async with cluster(1) as net:
        async with worker(net, save, retries=20, concurrency=concurrency) as (node, losses):
            while node.stats()["calls_retried"] < 7 * concurrency:  # the delay is now 15 to 30 s
                await asyncio.sleep(0.1)
            stopping = asyncio.create_task(node.leave() if has_left else node.shutdown())
            await asyncio.sleep(4.0)
            is_up = True
            await stopping
        assert (sorted(handled), losses) == (PAYLOADS, {})


@pytest.mark.parametrize("has_successor", [False, True])
@virtual
async def test_shutdown_spreads_the_attempts_and_then_leaves_the_message_to_a_successor(
    has_successor,
):
    times = {payload: [] for payload in PAYLOADS}

    async def save(message):
        times[message.payload].append(time.monotonic())
        await fail(message)

    async with cluster(1) as net:
        async with worker(net, save, retries=8, concurrency=3) as (_, losses):
            if not has_successor:
                await net[0].leave()
                await net[0].shutdown()
                await asyncio.sleep(0.1)
            stopped_at = time.monotonic()
        assert [len(each) for each in times.values()] == [9] * 3
        assert all(each[-1] > stopped_at + 4.0 for each in times.values())
        assert losses == ({} if has_successor else {"messages_failed": 3})


@pytest.mark.parametrize("options", [{}, {"group": "g", "durable": False}], ids=list)
@pytest.mark.parametrize("function", [fail, fail_in_thread, give_up, expect_text])
@virtual
async def test_final_failure_is_a_loss_unless_it_is_dead_lettered(function, options):
    async with cluster(1) as net:
        async with worker(net, function, **options) as (_, losses):
            await asyncio.sleep(2.0)
            assert losses == {"messages_failed": 3}
        assert losses == {"messages_failed": 3}
    async with cluster(1) as net:
        async with worker(net, function, dead_letter="failed", **options) as (_, losses):
            pass
        assert losses == {}


@virtual
async def test_last_report_ignores_the_rate_limit():
    async with cluster(1) as net:
        async with worker(net, fail) as (_, losses):
            await asyncio.sleep(1.0)
            await net[0].broadcast(b"4", "orders")
            await asyncio.sleep(2.0)
            assert losses == {"messages_failed": 3}
        assert losses == {"messages_failed": 4}


@pytest.mark.parametrize("has_left", [True, False])
@virtual
async def test_retry_that_shutdown_cuts_off_is_dead_lettered(has_left):
    async with cluster(1) as net:
        letters = net[0].subscribe("failed")
        options = {"retries": 100, "concurrency": 3, "dead_letter": "failed"}
        async with worker(net, fail, **options) as (node, losses):
            if not has_left:
                await node.shutdown()
        assert (sorted(each.payload for each in await take_all(letters)), losses) == (PAYLOADS, {})


@virtual
async def test_dead_letter_that_a_stopping_node_rejects_is_reported():
    async with cluster(1) as net:
        async with worker(net, fail_late, concurrency=3, dead_letter="failed") as (_, losses):
            pass
        assert losses == {"dead_letters_unsent": 3}


@pytest.mark.parametrize("size", [10, 60_000])
@pytest.mark.parametrize(("ack", "letter_count"), [("auto", 4), ("manual", 0)])
@virtual
async def test_drained_node_dead_letters_what_it_would_otherwise_lose(ack, letter_count, size):
    async with cluster(1) as net:
        letters = net[0].subscribe("failed")
        options = {"concurrency": 3, "dead_letter": "failed", "store": MemoryStore()}
        options |= {"ack": ack, "name": "jobs"}
        async with worker(net, fail_late, **options) as (node, losses):
            await node.drain()
            await net[0].broadcast(bytes(size), "orders")
            await asyncio.sleep(30.0)
            with pytest.raises(NodeClosed):
                await node.broadcast(b"", "failed")
        assert (len(await take_all(letters)), losses) == (letter_count, {})


@pytest.mark.parametrize(
    ("function", "options"),
    [(fail, {}), (fail, {"retries": 100}), (hang, {}), (fail_late, {"dead_letter": "failed"})],
)
@virtual
async def test_unacknowledged_message_is_redelivered_and_not_reported(function, options):
    async with cluster(1) as net:
        store = MemoryStore()
        async with worker(net, function, store=store, ack="manual", name="jobs", **options) as (
            _,
            losses,
        ):
            pass
        async with net.node("worker", store=store) as node:
            messages = await take_all(node.subscribe("orders", ack="manual", name="jobs"))
        assert ([each.payload for each in messages], losses) == (PAYLOADS, {})


@virtual
async def test_message_that_is_given_up_and_acknowledged_is_reported():
    async with cluster(1) as net:
        async with worker(net, give_up, store=MemoryStore(), ack="manual", name="jobs") as (
            _,
            losses,
        ):
            pass
        assert losses == {"messages_failed": 3}


@virtual
async def test_gaps_are_not_counted_as_abandoned_messages():
    async def reload():
        if is_hanging:
            await asyncio.Event().wait()

    async def ignore(message):
        pass

    is_hanging = False
    async with cluster(1) as net:
        async with worker(net, ignore, order="fifo", on_gap=reload) as (node, losses):
            is_hanging = True
            (subscriber,) = node._runtime.subscribers._subscribers
            subscriber.subscription.put_all([Gap(net[0].id, 1, seq, seq) for seq in (7, 9)])
        assert losses == {}


@pytest.mark.parametrize(("function", "concurrency"), [(hang, 1), (hang, 3), (fail, 3)])
@virtual
async def test_message_is_reported_when_all_tasks_are_canceled(function, concurrency):
    async with cluster(1) as net:
        async with worker(net, function, retries=100, concurrency=concurrency) as (node, losses):
            (subscriber,) = node._runtime.subscribers._subscribers
            for task in [*(each.task for each in subscriber.tasks), *subscriber.pool.tasks]:
                task.cancel()
            await asyncio.sleep(3.0)
            assert losses == {"messages_abandoned": concurrency}
        # Any other message goes to the next process.
        assert losses == {"messages_abandoned": concurrency}


async def test_failure_in_a_thread_is_reported_after_its_task_was_canceled():
    has_started, may_fail = threading.Event(), threading.Event()

    def save(message):
        has_started.set()
        may_fail.wait(WAIT_S)
        raise ConnectionError

    async with cluster(1) as (node,):
        node.subscriber("orders", save, own=True)
        await node.broadcast(b"", "orders")
        await until(has_started.is_set)
        (subscriber,) = node._runtime.subscribers._subscribers
        (reader := subscriber.tasks[0].task).cancel()
        await asyncio.wait([reader])
        may_fail.set()
        await until(lambda: node.stats()["messages_abandoned"] == 1)


@virtual
async def test_bookmark_keeps_the_place_of_the_subscriber_that_is_furthest_behind():
    store, handled, delegate = MemoryStore(), set(), Losses()
    payloads = [b"%d" % number for number in range(40)]

    async def slow(message):
        await asyncio.sleep(1.0)
        handled.add(message.payload)

    async def quick(message):
        pass

    async with cluster(1) as net:
        for run in range(3):
            node = net.node("worker", store=store, delegate=delegate)
            node.subscriber("orders", slow)
            node.subscriber("orders", quick)
            subscriber, _ = node._runtime.subscribers._subscribers
            subscriber.options = attrs.evolve(subscriber.options, buffer=4)
            async with node:
                await asyncio.sleep((2.0, 2.0, 60.0)[run])
                if run == 0:
                    await net[0].broadcast(b"0", "orders")
                    await asyncio.sleep(0.1)
                    leaving = asyncio.create_task(node.leave())
                    await asyncio.sleep(0.3)
                    for payload in payloads[1:]:
                        await net[0].broadcast(payload, "orders")
                        await asyncio.sleep(0.01)
                    await leaving
        assert (handled, delegate.counts) == (set(payloads), {})
