"""The unfinished jobs that each release has stored still run. See leave_jobs.py."""

import json
import time

import pytest

from plumtree_quic import SqliteStore, wire
from tests.compat.conftest import HERE, stored_by
from tests.compat.leave_jobs import FAILED, GROUP, JOBS, Shop
from tests.compat.test_stored import copy_state
from tests.rigs.cancel_site import backlog, losses
from tests.rigs.durable import kept
from tests.rigs.waiting import until

pytestmark = pytest.mark.slow


@pytest.fixture
def reopen(release, tmp_path, monkeypatch):
    """A function that returns a `Shop` with the release's files of one kind, and the jobs' IDs.

    Messages and undeclared work expire, so it sets the clock to a minute after the node stopped.
    """

    def reopen(kind):
        stored = HERE / f"stored-{release}-jobs" / kind
        expected = json.loads((stored / "expected.json").read_text())
        assert expected["release"] == release
        real_time_ns = time.time_ns
        shift_ns = int((expected["stopped_at"] + 60 - time.time()) * 1e9)
        monkeypatch.setattr(time, "time_ns", lambda: real_time_ns() + shift_ns)
        monkeypatch.setattr(time, "time", lambda: time.time_ns() / 1e9)
        copy_state(stored / "state", tmp_path)
        shop = Shop(
            tmp_path, ca_name="CA of the test", also_trusted=(stored / "ca.crt").read_bytes()
        )
        return shop, expected["pending"]

    return reopen


def expire_messages(shop):
    """Delete the stored messages and topic keys, as time would. Only the outbox keeps its own."""
    store = SqliteStore(shop.folder / "state/messages.db")
    recovered = store.open(wire.parse_bundle, 1 << 50)
    for stream in recovered.streams:
        store.forget(stream.key)
    for key in recovered.keys:
        store.forget_key(key.key_id)
    store.close()


async def assert_runs(shop, node, numbers):
    """Run a replica until `node` has no jobs left. It must have run these, once each."""
    async with shop.replica(node) as replica:
        await until(lambda: set(numbers) <= set(shop.calls))
        await until(lambda: not kept(node).pending and not backlog(replica))
    assert sorted(shop.calls) == list(numbers)
    assert (kept(node).failed, losses(node.stats())) == (0, {})


@stored_by("0.1.0", "0.3.0", ci=["0.1.0"])
async def test_messages_of_a_release_without_ledgers_enter_the_outbox(reopen):
    shop, ids = reopen("messages")
    shop.failing = set(range(20))
    async with shop.web(is_declared=True) as web, shop.replica(web):
        await until(lambda: kept(web).failed == 20)
    expire_messages(shop)
    shop.failing = set()
    async with shop.web() as web:
        assert {str(each.id) for each in await web.failed(GROUP)} == set(ids)
        assert await web.retry_failed(GROUP) == 20
        await assert_runs(shop, web, range(20))


@stored_by("0.4.0", ci=["0.4.0"])
@pytest.mark.parametrize("is_declared", [False, True])
async def test_backlog_of_a_ledger_enters_the_outbox(reopen, is_declared):
    shop, ids = reopen("ledger")
    async with shop.web(is_declared=is_declared) as web:
        gauge = "outbox_bytes" if is_declared else "outbox_undeclared_bytes"
        await until(lambda: web.stats().get(gauge) and kept(web).pending == len(ids))
    expire_messages(shop)
    async with shop.web() as web:
        await assert_runs(shop, web, range(5, 15))


@stored_by("0.9.0")
async def test_backlog_runs_although_the_workers_have_dropped_durable(reopen):
    """The jobs of 0.9.0 predate groups that are durable by default."""
    shop, _ = reopen("durable")
    shop.durability = {}
    async with shop.web() as web:
        await assert_runs(shop, web, range(5, 15))


@stored_by("0.9.0")
async def test_failed_jobs_of_a_keeper_are_listed_and_retried(reopen):
    shop, ids = reopen("failed")
    async with shop.keeper() as keeper:
        assert [str(each.id) for each in await keeper.failed(GROUP)] == ids
        assert await keeper.retry_failed(GROUP) == len(FAILED)
        await assert_runs(shop, keeper, FAILED)


@stored_by("0.8.0", ci=["0.8.0"])
@pytest.mark.parametrize("kind", ["declared", "keeper"])
async def test_jobs_in_a_released_store_are_listed_read_and_canceled(reopen, kind):
    shop, ids = reopen(kind)
    async with shop.keeper() if kind == "keeper" else shop.web(is_declared=True) as node:
        listed = await node.pending(GROUP)
        assert [(str(each.id), each.topic) for each in listed] == [(each, "pay.eu") for each in ids]
        assert [each.payload for each in await node.read_jobs(GROUP, ids)] == JOBS
        assert await node.cancel_pending(GROUP, [ids[0], ids[2], ids[3]]) == 3
        await assert_runs(shop, node, [1, 4, 5])
