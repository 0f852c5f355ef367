"""A durable group neither loses a message in silence, nor gives up one that is not poison."""

import asyncio
from functools import partial

import pytest

from plumtree_quic import MemoryStore, SqliteStore
from plumtree_quic.store.contract import Page
from plumtree_quic.testing import cluster
from plumtree_quic.typed import typed
from tests.queues.job_store.test_keepers import private, stop  # noqa: F401
from tests.rigs import inside
from tests.rigs.durable import Shop, kept, number_of, problems, refusal
from tests.rigs.private import payloads, policy_text, quiet_config, take_all, virtual
from tests.rigs.waiting import until
from tests.rigs.workers import Worker

pytestmark = pytest.mark.slow

# --- poison ---------------------------------------------------------------------------------------


@virtual
async def test_keeper_that_saw_no_earlier_crash_does_not_blame_a_finished_suspect():
    async with cluster(4) as net:
        shop = Shop(net, call_s=0.3, dead_letter="failed")
        letters = net[0].subscribe("failed")

        async def work(worker, message):
            if number_of(message) == 22:
                shop.crash(worker)

        shop.before_call = work
        await shop.open()
        await shop.add(3)
        await shop.publish(40, interval_s=0)
        for _ in range(300):
            await asyncio.sleep(1)
            if letters.pending:
                break
            if not shop.replicas and not kept(shop.web).replicas:
                await asyncio.gather(shop.add(1), return_exceptions=True)
        assert payloads(await take_all(letters)) == [b"22"]


@virtual
async def test_replica_that_is_its_own_keeper_does_not_blame_a_finished_suspect():
    async with cluster(1) as net:
        letters, store, crashed = net[0].subscribe("failed"), MemoryStore(), []

        async def work(worker, message):
            if message.payload == b"innocent" and len(crashed) == 2:
                await worker.node.broadcast(b"later", "orders")
                await asyncio.sleep(1.5)
            elif len(crashed) < 3:
                await asyncio.sleep(0 if crashed else 2)
                crashed.append(worker)
                net.crash(worker.node)
                await asyncio.Event().wait()

        for run in range(4):
            node = net.node("solo", store=store)
            worker = Worker(node, work=work, durable=True, dead_letter="failed")
            await node.start()
            if not run:
                await node.ready()
                await node.broadcast(b"innocent", "orders")
            await asyncio.sleep(10)
            await node.shutdown()
        assert crashed[2].handled == [b"innocent"]
        assert (await take_all(letters), worker.handled) == ([], [b"later"])


# --- done means handled or dead-lettered ----------------------------------------------------------


@pytest.mark.parametrize("dead_letter", [None, "failed", "forbidden"])
@virtual
async def test_invalid_payload_is_listed_as_failed_if_no_group_takes_its_dead_letter(
    dead_letter, tmp_path
):
    rule = '[[deny]]\nidentities = ["/node/*"]\nmay = ["publish"]\ntopics = ["forbidden"]\n'
    (policy := tmp_path / "policy.toml").write_text(policy_text([], rule))
    async with cluster(0, policy=policy) as net:
        shop = Shop(net)
        await shop.open()
        node = shop.node("billing")

        @node.subscriber("orders", group="g", durable=True, dead_letter=dead_letter)
        @typed
        async def bill(name: str):
            pass

        await node.start()
        receipt = await shop.publish(1, interval_s=15)
        assert ("has dropped it" in await refusal(receipt)) is (dead_letter != "failed")
        stats = kept(shop.web)
        assert (shop.losses["kept_dropped"], stats.pending, stats.failed) == (0, 0, 1)


@pytest.mark.parametrize(
    ("earlier_count", "later_count", "is_restarted"),
    [(3, 0, False), (3, 2, False), (0, 3, False), (0, 3, True)],
)
@virtual
async def test_last_replica_relies_on_a_named_keeper_only_for_the_messages_that_it_has(
    earlier_count, later_count, is_restarted
):
    async with cluster(1) as net:
        shop, store = Shop(net, call_s=1_000, keepers="/node/archive"), MemoryStore()
        web = await shop.open(store=None)
        await shop.add(1 if is_restarted else 2)
        for _ in range(earlier_count):
            await shop.publish(1, interval_s=1)
        archive = net.node("archive", store=store)
        await archive.start()
        await archive.ready()
        for _ in range(later_count):
            await shop.publish(1, interval_s=1)
        await stop(web)
        if is_restarted:
            await stop(archive)
            await net.node("archive", store=store).start()
        await asyncio.sleep(5)
        await shop.stop()
        shop.call_s = 0.0
        await shop.add(1)
        await asyncio.sleep(5)
        assert shop.missing == list(range(earlier_count))
        assert shop.losses["group_dropped_abandoned"] >= earlier_count
        assert earlier_count or not +shop.losses


# --- restarts -------------------------------------------------------------------------------------


@virtual
async def test_replacements_work_within_thirty_seconds_of_a_crash():
    async with cluster(0) as net:
        shop = Shop(net)
        await shop.open()
        await shop.add(2)
        shop.crash()
        await shop.publish(5)
        starting = asyncio.create_task(shop.add(1))
        await asyncio.sleep(35)
        assert shop.missing == []
        await starting


@virtual
async def test_publisher_keeps_the_messages_of_a_former_name_that_was_not_saved():
    async with cluster(1) as net:
        shop, store = Shop(net), MemoryStore()
        sibling = await shop.open("web#sibling", store=None)
        web = await shop.open("web#1", store=store)
        await shop.publish(3)
        await shop.publish(1, node=sibling, interval_s=1)
        await stop(sibling)
        await stop(web)
        store._ledgers.clear()  # as with 0.3.0, or after a crash at the first broadcast
        await shop.open("web#2", store=store)
        await shop.add(1)
        await asyncio.sleep(5)
        assert (shop.missing, shop.repeats) == ([3], 0)


async def test_publisher_finds_a_former_name_in_a_sqlite_store(tmp_path):
    async with cluster(1) as net:
        shop, store = Shop(net), SqliteStore(tmp_path / "messages.db")
        web = await shop.open("web#1", store=store)
        await shop.publish(3)
        store.forget_ledger("publishers")
        await stop(web)
        web = await shop.open("web#2", store=store)
        worker = Worker(net.node("billing"), is_open=False, durable=True)
        await worker.node.start()
        await until(lambda: [each.pending for each in inside.kept_group_stats(web)] == [3])
        net.crash(worker.node)


@pytest.mark.parametrize("is_restarted", [False, True])
@virtual
async def test_keeper_is_degraded_while_it_cannot_read_its_store(is_restarted):
    async with cluster(1) as net:
        shop, store = Shop(net), MemoryStore()
        web = await shop.open(store=store)
        await shop.add(1)
        await shop.stop()
        await shop.publish(3)
        is_broken = True

        def unless_broken(read, *arguments):
            return arguments[-1](Page((), more=True)) if is_broken else read(*arguments)

        store.read = partial(unless_broken, store.read)
        store.read_outbox = partial(unless_broken, store.read_outbox)
        if is_restarted:
            await stop(web)
            web = await shop.open(store=store)
        await shop.add(1)
        await asyncio.sleep(15)
        assert "cannot read from its store" in problems(web)
        is_broken = False
        await asyncio.sleep(10)
        assert (shop.missing, problems(web)) == ([], "")


@pytest.mark.parametrize("standby_count", [2, 3])
@virtual
async def test_keeper_finds_the_standby_that_has_become_active(standby_count, monkeypatch):
    monkeypatch.setattr("plumtree_quic.queues.protocol.replica.replica.MAX_REPLICAS", 1)
    async with cluster(1) as net:
        shop = Shop(net, call_s=1_000)
        await shop.open()
        (active,) = await shop.add(1)
        starting = asyncio.create_task(shop.add(standby_count))
        await asyncio.sleep(5)
        await shop.publish(3, interval_s=1)
        shop.call_s = 0.0
        shop.crash(active)
        await asyncio.sleep(45)
        assert shop.missing == []
        starting.cancel()


# --- private topics -------------------------------------------------------------------------------


@virtual
async def test_rotated_keys_outlive_a_crash_of_their_publisher(private):  # noqa: F811
    config = quiet_config(max_message_size=1 << 20)
    async with cluster(0, policy=private, config=config) as net:
        shop, store = Shop(net, "pay.new"), MemoryStore(retention_s=3_600)
        web = await shop.open("web#1", store=store)
        await shop.add(1)
        await shop.stop()
        await shop.publish(1, interval_s=700)
        await shop.publish(1, interval_s=700, padding=100_000)
        net.crash(web)
        await web.shutdown()
        await shop.open("web#2", store=store)
        await shop.add(1)
        await asyncio.sleep(5)
        assert (shop.missing, shop.repeats, +shop.losses) == ([], 0, {})


@virtual
async def test_messages_stay_pending_while_the_group_may_not_read_them(private):  # noqa: F811
    async with cluster(0, policy=private) as net:
        shop = Shop(net, ["pay.*", "orders"])
        web = await shop.open()
        await shop.add(1)
        await shop.stop()
        receipt = await shop.publish(2, topic="pay.new")
        await shop.publish(2, topic="orders")
        private.write_text(policy_text(["archive"]))
        await asyncio.sleep(15)
        await shop.add(1)
        assert "no replica has confirmed it" in await refusal(receipt, timeout=15)
        assert (shop.missing, kept(web).pending) == ([0, 1], 2)
        assert "have yet to accept some messages" in problems(web)
        private.write_text(policy_text(["billing"]))
        await asyncio.sleep(15)
        await shop.add(1)
        await asyncio.sleep(15)
        assert (shop.missing, shop.repeats, problems(web)) == ([], 0, "")
