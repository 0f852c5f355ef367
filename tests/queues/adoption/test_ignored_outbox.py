"""A node that does not use the store in its state directory reports the jobs there."""

import asyncio
import os
import re
import shlex
import shutil
import sqlite3
import sys
from contextlib import closing
from pathlib import Path

import pytest

from plumtree_quic import Client, HealthStatus, LinkError, MemoryStore, SqliteStore
from plumtree_quic.admin.control_client import send_request, socket_path
from plumtree_quic.queues.adoption import ignored
from plumtree_quic.queues.job_store.outbox import Outbox
from plumtree_quic.queues.job_store.saved_ledgers import SavedLedgers
from tests.rigs.durable import logged
from tests.rigs.outboxes import JOBS, Publishers, publish, store_files
from tests.rigs.site import ALLOW_ALL
from tests.rigs.waiting import until

COMPAT = Path(__file__).parents[2] / "compat"
STORED = sorted(store.parent for store in COMPAT.glob("stored-*/messages.db"))
HAS_JOBS = "has pending or failed jobs"
UNREADABLE = "cannot read"
BILLING_READS = '[[allow]]\nidentities = ["/node/billing"]\nmay = ["read"]\n'


@pytest.fixture
def site(tmp_path):
    return Publishers(tmp_path)


def reasons(node):
    return [each for each in node.health().reasons if "outbox" in each]


async def report(site, caplog, **options):
    """Start a node without storage, and return what it says about the directory."""
    before = store_files(site.state)
    async with site.web(storage=False, **options) as node:
        found = reasons(node)
        assert not found or node.health().status is HealthStatus.DEGRADED
    assert logged(caplog, "outbox.ignored") == found
    assert store_files(site.state) == before
    return "\n".join(found)


def execute(site, statement):
    with closing(sqlite3.connect(site.state / "messages.db")) as db, db:
        db.execute(statement)


def kept(web):
    return web._runtime.queues.job_store.health.group_stats()[0]


@pytest.mark.parametrize("instance", [None, "auto"])
async def test_pending_jobs_are_reported(site, caplog, instance):
    await site.leave_jobs()
    assert HAS_JOBS in await report(site, caplog, instance=instance)


async def test_jobs_are_reported_if_another_store_is_passed(site, caplog):
    await site.leave_jobs()
    assert HAS_JOBS in await report(site, caplog, store=MemoryStore())


async def test_passing_the_store_in_the_directory_is_quiet(site):
    await site.leave_jobs()
    async with site.web(storage=False, store=SqliteStore(site.state / "messages.db")) as node:
        assert not any("state directory" in each for each in reasons(node))


async def test_empty_outbox_is_quiet(site, caplog):
    await site.leave_jobs(count=0)
    assert await report(site, caplog) == ""


@pytest.mark.parametrize("count", [0, JOBS])
async def test_write_ahead_log_is_read(site, caplog, count):
    await site.leave_killed(count)
    text = await report(site, caplog)
    assert HAS_JOBS in text if count else text == ""


async def test_jobs_published_after_the_last_save_are_reported(site, caplog, monkeypatch):
    await site.leave_jobs(count=0)
    monkeypatch.setattr(SavedLedgers, "save_declared", lambda *_: 0)
    await site.leave_jobs()
    assert HAS_JOBS in await report(site, caplog)


@pytest.mark.slow
@pytest.mark.parametrize("fails", [False, True])
async def test_failed_jobs_count_and_finished_ones_do_not(site, caplog, monkeypatch, fails):
    async def bill(message):
        if fails:
            raise ValueError

    # A node that stops can leave the rows of finished jobs behind.
    monkeypatch.setattr(Outbox, "commit", lambda _: None)
    async with site.worker(bill, retries=0) as worker, site.web() as web:
        await web.join([worker.address])
        await publish(web)
        await until(lambda: (kept(web).pending, kept(web).failed) == (0, JOBS if fails else 0))
    text = await report(site, caplog)
    assert HAS_JOBS in text if fails else text == ""


@pytest.mark.slow
@pytest.mark.parametrize("has_outbox", [True, False], ids=["current", "0.4.0"])
async def test_jobs_of_an_undeclared_group_are_reported(site, caplog, has_outbox):
    may_finish = asyncio.Event()

    async def bill(message):
        await may_finish.wait()

    async with site.worker(bill) as worker, site.web(declares=False) as web:
        await web.join([worker.address])
        await publish(web)
        queues = web._runtime.queues
        await until(lambda: queues.job_store and queues.job_store.directory.groups)
        await until(lambda: kept(web).pending == JOBS)
        await web.shutdown()
        may_finish.set()
    if not has_outbox:
        execute(site, "DROP TABLE outbox")
        execute(site, "DROP TABLE outbox_values")
    assert HAS_JOBS in await report(site, caplog)


@pytest.mark.parametrize("stored", STORED, ids=lambda path: path.name)
async def test_released_store_without_jobs_is_quiet(site, caplog, stored):
    site.state.mkdir(mode=0o700)
    shutil.copy(stored / "messages.db", site.state)
    assert await report(site, caplog) == ""


@pytest.mark.parametrize(
    "statement", ["UPDATE outbox SET crc = crc + 1", "PRAGMA user_version = 99"]
)
async def test_corrupt_or_newer_store_is_reported(site, caplog, statement):
    await site.leave_jobs()
    execute(site, statement)
    assert UNREADABLE in await report(site, caplog)


@pytest.mark.parametrize("content", [b"", b"x" * 4096], ids=["truncated", "overwritten"])
async def test_damaged_file_is_reported_and_keeps_its_log(site, caplog, content):
    await site.leave_killed()
    (site.state / "messages.db").write_bytes(content)
    # The log has every page that the jobs need, but SQLite ignores the log of an empty file.
    assert (HAS_JOBS if content else UNREADABLE) in await report(site, caplog)


async def test_missing_index_of_the_log_is_not_created(site, caplog):
    await site.leave_killed()
    (site.state / "messages.db-shm").unlink()
    assert await report(site, caplog)


async def test_jobs_in_a_subdirectory_are_reported(site, caplog):
    async with site.web("auto"), site.web("auto") as second:
        await publish(second)
    assert f"worker-2 {HAS_JOBS}" in await report(site, caplog)


async def test_sibling_is_reported_only_while_it_stays_away(site, caplog):
    first = site.web("auto")
    await first.start()
    await publish(first)
    async with site.web("auto", storage=False) as node:
        check = node._runtime.queues._ignored.check
        check()
        assert reasons(node) == [], "it is running"
        await first.shutdown()
        check()
        assert reasons(node) == [], "it may be restarting"
        check()
        check()
        assert len(reasons(node)) == len(logged(caplog, "outbox.ignored")) == 1


async def test_health_recovers_once_a_node_uses_the_store(site, monkeypatch):
    monkeypatch.setattr(ignored, "CHECK_INTERVAL_S", 0.01)
    await site.leave_jobs()
    async with site.web(storage=False) as node:
        assert reasons(node)
        async with site.web("auto"):
            await until(lambda: not reasons(node))


def advised_command(state_dir):
    """Return the command that both the CLI and a client advise."""
    with pytest.raises(LinkError) as cli_error:
        send_request(socket_path(state_dir), {"op": "status"})
    with pytest.raises(LinkError) as client_error, Client(state_dir, timeout=0.05) as client:
        client.broadcast(b"", "charges")
    (command,) = {re.search("`(.*?)`", str(each.value))[1] for each in (cli_error, client_error)}
    return shlex.split(command)


def test_advice_does_not_enable_storage_without_a_store(site):
    assert advised_command(site.state) == ["plumtree-quic", "node", "--state-dir", str(site.state)]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("instance", "flags"), [(None, []), ("auto", []), (None, ["--instance", "auto"])]
)
async def test_advised_command_delivers_the_jobs(site, instance, flags):
    billed = set()

    async def bill(message):
        billed.add(message.payload)

    site.policy.write_text('private_topics = ["**"]\n' + ALLOW_ALL + BILLING_READS)
    await site.leave_jobs(instance)
    _, *arguments = await asyncio.to_thread(advised_command, site.state)
    async with site.worker(bill) as worker:
        settings = {
            "PLUMTREE_CERT": site.folder / "web.crt",
            "PLUMTREE_KEY": site.folder / "web.key",
            "PLUMTREE_CA": site.folder / "ca.crt",
            "PLUMTREE_POLICY": site.policy,
            "PLUMTREE_LISTEN": "127.0.0.1:0",
            "PLUMTREE_SEEDS": worker.address,
        }
        environ = os.environ | {name: str(value) for name, value in settings.items()}
        command = [sys.executable, "-m", "plumtree_quic", *arguments, *flags]
        process = await asyncio.create_subprocess_exec(*command, env=environ)
        try:
            await until(lambda: len(billed) == JOBS)
        finally:
            process.terminate()
            await process.wait()
