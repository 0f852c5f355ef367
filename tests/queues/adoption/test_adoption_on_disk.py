"""Adoption with real locks, sockets and SQLite files."""

import asyncio
import os
import sqlite3
from contextlib import closing

import pytest

from plumtree_quic import ConfigError, Node, PlumtreeConfig, StorageConfig
from plumtree_quic.queues.adoption import adoption, transfer
from plumtree_quic.queues.adoption.sibling_outbox import SiblingOutbox
from plumtree_quic.queues.adoption.siblings import Claim
from plumtree_quic.runtime import state_dir
from plumtree_quic.runtime.state_dir import StateDir
from tests.queues.adoption.test_adoption import problems
from tests.rigs.durable import logged
from tests.rigs.site import Site
from tests.rigs.waiting import until

JOBS = 6


@pytest.fixture
async def make_web(tmp_path, monkeypatch):
    """A function that makes an instance. A stopped one has left JOBS jobs in "worker-2"."""
    site = Site(tmp_path, "web")

    def make_web(instance="auto"):
        config = PlumtreeConfig.lan(storage=StorageConfig(enabled=True, synchronous="normal"))
        options = {"state_dir": tmp_path / "state", "instance": instance}
        node = Node(site.quic("web"), config, listen="127.0.0.1:0", **options)
        node.keep_for("billing", topics="charges", replicas="/node/billing")
        return node

    async with make_web(), make_web() as second:
        for _ in range(JOBS):
            await second.broadcast(b"job", "charges")
    monkeypatch.setattr(adoption, "SCAN_INTERVAL_S", 0.01)
    monkeypatch.setattr(adoption, "ADOPTION_DELAY_S", 0.05)
    return make_web


def jobs(node):
    return node.stats()["outbox_messages"]


def markers(tmp_path):
    return sorted(path.parent.name for path in tmp_path.rglob("outbox"))


@pytest.mark.slow
@pytest.mark.parametrize("instance", ["auto", None])
async def test_only_an_instance_with_work_stays_marked(tmp_path, make_web, instance):
    assert markers(tmp_path) == ["worker-2"]
    async with make_web(instance) as web:
        await until(lambda: "worker-2" not in markers(tmp_path))
        assert jobs(web) == JOBS
    assert markers(tmp_path) == (["state"] if instance else [])


@pytest.mark.slow
async def test_returning_instance_interrupts_the_adoption(tmp_path, make_web, monkeypatch):
    read = SiblingOutbox.read
    is_halfway = asyncio.Event()

    async def read_slowly(self, stream, rows):
        if rows[0].first > JOBS // 2:
            is_halfway.set()
            await until(lambda: (tmp_path / "state/worker-2/adoption.lock").stat().st_size)
        return await read(self, stream, rows)

    monkeypatch.setattr(transfer, "BATCH_MESSAGES", 1)
    monkeypatch.setattr(SiblingOutbox, "read", read_slowly)
    async with make_web() as first:
        await until(is_halfway.is_set)
        async with make_web() as second:
            assert second._runtime.state_dir_path.name == "worker-2"
            assert (jobs(first), jobs(second)) == (JOBS // 2, JOBS // 2)


@pytest.mark.slow
async def test_shutdown_releases_the_sibling(tmp_path, make_web, monkeypatch):
    is_reading = asyncio.Event()

    async def hang(*_):
        is_reading.set()
        await asyncio.Event().wait()

    with monkeypatch.context() as patches:
        patches.setattr(SiblingOutbox, "read", hang)
        async with make_web():
            await until(is_reading.is_set)
    lock_fd = StateDir(tmp_path / "state/worker-2", "test", "default").try_lock()
    assert lock_fd is not None
    os.close(lock_fd)
    async with make_web() as web:
        await until(lambda: jobs(web) == JOBS)


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:.*fork.*:DeprecationWarning")
async def test_child_that_is_forked_during_adoption_keeps_no_lock(make_web, monkeypatch):
    read = SiblingOutbox.read
    wait_fd, exit_fd = os.pipe()
    ready_fd, started_fd = os.pipe()
    children = []

    async def fork_and_read(self, stream, rows):
        if not (child := os.fork()):
            os.write(started_fd, b"1")
            os.close(exit_fd)
            os.read(wait_fd, 1)
            os._exit(0)
        children.append(child)
        os.read(ready_fd, 1)
        return await read(self, stream, rows)

    monkeypatch.setattr(SiblingOutbox, "read", fork_and_read)
    try:
        async with make_web() as first:
            await until(lambda: jobs(first) == JOBS)
            async with make_web() as second:
                assert second._runtime.state_dir_path.name == "worker-2"
    finally:
        for descriptor in (wait_fd, exit_fd, ready_fd, started_fd):
            os.close(descriptor)
        for child in children:
            os.waitpid(child, 0)


@pytest.mark.slow
@pytest.mark.parametrize("name", ["messages.db", "outbox"])
async def test_damaged_sibling_is_reported_until_it_is_repaired(tmp_path, make_web, caplog, name):
    path = tmp_path / "state/worker-2" / name
    intact = path.read_bytes()
    path.write_bytes(b"\xff" * 4_096)
    async with make_web() as web:
        await until(lambda: "cannot be adopted" in problems(web))
        assert len(logged(caplog, "outbox.unadopted")) == 1
        (tmp_path / "intact").write_bytes(intact)
        (tmp_path / "intact").replace(path)
        await until(lambda: jobs(web) == JOBS and not problems(web))


async def test_corrupt_row_is_counted_and_spares_the_others(tmp_path, make_web):
    with closing(sqlite3.connect(tmp_path / "state/worker-2/messages.db")) as db, db:
        db.execute("UPDATE outbox SET raw = x'00' WHERE first = 2")
    async with make_web() as web:
        await until(lambda: "worker-2" not in markers(tmp_path))
        assert (jobs(web), web.stats()["kept_expired"]) == (JOBS - 1, 1)


def test_starting_instance_does_not_wait_forever(tmp_path, monkeypatch):
    monkeypatch.setattr(state_dir, "ADOPTION_TIMEOUT_S", 0.0)
    claim = Claim(tmp_path)
    assert claim.acquire()
    with pytest.raises(ConfigError, match="has been adopting the work"):
        StateDir(tmp_path, "test", "default").acquire(7946, 7946)
    claim.release()
