"""The guides for contributors name folders, files, functions and tests that exist."""

import re
import shlex
import subprocess
import sys

import pytest

from plumtree_quic.driver.driver import Driver
from plumtree_quic.proto import broadcast
from tests.rigs.pages import ROOT, blocks, prose
from tests.rigs.source import PACKAGE

PAGE = ROOT / "docs" / "internals" / "contributing.md"
TESTS = ROOT / "tests"


def test_every_test_folder_is_described():
    folders = {path.parent.name for path in TESTS.glob("*/*.py")}
    assert folders - set(re.findall(r"`(?:tests/)?(\w+)/`", prose(PAGE))) == set()


def test_named_paths_exist():
    paths = re.findall(r"`([\w./]+(?:/|\.py|\.json|\.md|\.txt))`", prose(PAGE))
    roots = (ROOT, PACKAGE, TESTS, TESTS / "compat")
    assert paths
    assert [path for path in paths if not any((root / path).exists() for root in roots)] == []


def test_named_driver_methods_exist():
    methods = re.findall(r"`(_\w+)`", prose(PAGE))
    assert methods
    assert [name for name in methods if not hasattr(Driver, name)] == []


@pytest.mark.slow
def test_example_runs_one_test():
    (example,) = [block.text for block in blocks(PAGE) if "::" in block.text]
    command = [sys.executable, "-m", "pytest", *shlex.split(example)[1:]]
    result = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    assert re.search(r"\b1 passed", result.stdout), result.stdout


def test_map_of_the_plumtree_paper_names_existing_code():
    folder = PACKAGE / "proto" / "broadcast"
    for name in re.findall(r"\w+(?:\.py|/)", broadcast.__doc__):
        assert (folder / name).exists(), name
    rows = re.findall(r"  (\w+\.py)  +(.+)", broadcast.__doc__)
    assert rows
    for name, functions in rows:
        for function in functions.split(", "):
            assert f"def {function}(" in (folder / name).read_text(), (name, function)
