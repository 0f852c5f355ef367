"""How a node calls a subscriber: the cost of retries, cancellation, and giving up."""

import asyncio

import pytest

from plumtree_quic import GiveUp, HealthStatus, MemoryStore
from plumtree_quic.concurrency.threads import DaemonThreadPool
from plumtree_quic.testing import cluster
from tests.rigs import clients
from tests.rigs.private import take_all, virtual
from tests.rigs.site import ALLOW_ALL
from tests.rigs.workers import publish, start

each_mode = pytest.mark.parametrize(
    "options", [{}, {"concurrency": 2}, {"group": "g"}], ids=["serial", "concurrent", "group"]
)


def outcomes(caplog):
    return [record.outcome for record in caplog.records if hasattr(record, "outcome")]


async def fail(*_):
    raise ValueError


async def decline(*_):
    raise GiveUp("declined")


@pytest.mark.parametrize("is_async", [False, True])
@pytest.mark.parametrize("options", [{"retries": 1}, {"dead_letter": "failed"}], ids="".join)
@virtual
async def test_successful_calls_create_no_tasks(monkeypatch, is_async, options):
    batches, submit = [], DaemonThreadPool.submit
    monkeypatch.setattr(
        DaemonThreadPool, "submit", lambda *arguments: batches.append(None) or submit(*arguments)
    )

    async with cluster(1) as (node,):
        handled = []

        async def handle(message):
            handled.append(asyncio.current_task())

        node.subscriber("orders", handle if is_async else handled.append, own=True, **options)
        await node.broadcast_many([b""] * 500, "orders")
        await asyncio.sleep(1.0)
        assert len(handled) == 500
        assert len(set(handled)) == 1 if is_async else len(batches) < 10


@each_mode
@virtual
async def test_call_that_cancels_its_own_task_is_retried_after_a_delay(options):
    async with cluster(1) as (node,):
        letters, times = node.subscribe("failed", own=True), []

        @node.subscriber("orders", own=True, retries=1, dead_letter="failed", **options)
        async def handle(message):
            times.append(asyncio.get_running_loop().time())
            asyncio.current_task().cancel()
            await asyncio.sleep(0)

        await node.broadcast(b"", "orders")
        (letter,) = await take_all(letters, 30.0)
        assert letter.headers["dead-letter.error"] == "CancelledError"
        first, second = times
        assert second - first >= 0.25


@pytest.mark.parametrize("options", [{}, {"retries": 100}, {"retries": 100, "group": "g"}])
@pytest.mark.parametrize("error", [None, ValueError, asyncio.CancelledError])
@pytest.mark.parametrize("cleanup_s", [0.0, 3.0])
@virtual
async def test_canceling_all_tasks_ends_them_whatever_the_call_does(
    options, error, cleanup_s, caplog
):
    async with cluster(1) as (node,):
        started = asyncio.Event()

        @node.subscriber("orders", own=True, **options)
        async def handle(message):
            if started.is_set():
                raise ValueError
            started.set()
            try:
                await asyncio.sleep(60.0)
            except asyncio.CancelledError:
                if cleanup_s:
                    await asyncio.sleep(cleanup_s)
                if error is not None:
                    raise error

        receipt = await node.broadcast(b"", "orders")
        await started.wait()
        tasks = asyncio.all_tasks() - {asyncio.current_task()}
        for task in tasks:
            task.cancel()
        _, pending = await asyncio.wait(tasks, timeout=cleanup_s + 0.1)
        assert not pending
        assert f"cancelled externally, on message {receipt.id}" in caplog.text


FORGETS_ITS_NODE = """
import asyncio, logging
from plumtree_quic.testing import cluster

logging.disable()

async def main():
    context = cluster(1)
    (node,), started = await context.__aenter__(), asyncio.Event()

    @node.subscriber("orders", own=True)
    async def handle(message):
        started.set()
        try:
            await asyncio.Event().wait()
        except BaseException:
            pass

    await node.broadcast(b"", "orders")
    await started.wait()
    return context

asyncio.run(main())
print("exited")
"""


@pytest.mark.slow
async def test_node_that_was_never_shut_down_lets_the_process_exit():
    assert await clients.output_of(FORGETS_ITS_NODE) == "exited"


@each_mode
@virtual
async def test_give_up_is_counted_and_does_not_affect_health(options, caplog):
    async with cluster(2) as (a, b):
        b.subscriber("orders", decline, retries=3, **options)
        await publish(a, 10)
        await asyncio.sleep(10.0)
        stats = b.stats()
        assert (stats["messages_given_up"], stats["calls_retried"]) == (10, 0)
        assert (stats["delegate_errors"], b.health().status) == (0, HealthStatus.HEALTHY)
        # The publisher logs a group's failed jobs too, in one line.
        assert outcomes(caplog) == (["kept"] * 11 if "group" in options else ["dropped"] * 10)


@virtual
async def test_give_up_is_not_acknowledged_if_its_dead_letter_is_rejected(tmp_path, caplog):
    deny = '[[deny]]\nidentities = ["/node/*"]\nmay = ["publish"]\ntopics = ["failed"]\n'
    (policy := tmp_path / "policy").write_text(ALLOW_ALL + deny)
    async with cluster(1, policy=policy) as net:
        store = MemoryStore()
        async with net.node("b", store=store) as b:
            b.subscriber("orders", decline, dead_letter="failed", ack="manual", name="jobs")
            await net.converged()
            await net[0].broadcast(b"tea", "orders")
            await net.converged()
        assert outcomes(caplog) == ["unacknowledged"]
        async with net.node("b", store=store) as b:
            assert len(await take_all(b.subscribe("orders", ack="manual", name="jobs"))) == 1


@pytest.mark.slow
@pytest.mark.parametrize(
    ("is_drained", "dead_letter", "expected"),
    [
        # The last outcome is the publisher's, which lists the job.
        (False, "failed", ["dead_lettered", "kept"]),
        (False, None, ["kept", "kept"]),
        (True, "failed", ["given_back", "dead_lettered", "kept"]),
    ],
)
@virtual
async def test_replica_can_give_up_while_it_stops(caplog, is_drained, dead_letter, expected):
    async def decline_late(worker, message):
        await asyncio.sleep(20.0 if is_drained else 2.0)
        await decline()

    async with cluster(1) as net:
        letters = net[0].subscribe("failed")
        options = {"work": decline_late, "retries": 3, "dead_letter": dead_letter}
        workers = [await start(net, f"w#{number}", **options) for number in range(2)]
        await publish(net[0], 1)
        await asyncio.sleep(0.1)
        owner, other = sorted(workers, key=lambda worker: not worker.started)
        await (owner.node.drain() if is_drained else owner.stop())
        assert len(await take_all(letters, 60.0)) == bool(dead_letter)
        assert (len(other.started), outcomes(caplog)) == (is_drained, expected)


@pytest.mark.slow
@virtual
async def test_no_replica_gets_the_dead_letters_of_its_group():
    async with cluster(1) as net:
        options = {"topic": "orders.*", "dead_letter": "orders.failed"}
        replicas = [await start(net, f"w#{number}", work=fail, **options) for number in range(3)]
        namesake = await start(net, "audit", **options)
        await publish(net[0], 20, "orders.new")
        await asyncio.sleep(10.0)
        assert [each.topic for worker in replicas for each in worker.started] == ["orders.new"] * 20
        assert sum(worker.node.stats()["dead_letters_skipped"] for worker in replicas) == 20
        assert len(namesake.handled) == 40


@virtual
async def test_own_dead_letter_is_recognized_after_a_restart():
    async with cluster(1) as net:
        store, topics = MemoryStore(), []

        async def handle(message):
            topics.append(message.topic)
            raise ValueError

        options = {"own": True, "ack": "manual", "name": "jobs", "dead_letter": "failed"}
        async with net.node("b", store=store) as b:

            @b.subscriber("*", **options)
            async def fail_while_stopping(message):
                await asyncio.sleep(1.0)
                await handle(message)

            await b.broadcast(b"", "orders")
            await asyncio.sleep(0.1)
        async with net.node("b", store=store) as b:
            b.subscriber("*", handle, **options)
            await asyncio.sleep(5.0)
            assert (topics, b.stats()["dead_letters_skipped"]) == (["orders"], 1)


@pytest.mark.parametrize("size", range(820, 1_021, 20))
@virtual
async def test_own_dead_letter_is_recognized_whether_or_not_its_headers_fit(size):
    async with cluster(1) as (node,):
        letters = node.subscribe("failed", own=True)
        node.subscriber(None, fail, own=True, dead_letter="failed")
        await node.broadcast(b"", "orders", headers={"a": "x" * size})
        (letter,) = await take_all(letters)
        assert ("a" in letter.headers) != ("dead-letter.headers" in letter.headers)
        assert node.stats()["dead_letters_skipped"] == 1


@virtual
async def test_gap_does_not_stall_a_store_reader_with_a_buffer_of_one():
    async with cluster(1) as net, net.node("b", store=MemoryStore()) as node:
        for _ in range(5):
            await node.broadcast(b"", "orders")
        orders = node.subscribe("orders", own=True, since=0, buffer=1, on_gap=lambda: None)
        await asyncio.sleep(1.3)
        orders.signal_gap()
        async with asyncio.timeout(0.01):  # a periodic retry would also resume the reader
            for _ in range(5):
                await anext(orders)


@virtual
async def test_application_can_reset_the_count_of_dropped_messages():
    async with cluster(1) as (node,):
        orders = node.subscribe("orders", own=True, buffer=1, when_full="drop_newest")
        for expected in (2, 3):
            orders.dropped = 0
            await node.broadcast_many([b""] * 3, "orders")
            await asyncio.sleep(1.0)
            assert orders.dropped == expected
