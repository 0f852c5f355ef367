"""The manual builds as a website, and the pages generated from docstrings are up to date."""

import importlib.util
import re
import subprocess
import sys

import pytest

import plumtree_quic
from plumtree_quic import testing
from tests.compat.surface import MODULES
from tests.rigs.pages import ROOT, blocks

SITE = ROOT / ".site"


def load(name):
    spec = importlib.util.spec_from_file_location(name, SITE / f"{name}.py")
    module = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    return module


@pytest.mark.parametrize("name", ["api", "evidence", "fields", "metrics"])
def test_generated_page_is_up_to_date(name):
    generator = load(name)
    assert generator.PAGE.read_text() == generator.render(), "run scripts/site"


def test_every_public_name_has_a_heading_and_an_example():
    page = ROOT / "docs" / "api.md"
    headings = re.findall(r"^### (\w+)$", page.read_text(), re.MULTILINE)
    assert set(plumtree_quic.__all__) | set(testing.__all__) - {"BlockingNet", "Fault"} <= set(
        headings
    )
    code = "\n".join(block.text for block in blocks(page))
    names = plumtree_quic.__all__
    assert [name for name in names if not re.search(rf"\b{name}\b", code)] == []


def test_public_modules_are_those_that_the_compatibility_test_guards():
    rows = re.findall(r"^\| (`plumtree_quic.*?) \| (.*) \|$", load("api").HEAD, re.MULTILINE)
    listed = {
        module: tuple(re.findall(r"`([A-Za-z]\w*)`", names))
        for modules, names in rows
        for module in re.findall(r"`(.*?)`", modules)
    }
    assert listed == MODULES


@pytest.mark.slow
def test_site_builds_with_every_page_and_no_broken_links(tmp_path):
    command = [sys.executable, "-m", "sphinx", "-q", "-W", "--keep-going", "-c", SITE, ROOT]
    result = subprocess.run([*command, tmp_path], capture_output=True, text=True, check=False)
    assert result.stderr == ""
    assert (tmp_path / "index.html").exists()
