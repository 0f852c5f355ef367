"""Saving a map just as an earlier write finishes."""

import asyncio

from plumtree_quic.maps import file
from plumtree_quic.maps.protocol.state import MapState


async def test_save_does_not_spin_on_a_write_whose_callback_has_yet_to_run(tmp_path, monkeypatch):
    writing = asyncio.get_running_loop().create_future()
    monkeypatch.setattr(file, "in_thread", lambda *_: writing)
    map_file = file.MapFile(tmp_path / "flags.map", MapState())
    map_file.start_saving()
    writing.set_result(None)
    start_saving, calls = file.MapFile.start_saving, []

    def count_calls(self):
        calls.append(None)
        assert len(calls) == 1
        return start_saving(self)

    monkeypatch.setattr(file.MapFile, "start_saving", count_calls)
    await map_file.save()
    assert map_file.is_saved
