"""The manual builds as a website, and the pages generated from docstrings are up to date."""

import importlib.util
import re
import subprocess
import sys

import griffe
import pytest

import plumtree_quic
from tests.compat.surface import MODULES, describe_value
from tests.rigs.pages import ROOT, blocks

SITE = ROOT / ".site"
# Only the node uses these members of a subscription.
INTERNAL = {"awaits_key", "deferred", "is_due", "must_pause", "restore_gap"}


def load(name):
    spec = importlib.util.spec_from_file_location(name, SITE / f"{name}.py")
    module = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    return module


@pytest.mark.slow
@pytest.mark.parametrize("name", ["api", "evidence", "fields", "metrics"])
def test_generated_page_is_up_to_date(name):
    generator = load(name)
    assert generator.PAGE.read_text() == generator.render(), "run scripts/site"


def setting_row(docstring):
    field = griffe.Attribute("x", docstring=griffe.Docstring(docstring))
    return load("fields")._row("x", [None, 8], field)


@pytest.mark.parametrize(
    ("docstring", "cells"),
    [
        ("Maximum age. Default: None / 8.", "none | 8 | Maximum age."),
        ("Age. Default: None, which means a day (guide).", "see text | 8 | Age. None means a day."),
        ("Maximum. None means 16. Default: None.", "see text | 8 | Maximum. None means 16."),
    ],
)
def test_setting_is_shown_as_none_only_if_that_means_no_limit(docstring, cells):
    assert setting_row(docstring) == f"| `x` | {cells} |"


def test_unexplained_none_is_an_error():
    with pytest.raises(ValueError, match="x does not say what None means"):
        setting_row("Seconds to keep a job. Default: None.")


@pytest.mark.parametrize("module_name", MODULES)
def test_api_page_covers_every_public_name_and_its_members(module_name):
    text = (ROOT / "docs" / "api.md").read_text()
    sections = dict(re.findall(r"^### (\w+)\n(.*?)(?=^###? |\Z)", text, re.MULTILINE | re.DOTALL))
    module = importlib.import_module(module_name)
    for name in MODULES[module_name] or module.__all__:
        alias = re.match(r"\nAn alias of \[`(\w+)", sections[name])
        documented = set(re.findall(r"\w+", sections[alias[1] if alias else name]))
        surface = "\n".join(describe_value(name, getattr(module, name)))
        members = set(re.findall(r"^\w+\.([A-Za-z]\w*)", surface, re.MULTILINE))
        assert members - documented - INTERNAL == set(), name


def test_every_top_level_name_has_an_example():
    page = ROOT / "docs" / "api.md"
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
    captions = re.findall(r'class="caption-text">(.*?)<', (tmp_path / "index.html").read_text())
    assert captions == ["Start", "Build", "Operate", "Reference", "For maintainers"]
