"""The output and the virtual environments of benchmarks/compare."""

from pathlib import Path
from subprocess import CalledProcessError

import pytest
from rich.console import Console

from benchmarks.compare import run
from benchmarks.compare.__main__ import CASES, SYSTEMS, short, table


def test_table_of_all_systems_fits_in_80_columns():
    console = Console(width=80, record=True, quiet=True)
    results = {name: [99_999.4] * len(CASES) for name in SYSTEMS}
    rendered = table("CPU per delivery, µs", results, lambda _, value: short(value))
    assert console.measure(rendered).minimum <= 80
    assert console.measure(rendered).maximum <= 80


@pytest.mark.parametrize("error", [CalledProcessError(1, "pip"), KeyboardInterrupt()])
def test_failed_install_leaves_no_partial_environment(tmp_path, monkeypatch, error):
    def install(command, **_):
        Path(command[-1], "bin").mkdir(parents=True)
        Path(command[-1], "bin/python").touch()
        raise error

    monkeypatch.setattr(run, "ENVIRONMENTS", tmp_path)
    monkeypatch.setattr(run.subprocess, "run", install)
    system = next(each for each in SYSTEMS.values() if each.package)
    with pytest.raises(type(error)):
        run.python_of(system)
    assert list(tmp_path.iterdir()) == []


def test_numbers_keep_at_least_two_significant_digits():
    assert [short(each) for each in (0.123, 1.23, 12.3, 99.6, 12_345.6)] == [
        "0.12",
        "1.2",
        "12.3",
        "100",
        "12,346",
    ]
