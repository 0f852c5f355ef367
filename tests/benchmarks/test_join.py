"""A small run of benchmarks/join.py, and its verdicts."""

import asyncio

import pytest

from benchmarks import join


@pytest.mark.slow
def test_joiner_verifies_running_and_passive_members(tmp_path):
    result = asyncio.run(join.measure(tmp_path, 24, after_s=0.0, handler_count=200))
    assert result["handlers"] == 24 * 200
    assert result["running_members"] < 24
    assert result["known_when_ready"] == 24
    # It checks its own chain only once a peer has sent its record back.
    assert result["stats"]["keys_chains_checked"] in (24, 25)
    assert result["stats"]["keys_signatures_checked"] >= 2 * 24  # a record and an update each
    assert result["stats"]["streams"] == 24
    assert 0 < result["pause_cpu_s"] < result["total_cpu_s"]


def test_run_fails_unless_every_member_is_known_alive_and_verified():
    stats = {"keys_chains_checked": 11, "keys_signatures_checked": 20, "gate_refused": 0}
    result = {"known_when_ready": 10, "alive": 10, "dialed_passive_member": False, "stats": stats}
    assert join.problems(result, 10) == []
    for change in ({"known_when_ready": 9}, {"alive": 9}, {"dialed_passive_member": True}):
        assert len(join.problems(result | change, 10)) == 1
    for change in (
        {"keys_chains_checked": 10},
        {"keys_signatures_checked": 19},
        {"gate_refused": 1},
    ):
        assert len(join.problems(result | {"stats": stats | change}, 10)) == 1
