"""Health reports broadcasts that keep failing, and names only log events that were written."""

import asyncio
import contextlib
import re
import sqlite3

import pytest

from plumtree_quic import HealthStatus, PlumtreeConfig, SqliteStore, TimedOut, testing
from plumtree_quic.observe import health
from plumtree_quic.store.sqlite_writer import SqliteWriter
from plumtree_quic.testing import run_in_virtual_time
from tests.rigs.nodes import node
from tests.rigs.waiting import until


def stall_of(publisher):
    return "".join(each for each in publisher.health().reasons if "every broadcast()" in each)


async def time_out(publisher, payload, times, timeout=0.5):
    """Broadcast until `times` consecutive calls have timed out."""
    in_a_row = 0
    while in_a_row < times:
        try:
            await publisher.broadcast(payload, timeout=timeout)
            in_a_row = 0
        except TimedOut:
            in_a_row += 1
        await asyncio.sleep(0.01)


@pytest.mark.slow
@pytest.mark.parametrize(("size", "recovery"), [(30_000, "idle"), (3_000_000, "success")])
def test_health_names_the_slow_member_while_broadcasts_time_out(size, recovery):
    async def publish():
        config = PlumtreeConfig(max_message_size=4 << 20, message_cache_ttl=120.0)
        async with testing.cluster(3, config=config) as net:
            publisher, _, slow = net
            await asyncio.sleep(3)
            with net.delay(0.6, slow):
                await time_out(publisher, bytes(size), 1)
                assert not stall_of(publisher), "one timeout is ordinary backpressure"
                await time_out(publisher, bytes(size), 10)
                assert publisher.health().status is HealthStatus.DEGRADED
                assert f"backpressure from {slow.id};" in stall_of(publisher)
            await (publisher.broadcast(b"x") if recovery == "success" else asyncio.sleep(61))
            assert not stall_of(publisher)

    run_in_virtual_time(publish())


async def test_health_reports_a_call_that_waits_for_the_store(pki, tmp_path, monkeypatch):
    monkeypatch.setattr(health, "STALLED_S", 0.05)
    async with node(pki, store=SqliteStore(tmp_path / "a.db")) as a:
        with monkeypatch.context() as patch:
            commits = []
            patch.setattr(SqliteStore, "_post", lambda _, commit: commits.append(commit))
            sending = asyncio.create_task(a.broadcast(b"x"))
            await until(lambda: "the store's disk" in stall_of(a) and commits)
        for commit in commits:
            commit()
        await sending
        assert not stall_of(a)


@pytest.mark.parametrize(
    "failing", [(SqliteWriter, "apply"), (SqliteStore, "_read_page")], ids=["write", "read"]
)
async def test_health_reason_cites_only_events_that_were_logged(
    pki, tmp_path, monkeypatch, caplog, failing
):
    def fail(*_):
        raise sqlite3.OperationalError("disk I/O error")

    monkeypatch.setattr("plumtree_quic.store.sqlite.RETRY_INTERVAL_S", 0.01)
    async with node(pki, store=SqliteStore(tmp_path / "a.db")) as a:
        await a.broadcast(b"stored")
        with monkeypatch.context() as patch:
            patch.setattr(*failing, fail)
            async with a.subscribe(since=0, own=True):
                with contextlib.suppress(TimedOut):
                    await a.broadcast(b"x", timeout=0.01)
                await until(
                    lambda: a.stats()["store_commit_errors"] + a.stats()["store_read_errors"]
                )
        await until(lambda: "has recovered" in str(a.health().reasons))
        named = set(re.findall(r"`(\w+\.\w+)`", str(a.health().reasons)))
    assert len(named) == 1
    assert named <= {getattr(each, "event", "") for each in caplog.records}
