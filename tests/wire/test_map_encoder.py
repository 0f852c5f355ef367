"""The encoder of map files reuses its work, and never writes a stale entry."""

import random

import pytest

from plumtree_quic import NodeId
from plumtree_quic.maps.file import MapFile
from plumtree_quic.maps.protocol.state import MapState
from plumtree_quic.messages.keys import Audience
from plumtree_quic.messages.maps import UNKNOWN, Attribution
from plumtree_quic.wire import map_encoder, maps

AUTHORS = [UNKNOWN, *(Attribution(NodeId(f"spiffe://test/{name}")) for name in "abc")]


@pytest.mark.parametrize("block_size", [1, 2, 4])
def test_every_kind_of_change_is_encoded(monkeypatch, block_size):
    monkeypatch.setattr(map_encoder, "MIN_BLOCK_ENTRIES", block_size)
    monkeypatch.setattr(map_encoder, "MAX_BLOCK_ENTRIES", 3 * block_size)
    monkeypatch.setattr("plumtree_quic.maps.protocol.state.MAX_TOMBSTONES", 3)
    rng = random.Random(1)
    state = MapState()
    encoder = map_encoder.MapEncoder()
    for now in range(1_000, 500_000, 1_000):
        key = f"clé{rng.randrange(20)}"
        if key in state.entries and rng.random() < 0.2:
            state.set_audience(key, Audience((f"/{now}",), ()), now)
        else:
            state.write({key: rng.choice([None, b"", rng.randbytes(70)])}, now, rng.choice(AUTHORS))
        if rng.random() < 0.3:
            continue  # several changes at once
        body = b"".join(encoder.pack(state.entries, state.attributions))
        assert body == maps.pack_attributed(state.entries.items(), state.attributions)
        known = {key: each for key, each in state.attributions.items() if each != UNKNOWN}
        assert maps.read_attributed(body) == (list(state.entries.items()), known)
        assert encoder._blocks.keys() <= state.entries.keys()
        assert len(encoder._cache) <= 1.1 * len(state.entries)


async def test_saving_encodes_only_the_changed_entry_and_reuses_other_blocks(monkeypatch, tmp_path):
    state = MapState()
    file = MapFile(tmp_path / "flags.map", state)
    state.write({str(number): b"old" for number in range(1_000)}, 1_000)
    await file.save()
    encoded = []
    pack = maps.pack_items
    monkeypatch.setattr(maps, "pack_items", lambda items: encoded.extend(items) or pack(items))
    visited = []

    def pack_block(items, *arguments, **options):
        items = list(items)
        visited.extend(items)
        return maps.pack_attributed(items, *arguments, **options)

    monkeypatch.setattr(map_encoder, "pack_attributed", pack_block)
    for number in range(0, 1_000, 97):
        encoded.clear()
        visited.clear()
        changed = state.write({str(number): b"new"}, 2_000)
        await file.save()
        assert encoded == changed
        assert len(visited) <= 4 * map_encoder.MIN_BLOCK_ENTRIES
    loaded = MapState()
    assert MapFile(tmp_path / "flags.map", loaded).load()
    assert loaded.entries == state.entries
