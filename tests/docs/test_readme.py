"""The README links to every page, and everything it names exists."""

import re

from plumtree_quic.cli.main import COMMANDS
from tests.rigs.pages import ROOT
from tests.rigs.source import flags_of

TEXT = (ROOT / "README.md").read_text()


def test_readme_links_to_every_page():
    for page in sorted((ROOT / "docs").glob("*.md")):
        assert f"(docs/{page.name})" in TEXT, page.name


def test_named_flags_exist():
    names = ("security", "authorization", "configuration", "monitoring", "troubleshooting")
    paths = [ROOT / "CHANGELOG.md", *(ROOT / "docs" / f"{name}.md" for name in names)]
    pages = [TEXT, *(path.read_text() for path in paths)]
    known = set().union(*map(flags_of, COMMANDS))
    known |= set(re.findall(r"--[a-z-]+", (ROOT / "scripts" / "demo").read_text()))
    named = {flag for page in pages for flag in re.findall(r"(?<![\w-])--[a-z][a-z-]+", page)}
    assert named - known == set()


def test_mkcerts_commands_can_run_in_order():
    # mkcerts never overwrites files, so repeating a name would fail.
    names = [
        name for call in re.findall(r"scripts/mkcerts ([a-z ]+)", TEXT) for name in call.split()
    ]
    assert len(names) == len(set(names))
