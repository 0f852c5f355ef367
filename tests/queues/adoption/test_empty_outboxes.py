"""A sibling's outbox is exported as empty only if its store shows that it is."""

import fcntl
from unittest import mock

import pytest

from plumtree_quic.ids import NodeId
from plumtree_quic.queues.adoption import adoption
from plumtree_quic.queues.adoption.siblings import Siblings
from plumtree_quic.store import sqlite_schema
from tests.queues.adoption.test_outbox_ids import outboxes
from tests.rigs.outboxes import Publishers, publish, store_files
from tests.rigs.waiting import until


@pytest.fixture
def site(tmp_path):
    return Publishers(tmp_path)


def states(site):
    """Return what an instance in a subdirectory would export for the others."""
    before = store_files(site.state)
    node_id = NodeId("spiffe://test/node/web#2")
    result = Siblings(site.state, site.state / "worker-9", node_id, "").outboxes()
    assert store_files(site.state) == before
    return list(result.values())


@pytest.mark.parametrize("instance", [None, "auto"])
@pytest.mark.parametrize(("count", "expected"), [(0, ["empty"]), (1, [])])
async def test_stopped_sibling(site, instance, count, expected):
    await site.leave_jobs(instance, count)
    assert states(site) == expected


@pytest.mark.parametrize(("count", "expected"), [(0, ["empty"]), (1, [])])
async def test_killed_sibling_without_an_instance_name(site, count, expected):
    await site.leave_killed(count)
    assert states(site) == expected


@pytest.mark.parametrize("instance", [None, "auto"])
async def test_running_sibling_without_a_marker_is_not_empty(site, instance):
    async with site.web(instance):
        (site.state / "outbox").unlink(missing_ok=True)
        node_id = NodeId("spiffe://test/node/web#2")
        assert Siblings(site.state, site.state / "worker-9", node_id, "").outboxes() == {}


@pytest.mark.parametrize("content", [None, b"x" * 4096], ids=["missing", "damaged"])
async def test_unreadable_store_is_not_empty(site, content):
    await site.leave_jobs(count=0)
    (site.state / "messages.db").unlink()
    if content:
        (site.state / "messages.db").write_bytes(content)
    assert states(site) == []


@pytest.mark.slow
async def test_node_without_an_instance_name_notices_a_returning_sibling(site, monkeypatch):
    monkeypatch.setattr(adoption, "SCAN_INTERVAL_S", 0.01)
    monkeypatch.setattr(adoption, "ADOPTION_DELAY_S", 0.0)
    async with site.web("auto", storage=False), site.web("auto") as second:
        await publish(second)
    async with site.web() as web:
        await until(lambda: "empty" in outboxes(web).values())
        await until(lambda: not web._runtime.queues.adoption._orphans)
        async with site.web("auto", state_dir=site.state / "worker-2"):
            await until(lambda: "empty" not in outboxes(web).values())


async def test_node_starts_although_a_sibling_is_testing_its_lock(site, monkeypatch):
    await site.leave_jobs()
    with (site.state / "messages.db.lock").open() as lock:
        fcntl.flock(lock, fcntl.LOCK_SH)
        monkeypatch.setattr(sqlite_schema, "time", mock.Mock(sleep=lambda _: lock.close()))
        async with site.web():
            assert lock.closed
