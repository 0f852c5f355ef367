"""The `resume` file: what a node remembers across a restart of everything, and what it believes."""

import asyncio
import errno
import hashlib
import json
import os
import stat

import pytest

from plumtree_quic import Node
from plumtree_quic.ids import NodeId
from plumtree_quic.proto.broadcast.join.absences import MAX_ABSENCE_S
from plumtree_quic.resume import state_file
from plumtree_quic.resume.state_file import SAVE_INTERVAL_S, Saved, read_saved
from plumtree_quic.runtime.state_dir import StateDir
from plumtree_quic.testing import cluster
from tests.queues.job_store.test_declared import skip_time
from tests.rigs.default_groups import LAN, DefaultShop
from tests.rigs.durable import logged
from tests.rigs.private import virtual

WEB = NodeId("spiffe://test/node/web")
FIELDS = {"cluster": ["test", "default"], "node": str(WEB), "epoch": 7, "stopped_at": 9}


def content_of(body, version=1):
    digest = hashlib.sha256(body).hexdigest().encode()
    return b"plumtree-quic resume %d %s\n%s" % (version, digest, body)


def with_fields(**fields):
    return content_of(json.dumps(FIELDS | fields).encode())


def read(directory, previous_epoch=7):
    state_dir = StateDir(directory, "test", "default")
    state_dir.previous_epoch = previous_epoch
    return read_saved(state_dir, WEB)


async def start(net, name, directory, *, received=None, on_gap=None, **settings):
    """Start a node with a state directory. It appends the payloads of "news" to `received`."""
    node = Node.from_env(net.env(name) | {"PLUMTREE_STATE_DIR": str(directory)} | settings)
    if received is not None:
        node.subscriber("news", lambda message: received.append(message.payload), on_gap=on_gap)
    await node.start()
    await node.ready()
    return node


async def stop(*nodes):
    for node in nodes:
        await node.__aexit__(None, None, None)


async def crash(node):
    node._runtime.abort()
    await node.wait_closed()


@pytest.fixture
def writes(monkeypatch):
    """Whether each write of the file has waited for the disk."""
    calls = []
    write = state_file.write_atomically

    def record(*arguments, is_synced):
        calls.append(is_synced)
        write(*arguments, is_synced=is_synced)

    monkeypatch.setattr(state_file, "write_atomically", record)
    return calls


# --- the format -----------------------------------------------------------------------------------


def test_version_1_is_read_and_unknown_fields_are_ignored(tmp_path, caplog):
    assert read(tmp_path) == Saved()
    (tmp_path / "resume").write_bytes(with_fields(added_later=True))
    assert (read(tmp_path).stopped_ms, caplog.records) == (9, [])


@pytest.mark.parametrize("fields", [{"epoch": 6}, {"node": f"{WEB}#2"}], ids=str)
def test_stop_of_another_process_is_not_believed(tmp_path, fields):
    (tmp_path / "resume").write_bytes(with_fields(**fields))
    assert read(tmp_path).stopped_ms == 0


UNUSABLE = {
    "empty": b"",
    "truncated": with_fields()[:-1],
    "altered": with_fields().replace(b": 9}", b": 8}"),
    "future version": content_of(json.dumps(FIELDS).encode(), version=10),
    "other cluster": with_fields(cluster=["test", "other"]),
    "mistyped": with_fields(stopped_at="9"),
    "not JSON": content_of(b"\xff"),
    "nested": content_of(b"[" * 100_000),
    "not base64": content_of(json.dumps(FIELDS).encode() + b"\nA"),
    "not a notice": content_of(json.dumps(FIELDS).encode() + b"\nAAAA"),
}


@pytest.mark.parametrize("content", UNUSABLE.values(), ids=UNUSABLE)
def test_unusable_content_is_ignored_with_a_warning(tmp_path, caplog, content):
    (tmp_path / "resume").write_bytes(content)
    assert (read(tmp_path), len(logged(caplog, "resume.ignored"))) == (Saved(), 1)


def make_oversized(path):
    path.touch()
    os.truncate(path, state_file.MAX_FILE_BYTES + 1)


@pytest.mark.parametrize("make", [os.mkdir, os.mkfifo, make_oversized])
@virtual
async def test_unreadable_file_prevents_neither_a_start_nor_a_stop(tmp_path, caplog, make):
    make(tmp_path / "resume")
    async with cluster(1) as net:
        await stop(await start(net, "reader", tmp_path, received=[]))
    assert (len(logged(caplog, "resume.ignored")), logged(caplog, "node.error")) == (1, [])


# --- notices --------------------------------------------------------------------------------------


async def meet_group(net, directory):
    """Return a shop whose publisher has heard of the group, and is the only node left."""
    shop = DefaultShop(net)
    await shop.add(1)
    shop.web = await start(net, "web", directory)
    await asyncio.sleep(2)
    await shop.stop()
    return shop


@pytest.mark.slow
@pytest.mark.parametrize("end", [stop, crash])
@virtual
async def test_publisher_keeps_jobs_for_a_worker_that_returns_late(tmp_path, end):
    async with cluster(0) as net:
        shop = await meet_group(net, tmp_path)
        await end(shop.web)
        await shop.node("seed").start()
        shop.web = await start(net, "web", tmp_path)
        await shop.publish(3)
        await asyncio.sleep(2 * LAN.message_cache_ttl)
        await shop.add(1)
        await asyncio.sleep(5)
        assert sorted(shop.calls) == [0, 1, 2]
        await stop(shop.web)
    assert stat.S_IMODE((tmp_path / "resume").stat().st_mode) == 0o600


@pytest.mark.slow
@virtual
async def test_file_is_written_only_when_the_notices_change(tmp_path, writes):
    async with cluster(0) as net:
        shop = await meet_group(net, tmp_path)
        await asyncio.sleep(3 * SAVE_INTERVAL_S)
        await stop(shop.web)
        await shop.node("seed").start()
        web = await start(net, "web", tmp_path)
        await asyncio.sleep(2 * SAVE_INTERVAL_S)
        await stop(web)
    assert writes == [True]


@pytest.mark.slow
@virtual
async def test_failed_write_is_logged_once_and_retried(tmp_path, caplog, monkeypatch):
    def fail(*_, **__):
        raise OSError(errno.ENOSPC, "No space left on device")

    async with cluster(0) as net:
        with monkeypatch.context() as patch:
            patch.setattr(state_file, "write_atomically", fail)
            shop = await meet_group(net, tmp_path)
            await asyncio.sleep(3 * SAVE_INTERVAL_S)
        await asyncio.sleep(2 * SAVE_INTERVAL_S)
        assert (len(logged(caplog, "resume.not_saved")), (tmp_path / "resume").exists()) == (
            1,
            True,
        )
        await stop(shop.web)


@pytest.mark.slow
@virtual
async def test_notices_beyond_the_size_limit_are_left_out(tmp_path, caplog, monkeypatch):
    monkeypatch.setattr(state_file, "MAX_FILE_BYTES", 300)
    async with cluster(0) as net:
        shop = await meet_group(net, tmp_path)
        await stop(shop.web, await shop.open("seed"))
        await stop(await start(net, "web", tmp_path))
    assert ((tmp_path / "resume").exists(), logged(caplog, "resume.ignored")) == (True, [])


# --- the time of the stop -------------------------------------------------------------------------


async def crash_next_process(net, directory):
    await crash(await start(net, "reader", directory, received=[]))


async def run_older_release(_net, directory):
    epoch = directory / "epoch"
    epoch.write_text(str(int(epoch.read_text()) + 1))


async def outlast_retention(_net, _directory):
    skip_time(LAN.storage.retention + 60)


async def outlast_an_absence(_net, _directory):
    skip_time(MAX_ABSENCE_S)


async def receive_after_restart(directory, meanwhile=None, **options):
    """Return what a subscriber gets if it is the last to start after a restart of everything."""
    received = []
    async with cluster(0) as net:
        await (web := net.node("web")).start()
        reader = await start(net, "reader", directory, received=received, **options)
        await web.broadcast(b"before", "news")
        await asyncio.sleep(1)
        await stop(reader)
        if meanwhile is not None:
            await meanwhile(net, directory)
        await stop(web)
        await asyncio.sleep(1)
        await (web := net.node("web")).start()
        await web.broadcast(b"during", "news")
        await asyncio.sleep(5)
        reader = await start(net, "reader", directory, received=received, **options)
        await asyncio.sleep(1)
        await web.broadcast(b"after", "news")
        await asyncio.sleep(1)
        await stop(reader)
    return received


@pytest.mark.slow
@pytest.mark.parametrize("meanwhile", [None, outlast_retention])
@virtual
async def test_subscriber_gets_what_was_published_since_its_stop(tmp_path, writes, meanwhile):
    assert await receive_after_restart(tmp_path, meanwhile) == [b"before", b"during", b"after"]
    assert writes == [False, False]
    assert b"during" not in (tmp_path / "resume").read_bytes()


@pytest.mark.slow
@pytest.mark.parametrize("meanwhile", [crash_next_process, run_older_release, outlast_an_absence])
@virtual
async def test_subscriber_starts_anew_unless_the_stop_is_the_latest_and_recent(tmp_path, meanwhile):
    assert await receive_after_restart(tmp_path, meanwhile) == [b"before", b"after"]


@pytest.mark.slow
@pytest.mark.parametrize(
    "options", [{"on_gap": lambda: None}, {"PLUMTREE_INSTANCE": "auto"}], ids=["on_gap", "auto"]
)
@virtual
async def test_node_that_is_owed_no_outage_writes_no_file(tmp_path, writes, options):
    assert await receive_after_restart(tmp_path, **options) == [b"before", b"after"]
    assert writes == []
