"""A full outbox makes broadcasts wait for a working group, and for nothing else."""

import asyncio
import time
from functools import partial

import pytest

from plumtree_quic import MemoryStore, NodeClosed, OutboxFull, TimedOut
from tests.rigs import inside
from tests.rigs.bursts import (
    OUTBOX_JOBS,
    burst,
    job,
    outbox_bytes,
    outbox_jobs,
    services,
    waited_s,
)
from tests.rigs.durable import number_of, problems
from tests.rigs.marks import matrix, scaled
from tests.rigs.private import policy_text, virtual

pytestmark = pytest.mark.slow

COUNT = 90
JOBS = list(range(COUNT))
LARGE = {"max_message_size": 1 << 20, "outbox_bytes": 1 << 20, "group_max_bytes": 2 << 20}


@pytest.fixture
def private(tmp_path):
    (path := tmp_path / "policy.toml").write_text(policy_text(["billing", "web"]))
    return path


async def fill(web, topic="orders"):
    """Publish until a call times out. Return the number of jobs sent, and the error."""
    for number in JOBS:
        try:
            await burst(web, [number], topic, timeout=0.05)
        except TimedOut as error:
            return number, str(error)
    raise AssertionError("no call has waited")


async def peak_of(measure, task):
    peak = 0
    while not task.done():
        peak = max(peak, measure())
        await asyncio.sleep(0.02)
    task.result()
    return peak


# --- bursts ---------------------------------------------------------------------------------------


@pytest.mark.parametrize("store", [None, MemoryStore])
@virtual
async def test_burst_beyond_the_backlog_and_the_outbox_loses_nothing(store):
    async with services() as net:
        web = await net.start(store=store and store(messages_max=OUTBOX_JOBS))
        await net.worker()
        peak = await peak_of(partial(outbox_jobs, web), asyncio.create_task(burst(web, JOBS)))
        assert OUTBOX_JOBS * 0.8 < peak <= OUTBOX_JOBS
        assert sorted(await net.finish("billing", COUNT)) == JOBS
        assert not +net.losses
        assert outbox_jobs(web) == 0


@virtual
async def test_burst_on_a_private_topic_loses_nothing(private):
    async with services(private) as net:
        web = await net.start()
        await net.worker(topic="pay.card")
        await burst(web, JOBS, "pay.card")
        assert waited_s(web) > 30
        assert sorted(await net.finish("billing", COUNT)) == JOBS
        assert not +net.losses


@pytest.mark.parametrize("topic", ["orders", "pay.card"])
@scaled("count", ci=30, soak=50)  # the outbox holds 10, and the backlog 20
@virtual
async def test_concurrent_large_jobs_keep_their_order_and_the_limit(private, topic, count):
    size = 100_000
    async with services(private, outbox_jobs=1_000, **LARGE) as net:
        web = await net.start()
        await net.worker(topic=topic, call_s=2)
        calls = []

        async def publish():
            for number in range(count):
                calls.append(asyncio.create_task(web.broadcast(job(number, size), topic)))
                await asyncio.sleep(0.3 if number >= count // 2 else 0)
            await asyncio.gather(*calls)

        task = asyncio.create_task(publish())
        peak = await peak_of(partial(outbox_bytes, web), task)
        assert 0.8 * LARGE["outbox_bytes"] < peak < LARGE["outbox_bytes"] + size
        seqs = [each.result().id.seq for each in calls]
        assert seqs == sorted(seqs)
        assert sorted(await net.finish("billing", count)) == JOBS[:count]
        assert not +net.losses


@scaled("count", ci=130, soak=400)  # the outbox holds 52, and the backlog 104
@virtual
async def test_concurrent_broadcasts_keep_their_order_and_the_limit(count):
    size = 20_000
    async with services(outbox_jobs=1_000, **LARGE) as net:
        web = await net.start()
        await net.worker(call_s=0.2)
        calls = asyncio.gather(*(web.broadcast(job(each, size), "orders") for each in range(count)))
        peak = await peak_of(partial(outbox_bytes, web), calls)
        assert 0.8 * LARGE["outbox_bytes"] < peak < LARGE["outbox_bytes"] + 65_536
        assert [each.id.seq for each in calls.result()] == list(range(1, count + 1))
        assert sorted(await net.finish("billing", count)) == list(range(count))
        assert not +net.losses


@virtual
async def test_call_that_has_waited_for_the_send_buffer_keeps_its_place():
    async with services() as net:
        web = await net.start()
        await net.worker(call_s=5)
        await fill(web)
        publisher = inside.publisher(web)
        await asyncio.sleep(6)
        publisher._forming_until = time.monotonic() + 0.2
        first = asyncio.create_task(web.broadcast(job(100), "orders"))
        await asyncio.sleep(0.05)
        publisher.accept("orders", [job(101)] * 3)
        await asyncio.sleep(0.05)
        second = await web.broadcast(job(102), "orders")
        assert (await first).id.seq < second.id.seq


@virtual
async def test_two_publishers_burst_at_once():
    async with services() as net:
        webs = [await net.start("web#1"), await net.start("web#2")]
        await net.worker(call_s=0.3)
        await asyncio.gather(burst(webs[0], JOBS), burst(webs[1], range(COUNT, 2 * COUNT)))
        assert all(map(waited_s, webs))
        assert sorted(await net.finish("billing", 2 * COUNT)) == list(range(2 * COUNT))
        assert not +net.losses


@pytest.mark.parametrize("gap_s", [0, 15])
@virtual
async def test_deploy_of_the_only_worker_during_a_burst_loses_nothing(gap_s):
    async with services() as net:
        web = await net.start()
        worker = await net.worker()
        publishing = asyncio.create_task(burst(web, JOBS))
        await asyncio.sleep(20)
        await worker.stop()
        await asyncio.sleep(gap_s)
        await net.worker("billing#2")
        await publishing
        assert sorted(await net.finish("billing", COUNT)) == JOBS
        assert not +net.losses


@virtual
async def test_burst_beyond_the_keepers_outbox_loses_nothing():
    async with services() as net:
        keeper = await net.start("keeper", store=MemoryStore(messages_max=OUTBOX_JOBS))
        keeper.keep_for(
            "billing", topics="orders", replicas="/node/billing", publishers="/node/web"
        )
        web = await net.start()
        await net.worker(keepers="/node/keeper")
        await burst(web, JOBS)
        assert sorted(await net.finish("billing", COUNT)) == JOBS
        assert not +net.losses


# --- what the caller and the operator see ---------------------------------------------------------


@virtual
async def test_timeout_names_the_group_and_sends_nothing():
    async with services() as net:
        web = await net.start()
        await net.worker("fast", call_s=0)
        await net.worker(call_s=2)
        count, text = await fill(web)
        assert text == "the jobs of group 'billing' kept the outbox full; nothing was sent"
        assert await net.finish("billing", count) == JOBS[:count]
        assert net.done["fast"] == JOBS[:count]


@virtual
async def test_timeout_of_a_batch_says_how_much_was_sent():
    async with services(outbox_jobs=1_000, **LARGE) as net:
        web = await net.start()
        await net.worker()
        with pytest.raises(TimedOut, match=r"'billing'.*; the first \d+ of 90 messages") as caught:
            await web.broadcast_many([job(each, 30_000) for each in JOBS], "orders", timeout=3)
        count = int(str(caught.value).partition("the first ")[2].split()[0])
        assert sorted(await net.finish("billing", count)) == JOBS[:count]


@virtual
async def test_health_and_the_wait_metric_show_the_wait_until_it_ends():
    async with services() as net:
        web = await net.start()
        await net.worker(call_s=0.5)
        started_at = time.monotonic()
        publishing = asyncio.create_task(burst(web, JOBS))
        await asyncio.sleep(10)
        assert "group 'billing' made this node's broadcasts wait" in problems(web)
        await publishing
        assert waited_s(web) == pytest.approx(time.monotonic() - started_at, rel=0.1)
        await net.finish("billing", COUNT)
        assert web.health().reasons == ()


@pytest.mark.parametrize("how", ["shutdown", "leave"])
@virtual
async def test_stop_ends_the_waiting_calls(how):
    async with services() as net:
        web = await net.start()
        await net.worker(call_s=20)
        count, _ = await fill(web)
        publisher = inside.publisher(web)
        calls = [asyncio.create_task(web.broadcast(job(999), "orders")) for _ in range(5)]
        await asyncio.sleep(0.1)
        await getattr(web, how)()
        await asyncio.sleep(0.1)
        assert [type(each.exception()) for each in calls] == 5 * [NodeClosed]
        assert publisher.last_seq == count


@virtual
async def test_canceled_calls_do_not_block_the_later_ones():
    async with services() as net:
        web = await net.start()
        await net.worker(call_s=2)
        count, _ = await fill(web)
        calls = [asyncio.create_task(web.broadcast(job(100 + at), "orders")) for at in range(4)]
        await asyncio.sleep(0.01)
        calls[0].cancel()
        calls[2].cancel()
        await asyncio.wait(calls)
        assert (await net.finish("billing", count + 2))[count:] == [101, 103]


# --- what does not wait ---------------------------------------------------------------------------


@virtual
async def test_other_topics_neither_wait_nor_lose_jobs():
    async with services(outbox_jobs=180) as net:
        web = await net.start()
        await net.worker(call_s=0.2)
        await net.worker("mail", "letters", call_s=0.05)
        publishing = asyncio.create_task(burst(web, range(280)))
        await asyncio.sleep(5)
        await burst(web, JOBS, "letters", interval_s=0.1, timeout=0)
        await burst(web, JOBS, "news", timeout=0)
        assert not publishing.done()
        await publishing
        assert sorted(await net.finish("billing", 280)) == list(range(280))
        assert net.done["mail"] == JOBS
        assert not +net.losses


@virtual
async def test_slow_side_group_falls_behind_alone_while_the_outbox_has_room():
    async with services(outbox_jobs=1_000) as net:
        web = await net.start()
        await net.worker(call_s=0)
        await net.worker("trial", call_s=0.5)
        await burst(web, JOBS, timeout=0.3)
        await asyncio.sleep(1)
        assert net.done["billing"] == JOBS
        assert sorted(await net.finish("trial", COUNT)) == JOBS
        assert not waited_s(web)


@pytest.mark.parametrize("kind", ["abandoned", "plain"])
@virtual
async def test_abandoned_or_plain_group_delays_nothing(kind):
    async with services() as net:
        web = await net.start()
        await net.worker(call_s=0)
        other = await net.worker("analytics", call_s=10, durable=kind != "plain")
        if kind == "abandoned":
            await other.stop()
        await burst(web, JOBS, interval_s=0.1)
        assert await net.finish("billing", COUNT) == JOBS
        assert not waited_s(web)
        assert outbox_jobs(web) == (OUTBOX_JOBS if kind == "abandoned" else 0)


@pytest.mark.parametrize("kind", ["hangs", "crashes", "stops"])
@virtual
async def test_wait_ends_once_the_group_makes_no_progress(kind):
    async with services() as net:
        web = await net.start()
        await net.worker(call_s=0)
        other = await net.worker("analytics")
        publishing = asyncio.create_task(burst(web, JOBS, interval_s=0.1))
        await asyncio.sleep(10)
        if kind == "hangs":
            other.gate.clear()
        elif kind == "crashes":
            net.net.crash(other.node)
        else:
            await other.stop()
        await publishing
        assert 20 < waited_s(web) < 50
        assert await net.finish("billing", COUNT) == JOBS
        assert outbox_jobs(web) <= OUTBOX_JOBS


@virtual
async def test_group_whose_only_worker_is_the_publisher_delays_nothing():
    async with services() as net:
        web = (await net.worker()).node
        await burst(web, JOBS, timeout=0.3)
        assert not waited_s(web)


@pytest.mark.parametrize("replicas", [1, 2])
@virtual
async def test_handler_does_not_wait_for_its_own_group(replicas):
    async def crawl(node, message):
        if number_of(message) == 0:
            await burst(node, range(1, 60))

    async with services(group_max_messages=100) as net:
        workers = [await net.worker(f"crawler#{at}", then=crawl) for at in range(replicas)]
        await burst(workers[0].node, [0])
        assert sorted(await net.finish("crawler", 60)) == JOBS[:60]
        assert not any(waited_s(each.node) for each in workers)


@matrix(in_subtask=[False, True], length=[2, 3], ci=[(False, 3), (True, 2)])
@virtual
async def test_groups_that_feed_each_other_do_not_deadlock(length, in_subtask):
    count = 20

    async def follow_up(topic, node, message):
        if (number := number_of(message)) < count:
            publishing = burst(node, range(count + number, 5 * count, count), topic)
            await (asyncio.create_task(publishing) if in_subtask else publishing)

    names = ["orders", "stock", "mail"][:length]
    async with services() as net:
        web = await net.start()
        for name, following in zip(names, names[1:] + names[:1], strict=True):
            await net.worker(name, name, call_s=0.1, then=partial(follow_up, following))
        started_at = time.monotonic()
        await asyncio.gather(*(burst(web, range(count), name, interval_s=0.002) for name in names))
        for name in names:
            assert sorted(await net.finish(name, 5 * count)) == list(range(5 * count))
        assert time.monotonic() - started_at < 15 * length + 28  # a hung group takes 30 s
        assert any(waited_s(each) for each in net.nodes if each is not web)
        assert not +net.losses


@virtual
async def test_chain_of_groups_slows_down_its_first_publisher():
    async def forward(node, message):
        await burst(node, [number_of(message)], "stock")

    async with services() as net:
        web = await net.start()
        await net.worker("stock", "stock", call_s=0.6)
        orders = await net.worker("orders", call_s=0, then=forward)
        task = asyncio.create_task(burst(web, JOBS))
        assert await peak_of(partial(outbox_jobs, orders.node), task) <= OUTBOX_JOBS
        assert sorted(await net.finish("stock", COUNT)) == JOBS
        assert not +net.losses


# --- who may cause a wait -------------------------------------------------------------------------


@pytest.mark.parametrize("declarer", ["web", "keeper"])
@virtual
async def test_only_the_declared_group_can_delay_its_topic(declarer):
    async with services() as net:
        web = await net.start(store=MemoryStore(messages_max=OUTBOX_JOBS))
        if declarer == "web":
            web.keep_for("billing", topics="orders", replicas="/node/billing")
            await net.worker(call_s=0)
        else:
            keeper = await net.start("keeper", store=MemoryStore())
            keeper.keep_for(
                "billing", topics="orders", replicas="/node/billing", publishers="/node/web"
            )
            await net.worker(call_s=0, keepers="/node/keeper")
        await net.worker("trial")
        await burst(web, JOBS, interval_s=0.1)
        assert not waited_s(web)
        assert await net.finish("billing", COUNT) == JOBS
        assert outbox_jobs(web) <= OUTBOX_JOBS


@pytest.mark.parametrize("options", [{}, {"durable": True}], ids=repr)
@virtual
async def test_group_that_may_not_read_a_topic_cannot_delay_it(private, options):
    async with services(private) as net:
        web = await net.start()
        await net.worker(topic="pay.card", call_s=0)
        await net.worker("trial", "**", call_s=5, **options)
        await fill(web, "news")
        await burst(web, JOBS, "pay.card", interval_s=0.2, timeout=0.3)
        assert await net.finish("billing", COUNT) == JOBS


@virtual
async def test_own_declaration_raises_instead_of_waiting():
    async with services() as net:
        web = await net.start(store=MemoryStore(messages_max=OUTBOX_JOBS))
        web.keep_for("billing", topics="orders", replicas="/node/billing")
        await net.worker(call_s=2)
        with pytest.raises(OutboxFull, match="'billing'"):
            await burst(web, JOBS)
        assert not waited_s(web)
        assert await net.finish("billing", OUTBOX_JOBS) == JOBS[:OUTBOX_JOBS]
