"""Declared work with real links, certificates and SQLite files, and with crashes between writes."""

import asyncio
import contextlib
import sqlite3

import pytest

from plumtree_quic import MemoryStore, SqliteStore
from plumtree_quic.testing import cluster
from tests.queues.job_store.test_declared import declare, fail_on
from tests.rigs.durable import Shop
from tests.rigs.nodes import joined
from tests.rigs.private import policy_text, virtual
from tests.rigs.site import Site
from tests.rigs.waiting import until
from tests.rigs.workers import Worker

WRITES = (
    "put", "put_key", "put_ledger", "put_outbox_row", "put_outbox_value", "forget_outbox_rows",
    "forget_outbox_value",
)  # fmt: skip
JOBS = [b"first", b"second", b"third"]


@pytest.fixture
def site(tmp_path):
    site = Site(tmp_path, "web", "billing")
    site.policy.write_text(policy_text(["billing"]))
    return site


def publisher(site):
    web = site.node("web", store=SqliteStore(site.folder / "messages.db", retention_s=0))
    web.keep_for("g", topics="pay.new", replicas="/node/billing")
    return web


async def publish_and_stop(site):
    async with publisher(site) as web:
        return [(await web.broadcast(each, "pay.new")).id for each in JOBS]


@pytest.mark.slow
async def test_corrupt_row_is_reported_and_the_others_run(site):
    await publish_and_stop(site)
    with contextlib.closing(sqlite3.connect(site.folder / "messages.db")) as db, db:
        db.execute("UPDATE outbox SET raw = zeroblob(100) WHERE first = 2")
    worker = Worker(site.node("billing"), "pay.new", durable=True)
    async with publisher(site) as web, worker.node:
        await joined(web, worker.node)
        await until(lambda: len(worker.handled) == 2 and not web.stats()["outbox_messages"])
        assert (worker.handled, web.stats()["store_corrupt"]) == (JOBS[::2], 1)


@pytest.mark.slow
async def test_jobs_of_a_revoked_certificate_run_only_after_a_retry(site):
    ids = await publish_and_stop(site)
    site.ca.revoke("web")
    site.ca.issue("web", force=True)
    worker = Worker(site.node("billing"), "pay.new", durable=True)
    async with publisher(site) as web, worker.node:
        await joined(web, worker.node)
        await until(lambda: "has failed jobs" in " ".join(web.health().reasons))
        assert ([job.id for job in await web.failed("g")], worker.handled) == (ids, [])
        assert await web.retry_failed("g") == len(JOBS)
        await until(lambda: len(worker.handled) == len(JOBS))
        assert worker.handled == JOBS


@contextlib.contextmanager
def losing_writes(store, after):
    """Ignore all writes after this many, as a crash does. Yield a list of the ignored ones."""
    done, ignored = [], []

    def wrap(name, write):
        def call(*arguments, **options):
            if len(done) < after:
                done.append(name)
                return write(*arguments, **options)
            ignored.append(name)
            return (0, store.head) if name == "put" else 0

        return call

    for name in WRITES:
        setattr(store, name, wrap(name, getattr(store, name)))
    yield ignored
    for name in WRITES:
        delattr(store, name)


@pytest.mark.slow
@virtual
async def test_crash_after_any_write_of_a_retry_loses_nothing(site):
    for count in range(100):
        async with cluster(0, policy=site.policy) as net:
            shop, store = Shop(net, "pay.new"), MemoryStore(retention_s=0)
            web = await declare(shop, "web#1", store=store)
            fail_on(shop, broken := {0, 1})
            await shop.add(1)
            await shop.publish(2, interval_s=1.5)
            await shop.stop()
            broken.clear()
            net.crash(web)
            web = await shop.open("web#2", store=store)
            with losing_writes(store, count) as ignored:
                await web.retry_failed("g")
                net.crash(web)
                await asyncio.sleep(1)
            web = await shop.open("web#3", store=store)
            await shop.add(1)
            await web.retry_failed("g")
            await asyncio.sleep(5)
            assert shop.missing == [], count
        if not ignored:
            break
    assert (count > 8, shop.repeats) == (True, 0)
