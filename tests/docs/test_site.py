"""The manual as a website, and the page of it that is made from the docstrings."""

import importlib.util
import re
import subprocess
import sys

import pytest

import plumtree_quic
from plumtree_quic import testing
from tests.rigs.pages import ROOT, blocks

SITE = ROOT / ".site"


def load(name):
    spec = importlib.util.spec_from_file_location(name, SITE / f"{name}.py")
    module = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    return module


@pytest.mark.parametrize("name", ["api", "fields"])
def test_what_is_made_from_docstrings_says_what_they_say(name):
    made = load(name)
    assert made.PAGE.read_text() == made.render(), "run scripts/site"


def test_each_public_name_has_its_place_on_the_page_and_in_an_example():
    page = ROOT / "docs" / "api.md"
    headings = re.findall(r"^### (\w+)$", page.read_text(), re.MULTILINE)
    assert set(plumtree_quic.__all__) | set(testing.__all__) - {"BlockingNet", "Fault"} <= set(
        headings
    )
    code = "\n".join(block.text for block in blocks(page))
    names = plumtree_quic.__all__
    assert [name for name in names if not re.search(rf"\b{name}\b", code)] == []


def test_the_site_has_every_page_and_no_broken_link(tmp_path):
    command = [sys.executable, "-m", "sphinx", "-q", "-W", "--keep-going", "-c", SITE, ROOT]
    made = subprocess.run([*command, tmp_path], capture_output=True, text=True, check=False)
    assert made.stderr == ""
    assert (tmp_path / "index.html").exists()
