"""The README links to every page, and everything it names exists."""

import re

from plumtree_quic.cli.main import COMMANDS
from tests.rigs.pages import ROOT
from tests.rigs.source import flags_of

TEXT = (ROOT / "README.md").read_text()


def test_readme_lists_every_page_once_with_a_description():
    listed = re.findall(r"^- \[.+?\]\((docs/[\w/-]+\.md)\): \w", TEXT, re.MULTILINE)
    assert sorted(ROOT / page for page in listed) == sorted((ROOT / "docs").rglob("*.md"))


def test_list_of_commands_matches_the_help():
    page = (ROOT / "docs" / "configuration.md").read_text()
    section = page.partition("\n## Commands\n")[2].partition("\n#")[0]
    listed = dict(re.findall(r"^\| `(.+?)` \| (.*) \|$", section, re.MULTILINE))
    assert listed == {name: summary for name, (_, summary) in COMMANDS.items()}


def test_named_flags_exist():
    names = ("security", "authorization", "configuration", "monitoring", "troubleshooting")
    paths = [ROOT / "CHANGELOG.md", *(ROOT / "docs" / f"{name}.md" for name in names)]
    pages = [TEXT, *(path.read_text() for path in paths)]
    known = set().union(*map(flags_of, COMMANDS))
    known |= set(re.findall(r"--[a-z-]+", (ROOT / "scripts" / "demo").read_text()))
    known |= {"--namespace", "--patch", "--cascade", "--kustomize"}  # kubectl, in upgrade steps
    known.add("--env-file")  # docker
    named = {flag for page in pages for flag in re.findall(r"(?<![\w-])--[a-z][a-z-]+", page)}
    assert named - known == set()


def test_certs_commands_can_run_in_order():
    # The command never overwrites files, so repeating a name would fail.
    names = [name for call in re.findall(r"quic certs ([a-z ]+)", TEXT) for name in call.split()]
    assert len(names) == len(set(names))
