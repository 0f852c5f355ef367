"""A program that is packaged with PyInstaller gets everything that a node loads by name."""

import re
import runpy
from importlib.metadata import distribution
from pathlib import Path

import grimp
import pytest

import plumtree_quic
from plumtree_quic.net.engine import ENGINES
from plumtree_quic.net.engine.qh3 import core

PACKAGE = Path(plumtree_quic.__file__).parent


@pytest.fixture
def hook():
    entry_points = distribution("plumtree-quic").entry_points
    (entry_point,) = entry_points.select(group="pyinstaller40", name="hook-dirs")
    (directory,) = entry_point.load()()
    return runpy.run_path(f"{directory}/hook-plumtree_quic.py")


def test_hook_includes_both_engines_and_every_data_file(hook):
    assert {*ENGINES.values(), core._MODULE_NAME} <= set(hook["hiddenimports"])
    files = {each for each in PACKAGE.rglob("*.*") if "__pycache__" not in each.parts}
    directories = {each.parent for each in files if each.suffix not in (".py", ".typed")}
    expected = {(str(each), str(each.relative_to(PACKAGE.parent))) for each in directories}
    assert set(hook["datas"]) == expected


@pytest.mark.slow
def test_other_modules_that_are_loaded_by_name_also_have_an_import_statement():
    by_name = set()
    for path in PACKAGE.rglob("*.py"):
        by_name.update(re.findall(r'import_module\("(plumtree_quic\..*)"\)', path.read_text()))
    assert by_name
    graph = grimp.build_graph("plumtree_quic", cache_dir=None)
    assert by_name <= graph.find_upstream_modules("plumtree_quic")
