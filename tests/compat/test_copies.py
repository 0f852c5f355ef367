"""Confirmed copies with keepers, workers and publishers of earlier releases."""

import asyncio
from collections import Counter

import pytest

from plumtree_quic import NotCovered
from tests.compat.conftest import between, since
from tests.rigs.durable import kept
from tests.rigs.keeper_site import (
    GROUP,
    KEEPERS,
    TOPIC,
    WITHOUT_PUBLISHERS,
    KeeperSite,
    compare_often,
    confirm,
    job,
    publish,
)
from tests.rigs.waiting import WAIT_S, until

pytestmark = pytest.mark.slow
without_copies = between("0.7.0", "0.7.0")
with_copies = since("0.8.0", ci=[])
JOBS = range(6)


@pytest.fixture
async def site(tmp_path, monkeypatch):
    compare_often(monkeypatch)
    async with KeeperSite(tmp_path) as site:
        yield site


async def failed_ids(keeper):
    return [each.id for each in await keeper.failed(GROUP)]


@without_copies
async def test_released_keeper_confirms_nothing(site, released):
    new = await site.keeper("new")
    old = await site.keeper_process(released, "old", new, keep_for=WITHOUT_PUBLISHERS)
    await site.worker(new, old)
    web = await site.web(new, old)
    receipt = await web.broadcast(job(0), TOPIC)
    await confirm(receipt, copies=1)
    async with asyncio.timeout(WAIT_S):
        while True:  # a call can time out before the keeper has refused it
            with pytest.raises(NotCovered, match="may still run") as raised:
                await receipt.kept_by(KEEPERS, group=GROUP, copies=2, timeout=1.0)
            if "release before 0.8.0" in str(raised.value):
                break
    assert [each.instance for each in raised.value.missing] == ["old"]
    await until(lambda: site.calls)
    stats = old.stats()
    assert (stats["strikes"], stats["errors"]) == (0, 0)


@since("0.7.0", ci=["0.7.0"])
async def test_released_worker_runs_confirmed_jobs_and_its_failures_are_listed(site, released):
    keepers = await site.keepers("a", "b")
    web = await site.web(*keepers)
    ids = await publish(web, JOBS)
    await web.shutdown()
    worker = await site.client_process(released, "billing", keepers[0], "work", 1, 5)
    await until(lambda: all((kept(each).pending, kept(each).failed) == (0, 2) for each in keepers))
    assert sorted(worker.numbers("billed ")) == [0, 2, 3, 4]
    for keeper in keepers:
        assert await failed_ids(keeper) == [ids[1], ids[5]]

    await worker.kill()
    assert await keepers[1].retry_failed(GROUP) == 2
    worker = await site.client_process(released, "billing", keepers[0], "work")
    await until(lambda: not any(kept(each).pending or kept(each).failed for each in keepers))
    assert sorted(worker.numbers("billed ")) == [1, 5]


@without_copies
async def test_jobs_of_a_released_publisher_are_kept(site, released, current):
    keeper = await site.keeper_process(current, "a")
    web = await site.client_process(released, "web", keeper, "publish", len(JOBS))
    await keeper.until(lambda: keeper.kept()["pending"] == len(JOBS))
    await web.kill()
    await keeper.kill()

    keeper = await site.keeper("a")
    site.declined = {2}
    await site.worker(keeper)
    await until(lambda: (kept(keeper).pending, kept(keeper).failed) == (0, 1))
    site.declined = set()
    assert await keeper.retry_failed(GROUP) == 1
    await until(lambda: len(site.calls) == len(JOBS))
    assert site.calls == Counter(JOBS)


@without_copies
async def test_downgraded_keeper_lists_its_jobs_as_failed_and_upgrades_again(site, released):
    keeper = await site.keeper("a")
    web = await site.web(keeper)
    ids = await publish(web, JOBS, copies=1)
    await web.shutdown()
    await keeper.shutdown()
    rows = site.rows("a")

    old = await site.keeper_process(released, "a", keep_for=WITHOUT_PUBLISHERS)
    await old.until(lambda: old.kept()["failed"] == len(JOBS))
    await old.stop()
    assert site.rows("a") == rows

    keeper = await site.keeper("a")
    assert await failed_ids(keeper) == ids
    assert await keeper.retry_failed(GROUP) == len(JOBS)
    await publish(await site.web(keeper), [len(JOBS)], copies=1)
    await site.worker(keeper)
    await until(lambda: len(site.calls) > len(JOBS) and not kept(keeper).pending)
    assert (site.calls, await failed_ids(keeper)) == (Counter([*JOBS, len(JOBS)]), [])


@with_copies
async def test_old_and_new_keepers_confirm_the_jobs_of_old_and_new_publishers(site, released):
    new = await site.keeper("new")
    old = await site.keeper_process(released, "old", new)
    web = await site.web(new, old)
    await publish(web, JOBS)
    await web.shutdown()
    old_web = await site.client_process(released, "web", new, "confirm", len(JOBS))
    await old_web.until(lambda: len(old_web.numbers("confirmed ")) > 2)  # includes a batch
    await old_web.kill()
    confirmed = {*JOBS, *old_web.numbers("confirmed ")}

    await site.worker(new, old)
    await until(lambda: confirmed <= site.calls.keys())
    await old.until(lambda: not old.kept()["pending"] and not kept(new).pending)
    assert set(site.calls.values()) == {1}
    assert (old.kept()["failed"], kept(new).failed) == (0, 0)
    for stats in (old.stats(), new.stats()):
        assert (stats["strikes"], stats["errors"]) == (0, 0)


@with_copies
async def test_old_and_new_keepers_refill_each_other(site, released):
    new = await site.keeper("new")
    web = await site.web(new)
    ids = await publish(web, JOBS, copies=1)
    await web.shutdown()
    old = await site.keeper_process(released, "old", new)
    await old.until(lambda: old.kept()["pending"] == len(JOBS))

    await new.shutdown()
    site.delete_disk("new")
    new = await site.keeper("new", old)
    await until(lambda: kept(new).pending == len(JOBS))
    await old.stop()
    await site.worker(new)
    await until(lambda: not kept(new).pending)
    assert Counter(message.id for message in site.billed) == Counter(ids)


@with_copies
async def test_keeper_keeps_its_jobs_through_a_rollback_and_an_upgrade(site, released):
    keeper = await site.keeper("a")
    web = await site.web(keeper)
    ids = await publish(web, JOBS[:3], copies=1)
    await web.shutdown()
    await keeper.shutdown()

    old = await site.keeper_process(released, "a")
    web = await site.web(old)
    ids += await publish(web, JOBS[3:], copies=1)
    await web.shutdown()
    site.declined = {1, 4}
    worker = await site.worker(old)
    await old.until(lambda: (old.kept()["pending"], old.kept()["failed"]) == (0, 2))
    await worker.shutdown()
    await old.stop()

    keeper = await site.keeper("a")
    assert set(await failed_ids(keeper)) == {ids[1], ids[4]}
    assert await keeper.retry_failed(GROUP) == 2
    site.declined = set()
    await site.worker(keeper)
    await until(lambda: len(site.calls) == len(JOBS) and not kept(keeper).pending)
    assert site.calls == Counter(JOBS)
