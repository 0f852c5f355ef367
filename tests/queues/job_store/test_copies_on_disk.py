"""Confirmed copies with real certificates, state directories and SQLite files."""

import asyncio
import shutil
import time
from collections import Counter

import pytest

from plumtree_quic import ConfigError, Node, NotAllowed
from plumtree_quic.queues.adoption import adoption
from plumtree_quic.queues.job_store.indexer import JobIndexer
from tests.rigs.durable import kept, problems
from tests.rigs.keeper_site import (
    GROUP,
    KEEP_FOR,
    TOPIC,
    WITHOUT_PUBLISHERS,
    KeeperSite,
    compare_often,
    publish,
)
from tests.rigs.waiting import until

pytestmark = pytest.mark.slow
JOBS = range(3)
HOUR_S = 3_600


@pytest.fixture
async def site(tmp_path, monkeypatch):
    compare_often(monkeypatch)
    async with KeeperSite(tmp_path) as site:
        yield site


@pytest.fixture
def skip_hours(monkeypatch):
    """A function that advances the clock that dates signatures. Call it while no node runs."""
    real_time_ns = time.time_ns
    ahead_ns = 0

    def skip_hours(hours):
        nonlocal ahead_ns
        ahead_ns += hours * HOUR_S * 10**9

    monkeypatch.setattr(time, "time_ns", lambda: real_time_ns() + ahead_ns)
    monkeypatch.setattr(time, "time", lambda: time.time_ns() / 10**9)
    return skip_hours


async def leave_confirmed_jobs(site, **settings):
    """Leave JOBS on the disk of the stopped keeper "a". Return their IDs."""
    keeper = await site.keeper("a", **settings)
    web = await site.web(keeper)
    ids = await publish(web, JOBS, copies=1)
    await web.shutdown()
    await keeper.shutdown()
    return ids


async def bill_all(site, keeper):
    await site.worker(keeper)
    await until(lambda: len(site.calls) == len(JOBS) and not kept(keeper).pending)
    assert site.calls == Counter(JOBS)
    assert await keeper.failed(GROUP) == []


async def test_corrected_keeper_copies_the_jobs_that_it_saw_under_a_mistyped_topic(
    site, monkeypatch
):
    keeper = await site.keeper("a")
    mistyped = await site.keeper("b", keeper, keep_for=KEEP_FOR.replace(TOPIC, "pay.ue"))
    web = await site.web(keeper, mistyped)
    await publish(web, JOBS, copies=1)
    await until(lambda: mistyped._job_store(GROUP).directory.declared[GROUP].seen)
    await web.shutdown()
    await mistyped.shutdown()
    with monkeypatch.context() as patch:
        patch.setattr(JobIndexer, "load", lambda _: asyncio.Event().wait())
        interrupted = await site.keeper("b")
        await interrupted._job_store(GROUP).save_now()
        shutil.copytree(
            site.disk("b"), site.disk("crashed"), ignore=shutil.ignore_patterns("*.sock")
        )
        await interrupted.shutdown()
    site.delete_disk("b")
    site.disk("crashed").rename(site.disk("b"))
    corrected = await site.keeper("b", keeper)
    await until(lambda: kept(corrected).pending == len(JOBS) and not corrected.readiness())
    assert kept(keeper).pending == len(JOBS)
    await keeper.shutdown()
    await corrected.shutdown()
    await bill_all(site, await site.keeper("b"))


async def wait_for_copy(replacement, keeper):
    await until(lambda: kept(replacement).pending == kept(keeper).pending > 0)


async def retry_and_bill_from_a_replacement(site, keeper, ids, *, needs_ids=False):
    """Check jobs whose signatures no node accepts anymore."""
    await until(lambda: kept(keeper).failed == len(JOBS))
    assert [job.id for job in await keeper.failed(GROUP)] == ids

    replacement = await site.keeper("b", keeper)
    await until(lambda: kept(replacement).uncopied == len(JOBS))
    await until(lambda: "has not copied" in problems(replacement))
    assert await replacement.failed(GROUP) == []
    assert [job.id for job in await keeper.failed(GROUP)] == ids

    if needs_ids:
        with pytest.raises(NotAllowed, match=r"3 of 3 .* may be forged"):
            await keeper.retry_failed(GROUP)
    assert await keeper.retry_failed(GROUP, ids if needs_ids else None) == len(JOBS)
    await wait_for_copy(replacement, keeper)
    await until(lambda: not kept(replacement).uncopied)
    await keeper.shutdown()
    await bill_all(site, replacement)
    assert {message.headers["replay.id"] for message in site.billed} == set(map(str, ids))


# --- the publisher's certificate ------------------------------------------------------------------


async def test_recent_jobs_of_an_expired_certificate_are_copied_and_run(site, skip_hours):
    site.ca.issue("web", days=1, force=True)
    skip_hours(12)
    ids = await leave_confirmed_jobs(site)
    skip_hours(23)
    keeper = await site.keeper("a")
    replacement = await site.keeper("b", keeper)
    await wait_for_copy(replacement, keeper)
    await until(lambda: not kept(replacement).uncopied)  # the next comparison updates it
    await keeper.shutdown()
    await bill_all(site, replacement)
    assert {message.id for message in site.billed} == set(ids)


async def test_day_old_jobs_of_an_expired_certificate_need_a_retry(site, skip_hours):
    site.ca.issue("web", days=1, force=True)
    ids = await leave_confirmed_jobs(site)
    skip_hours(25)
    await retry_and_bill_from_a_replacement(site, await site.keeper("a"), ids)


async def test_day_old_jobs_of_a_valid_certificate_are_copied_and_run(site, skip_hours):
    ids = await leave_confirmed_jobs(site)
    skip_hours(25)
    keeper = await site.keeper("a")
    replacement = await site.keeper("b", keeper)
    await wait_for_copy(replacement, keeper)
    await keeper.shutdown()
    await bill_all(site, replacement)
    assert {message.id for message in site.billed} == set(ids)


async def test_jobs_of_a_revoked_certificate_need_a_retry_by_id(site):
    keeper = await site.keeper("a")
    web = await site.web(keeper)
    ids = await publish(web, JOBS, copies=1)
    await web.shutdown()
    site.ca.revoke("web")
    await retry_and_bill_from_a_replacement(site, keeper, ids, needs_ids=True)


# --- the state directory --------------------------------------------------------------------------


async def test_publishers_need_a_stable_instance_name(site):
    with pytest.raises(ConfigError, match="auto"):
        await site.keeper("auto")


async def test_publishers_are_refused_beside_the_store_of_another_instance(site):
    shared = {"state_dir": site.disk("a"), "keep_for": WITHOUT_PUBLISHERS}
    for each in [await site.keeper("auto", **shared) for _ in range(2)]:
        await each.shutdown()
    with pytest.raises(ConfigError, match="state directory"):
        await site.keeper("a")


@pytest.mark.parametrize(
    "keep_for",
    [
        f"{GROUP}:/node/billing:{TOPIC},refunds:/node/web",
        f"{GROUP}:/node/billing:refunds:/node/web",
        f"{GROUP}:/node/billing:refunds",
    ],
    ids=["added", "replaced", "replaced-without-publishers"],
)
async def test_changed_topics_are_refused_and_leave_the_store_intact(site, keep_for):
    await leave_confirmed_jobs(site)
    rows = site.rows("a")
    with pytest.raises(ConfigError, match="topics"):
        await site.keeper("a", keep_for=keep_for)
    assert site.rows("a") == rows
    await bill_all(site, await site.keeper("a"))


async def test_sibling_does_not_adopt_the_outbox_of_a_keeper(site, monkeypatch):
    monkeypatch.setattr(adoption, "SCAN_INTERVAL_S", 0.01)
    monkeypatch.setattr(adoption, "ADOPTION_DELAY_S", 0.0)
    keeper = await site.keeper("a")
    web = await site.web(keeper)
    await publish(web, JOBS, copies=1)
    await web.shutdown()
    environ = site.keeper_environ("auto", state_dir=site.disk("a"), keep_for=WITHOUT_PUBLISHERS)
    async with Node.from_env(environ) as sibling:
        await keeper.shutdown()
        await until(lambda: "cannot be adopted" in " ".join(sibling.health().reasons))
        assert sibling.stats()["outbox_messages"] == 0
    (sibling_store,) = site.disk("a").glob("*/messages.db")
    shutil.rmtree(sibling_store.parent)
    await bill_all(site, await site.keeper("a"))
