"""A short run of benchmarks/startup.py."""

import subprocess

import attrs
import pytest

from benchmarks import startup

pytestmark = pytest.mark.soak


@pytest.fixture(autouse=True)
def _reuse_bytecode(monkeypatch):
    """The benchmark's own cache starts empty, so it would compile even the standard library."""
    monkeypatch.setenv("PYTHONPYCACHEPREFIX", "")


def test_node_is_compared_with_its_libraries(tmp_path, capsys):
    programs = {name: startup.PROGRAMS[name] for name in ("node", "libraries")}
    times = startup.measure(programs, 1, tmp_path)
    assert [len(each) for each in times.values()] == [1, 1]
    startup.print_table(programs, {"node": [30.0, 90.0, 40.0], "libraries": [10.0, 30.0, 20.0]})
    assert "| An idle node | 40 | 3.00 (2.50-3.00) |" in capsys.readouterr().out


def test_broken_checkout_fails_the_run(tmp_path):
    (tmp_path / "old/plumtree_quic").mkdir(parents=True)
    (tmp_path / "old/plumtree_quic/__init__.py").write_text("raise SystemExit(41)")
    program = attrs.evolve(startup.PROGRAMS["node"], checkout=tmp_path / "old")
    with pytest.raises(subprocess.CalledProcessError, match="41"):
        startup.cpu_ms(program, tmp_path)
