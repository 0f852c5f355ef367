"""Delayed jobs, and those between two attempts of `retry_for`, as the replicas see them."""

import asyncio
import datetime
import math
import time
from collections import defaultdict
from itertools import pairwise

import pytest

from plumtree_quic import ConfigError, GiveUp, MemoryStore, PlumtreeConfig
from plumtree_quic.queues.replica import group as group_module
from plumtree_quic.testing import cluster
from tests.queues.job_store.test_declared import declare
from tests.rigs.durable import Shop, kept, logged
from tests.rigs.marks import matrix
from tests.rigs.private import virtual
from tests.rigs.workers import Worker, one_key, publish, start

pytestmark = pytest.mark.slow


class Calls:
    """Sends delayed jobs, and records how late each call starts. Those in `failing` raise."""

    def __init__(self, publisher):
        self.publisher, self.due, self.failing = publisher, {}, set()
        self.lateness = defaultdict(list)

    async def send(self, delays_s):
        payloads = []
        for delay_s in delays_s:
            payloads.append(payload := b"job %03d" % len(self.due))
            self.due[payload] = time.time() + delay_s
            headers = {"job.due": str(math.ceil(1000 * self.due[payload]))} if delay_s else None
            await self.publisher.broadcast(payload, "orders", headers=headers)
        return payloads

    async def __call__(self, worker, message):
        self.lateness[message.payload].append(time.time() - self.due[message.payload])
        if message.payload in self.failing:
            raise ConnectionError("the customer is down")

    def ran_once(self, within_s):
        runs = [self.lateness[each] for each in self.due]
        return all(len(each) == 1 and 0 <= each[0] < within_s for each in runs)


@matrix(
    options=[{}, {"durable": False}, {"key": one_key}],
    count=[1, 3],
    ci=[({}, 3), ({"durable": False}, 1), ({"key": one_key}, 3)],
)
@virtual
async def test_delayed_jobs_start_on_time_and_delay_nothing(count, options):
    async with cluster(1) as net:
        calls = Calls(net[0])
        workers = [await start(net, f"w#{at}", work=calls, **options) for at in range(count)]
        await calls.send([90, 0, 70, 0, 80, 0.2])
        await asyncio.sleep(65.0)
        for worker in workers:
            stats = worker.group.stats()
            assert (stats.scheduled, stats.backlog, stats.oldest_s) == (3, 0, 0)
            assert stats.next_due_s == pytest.approx(5.0, abs=0.1)
            assert not worker.node.health().reasons
        await asyncio.sleep(30.0)
        assert calls.ran_once(within_s=0.15)
        assert workers[0].group.stats().next_due_s is None


@virtual
async def test_age_of_a_delayed_job_counts_from_its_time():
    async with cluster(1) as net:
        worker = await start(net, "w", is_open=False)
        await Calls(net[0]).send([50])
        await asyncio.sleep(53.0)
        assert worker.group.stats().oldest_s == pytest.approx(3.0, abs=0.1)
        worker.gate.set()


@virtual
async def test_delayed_job_joins_the_order_of_its_key_when_it_is_due():
    async with cluster(1) as net:
        worker = await start(net, "w", is_open=False, key=one_key, concurrency=4)
        calls = Calls(net[0])
        late, *early = await calls.send([5, 0, 0])
        await asyncio.sleep(6.0)
        last = await calls.send([0])
        worker.gate.set()
        await asyncio.sleep(1.0)
        assert worker.handled == [*early, late, *last]


@virtual
async def test_jobs_of_a_key_that_came_due_without_a_worker_run_in_order_of_their_times():
    async with cluster(1) as net:
        await (await start(net, "w#1", key=one_key)).stop()
        calls = Calls(net[0])
        last, second = await calls.send([20, 10])
        await asyncio.sleep(5.0)
        (first,) = await calls.send([0])
        await asyncio.sleep(10.0)
        (third,) = await calls.send([0])
        await asyncio.sleep(10.0)
        worker = await start(net, "w#2", key=one_key)
        await asyncio.sleep(5.0)
        assert worker.handled == [first, second, third, last]


@pytest.mark.parametrize("text", ["", "soon", "-5", "1e15", "9" * 16, "1750000000.5"])
@virtual
async def test_other_values_of_the_header_are_no_delay(text):
    async with cluster(1) as net:
        worker = await start(net, "w")
        await net[0].broadcast(b"job", "orders", headers={"job.due": text})
        await net.converged()
        assert worker.started[0].headers == {"job.due": text}


@pytest.mark.parametrize("ending", ["leave", "crash"])
@virtual
async def test_delayed_jobs_survive_their_publisher_and_each_worker(ending):
    async with cluster(1) as net:
        web = net.node("web")
        await web.start()
        calls = Calls(web)
        workers = [await start(net, f"w#{at}", work=calls) for at in range(2)]
        await calls.send(range(100, 120))
        await asyncio.sleep(2.0)
        net.crash(web)
        await asyncio.sleep(30.0)
        new = await start(net, "w#new", work=calls)
        for worker in workers:
            began = time.monotonic()
            if ending == "crash":
                net.crash(worker.node)
            else:
                await worker.stop()
            assert time.monotonic() < began + 3
        await asyncio.sleep(95.0)
        assert calls.ran_once(within_s=0.1)
        assert not any(each.redelivered for each in new.started)


@virtual
async def test_last_worker_of_a_plain_group_stops_at_once_and_reports_its_delayed_jobs():
    async with cluster(1) as net:
        worker = await start(net, "w", durable=False)
        await Calls(net[0]).send([100, 200])
        await asyncio.sleep(1.0)
        began = time.monotonic()
        await worker.stop()
        assert time.monotonic() < began + 3
        assert (worker.started, worker.losses.total()) == ([], 2)


@virtual
async def test_each_worker_goes_by_its_own_clock(monkeypatch):
    async with cluster(1) as net:
        calls, workers, skews_s = Calls(net[0]), [], (20, 0, -20)
        for skew_s in skews_s:
            with monkeypatch.context() as patch:
                patch.setattr(
                    group_module, "wall_ms", lambda s=skew_s: int(1e3 * (time.time() + s))
                )
                workers.append(await start(net, f"w#{len(workers)}", work=calls))
        sent = await calls.send([60] * 30)
        await asyncio.sleep(85.0)
        assert sorted(each for worker in workers for each in worker.handled) == sent
        for worker, skew_s in zip(workers, skews_s, strict=True):
            assert worker.handled
            assert all(0 <= calls.lateness[each][0] + skew_s < 0.1 for each in worker.handled)


@virtual
async def test_partition_that_heals_before_their_time_repeats_no_delayed_job():
    async with cluster(1) as net:
        calls = Calls(net[0])
        workers = [await start(net, f"w#{at}", work=calls) for at in range(3)]
        await calls.send([150] * 10)
        await asyncio.sleep(1.0)
        with net.partition(workers[0].node):
            await calls.send([150] * 10)
            await asyncio.sleep(60.0)
        await asyncio.sleep(95.0)
        assert calls.ran_once(within_s=0.1)


@virtual
async def test_job_that_is_due_during_a_partition_runs_at_most_once_on_each_side():
    async with cluster(1) as net:
        calls = Calls(net[0])
        workers = [await start(net, f"w#{at}", work=calls) for at in range(3)]
        sent = await calls.send([50] * 20)
        await asyncio.sleep(1.0)
        with net.partition(workers[0].node):
            await asyncio.sleep(60.0)
        await net.converged(120)
        assert sorted(workers[1].handled + workers[2].handled) == sent
        assert len(set(workers[0].handled)) == len(workers[0].handled)
        assert min(map(min, calls.lateness.values())) >= 0


@pytest.mark.parametrize("options", [{}, {"key": one_key}], ids=["unkeyed", "keyed"])
@virtual
async def test_sleeping_job_that_a_new_worker_rejects_holds_up_nothing(options):
    async with cluster(1) as net:
        calls = Calls(net[0])
        old = await start(net, "w#1", work=calls, **options)
        rejected = await calls.send([3600, 90])
        await asyncio.sleep(1.0)
        new = await start(net, "w#2", work=calls, rejected=rejected, **options)
        await calls.send([0] * 10)
        await asyncio.sleep(80.0)
        assert not new.node.health().reasons
        await calls.send([0, 0, 20, 20])
        await asyncio.sleep(25.0)
        del calls.due[rejected[0]]
        assert calls.ran_once(within_s=2.5)
        assert kept(net[0]).failed == 0
        began = time.monotonic()
        await old.stop()
        assert time.monotonic() < began + 3
        assert len(await net[0].pending("g")) + len(await net[0].failed("g")) == 1


@virtual
async def test_jobs_beyond_a_quarter_of_the_backlog_are_listed_as_failed(caplog):
    config = PlumtreeConfig.lan(group_max_messages=40)
    async with cluster(1, config=config) as net:
        first = await start(net, "w#1")
        await publish(net[0], 1)
        await net.converged()
        await first.stop()
        calls = Calls(net[0])
        await calls.send([60] * 13)
        worker = await start(net, "w#2", work=calls)
        await asyncio.sleep(10.0)
        assert (worker.group.stats().scheduled, kept(net[0]).failed) == (10, 3)
        assert "fill a quarter" in logged(caplog, "group.failed")[0]
        assert "so many scheduled jobs" in str(worker.node.health())
        prompt = await calls.send([0] * 100)  # more than the backlog holds
        await asyncio.sleep(30.0)
        assert sorted(worker.handled) == prompt
        await asyncio.sleep(25.0)
        assert await net[0].retry_failed("g") == 3
        await net.converged()
        assert calls.ran_once(within_s=30)
        assert "so many scheduled jobs" not in str(worker.node.health())


# --- retry_for ------------------------------------------------------------------------------------


@pytest.mark.parametrize("count", [1, 3])
@virtual
async def test_retry_for_waits_half_to_all_of_the_age_and_ends_at_the_deadline(count):
    async with cluster(1) as net:
        calls = Calls(net[0])
        workers = [await start(net, f"w#{at}", work=calls, retry_for=100) for at in range(count)]
        calls.failing.update(bad := await calls.send([20]))
        await asyncio.sleep(110.0)
        (good,) = await calls.send([0])
        await asyncio.sleep(5.0)
        assert calls.lateness[good][0] < 0.1
        assert not any(each.node.health().reasons for each in workers)
        assert [each.group.stats().scheduled for each in workers] == [1] * count
        assert not kept(net[0]).failed
        await asyncio.sleep(20.0)
        ages = calls.lateness[bad[0]]
        assert 100 <= ages[-1] < 100.2
        for age, following in pairwise(ages[:-1]):
            assert max(0.5, age / 2) - 0.01 <= following - age <= max(0.5, age) + 0.15
        numbers = [each.attempt for at in workers for each in at.started if each.payload in bad]
        assert sorted(numbers) == list(range(1, len(ages) + 1))
        assert kept(net[0]).failed == 1


@virtual
async def test_retry_for_leaves_a_broken_worker_which_is_reported():
    async def fails(worker, message):
        raise ConnectionError

    async with cluster(1) as net:
        broken = await start(net, "w#1", work=fails, retry_for=datetime.timedelta(hours=1))
        healthy = await start(net, "w#2", retry_for=3600)
        sent = await publish(net[0], 15)
        await asyncio.sleep(11.0)
        sent += await publish(net[0], 15, first=15)
        await asyncio.sleep(3.0)
        assert sorted(healthy.handled) == sent
        assert "ConnectionError" in " ".join(broken.node.health().reasons)


@virtual
async def test_new_worker_learns_when_retries_are_due():
    async with cluster(1) as net:
        calls = Calls(net[0])
        old = await start(net, "w#1", work=calls, retry_for=3600)
        calls.failing.update(sent := await calls.send([1] * 40))
        await asyncio.sleep(200.0)
        new = await start(net, "w#2", work=calls, retry_for=3600)
        await old.stop()
        await asyncio.sleep(3.0)
        assert len(new.started) < 8
        calls.failing.clear()
        await asyncio.sleep(210.0)
        assert sorted(old.handled + new.handled) == sent
        assert min(each.attempt for each in new.started) > 8


@virtual
async def test_retry_for_goes_on_after_all_workers_were_down_and_then_dead_letters():
    options = {"retry_for": 120, "dead_letter": "dead"}
    async with cluster(1) as net:
        web = net.node("web", store=MemoryStore())
        await web.start()
        calls = Calls(web)
        letters = net[0].subscribe("dead")
        old = await start(net, "w#1", work=calls, **options)
        calls.failing.update(sent := await calls.send([1]))
        await asyncio.sleep(30.0)
        await old.stop()
        await asyncio.sleep(30.0)
        await start(net, "w#2", work=calls, **options)
        letter = await asyncio.wait_for(anext(letters), 100)
        assert letter.payload == sent[0]
        assert 120 <= calls.lateness[sent[0]][-1] < 121


@virtual
async def test_give_up_and_a_cancellation_end_retry_for():
    async def work(worker, message):
        raise GiveUp("unknown customer") if message.payload == b"000" else ConnectionError

    async with cluster(1) as net:
        web = await declare(Shop(net), replicas="/node/w")
        worker = await start(net, "w", work=work, retry_for=3600)
        await publish(web, 2)
        await asyncio.sleep(20.0)
        (waiting,) = await web.pending("g")
        await web.cancel_pending("g", [waiting.id])
        await asyncio.sleep(1.0)
        count = len(worker.started)
        await asyncio.sleep(60.0)
        assert (len(worker.started), worker.group.stats().scheduled) == (count, 0)
        assert [each.payload for each in worker.started].count(b"000") == kept(web).failed == 1


@virtual
async def test_retry_for_fails_a_job_that_has_no_room_to_sleep(caplog):
    async with cluster(1, config=PlumtreeConfig.lan(group_max_messages=40)) as net:
        calls = Calls(net[0])
        worker = await start(net, "w", work=calls, retry_for=3600)
        await calls.send([1000] * 10)
        calls.failing.add(b"job 010")
        await calls.send([0])
        await asyncio.sleep(20.0)
        assert (worker.group.stats().scheduled, kept(net[0]).failed) == (10, 1)
        assert any("fill a quarter" in each for each in logged(caplog, "subscriber.retry"))


@virtual
async def test_broadcast_does_not_wait_for_sleeping_retries_that_fill_the_outbox():
    async with cluster(1) as net:
        web = net.node("web", store=MemoryStore(messages_max=20))
        await web.start()
        calls = Calls(web)
        worker = await start(net, "w", work=calls, retry_for=3600)
        calls.failing.update(b"job %03d" % number for number in range(30))
        async with asyncio.timeout(60):
            for _ in range(31):
                sent = await calls.send([0])
                await asyncio.sleep(0.5)
        assert worker.handled == sent
        calls.failing.clear()
        await asyncio.sleep(60.0)
        assert len(worker.handled) == 31


@virtual
async def test_age_of_a_retried_job_does_not_count_from_its_old_due_time():
    async with cluster(1) as net:
        calls = Calls(net[0])
        worker = await start(net, "w", work=calls)
        calls.failing.update(await calls.send([1]))
        await asyncio.sleep(30.0)
        worker.gate.clear()
        await net[0].retry_failed("g")
        await asyncio.sleep(3.0)
        assert kept(net[0]).oldest_s == pytest.approx(3.0, abs=0.2)
        worker.gate.set()


@pytest.mark.parametrize(
    ("options", "text"),
    [
        *(({"retry_for": each}, "retry_for") for each in (0, -1, True, "1h", math.nan, math.inf)),
        ({"retry_for": datetime.timedelta(days=7, seconds=1)}, "at most 7 days"),
        ({"retry_for": 5, "durable": False}, "durable group"),
        ({"retry_for": 5, "group": None}, "durable group"),
        ({"retry_for": 5, "retries": 1}, "replaces retries"),
        ({"retry_for": 5, "key": one_key}, "with key"),
    ],
)
@virtual
async def test_invalid_retry_for_is_rejected(options, text):
    async with cluster(0) as net:
        with pytest.raises(ConfigError, match=text):
            Worker(net.node("w"), **options)
