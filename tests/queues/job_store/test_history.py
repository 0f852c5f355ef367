"""Peers retain finished jobs too, so only keepers can say which of them a new replica owes."""

import asyncio
import contextlib
import itertools

import pytest

from plumtree_quic import GiveUp, MemoryStore
from plumtree_quic.driver.clocks import wall_ms
from plumtree_quic.queues.job_store.job_store import JobStore
from tests.rigs.durable import kept
from tests.rigs.instances import ADOPTED_S, Disk, instances, stop
from tests.rigs.private import policy_text, virtual

pytestmark = pytest.mark.slow

FINISHED = 10
PENDING = 3


@contextlib.asynccontextmanager
async def new_shop(root, topic="orders", **options):
    policy = root / "policy.toml"
    policy.write_text(policy_text(["billing", "kiosk"]))
    async with instances(root, policy, topic=topic, **options) as shop:
        shop.kiosk_disk = Disk()
        yield shop


async def open_kiosk(shop):
    """Start a bystander whose store retains every job."""
    kiosk = shop.node("kiosk", store=shop.kiosk_disk)
    await kiosk.start()
    await asyncio.sleep(8)
    return kiosk


async def work_and_stop(shop, web, padding=0):
    """Stop everything, with finished and pending jobs, and then call `start_relay`."""
    kiosk = await open_kiosk(shop)
    await shop.add(1)
    await shop.publish(FINISHED, node=web, padding=padding)
    await asyncio.sleep(3)
    await shop.stop()
    await shop.publish(PENDING, node=web, padding=padding)
    for node in (web, kiosk, shop.net[0]):
        await stop(node)
    await asyncio.sleep(2)
    await start_relay(shop)


async def start_relay(shop):
    """Start a member without a store, which knows earlier processes of the next two replicas.

    A replica whose name is new skips the messages of ended publishers before its group sees them.
    """
    await shop.node("relay").start()
    numbers = list(itertools.islice(shop.names, 2))
    shop.names = itertools.chain(numbers, shop.names)
    for number in numbers:
        async with shop.node(f"billing#{number}") as node:
            await node.ready()


def assert_handled_once(shop):
    assert (shop.missing, shop.repeats, +shop.losses) == ([], 0, {})


@pytest.mark.parametrize(
    ("topic", "padding", "skew_s"),
    [("orders", 0, 0), ("orders", 0, -55), ("pay.eu", 0, 55), ("pay.eu", 70_000, 0)],
)
@virtual
async def test_declared_jobs_wait_for_their_publisher(
    tmp_path, monkeypatch, topic, padding, skew_s
):
    monkeypatch.setattr(
        "plumtree_quic.queues.replica.group.wall_ms", lambda: wall_ms() + 1000 * skew_s
    )
    async with new_shop(tmp_path, topic) as shop:
        await work_and_stop(shop, await shop.start(1, topics=topic), padding)
        await shop.add(2)
        await open_kiosk(shop)
        assert len(shop.calls) == FINISHED
        web = await shop.start(1, topics=topic)
        await shop.publish(10, node=web)
        await asyncio.sleep(3)
        assert_handled_once(shop)
        assert shop.is_ordered
        assert await web.failed("g") == []


@virtual
async def test_new_jobs_do_not_overtake_those_that_were_left_to_the_publisher(
    tmp_path, monkeypatch
):
    async with new_shop(tmp_path) as shop:
        await work_and_stop(shop, await shop.start(1))
        await shop.add(2)
        await open_kiosk(shop)
        with monkeypatch.context() as patch:
            patch.setattr(JobStore, "set_advertisers", lambda *_: None)
            await shop.publish(10, node=await shop.start(1), interval_s=0.2)
        await asyncio.sleep(3)
        assert_handled_once(shop)
        assert shop.is_ordered


@pytest.mark.parametrize(
    ("store", "group", "topics", "replicas"),
    [
        (Disk, "other", "orders", "/node/billing"),
        (Disk, "g", "refunds", "/node/billing"),
        (Disk, "g", "orders", "/node/shipping"),
        (MemoryStore, "g", "orders", "/node/billing"),
    ],
)
@virtual
async def test_jobs_that_no_disk_keeps_for_the_replica_run_without_their_publisher(
    tmp_path, store, group, topics, replicas
):
    async with new_shop(tmp_path) as shop:
        web = await shop.open(store=store())
        web.keep_for(group, topics=topics, replicas=replicas)
        await work_and_stop(shop, web)
        await shop.add(1)
        await open_kiosk(shop)
        assert shop.missing == []


@virtual
async def test_named_keeper_stands_in_for_the_publisher(tmp_path):
    async with new_shop(tmp_path, keepers="/node/kiosk") as shop:
        await work_and_stop(shop, await shop.start(1))
        await shop.add(1)
        await open_kiosk(shop)
        assert_handled_once(shop)


@pytest.mark.parametrize("is_replaced", [False, True])
@virtual
async def test_job_from_after_the_start_outlives_its_publishers_disk(tmp_path, is_replaced):
    async with new_shop(tmp_path) as shop:
        web = await shop.start(1)
        await open_kiosk(shop)
        (worker,) = await shop.add(1)
        with shop.net.partition(worker.node):
            await shop.publish(3, node=web, interval_s=0.2)
            shop.net.crash(web)
            if is_replaced:
                await asyncio.sleep(1)
                await shop.open("web#1", store=Disk())
            await asyncio.sleep(25)
        await asyncio.sleep(20)
        assert_handled_once(shop)


@virtual
async def test_last_replica_reports_no_loss_of_a_stopped_publishers_outbox(tmp_path):
    async with new_shop(tmp_path) as shop:
        web = await shop.start(1)
        await shop.add(1, is_open=False)
        await shop.publish(20, node=web)
        await stop(web)
        await shop.stop()
        await shop.start(1)
        await shop.add(1)
        await asyncio.sleep(3)
        assert_handled_once(shop)


@virtual
async def test_job_that_fails_while_its_publisher_is_down_is_listed_and_not_lost(tmp_path):
    async with new_shop(tmp_path) as shop:

        async def give_up(*_):
            await stop(web)
            await asyncio.sleep(1)
            raise GiveUp

        shop.before_call = give_up
        web = await shop.start(1)
        await shop.add(1)
        await shop.publish(1, node=web, interval_s=10)
        web = await shop.start(1)
        await asyncio.sleep(3)
        assert (len(await web.failed("g")), +shop.losses) == (1, {})


@pytest.mark.parametrize(
    ("topic", "declared", "restarts"),
    [("orders", "orders", True), ("orders", None, False), ("pay.eu", "pay.eu", False)],
)
@virtual
async def test_peer_does_not_revive_adopted_jobs(tmp_path, topic, declared, restarts):
    async with new_shop(tmp_path, topic) as shop:
        await stop(await shop.start(1, topics=declared))
        await work_and_stop(shop, await shop.start(2, topics=declared))
        adopter = await shop.start(1, topics=declared)
        await asyncio.sleep(ADOPTED_S)
        if restarts:
            await stop(adopter)
            adopter = await shop.start(1)
        await shop.add(1)
        await asyncio.sleep(10)
        await shop.stop()
        await open_kiosk(shop)
        assert (kept(adopter).pending, kept(adopter).failed) == (0, 0)
        assert_handled_once(shop)


@virtual
async def test_adopter_that_is_a_named_keeper_remembers_results_after_a_restart(tmp_path):
    async with new_shop(tmp_path, keepers="/node/web") as shop:
        await stop(await shop.start(1))
        await work_and_stop(shop, await shop.start(2))
        adopter = await shop.start(1)
        await shop.add(1)
        await asyncio.sleep(ADOPTED_S)
        await shop.stop()
        await stop(adopter)
        adopter = await shop.start(1)
        await asyncio.sleep(12)
        await open_kiosk(shop)
        assert kept(adopter).pending == 0
