"""A state directory with maps or messages belongs to one cluster."""

import asyncio
import contextlib
import json
import shutil
import sqlite3
import subprocess

import pytest

from plumtree_quic import ConfigError, Node, PlumtreeConfig
from plumtree_quic.admin.exits import exit_status
from plumtree_quic.cli.main import run
from plumtree_quic.config import StorageConfig
from plumtree_quic.runtime.state_dir import StateDir
from tests.rigs.nodes import collect, quic
from tests.rigs.pki import Pki
from tests.rigs.terminals import identity

STORED = PlumtreeConfig.lan(storage=StorageConfig(enabled=True))
PLAIN = PlumtreeConfig.lan()
OTHERS = {"name": ("test", "production"), "trust domain": ("shop", "staging")}


def member(state, domain="test", cluster="staging", config=STORED, name="a", **options):
    """Return a node with a CA of its own, so that every start is also a change of CA."""
    credentials = quic(Pki(domain), name, cluster=cluster)
    return Node(credentials, config, listen="127.0.0.1:0", state_dir=state, **options)


async def leave_map(state, **options):
    node = member(state, **options)
    flags = node.shared_map("flags")
    async with node:
        await flags.put("payments", b"sandbox")


async def leave_message(state, **options):
    async with member(state, **options) as node:
        await node.broadcast(b"charge", "orders")


async def leave_job(state):
    """Leave a job in the outbox, and none in the message log."""
    node = member(state)
    node.keep_for("billing", topics="orders", replicas="/node/b")
    async with node:
        await node.broadcast(b"charge", "orders")
    with contextlib.closing(sqlite3.connect(state / "messages.db")) as db, db:
        db.execute("DELETE FROM bundles")


def contents(state):
    return {each: each.read_bytes() for each in state.rglob("*") if each.is_file()}


async def refusal(node):
    with pytest.raises(ConfigError) as raised:
        await node.start()
    assert exit_status(raised.value) == 2
    return str(raised.value)


@pytest.mark.parametrize("other", OTHERS.values(), ids=OTHERS)
@pytest.mark.parametrize("leave", [leave_map, leave_message, leave_job])
async def test_data_of_another_cluster_is_rejected_and_left_unchanged(tmp_path, leave, other):
    await leave(tmp_path)
    before = contents(tmp_path)
    for config in (STORED, PLAIN):
        error = await refusal(member(tmp_path, *other, config))
        assert "of cluster 'staging' of trust domain 'test', but" in error
        assert f"is in cluster {other[1]!r} of trust domain {other[0]!r}" in error
    assert contents(tmp_path) == before


async def test_messages_that_a_crash_left_in_the_write_ahead_log_count(tmp_path):
    async with member(tmp_path / "live") as node:
        await node.broadcast(b"charge", "orders")
        # Another process copies, because closing a file here would release SQLite's locks.
        subprocess.run(["cp", "-r", tmp_path / "live", tmp_path / "crashed"], check=True)
    assert (tmp_path / "crashed/messages.db-wal").stat().st_size
    assert "'staging'" in await refusal(member(tmp_path / "crashed", cluster="production"))


@pytest.mark.parametrize("other", OTHERS.values(), ids=OTHERS)
async def test_step_in_the_error_renames_the_cluster_and_keeps_the_maps(tmp_path, other):
    state = tmp_path / "my state"
    await leave_map(state)
    StateDir(state, "test", "staging").write_peers([])
    error = await refusal(member(state, *other))
    assert "drain the outbox under the old name" in error
    subprocess.run(["sh", "-c", error[error.index("rm -f") :]], check=True)
    renamed = member(state, *other)
    flags = renamed.shared_map("flags")
    async with renamed:
        await flags.ready()
        assert dict(flags) == {"payments": b"sandbox"}
    assert repr(other[1]) in await refusal(member(state))


async def test_directory_without_data_takes_the_new_name(tmp_path):
    async with member(tmp_path):
        StateDir(tmp_path, "test", "staging").write_peers([])
    await leave_map(tmp_path, cluster="production")
    await leave_map(tmp_path, cluster="production")  # the outdated peers file does not count
    assert "of cluster 'production'" in await refusal(member(tmp_path))


async def test_new_ca_identity_and_instance_name_are_the_same_cluster(tmp_path):
    await leave_message(tmp_path)
    async with member(tmp_path, name="b", instance="blue") as node:
        (message,) = await collect(node.subscribe(since=0, own=True), 1)
        assert message.payload == b"charge"


async def test_each_instance_checks_its_own_directory_and_releases_it(tmp_path):
    await leave_map(tmp_path / "worker-2")
    async with member(tmp_path, cluster="production", instance="one"):
        error = await refusal(member(tmp_path, cluster="production", instance="two"))
        assert f"{tmp_path / 'worker-2'} holds" in error
        shutil.rmtree(tmp_path / "worker-2")
        async with member(tmp_path, cluster="production", instance="two"):
            assert (tmp_path / "worker-2/cluster-id").exists()


@pytest.mark.parametrize("content", [b"", b"[]", b'{"cluster": "staging"}', b"\xff", bytes(5_000)])
async def test_corrupt_cluster_file_is_an_error_only_if_there_is_data(tmp_path, content):
    (tmp_path / "cluster-id").write_bytes(content)
    await leave_map(tmp_path)
    (tmp_path / "cluster-id").write_bytes(content)
    assert "cluster-id" in await refusal(member(tmp_path))
    (tmp_path / "cluster-id").unlink()  # as the error advises
    await leave_map(tmp_path)


async def test_unreadable_store_of_another_cluster_may_hold_messages(tmp_path):
    async with member(tmp_path):
        pass
    (tmp_path / "messages.db").write_bytes(b"damaged" * 1_000)
    assert "'staging'" in await refusal(member(tmp_path, cluster="production", config=PLAIN))


@pytest.mark.parametrize(("directory", "options"), [("", ()), ("7947", ("--instance", "auto"))])
def test_config_check_fails(files, capsys, directory, options):
    state = files / "state"
    asyncio.run(leave_map(state / directory))
    settings = ("--listen", "127.0.0.1:0", "--state-dir", str(state), *identity(files, "a"))
    assert run(["config", "check", "--json", *settings, *options, "--cluster", "staging"]) == 0
    capsys.readouterr()
    assert run(["config", "check", "--json", *settings, *options]) == 1
    findings = json.loads(capsys.readouterr().out)["findings"]
    (failure,) = [each for each in findings if each["verdict"] == "failure"]
    assert f"{state / directory} holds maps or messages of cluster 'staging'" in failure["said"]
