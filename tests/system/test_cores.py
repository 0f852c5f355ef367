"""The number of cores that a process can use."""

import os

import pytest

from plumtree_quic import system


@pytest.mark.linux
@pytest.mark.parametrize(
    ("files", "cores"),
    [
        ({}, 4),
        ({"cpu.max": "max 100000\n"}, 4),
        ({"cpu.max": "150000 100000\n"}, 1.5),
        ({"cpu.max": "800000 100000\n"}, 4),
        ({"cpu/cpu.cfs_quota_us": "-1\n", "cpu/cpu.cfs_period_us": "100000\n"}, 4),
        ({"cpu/cpu.cfs_quota_us": "50000\n", "cpu/cpu.cfs_period_us": "100000\n"}, 0.5),
    ],
)
def test_lower_of_affinity_and_quota_counts(files, cores, tmp_path, monkeypatch):
    (tmp_path / "cpu").mkdir()
    for name, text in files.items():
        (tmp_path / name).write_text(text)
    monkeypatch.setattr(system, "_CGROUP_ROOT", tmp_path)
    monkeypatch.setattr(os, "sched_getaffinity", lambda pid: {0, 1, 2, 3})
    assert min(dict(system.cpu_limits()).values()) == cores


@pytest.mark.linux
@pytest.mark.parametrize(
    ("row", "seconds"),
    [
        ("cpu1 100 60 40 500 100 100 50 50 7 7", 2),
        ("cpu2 7 7 7 500 100 100 50 50 7 7", None),
        ("cpu1 a b c d", None),
    ],
)
def test_sampled_cpu_time_covers_only_the_affinity(row, seconds, tmp_path, monkeypatch):
    (tmp_path / "stat").write_text(f"cpu  9 9 9 9 9 9 9 9\ncpu0 9 9 9 9 9 9 9 9\n{row}\nctxt 1\n")
    monkeypatch.setattr(system, "_PROC_STAT", tmp_path / "stat")
    monkeypatch.setattr(os, "sched_getaffinity", lambda pid: {1})
    assert system.sampled_cpu_s().get("all") == seconds
