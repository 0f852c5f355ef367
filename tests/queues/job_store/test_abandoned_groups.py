"""A group without workers makes room in a full outbox at its own cost."""

import asyncio

import pytest

from plumtree_quic import GiveUp, MemoryStore
from plumtree_quic.queues.job_store.outbox_pools import ABANDONED_S
from tests.rigs.bursts import OUTBOX_JOBS, burst, outbox_jobs, services, waited_s
from tests.rigs.durable import number_of
from tests.rigs.private import virtual

pytestmark = pytest.mark.slow


async def give_up(_node, _message):
    raise GiveUp("a bug")


async def abandon(net, name, topic=None, **options):
    worker = await net.worker(name, topic or name, call_s=0, **options)
    await worker.stop()
    await asyncio.sleep(3)


async def fail(net, web, count, topic="orders", **options):
    """Start the group "billing", and wait until it has failed some jobs."""
    worker = await net.worker(topic=topic, call_s=0, then=give_up, **options)
    await burst(web, range(count), topic)
    await asyncio.sleep(10)
    assert len(await web.failed("billing")) == count
    return worker


async def flood(web, topic, count=3 * OUTBOX_JOBS, **options):
    await burst(web, range(count), topic, interval_s=0.1, **options)
    await asyncio.sleep(3)


async def numbers(node, group, state="pending"):
    """Return the jobs that can still be read."""
    ids = [job.id for job in await getattr(node, state)(group)]
    return sorted(map(number_of, await node.read_jobs(group, ids)))


@pytest.mark.parametrize("options", [{}, {"dead_letter": "dead"}], ids=["failed", "dead-lettered"])
@pytest.mark.parametrize("size", [0, 100_000], ids=["small", "large"])
@virtual
async def test_failed_jobs_of_another_group_stay(options, size):
    async with services(max_message_size=1 << 20) as net:
        web = await net.start()
        await fail(net, web, 5, **options)
        await abandon(net, "scanner")
        await asyncio.sleep(ABANDONED_S if options else 0)
        await flood(web, "scanner", size=size)
        assert await numbers(web, "billing", "failed") == list(range(5))
        assert outbox_jobs(web) <= OUTBOX_JOBS
        assert not waited_s(web)


@virtual
async def test_dead_lettered_jobs_of_a_declared_group_stay():
    async with services() as net:
        web = await net.start(store=MemoryStore(messages_max=OUTBOX_JOBS))
        web.keep_for("billing", topics="orders", replicas="/node/billing")
        await fail(net, web, 5, dead_letter="dead")
        await abandon(net, "scanner")
        await asyncio.sleep(ABANDONED_S)
        await flood(web, "scanner")
        assert await numbers(web, "billing", "failed") == list(range(5))
        assert outbox_jobs(web) == OUTBOX_JOBS - 5


@virtual
async def test_brief_outage_loses_no_job_to_dead_lettered_ones():
    async with services() as net:
        web = await net.start()
        await fail(net, web, OUTBOX_JOBS * 2 // 5, dead_letter="dead")
        await abandon(net, "scanner")
        await flood(web, "scanner", count := OUTBOX_JOBS * 4 // 5)
        assert await numbers(web, "scanner") == list(range(count))


@virtual
async def test_shared_job_stays_for_the_group_in_which_it_has_failed():
    async def fail_first_five(_node, message):
        if number_of(message) < 5:
            raise GiveUp("a bug")

    async with services() as net:
        web = await net.start()
        await abandon(net, "scanner", "orders")
        await net.worker(call_s=0, then=fail_first_five)
        await flood(web, "orders")
        assert await numbers(web, "billing", "failed") == list(range(5))
        assert net.done["billing"] == list(range(5, 3 * OUTBOX_JOBS))
        assert outbox_jobs(web) == OUTBOX_JOBS


@virtual
async def test_pending_jobs_of_a_hung_group_stay():
    async with services() as net:
        web = await net.start()
        worker = await net.worker(call_s=0)
        worker.gate.clear()
        await burst(web, range(5))
        await abandon(net, "scanner")
        await asyncio.sleep(40)
        await flood(web, "scanner")
        assert await numbers(web, "billing") == list(range(5))


@virtual
async def test_larger_of_two_abandoned_groups_loses_its_failed_jobs_and_then_its_oldest():
    async with services() as net:
        web = await net.start()
        await abandon(net, "scanner")
        await burst(web, range(5), "scanner")
        worker = await fail(net, web, 5)
        await worker.stop()
        await asyncio.sleep(3)
        await flood(web, "orders", OUTBOX_JOBS - 7)
        assert await numbers(web, "billing", "failed") == [3, 4]
        assert await numbers(web, "billing") == list(range(OUTBOX_JOBS - 7))
        await flood(web, "orders")
        assert await numbers(web, "scanner") == list(range(5))


@virtual
async def test_two_abandoned_groups_share_what_the_failed_jobs_leave():
    async with services() as net:
        web = await net.start()
        await fail(net, web, 5)
        for name in ("scanner", "resizer"):
            await abandon(net, name)
        await asyncio.gather(flood(web, "scanner"), flood(web, "resizer"))
        await asyncio.sleep(10)
        assert await numbers(web, "billing", "failed") == list(range(5))
        for name in ("scanner", "resizer"):
            assert len(await numbers(web, name)) >= OUTBOX_JOBS // 3


@virtual
async def test_extra_copies_for_an_abandoned_group_make_room_first():
    async with services() as net:
        archive = await net.start("archive", store=MemoryStore(messages_max=OUTBOX_JOBS))
        web = await net.start()
        await fail(net, archive, 5)
        await abandon(net, "scanner", keepers="/node/archive")
        await flood(web, "scanner")
        assert await numbers(archive, "billing", "failed") == list(range(5))
        assert outbox_jobs(archive) == OUTBOX_JOBS


@virtual
async def test_jobs_that_a_full_keeper_refuses_make_room_first():
    async with services() as net:
        keeper = await net.start("keeper", store=MemoryStore(messages_max=10))
        keeper.keep_for(
            "scanner", topics="scanner", replicas="/node/scanner", publishers="/node/web"
        )
        web = await net.start()
        await fail(net, web, 5)
        await abandon(net, "scanner", keepers="/node/keeper")
        await flood(web, "scanner")
        assert await numbers(web, "billing", "failed") == list(range(5))
        assert await numbers(keeper, "scanner") == list(range(10))
        assert outbox_jobs(web) == OUTBOX_JOBS


@pytest.mark.parametrize(("absent_s", "counts"), [(60, [0, 15]), (ABANDONED_S, [5, 10])])
@virtual
async def test_working_group_takes_room_from_an_abandoned_one_but_not_from_a_deploy(
    absent_s, counts
):
    async with services() as net:
        web = await net.start()
        await fail(net, web, 5)
        await net.worker("mailer", "mail", call_s=25)
        await abandon(net, "scanner")
        await burst(web, range(15), "scanner")
        await asyncio.sleep(absent_s)
        await burst(web, range(OUTBOX_JOBS - 15), "mail")
        await asyncio.sleep(3)
        assert [len(await web.failed("billing")), len(await numbers(web, "scanner"))] == counts


@virtual
async def test_outage_does_not_lose_its_jobs_to_an_outbox_full_of_failed_ones():
    async with services() as net:
        web = await net.start()
        await fail(net, web, OUTBOX_JOBS)
        await abandon(net, "scanner")
        await asyncio.sleep(ABANDONED_S)
        await flood(web, "scanner", 20)
        await flood(web, "orders")
        await net.worker("scanner#2", "scanner", call_s=0)
        assert sorted(await net.finish("scanner", 20)) == list(range(20))
