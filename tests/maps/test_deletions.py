"""Deleted keys stay deleted after their tombstones have been evicted."""

import asyncio

import pytest

from plumtree_quic.admin import client_maps
from plumtree_quic.maps import comparisons
from plumtree_quic.maps.file import MapFile
from plumtree_quic.maps.protocol import state, tables
from plumtree_quic.maps.protocol.state import MapState
from plumtree_quic.messages.maps import MapEntry
from tests.rigs.map_fleet import fleet_of
from tests.rigs.map_policies import NAME, nodes_in
from tests.rigs.private import policy_text, virtual
from tests.rigs.site import ALLOW_ALL

DENY_W = ALLOW_ALL + '[[deny]]\nidentities = ["/node/w"]\nmay = ["publish"]\n'


@pytest.fixture(autouse=True)
def small_limits(monkeypatch):
    monkeypatch.setattr(state, "MAX_TOMBSTONES", 3)
    monkeypatch.setattr(tables, "MAX_EVICTED_BYTES", 1_500)  # ten tombstones


@pytest.fixture
def is_quiet(monkeypatch):
    """A function that returns whether all copies, or one, have stopped fetching entries."""
    pulls = []
    pull = comparisons.Comparisons._pull
    monkeypatch.setattr(comparisons.Comparisons, "_pull", lambda *a: pulls.append(a) or pull(*a))

    async def is_quiet(copy=None):
        await asyncio.sleep(100.0)
        pulls.clear()
        await asyncio.sleep(100.0)
        return not any(copy in (None, caller._copy) for caller, *_ in pulls)

    return is_quiet


async def delete(shared, *keys):
    for key in keys:
        await asyncio.sleep(0.01)
        await shared.delete(key)


@pytest.mark.slow
@pytest.mark.parametrize("earlier", ["", "klmnopqrstuvwxyz"], ids=["room", "full"])
@virtual
async def test_absent_writer_restores_no_key_even_after_a_restart(earlier, is_quiet):
    async with fleet_of("w1", "w2", "r1") as fleet:
        await delete(fleet.maps["w1"], *earlier)
        await fleet.maps["w2"].put("grant", b"admin")
        await asyncio.sleep(1.0)
        await fleet.crash("w2")
        await delete(fleet.maps["w1"], "grant", *"abcde")
        await fleet.maps["w1"].put("e", b"on")  # which leaves room in the hashes
        await fleet.crash("w1")
        await (await fleet.start("w1")).setdefault("grant", b"default")
        await fleet.start("w2")
        await fleet.start("r2")
        assert await is_quiet()
        for name, shared in fleet.maps.items():
            assert (shared, fleet.nodes[name].health().reasons) == ({"e": b"on"}, ())
        assert fleet.copy("w2").state.entry_of("grant").is_deleted


@pytest.mark.slow
@virtual
async def test_watcher_learns_of_a_deletion_from_an_evicted_tombstone():
    async with fleet_of("w1", "r1") as fleet:
        await fleet.maps["w1"].put("grant", b"admin")
        updates = fleet.maps["r1"].watch()
        assert await anext(updates) == ("grant", b"admin")
        copy = fleet.copy("w1")
        for offset, key in enumerate(["grant", *"abc"]):  # as if the broadcasts were lost
            copy.state.write({key: None}, copy.wall_us() + 1_000 * offset)
        assert await asyncio.wait_for(anext(updates), 60.0) == ("grant", None)


@pytest.mark.slow
@pytest.mark.parametrize("has_value", [True, False])
@virtual
async def test_evicted_tombstone_of_a_denied_writer_is_rejected(tmp_path, has_value, is_quiet):
    async with nodes_in(tmp_path) as nodes:
        lax = await nodes.start("a", ALLOW_ALL)
        denied = await nodes.start("w", ALLOW_ALL)
        await nodes.start("b", DENY_W)
        if has_value:
            await lax.put("key", b"on")
        await nodes.stop("b")
        await denied.delete("key")
        await nodes.stop("w")
        await delete(lax, *"abc")
        neighbor = next(
            key
            for key in map(str, range(9_999))
            if tables.bucket_of(key) == tables.bucket_of("key")
        )
        await lax.put(neighbor, b"on")
        strict = await nodes.start("b", DENY_W)
        assert await is_quiet(nodes.copy("b"))
        assert ("key" in strict, "key" in lax) == (has_value, False)
        assert not nodes.copy("b").state.evicted.entries
        assert ("rejects a change" in nodes.problems("b")) == has_value
        await client_maps.update(nodes["a"], 0, {"name": NAME, "mode": "rewrite"}, b"")
        await asyncio.sleep(700.0)
        assert ("key" in strict, nodes.problems("b")) == (False, "")


@pytest.mark.slow
@virtual
async def test_evicted_tombstone_is_withheld_from_a_reader_outside_its_audience(tmp_path, is_quiet):
    async with nodes_in(tmp_path) as nodes:
        author = await nodes.start("w", policy_text("aw"))
        shared = await nodes.start("a", policy_text("abw"))
        await author.delete("secret")
        await nodes.stop("w")
        await delete(shared, *"abcd")
        await shared.put_many(dict.fromkeys(map(str, range(2_000)), b""))  # all buckets differ
        late = await nodes.start("b", policy_text("abw"))
        assert await is_quiet()
        assert (len(late), nodes.problems("b")) == (2_000, "")
        assert list(nodes.copy("a").state.evicted.entries) == ["secret", "a"]
        assert list(nodes.copy("b").state.evicted.entries) == ["a"]


async def saved(path):
    copy = MapState()
    for offset, key in enumerate(["key", *"abc"]):
        copy.write({key: None}, 1_000 + offset)
    file = MapFile(path, copy)
    await file.save()
    return copy, file


def loaded(path):
    copy = MapState()
    assert MapFile(path, copy).load()
    return copy


async def test_evicted_tombstones_are_written_only_when_they_change(tmp_path):
    copy, file = await saved(tmp_path / "flags.map")
    assert loaded(tmp_path / "flags.map").evicted.entries == {"key": MapEntry(1_000, True, b"")}
    before = (tmp_path / "flags.map.evicted").stat()
    copy.write({"other": b"on"}, 2_000)
    await file.save()
    assert (tmp_path / "flags.map.evicted").stat().st_ino == before.st_ino
    copy.write({"key": b"on"}, 2_000)
    await file.save()
    assert not (tmp_path / "flags.map.evicted").exists()


@pytest.mark.parametrize(("version", "values"), [(999, {}), (1_001, {"key": b"on"})])
async def test_newer_of_the_two_files_entries_wins(tmp_path, version, values):
    await saved(tmp_path / "flags.map")
    other = MapState()
    other.write({"key": b"on"}, version)
    await MapFile(tmp_path / "other.map", other).save()
    (tmp_path / "other.map").replace(tmp_path / "flags.map")
    assert loaded(tmp_path / "flags.map").values == values


async def test_damaged_file_of_evicted_tombstones_is_set_aside(tmp_path, caplog):
    await saved(tmp_path / "flags.map")
    (tmp_path / "flags.map.evicted").write_bytes(b"")
    assert list(loaded(tmp_path / "flags.map").entries) == list("abc")
    assert "moving it to flags.map.evicted.damaged" in caplog.text
