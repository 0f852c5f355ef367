"""Files in the state directory are written atomically, and a corrupt one never prevents startup."""

import asyncio
import errno
import hashlib
import json
import os
import stat
import threading

import pytest

from plumtree_quic import JoinError, system
from plumtree_quic.ids import NodeId
from plumtree_quic.runtime.state_dir import (
    MAX_ADDRESSES,
    MAX_FILE_BYTES,
    MAX_PEERS,
    KnownPeer,
    StateDir,
)
from tests.rigs.nodes import node
from tests.rigs.waiting import until


def peer(name, *addresses, domain="test"):
    return KnownPeer(
        NodeId.parse(f"spiffe://{domain}/node/{name}"), addresses or (f"10.0.0.1:{len(name)}",)
    )


PEERS = [peer("a", "10.0.0.1:7946", "[::1]:7946"), peer("b", "b.example:7946")]


@pytest.fixture
def state(tmp_path):
    return StateDir(tmp_path, "test", "default")


def write_file(tmp_path, value, *, head=b"plumtree-quic peers 1 ", body=None):
    body = json.dumps(value).encode() if body is None else body
    digest = hashlib.sha256(body).hexdigest().encode()
    (tmp_path / "peers").write_bytes(head + digest + b"\n" + body)


def document(peers):
    return {"trust_domain": "test", "cluster": "default", "peers": peers}


def test_peers_file_round_trips_and_is_private(state, tmp_path):
    state.write_peers(PEERS)
    assert state.read_peers() == PEERS
    assert stat.S_IMODE((tmp_path / "peers").stat().st_mode) == 0o600
    assert os.listdir(tmp_path) == ["peers"]


def test_missing_file_yields_no_peers_and_no_log(state, caplog):
    assert state.read_peers() == []
    assert not caplog.records


def test_write_syncs_the_file_renames_it_and_syncs_the_directory(state, tmp_path, monkeypatch):
    done = []
    fsync, replace = system.sync, os.replace

    def record_fsync(fd):
        done.append("directory" if stat.S_ISDIR(os.fstat(fd).st_mode) else "file")
        # The file is complete when it is synced, and is renamed only afterwards.
        if done[-1] == "file":
            assert (tmp_path / "peers.new").stat().st_size > 100
            assert not (tmp_path / "peers").exists()
        fsync(fd)

    def record_replace(*args):
        done.append("rename")
        replace(*args)

    monkeypatch.setattr(system, "sync", record_fsync)
    monkeypatch.setattr(os, "replace", record_replace)
    monkeypatch.setattr(os, "rename", record_replace)
    state.write_peers(PEERS)
    assert done == ["file", "rename", "directory"]


@pytest.mark.parametrize("call", ["plumtree_quic.system.sync", "os.replace"])
def test_failed_write_leaves_the_old_file_intact(state, monkeypatch, call):
    state.write_peers(PEERS)

    def fail(*_args):
        raise OSError(errno.ENOSPC, "No space left on device")

    with monkeypatch.context() as patched:
        patched.setattr(call, fail)
        with pytest.raises(OSError, match="No space"):
            state.write_peers(PEERS[:1])
    assert state.read_peers() == PEERS
    state.write_peers(PEERS[:1])
    assert state.read_peers() == PEERS[:1]


def test_torn_write_is_detected_at_any_offset(state, tmp_path, caplog):
    state.write_peers(PEERS)
    whole = (tmp_path / "peers").read_bytes()
    for size in range(len(whole)):
        (tmp_path / "peers").write_bytes(whole[:size])
        assert state.read_peers() == []
    # Blocks that never reached the disk read as zeros.
    for size in range(0, len(whole), 16):
        (tmp_path / "peers").write_bytes(whole[:size] + bytes(len(whole) - size))
        assert state.read_peers() == []
    assert len(caplog.records) >= len(whole)
    assert {record.event for record in caplog.records} == {"peers.ignored"}


def test_flipped_bit_is_detected_in_every_byte(state, tmp_path):
    state.write_peers(PEERS)
    whole = (tmp_path / "peers").read_bytes()
    for at in range(len(whole)):
        corrupt = bytearray(whole)
        corrupt[at] ^= 1 << at % 8
        (tmp_path / "peers").write_bytes(corrupt)
        assert state.read_peers() == []


@pytest.mark.parametrize(("domain", "cluster"), [("other", "default"), ("test", "other")])
def test_file_of_another_cluster_is_ignored(state, tmp_path, caplog, domain, cluster):
    StateDir(tmp_path, domain, cluster).write_peers([peer("a", domain=domain)])
    assert state.read_peers() == []
    assert "cluster name or trust domain mismatch" in caplog.text


@pytest.mark.parametrize(
    "body",
    [
        b"",
        b"[]",
        b"null",
        b'{"peers": []}',
        b"[" * 100_000,
        b'{"a":' * 100_000,
        b"1" * 100_000,
        b'{"trust_domain": "test", "cluster": "default", "peers": {}}',
        b'{"trust_domain": "test", "cluster": "default", "peers": "abc"}',
        b"\xff\xfe",
        b"NaN",
    ],
)
def test_hostile_file_with_a_valid_checksum_is_ignored(state, tmp_path, caplog, body):
    write_file(tmp_path, None, body=body)
    assert state.read_peers() == []
    assert len(caplog.records) == 1


@pytest.mark.parametrize(
    "entry",
    [
        None,
        7,
        [],
        ["spiffe://test/node/x"],
        ["spiffe://test/node/x", "10.0.0.1:1"],
        ["spiffe://test/node/x", []],
        ["spiffe://test/node/x", [7, None, {}, ["10.0.0.1:1"]]],
        ["spiffe://test/node/x", ["10.0.0.1"]],
        ["spiffe://test/node/x", ["10.0.0.1:0"]],
        ["spiffe://test/node/x", [":7946"]],
        ["spiffe://test/node/x", ["10.0.0.1:7946\n"]],
        ["spiffe://test/node/x", ["a b:7946"]],
        ["spiffe://test/node/x", ["\ud800:7946"]],
        ["spiffe://test/node/x", ["a" * 300 + ":7946"]],
        ["spiffe://elsewhere/node/x", ["10.0.0.1:7946"]],
        ["http://test/node/x", ["10.0.0.1:7946"]],
        ["spiffe://test/node/\ud800", ["10.0.0.1:7946"]],
        ["spiffe://test/" + "x" * 5_000, ["10.0.0.1:7946"]],
    ],
)
def test_invalid_entries_are_skipped(state, tmp_path, entry):
    good = ["spiffe://test/node/a", ["10.0.0.1:7946", "[::1]:7946"]]
    write_file(tmp_path, document([entry, good, entry]))
    assert state.read_peers() == PEERS[:1]


def test_peers_and_addresses_are_bounded_on_write_and_read(state, tmp_path):
    many = [peer(f"n{number}") for number in range(MAX_PEERS + 5)]
    state.write_peers(many)
    assert state.read_peers() == many[:MAX_PEERS]
    write_file(tmp_path, document([[str(each.node_id), list(each.addresses)] for each in many]))
    assert state.read_peers() == many[:MAX_PEERS]
    addresses = [f"10.0.0.1:{port}" for port in range(1, 30)]
    write_file(tmp_path, document([["spiffe://test/node/a", addresses]]))
    assert state.read_peers() == [peer("a", *addresses[:MAX_ADDRESSES])]


@pytest.mark.slow
def test_largest_written_file_is_within_the_read_limit(state, tmp_path):
    addresses = [f"{number}{'x' * 255}:7946" for number in range(MAX_ADDRESSES)]
    many = [peer(f"{number:04}{'y' * 100}", *addresses) for number in range(MAX_PEERS)]
    state.write_peers(many)
    assert (tmp_path / "peers").stat().st_size < MAX_FILE_BYTES
    assert state.read_peers() == many


def test_oversized_file_is_not_read_in_full(state, tmp_path, caplog):
    with (tmp_path / "peers").open("wb") as out:
        out.truncate(MAX_FILE_BYTES * 1_000)
    assert state.read_peers() == []
    assert "larger than" in caplog.text


def test_undialable_addresses_are_not_written(state):
    state.write_peers([peer("a", "10.0.0.1:1", "no port", "ü:7"), peer("b", "nowhere")])
    assert state.read_peers() == [peer("a", "10.0.0.1:1")]


def make_directory(path):
    path.mkdir()


def make_link(path):
    (path.parent / "elsewhere").write_text("x")
    path.symlink_to(path.parent / "elsewhere")


def make_unreadable(path):
    path.write_text("x")
    path.chmod(0)


@pytest.mark.parametrize("make", [make_directory, make_link, os.mkfifo, make_unreadable])
def test_special_or_unreadable_file_is_ignored_without_blocking(state, tmp_path, make):
    make(tmp_path / "peers")
    results = []
    reader = threading.Thread(target=lambda: results.append(state.read_peers()), daemon=True)
    reader.start()
    reader.join(20)
    assert results == [[]]


def test_symlink_at_the_temporary_path_is_not_followed(state, tmp_path):
    (tmp_path / "precious").write_text("precious")
    (tmp_path / "peers.new").symlink_to(tmp_path / "precious")
    state.write_peers(PEERS)
    assert (tmp_path / "precious").read_text() == "precious"
    assert state.read_peers() == PEERS


# --- the node -----------------------------------------------------------------------------------


def saved_peers(tmp_path):
    return [each.node_id.name for each in StateDir(tmp_path, "test", "default").read_peers()]


async def test_restarted_node_finds_its_cluster_without_a_seed(pki, tmp_path):
    async with node(pki, "a") as a:
        async with node(pki, "b", state_dir=tmp_path) as b:
            await b.join([a.address])
            await b.wait_for_peers(1)
        assert saved_peers(tmp_path) == ["a"]
        async with node(pki, "b", state_dir=tmp_path) as b:
            await b.wait_for_peers(1, timeout=15)
            await a.wait_for_peers(1, timeout=15)


async def test_restarted_node_is_unsettled_until_it_finds_a_peer(pki, tmp_path, silent):
    gone = peer("gone", silent)
    StateDir(tmp_path, "test", "default").write_peers([gone])
    async with node(pki, "a", state_dir=tmp_path) as a:
        assert a.unsettled() == [
            f"no peer from before the restart has been found yet: {gone.node_id}"
        ]
        async with node(pki, "b") as b:
            await b.join([a.address])
            await until(lambda: not a.unsettled())
        # The saved peer that was never found may have left permanently.
        await until(lambda: a.peer_count() == 0)
        assert a.unsettled() == []


async def test_expired_saved_peer_does_not_keep_a_node_unsettled(
    pki, tmp_path, silent, monkeypatch
):
    StateDir(tmp_path, "test", "default").write_peers([peer("gone", silent)])
    async with node(pki, "a", state_dir=tmp_path) as a:
        assert len(a.unsettled()) == 1
        monkeypatch.setattr("plumtree_quic.driver.dialer.DEAD_TTL_S", 0.0)
        assert a.unsettled() == []


async def test_node_does_not_wait_for_itself_among_the_saved_peers(pki, tmp_path, silent):
    StateDir(tmp_path, "test", "default").write_peers([peer("a", silent)])
    async with node(pki, "a", state_dir=tmp_path) as a:
        assert a.unsettled() == []


async def test_join_succeeds_if_only_a_saved_peer_responds(pki, tmp_path, silent):
    async with node(pki, "a") as a:
        async with node(pki, "b", state_dir=tmp_path) as b:
            await b.join([a.address])
            await b.wait_for_peers(1)
        async with node(pki, "b", state_dir=tmp_path) as b:
            assert await b.join([silent], timeout=20) == 0
            assert b.peer_count() == 1


@pytest.mark.parametrize("content", [b"", b"damaged", b"plumtree-quic peers 1 0\n{}"])
async def test_node_starts_with_a_corrupt_file_and_replaces_it(pki, tmp_path, content):
    (tmp_path / "peers").write_bytes(content)
    async with node(pki, "a") as a, node(pki, "b", state_dir=tmp_path) as b:
        await b.join([a.address])
        await b.wait_for_peers(1)
    assert saved_peers(tmp_path) == ["a"]


@pytest.mark.slow
async def test_empty_peer_list_does_not_overwrite_saved_peers(pki, tmp_path, silent):
    StateDir(tmp_path, "test", "default").write_peers([peer("gone", silent)])
    async with node(pki, "b", state_dir=tmp_path) as b:
        with pytest.raises(JoinError):
            await b.join([silent], timeout=0.2)
    assert saved_peers(tmp_path) == ["gone"]


async def test_changes_are_written_while_the_node_runs(pki, tmp_path, monkeypatch):
    monkeypatch.setattr("plumtree_quic.runtime.state_dir.PEERS_SAVE_INTERVAL_S", 0.05)
    async with node(pki, "a") as a, node(pki, "b", state_dir=tmp_path) as b:
        await b.join([a.address])
        async with asyncio.timeout(15):
            while saved_peers(tmp_path) != ["a"]:
                await asyncio.sleep(0.02)
        written = (tmp_path / "peers").stat().st_mtime_ns
        await asyncio.sleep(0.3)
        assert (tmp_path / "peers").stat().st_mtime_ns == written


async def test_failure_to_save_peers_is_only_logged(pki, tmp_path, caplog):
    state = tmp_path / "state"
    async with node(pki, "a") as a:
        async with node(pki, "b", state_dir=state) as b:
            await b.join([a.address])
            await b.wait_for_peers(1)
            (state / "peers").mkdir()
            (state / "peers" / "x").touch()
        assert any(getattr(each, "event", "") == "node.peers_not_kept" for each in caplog.records)
