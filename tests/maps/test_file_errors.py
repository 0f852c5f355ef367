"""Files of the state directory that cannot be read or written."""

import asyncio
import errno
import os

import pytest

from plumtree_quic import ConfigError, TimedOut, system
from plumtree_quic.maps import file as map_file
from plumtree_quic.runtime import state_dir
from plumtree_quic.testing import cluster
from tests.rigs.map_fleet import fleet_of
from tests.rigs.private import virtual


def failing(code):
    def fail(*_):
        raise OSError(code, os.strerror(code))

    return fail


@pytest.mark.slow
@pytest.mark.parametrize("code", [errno.EMFILE, errno.EACCES, errno.EIO])
@virtual
async def test_unreadable_map_is_kept_and_loaded_later(code, monkeypatch, caplog):
    async with fleet_of("w1", "w2") as fleet:
        with fleet.net.partition("w1"):
            await fleet.maps["w1"].put_many({"only here": b"1", "changed": b"1"})
            await fleet.crash("w1")
        saved = fleet.file("w1").read_bytes()
        with monkeypatch.context() as patch:
            patch.setattr(map_file, "read_file", failing(code))
            shared = await fleet.start("w1")
            with pytest.raises(TimedOut):
                await shared.put("key", b"on", timeout=20.0)
            await fleet.maps["w2"].put("changed", b"2")
            await asyncio.sleep(5.0)
            assert "is not loaded: cannot read" in str(fleet.nodes["w1"].health().reasons)
            assert fleet.file("w1").read_bytes() == saved
        assert await fleet.agree({"only here": b"1", "changed": b"2"}) is not None
        assert "map 'flags'" not in str(fleet.nodes["w1"].health().reasons)
        assert caplog.text.count("cannot read") == 1


@virtual
async def test_damaged_map_that_cannot_be_set_aside_is_not_overwritten():
    async with fleet_of("w1") as fleet:
        await fleet.crash("w1")
        fleet.file("w1").write_bytes(b"damaged")
        fleet.file("w1").with_suffix(".map.damaged").mkdir()
        with pytest.raises(TimedOut):
            await (await fleet.start("w1")).put("key", b"on", timeout=20.0)
        assert fleet.file("w1").read_bytes() == b"damaged"


@virtual
async def test_unreadable_peers_file_is_kept_and_dialed_later(tmp_path, monkeypatch):

    dialed, closed = [], asyncio.Event()
    async with cluster(2) as (a, b):
        known = state_dir.StateDir(tmp_path, a.id.trust_domain, "default")
        known.write_peers([state_dir.KnownPeer(a.id, ("127.0.0.1:1",))])
        saved = (tmp_path / "peers").read_bytes()
        with monkeypatch.context() as patch:
            patch.setattr(state_dir, "read_file", failing(errno.EMFILE))
            assert known.read_peers() == []
            saving = asyncio.create_task(
                known.save_peers_periodically(a.members, a.id, closed, dialed.extend)
            )
            await asyncio.sleep(70.0)
            assert (tmp_path / "peers").read_bytes() == saved
        await asyncio.sleep(30.0)
        assert [peer.node_id for peer in dialed] == [a.id]
        closed.set()
        await saving
        assert str(b.id) in (tmp_path / "peers").read_text()


@virtual
async def test_peers_file_of_another_user_is_replaced(tmp_path, monkeypatch):
    closed = asyncio.Event()
    asyncio.get_running_loop().call_later(70.0, closed.set)
    async with cluster(2) as (a, b):
        known = state_dir.StateDir(tmp_path, a.id.trust_domain, "default")
        monkeypatch.setattr(state_dir, "read_file", failing(errno.EACCES))
        assert known.read_peers() == []
        await known.save_peers_periodically(a.members, a.id, closed, [].extend)
        assert str(b.id) in (tmp_path / "peers").read_text()


def test_unreadable_epoch_file_comes_without_advice_to_delete_it(tmp_path, monkeypatch):
    monkeypatch.setattr(state_dir, "read_file", failing(errno.EMFILE))
    with pytest.raises(ConfigError, match=r"cannot be read: Too many open files$"):
        state_dir.read_epoch(tmp_path)


def test_failed_write_leaves_only_the_old_file(tmp_path, monkeypatch):
    state_dir.write_atomically(tmp_path / "file", b"old")
    monkeypatch.setattr(system, "sync", failing(errno.ENOSPC))
    with pytest.raises(OSError, match="No space"):
        state_dir.write_atomically(tmp_path / "file", b"new")
    assert [path.read_bytes() for path in tmp_path.iterdir()] == [b"old"]
