"""In a group without keys, a due retry goes to a replica that has not tried it."""

import asyncio
from collections import Counter, defaultdict

import pytest

from plumtree_quic.testing import cluster
from tests.queues.job_store.test_declared import declare
from tests.rigs.durable import Shop, kept
from tests.rigs.marks import sweep
from tests.rigs.private import policy_text, virtual
from tests.rigs.workers import one_key, publish, sleeps, start

pytestmark = pytest.mark.slow


async def fails(worker, message):
    raise ConnectionError("the database is gone")


def handled(workers):
    return sorted(payload for each in workers for payload in each.handled)


def attempts(workers):
    """Return each job's attempts as pairs of their number and the worker's index."""
    result = defaultdict(list)
    for index, worker in enumerate(workers):
        for message in worker.started:
            result[message.payload].append((message.attempt, index))
    return [sorted(each) for each in result.values()]


def is_failing(worker):
    return "ConnectionError" in " ".join(worker.node.health().reasons)


async def start_each(net, works, **options):
    return [await start(net, f"w#{at}", work=each, **options) for at, each in enumerate(works)]


@pytest.mark.parametrize("options", [{}, {"durable": False}, {"max_retrying": 5}], ids=str)
@virtual
async def test_one_retry_saves_each_job_of_a_broken_worker(options, caplog):
    async with cluster(1) as net:
        workers = await start_each(net, [fails, None, None], retries=1, concurrency=4, **options)
        sent = []
        for first in range(0, 60, 20):
            sent += await publish(net[0], 20, first=first)
            await asyncio.sleep(6.0)
        assert handled(workers) == sent
        assert [is_failing(each) for each in workers] == [True, False, False]
        assert "the database is gone" in caplog.text
        moved = [each for worker in workers[1:] for each in worker.started if each.attempt == 2]
        assert len(moved) == len(workers[0].started) >= 5
        assert not any(each.redelivered or each.origin != net[0].id for each in moved)


@virtual
async def test_retries_reach_the_one_healthy_worker_of_four():
    async with cluster(1) as net:
        workers = await start_each(net, [fails, fails, fails, None], retries=3, concurrency=4)
        sent = await publish(net[0], 40)
        await net.converged(60)
        assert handled(workers) == sent


@pytest.mark.parametrize("count", [1, 2, 3])
@virtual
async def test_bad_job_gets_exactly_its_attempts_and_visits_every_worker_first(count):
    async with cluster(1) as net:
        workers = await start_each(net, [fails] * count, retries=5)
        await publish(net[0], 1)
        await net.converged()
        (rows,) = attempts(workers)
        assert [number for number, _ in rows] == [1, 2, 3, 4, 5, 6]
        assert {index for _, index in rows[:count]} == set(range(count))
        assert kept(net[0]).failed == 1
        assert not any(map(is_failing, workers))


@pytest.mark.parametrize(
    ("call_s", "concurrency", "count"),
    sweep([(1, 10, 300), (25, 2, 16), (25, 1, 6)], ci=[(1, 10, 300), (25, 1, 6)]),
)
@virtual
async def test_retries_wait_for_busy_workers(call_s, concurrency, count):
    running, peak = Counter(), Counter()

    async def work(worker, message):
        running[worker] += 1
        peak[worker] = max(peak[worker], running[worker])
        await asyncio.sleep(call_s)
        running[worker] -= 1

    async with cluster(1) as net:
        workers = await start_each(net, [fails, work, work], retries=5, concurrency=concurrency)
        sent = await publish(net[0], count)
        await asyncio.sleep(call_s * (count / (2 * concurrency) + 2) + 10)
        assert handled(workers) == sent
        assert set(peak.values()) == {concurrency}


@virtual
async def test_worker_that_recovers_takes_back_the_retries_that_wait_for_a_hung_one():
    async with cluster(1) as net:
        broken = await start(net, "w#1", work=fails, retries=1)
        hung = await start(net, "w#2", is_open=False, retries=1)
        sent = await publish(net[0], 12)
        await asyncio.sleep(40.0)
        broken.work = None
        await asyncio.sleep(75.0)
        assert len(broken.handled) == 11
        hung.gate.set()
        await net.converged()
        assert handled([broken, hung]) == sent


@virtual
async def test_long_call_elsewhere_does_not_delay_a_single_retry():
    async def fails_once(worker, message):
        if message.attempt == 1:
            raise ConnectionError

    async with cluster(1) as net:
        slow = await start(net, "w#1", is_open=False, retries=3)
        await publish(net[0], 1)
        free = await start(net, "w#2", work=fails_once, retries=3)
        await asyncio.sleep(11.0)
        for number in range(1, 9):
            await publish(net[0], 1, first=number)
            await asyncio.sleep(1.0)
            assert len(free.handled) == number
        slow.gate.set()


@virtual
async def test_flaky_jobs_do_not_wait_for_a_worker_in_a_long_call():
    async def fails_twice(worker, message):
        if message.attempt <= 2:
            raise ConnectionError

    async with cluster(1) as net:
        slow = await start(net, "w#1", is_open=False, retries=5)
        await publish(net[0], 1)
        free = await start(net, "w#2", work=fails_twice, retries=5, concurrency=4)
        await asyncio.sleep(11.0)
        sent = await publish(net[0], 20, first=1)
        await asyncio.sleep(10.0)
        assert sorted(free.handled) == sent
        slow.gate.set()


@virtual
async def test_outage_that_the_retries_absorb_raises_no_alarm():
    async with cluster(1) as net:
        workers = await start_each(net, [fails] * 3, retries=5, concurrency=10)
        sent = await publish(net[0], 30)
        for step in range(12):
            await asyncio.sleep(0.5)
            assert not any(map(is_failing, workers))
            for worker in workers if step == 2 else ():
                worker.work = None
        assert handled(workers) == sent


@virtual
async def test_outage_uses_up_the_retries_of_no_more_jobs_than_separate_workers_would():
    async with cluster(1) as net:
        workers = await start_each(net, [fails] * 3, retries=5, concurrency=2)
        await publish(net[0], 200)
        await asyncio.sleep(60.0)
        for worker in workers:
            worker.work = None
        await asyncio.sleep(20.0)
        # Each of the six slots would be held for at least 7.75 s by a job that fails for good.
        assert 0 < 200 - len(handled(workers)) <= 6 * 60 / 7.75
        assert {len(rows) for rows in attempts(workers)} <= set(range(1, 7))


@virtual
async def test_keyed_retries_stay_with_their_worker():
    async with cluster(1) as net:
        workers = await start_each(net, [fails] * 3, retries=3, key=one_key)
        await publish(net[0], 2)
        await net.converged()
        assert sorted(len(each.started) for each in workers) == [0, 0, 8]


@virtual
async def test_worker_without_retries_gets_none():
    async with cluster(1) as net:
        broken = await start(net, "w#1", work=fails, retries=2, concurrency=20)
        other = await start(net, "w#2")
        await publish(net[0], 20)
        await net.converged()
        assert {each.attempt for each in other.started} == {1}
        assert {len(rows) for rows in attempts([broken])} == {3}


@virtual
async def test_retry_of_a_private_job_moves_only_to_a_reader(tmp_path):
    policy = tmp_path / "policy.toml"
    policy.write_text(policy_text(["w"]))
    options = {"topic": "**", "retries": 1, "replicas": "/node/*"}
    async with cluster(1, policy=policy) as net:
        workers = await start_each(net, [fails, None], **options)
        outsider = await start(net, "other", **options)
        sent = await publish(net[0], 20, "pay.orders")
        await net.converged()
        assert (handled(workers), outsider.started) == (sent, [])


@pytest.mark.parametrize("victim", [0, 1], ids=["broken", "healthy"])
@pytest.mark.parametrize("ending", ["leave", "crash"])
@virtual
async def test_waiting_retries_survive_the_end_of_either_side(ending, victim):
    async with cluster(1) as net:
        workers = await start_each(net, [fails, sleeps(2.0), sleeps(2.0)], retries=8, concurrency=2)
        sent = await publish(net[0], 40)
        await asyncio.sleep(1.5)
        assert any(each.group.replica._schedule.reserved for each in workers)
        if ending == "crash":
            net.crash(workers[victim].node)
        else:
            await workers[victim].stop()
        await asyncio.sleep(70.0)
        assert sorted(set(handled(workers))) == sent
        assert ending == "crash" or handled(workers) == sent


@virtual
async def test_broken_worker_runs_no_retry_while_a_view_is_unconfirmed():
    async with cluster(1) as net:
        broken, healthy, third = await start_each(
            net, [fails, None, None], retries=1, concurrency=9
        )
        sent = await publish(net[0], 20)
        await asyncio.sleep(0.1)
        with net.delay(1.0, third.node):
            await third.stop()
        await net.converged()
        assert handled([healthy, third]) == sent
        assert {each.attempt for each in broken.started} == {1}


@virtual
async def test_moved_retry_does_not_make_a_long_call_look_stuck():
    async def work(worker, message):
        if message.payload == b"000":
            await asyncio.sleep(60.0)
        else:
            raise ConnectionError

    async with cluster(1) as net:
        first = await start(net, "w#1", work=work, retries=1, concurrency=20)
        await publish(net[0], 1)
        other = await start(net, "w#2", retries=1)
        await publish(net[0], 6, first=1)
        await asyncio.sleep(45.0)
        assert 2 in {each.attempt for each in other.started}
        assert "stuck" not in str(first.node.health())


@virtual
async def test_moving_retries_never_overlap_on_a_lossy_network():
    running, overlaps = set(), []

    async def flaky(worker, message):
        overlaps.extend(running & {message.payload})
        running.add(message.payload)
        await asyncio.sleep(0.2)
        running.discard(message.payload)
        if message.attempt <= int(message.payload) % 4:
            raise ConnectionError

    async with cluster(1) as net:
        workers = await start_each(net, [flaky] * 3, retries=3, concurrency=3)
        with net.lose(0.1), net.delay(0.03):
            sent = await publish(net[0], 100)
            await asyncio.sleep(40.0)
        assert (handled(workers), overlaps) == (sent, [])
        assert sum(map(len, attempts(workers))) == 250


@virtual
async def test_canceled_retry_that_waits_for_a_busy_worker_does_not_run():
    async with cluster(1) as net:
        web = await declare(Shop(net), replicas="/node/w")
        broken = await start(net, "w#1", work=fails, retries=20)
        busy = await start(net, "w#2", is_open=False, retries=20)
        await publish(web, 10)
        await asyncio.sleep(8.0)
        assert busy.group.replica._schedule.reserved
        await web.cancel_pending("g", [each.id for each in await web.pending("g")])
        await asyncio.sleep(2.0)
        count = len(broken.started)
        busy.gate.set()
        await asyncio.sleep(15.0)
        assert (len(busy.started), len(broken.started)) == (1, count)
