"""A publisher without any setting keeps its jobs through outages, and evicts in a fixed order."""

import asyncio
import time

import pytest

from plumtree_quic import GiveUp, MemoryStore
from tests.rigs.bursts import OUTBOX_JOBS, burst, keeper_of, outbox_jobs, services, waited_s
from tests.rigs.durable import number_of
from tests.rigs.marks import matrix
from tests.rigs.private import policy_text, virtual

pytestmark = pytest.mark.slow

QUIET = {"probe_interval": 10, "suspicion_timeout": 10, "maintenance_interval": 0}
KINDS = {
    "small": ("orders", 0),
    "private": ("pay.card", 0),
    "large": ("orders", 100_000),
    "large and private": ("pay.card", 100_000),
}


@pytest.fixture
def private(tmp_path):
    (path := tmp_path / "policy.toml").write_text(policy_text(["billing", "web"]))
    return path


async def give_up(_node, _message):
    raise GiveUp("a bug")


async def listed(jobs):
    return [each.id.seq for each in await jobs]


@matrix(
    outage_s=[10, 600],
    kind=KINDS,
    ci=[(10, "small"), (600, "private"), (10, "large"), (600, "large and private")],
)
@virtual
async def test_jobs_outlast_the_only_worker(private, kind, outage_s):
    topic, size = KINDS[kind]
    async with services(private, outbox_jobs=1_000, max_message_size=1 << 20, **QUIET) as net:
        web = await net.start()
        worker = await net.worker(topic=topic, call_s=0)
        await burst(web, range(3), topic, size=size, interval_s=0.5)
        await worker.stop()
        await burst(web, range(3, 30), topic, size=size)
        await asyncio.sleep(outage_s)
        await net.worker("billing#2", topic, call_s=0)
        assert sorted(await net.finish("billing", 30)) == list(range(30))
        assert not +net.losses


@virtual
async def test_stored_jobs_outlast_a_weekend():
    store = MemoryStore()
    async with services() as net:
        web = await net.start(store=store)
        worker = await net.worker(call_s=0, durable=True)
        await worker.stop()
        await burst(web, range(10))
        await web.shutdown()
        net.losses.clear()  # it takes a MemoryStore for lost
        asyncio.get_running_loop()._wall_offset_s += 3 * 86_400
        await net.start(store=store)
        await net.worker("billing#2", call_s=0, durable=True)
        assert await net.finish("billing", 10) == list(range(10))
        assert not +net.losses


@virtual
async def test_jobs_that_crash_their_workers_do_not_take_the_others_along():
    async def supervise(slot):
        has_crashed = asyncio.Event()

        async def crash_on_poison(node, message):
            if number_of(message) >= 100:
                net.net.crash(node)
                has_crashed.set()
                await asyncio.Event().wait()

        for generation in range(100):
            await net.worker(f"resize#{slot}-{generation}", then=crash_on_poison)
            await has_crashed.wait()
            has_crashed.clear()
            await asyncio.sleep(5)

    async with services(outbox_jobs=1_000, group_max_messages=1_000) as net:
        web = await net.start()
        supervisors = [asyncio.create_task(supervise(slot)) for slot in range(3)]
        await asyncio.sleep(10)
        await burst(web, [100, 101, 102, *range(30)])
        done = await net.finish("resize", 30)
        for each in supervisors:
            each.cancel()
        assert set(done) == set(range(30))


@virtual
async def test_jobs_that_fit_in_the_backlog_all_run_while_the_keepers_are_down():
    async with services(outbox_jobs=1_000, group_max_messages=50) as net:
        keeper = await net.start("keeper", store=MemoryStore())
        keeper.keep_for(
            "billing", topics="orders", replicas="/node/billing", publishers="/node/web"
        )
        web = await net.start()
        await net.worker(call_s=2, keepers="/node/keeper")
        await keeper.leave()
        await keeper.shutdown()
        await burst(web, range(49))
        assert sorted(await net.finish("billing", 49)) == list(range(49))


@virtual
async def test_keeper_that_drains_a_backlog_does_not_slow_down_new_jobs():
    async with services() as net:
        keeper = await net.start("keeper", store=MemoryStore())
        keeper.keep_for(
            "billing", topics="orders", replicas="/node/billing", publishers="/node/web"
        )
        web = await net.start()
        for number in range(200):
            if number == 100:
                await asyncio.sleep(30)
                await net.worker(keepers="/node/keeper")
            started_at = time.monotonic()
            receipt = await web.broadcast(b"%d" % number, "orders")
            await receipt.kept_by("/node/keeper", group="billing", copies=1)
            assert number < 100 or time.monotonic() - started_at < 0.5
        assert not waited_s(web)


@virtual
async def test_node_that_meets_no_group_starts_no_keeper():
    async with services() as net:
        web = await net.start()
        await net.worker(durable=False, call_s=0)
        await burst(web, range(10))
        assert await net.finish("billing", 10) == list(range(10))
        assert keeper_of(web) is None
        assert web._runtime.broadcaster.outbox_wait is None


@virtual
async def test_eviction_takes_dead_letters_then_failed_jobs_then_those_without_workers():
    async with services() as net:
        web = await net.start()
        away = await net.worker("away", "away")
        await net.worker("failing", "failing", call_s=0, then=give_up)
        await net.worker("letters", "letters", call_s=0, then=give_up, dead_letter="dead")
        await net.worker(call_s=25)
        await away.stop()
        for topic in ("away", "failing", "letters"):
            await burst(web, range(10), topic)
        await asyncio.sleep(40)

        async def counts():
            await asyncio.sleep(1.5)
            lists = (web.failed("letters"), web.failed("failing"), web.pending("away"))
            return [len(await each) for each in lists]

        await burst(web, range(15))
        assert await counts() == [10, 10, 10]
        await burst(web, range(15, 20))
        assert await counts() == [5, 10, 10]
        assert await listed(web.failed("letters")) == list(range(26, 31))
        await burst(web, range(20, 30))
        assert await counts() == [0, 5, 10]
        await burst(web, range(30, 40))
        assert (await counts())[:2] == [0, 0]
        outbox = keeper_of(web).indexer.outbox
        assert outbox.held(*outbox.streams()).ranges() == [(6, 10), (31, 70)]
        assert outbox_jobs(web) == OUTBOX_JOBS
        assert web.stats()["kept_dropped"] == 20
        assert not waited_s(web)


@pytest.mark.parametrize("replicas", [1, 2])
@virtual
async def test_jobs_left_to_a_publisher_that_crashes_are_counted_once(replicas):
    async with services(outbox_jobs=1_000) as net:
        web = await net.start()
        await net.start("other")
        workers = [await net.worker(f"billing#{at}", call_s=0) for at in range(replicas)]
        for worker in workers:
            worker.gate.clear()
        await burst(web, range(100))
        net.net.crash(web)
        for worker in workers:
            worker.gate.set()
        await asyncio.sleep(120)
        lost = sum(each.node.stats()["group_dropped_overflow"] for each in workers)
        assert lost == 100 - len(set(net.done["billing"])) > 0


@virtual
async def test_jobs_left_to_a_publisher_that_was_only_cut_off_are_not_counted():
    async with services(outbox_jobs=1_000) as net:
        web = await net.start()
        await net.start("other")
        await net.worker(call_s=0.2)
        await burst(web, range(100))
        with net.net.partition(web):
            await asyncio.sleep(25)
        assert sorted(await net.finish("billing", 100)) == list(range(100))
        await asyncio.sleep(60)
        assert not +net.losses
