"""An instance adopts the outbox of a sibling that has stopped."""

import asyncio
import itertools
import shutil
from types import SimpleNamespace

import pytest

from plumtree_quic import GiveUp
from plumtree_quic.queues.adoption import transfer
from tests.rigs.durable import kept, logged, number_of
from tests.rigs.instances import ADOPTED_S, instances, stop
from tests.rigs.marks import matrix, sweep
from tests.rigs.private import policy_text, virtual

pytestmark = pytest.mark.slow

DRAIN_S = 15
EXPIRED_S = 400


def problems(node):
    return " ".join(each for each in node.health().reasons if "state directory" in each)


async def leave_work(shop, count=20, *, number=2, topics="orders", padding=0, **limits):
    """Run an instance that publishes while the group has no replica."""
    web = await shop.start(number, topics=topics, **limits)
    if topics is None:
        await shop.add(1)
        await (await shop.publish(3, node=web)).accepted_by("g")
        await asyncio.sleep(2)
        await shop.stop()
    if count:
        await shop.publish(count, node=web, padding=padding)
    await stop(web)


async def drain(shop):
    await shop.add(1)
    await asyncio.sleep(DRAIN_S)


def assert_handled_once(shop):
    assert (shop.missing, shop.repeats, +shop.losses) == ([], 0, {})


@matrix(
    adopter_topics=["orders", "other", None],
    topics=["orders", None],
    ci=[("orders", "orders"), ("other", None), (None, "orders"), (None, None)],
)
@virtual
async def test_instance_that_has_never_published_adopts(tmp_path, topics, adopter_topics):
    async with instances(tmp_path) as shop:
        await leave_work(shop, topics=topics)
        await asyncio.sleep(EXPIRED_S)
        web = await shop.start(1, topics=adopter_topics)
        await asyncio.sleep(9)
        assert shop.rows(2)
        await asyncio.sleep(ADOPTED_S - 9)
        assert (shop.rows(2), shop.is_marked(2)) == ([], False)
        assert not [name for name in shop.disk(2).recover_outbox().values if "chain" in name]
        # The work is in the adopter's own store.
        await stop(web)
        web = await shop.start(1, name="web#new", topics=adopter_topics)
        await drain(shop)
        assert_handled_once(shop)
        assert shop.is_ordered
        await stop(web)
        assert (shop.rows(1), shop.is_marked(1)) == ([], False)


@pytest.mark.parametrize("topics", ["orders", None], ids=["declared", "undeclared"])
@virtual
async def test_finished_jobs_stay_finished_on_both_sides(tmp_path, topics, monkeypatch):
    """Both instances still retain the messages, and every replica is new."""
    monkeypatch.setattr(transfer, "BATCH_MESSAGES", 4)
    async with instances(tmp_path, order="unordered", key=None, concurrency=100) as shop:

        async def hang_on_some(_, message):
            if number_of(message) in (7, 12, 13, 24):
                await asyncio.Event().wait()

        shop.before_call = hang_on_some
        web = await shop.start(1, topics=topics)
        sibling = await shop.start(2, topics=topics)
        await drain(shop)
        await shop.publish(10, node=sibling)
        await sibling.broadcast_many([b"%d" % number for number in range(10, 20)], "orders")
        shop.sent = 20
        await shop.publish(10, node=sibling)
        await asyncio.sleep(3)
        await stop(sibling)
        shop.crash()
        await asyncio.sleep(ADOPTED_S + 10)
        assert kept(web).pending == 4

        await stop(web)
        web = await shop.start(1, topics=topics)
        sibling = await shop.start(2, topics=topics)
        await asyncio.sleep(10)
        assert (kept(web).pending, kept(sibling).pending) == (4, 0)
        shop.before_call = None
        await drain(shop)
        assert_handled_once(shop)
        assert [each.redelivered for each in shop.replicas[0].started] == [True] * 4


@pytest.mark.parametrize(
    ("topics", "away_s"),
    sweep([("orders", 0), (None, 0), (None, EXPIRED_S)], ci=[("orders", 0), (None, EXPIRED_S)]),
)
@virtual
async def test_returning_sibling_neither_reports_nor_finishes_adopted_work(
    tmp_path, topics, away_s
):
    async with instances(tmp_path) as shop:
        await leave_work(shop, 0, topics=topics)
        sibling = await shop.start(2, topics=topics)
        for _ in range(450):  # more ranges than a saved ledger lists
            await sibling.broadcast(b"", "other")
            await shop.publish(1, node=sibling, interval_s=0)
        await stop(sibling)
        web = await shop.start(1, topics=topics)
        await asyncio.sleep(ADOPTED_S)
        await stop(web)
        await asyncio.sleep(away_s)
        # It must not adopt the work back, and is the first to greet the replica.
        (shop.directory(1) / "outbox").unlink()
        sibling = await shop.start(2, topics=topics)
        await drain(shop)
        assert (len(shop.missing), kept(sibling).pending) == (450, 0)
        await shop.start(1, topics=topics)
        await asyncio.sleep(DRAIN_S)
        assert_handled_once(shop)
        await asyncio.sleep(EXPIRED_S - away_s)
        assert "adopted" not in shop.disk(2).recover_outbox().values


@virtual
async def test_work_can_be_adopted_back(tmp_path):
    async with instances(tmp_path) as shop:
        await leave_work(shop)
        for number in (1, 2):
            web = await shop.start(number)
            await asyncio.sleep(ADOPTED_S)
            await stop(web)
        assert not shop.rows(1)
        await shop.start(2)
        await drain(shop)
        assert_handled_once(shop)


@pytest.mark.parametrize("padding", [0, 100_000], ids=["small", "large"])
@virtual
async def test_private_jobs_stay_pending_or_failed(tmp_path, padding):
    path = tmp_path / "policy.toml"
    path.write_text(policy_text(["billing"]))
    async with instances(tmp_path, path, topic="pay.eu") as shop:

        async def decline(_, message):
            raise ValueError

        shop.before_call = decline
        sibling = await shop.start(2, topics="pay.eu")
        await drain(shop)
        await shop.publish(2, node=sibling, padding=padding)
        await asyncio.sleep(3)
        await shop.stop()
        await shop.publish(3, node=sibling, padding=padding)
        failed = await sibling.failed("g")
        await stop(sibling)
        shop.losses.clear()  # the replica's
        shop.before_call = None
        await asyncio.sleep(1_500)  # all other copies of the key expire

        web = await shop.start(1, topics=None)
        await asyncio.sleep(ADOPTED_S)
        assert not [name for name in shop.disk(2).recover_outbox().values if "key" in name]
        await stop(web)
        web = await shop.start(1, topics=None)
        await drain(shop)
        assert (shop.missing, await web.failed("g")) == ([0, 1], failed)
        assert await web.retry_failed("g") == 2
        await asyncio.sleep(DRAIN_S)
        assert_handled_once(shop)


@pytest.mark.parametrize(
    ("topics", "padding", "limits", "left_count"),
    [
        ("orders", 0, {"max_messages": 15}, 5),
        ("orders", 100_000, {"max_messages": 62}, 5),  # four chunks each
        ("orders", 100_000, {"max_bytes": 1_580_000}, 5),
        (None, 20_000, {"max_bytes": 1_280_000}, 5),
    ],
)
@virtual
async def test_adopter_takes_what_fits_and_names_the_rest(
    tmp_path, caplog, topics, padding, limits, left_count
):
    async with instances(tmp_path) as shop:
        await leave_work(shop, topics=topics, padding=padding)
        web = await shop.start(1, topics=topics, **limits)
        await asyncio.sleep(100)
        assert f"worker-2 has {left_count} messages" in problems(web)
        assert kept(web).pending == 20 - left_count
        assert (shop.disk(2).opened_count, len(logged(caplog, "outbox.unadopted"))) == (2, 1)
        await drain(shop)
        await asyncio.sleep(ADOPTED_S)
        assert_handled_once(shop)
        assert (problems(web), shop.is_ordered, shop.is_marked(2)) == ("", True, False)


@virtual
async def test_adopter_leaves_half_of_the_free_disk_space(tmp_path, monkeypatch):
    monkeypatch.setattr(shutil, "disk_usage", lambda _: SimpleNamespace(free=300_000))
    async with instances(tmp_path) as shop:
        await leave_work(shop, 12, padding=20_000)
        web = await shop.start(1)
        await asyncio.sleep(3 * ADOPTED_S)
        assert "worker-2 has 4 messages" in problems(web)
        await drain(shop)
        await asyncio.sleep(ADOPTED_S)
        assert_handled_once(shop)


@virtual
async def test_rest_is_adopted_although_the_adopter_has_seen_it_under_other_topics(tmp_path):
    async with instances(tmp_path) as shop:
        web = await shop.start(1, topics="other", max_messages=25)
        await web.broadcast_many([b""] * 20, "other")
        await leave_work(shop)
        await asyncio.sleep(ADOPTED_S)
        await stop(web)
        web = await shop.start(1, topics="other")
        await asyncio.sleep(ADOPTED_S)
        assert web.stats()["outbox_messages"] == 40


@virtual
async def test_rest_is_adopted_if_replicas_empty_the_outbox_during_the_attempt(tmp_path):
    async with instances(tmp_path) as shop:
        await leave_work(shop)
        shop.disk(2).commit_s = 1.0
        await shop.add(1)
        await shop.start(1, max_messages=15)
        await asyncio.sleep(4 * ADOPTED_S)
        assert_handled_once(shop)


@pytest.mark.parametrize("is_adopted_back", [False, True])
@virtual
async def test_work_is_copied_once_although_the_sibling_cannot_record_it(tmp_path, is_adopted_back):
    async with instances(tmp_path) as shop:
        await leave_work(shop, 2)
        disk = shop.disk(2)
        disk.before_write = lambda: setattr(disk, "failing", "the disk is full")
        web = await shop.start(1)
        await asyncio.sleep(ADOPTED_S)
        assert "the disk is full" in problems(web)
        if not is_adopted_back:
            await drain(shop)
            await shop.stop()
        await stop(web)
        disk.before_write = lambda: None
        if is_adopted_back:
            sibling = await shop.start(2)
            await asyncio.sleep(ADOPTED_S)
            await stop(sibling)
        await shop.start(1)
        await asyncio.sleep(ADOPTED_S)
        await drain(shop)
        assert_handled_once(shop)
        assert "unconfirmed" not in shop.disk(1).recover_outbox().values


@virtual
async def test_failed_job_is_listed_once_although_the_adopter_crashes_after_copying_it(tmp_path):
    async def fail(worker, message):
        raise GiveUp("a bug")

    async with instances(tmp_path) as shop:
        await leave_work(shop, 2)
        web = await shop.start(1)
        disk = shop.disk(1)

        def stop_writing_after_the_rows():
            if len(shop.rows(1)) == 2:
                disk.failing = "the power is off"

        disk.before_write = stop_writing_after_the_rows
        await asyncio.sleep(ADOPTED_S)
        shop.net.crash(web)
        await asyncio.sleep(1)
        disk.before_write = lambda: None
        web = await shop.start(1)
        shop.before_call = fail
        await shop.add(1)
        await asyncio.sleep(2)
        assert shop.is_marked(2)
        early_count = await web.discard_failed("g")
        await asyncio.sleep(ADOPTED_S + DRAIN_S)
        assert (early_count + await web.discard_failed("g"), +shop.losses) == (2, {})


@virtual
async def test_several_adopters_take_each_job_once(tmp_path):
    async with instances(tmp_path) as shop:
        for number in range(4, 15):  # more instance names than an offer lists
            await leave_work(shop, 3, number=number)
        webs = await asyncio.gather(*(shop.start(number, max_messages=12) for number in (1, 2, 3)))
        await asyncio.sleep(4 * ADOPTED_S)
        assert sum(kept(web).pending for web in webs) == 33
        await drain(shop)
        assert_handled_once(shop)


@virtual
async def test_named_keeper_adopts_what_it_already_keeps(tmp_path):
    async with instances(tmp_path, keepers="/node/web") as shop:
        web = await shop.start(1)
        await drain(shop)
        await shop.stop()
        await leave_work(shop)
        await asyncio.sleep(ADOPTED_S)
        assert web.stats()["outbox_messages"] == 20
        await stop(web)
        await asyncio.sleep(EXPIRED_S)
        web = await shop.start(1)
        await asyncio.sleep(ADOPTED_S)
        assert await web.failed("g") == []
        await drain(shop)
        assert_handled_once(shop)


@pytest.mark.parametrize("other", [{"name": "api#1"}, {"cluster_name": "staging"}])
@virtual
async def test_work_of_another_identity_or_cluster_is_left_alone(tmp_path, other):
    async with instances(tmp_path) as shop:
        await leave_work(shop)
        web = await shop.start(1, **other)
        await asyncio.sleep(3 * ADOPTED_S)
        assert (shop.disk(2).opened_count, shop.rows(1), problems(web)) == (1, [], "")


@virtual
async def test_running_or_restarting_sibling_keeps_its_work(tmp_path):
    async with instances(tmp_path) as shop:
        await shop.start(1)
        for _ in range(3):
            sibling = await shop.start(2)
            await shop.publish(1, node=sibling)
            await asyncio.sleep(ADOPTED_S)
            await stop(sibling)
            await asyncio.sleep(7)
        assert (shop.disk(2).opened_count, shop.rows(1)) == (3, [])


@virtual
async def test_corrupt_declaration_is_reported_until_the_group_is_declared(tmp_path):
    async with instances(tmp_path) as shop:
        await leave_work(shop)
        shop.disk(2).put_outbox_value("declared g", b"")
        web = await shop.start(1, topics=None)
        await asyncio.sleep(ADOPTED_S)
        assert "record of group 'g' is corrupt" in problems(web)
        web.keep_for("g", topics="orders", replicas="/node/billing")
        await asyncio.sleep(ADOPTED_S)
        await drain(shop)
        assert_handled_once(shop)
        assert problems(web) == ""


# In CI, a declared group takes the odd writes, and an undeclared one the even writes.
@matrix(topics=["orders", None], first_write=[1, 2], ci=[("orders", 1), (None, 2)])
def test_no_job_is_lost_whichever_write_is_the_last(tmp_path, monkeypatch, topics, first_write):
    monkeypatch.setattr(transfer, "BATCH_MESSAGES", 2)

    @virtual
    async def attempt(root, write_count):
        fault = ("kill", "full", "shutdown")[write_count % 3]
        async with instances(root) as shop:
            await leave_work(shop, 1, topics=topics, padding=40_000)
            await leave_work(shop, 2, topics=topics)
            web = await shop.start(1, topics=None)
            await asyncio.sleep(9)
            writes = itertools.count(1)
            stopping = []

            def before_write():
                if next(writes) != write_count:
                    return
                if fault == "shutdown":
                    stopping.append(asyncio.create_task(stop(web)))
                    return
                shop.disk(1).failing = shop.disk(2).failing = "the disk is full"
                if fault == "kill":
                    asyncio.get_running_loop().call_soon(shop.net.crash, web)

            shop.disk(1).before_write = shop.disk(2).before_write = before_write
            await asyncio.sleep(ADOPTED_S - 9)
            shop.disk(1).before_write = shop.disk(2).before_write = lambda: None
            if next(writes) <= write_count:
                finished.append(write_count)
            await asyncio.gather(*stopping, web.shutdown())
            # Either one may return first, or alone.
            for number in [(1,), (2,), (1, 2), (2, 1)][write_count % 4]:
                await shop.start(number, topics=None)
            await asyncio.sleep(ADOPTED_S)
            await drain(shop)
            assert_handled_once(shop)

    finished = []
    for write_count in itertools.count(first_write, 2):
        attempt(tmp_path / str(write_count), write_count)
        if finished:
            break
    assert write_count > 9
