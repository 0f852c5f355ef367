"""The README is short, and names only what exists."""

import importlib
import re
from pathlib import Path

import click

from plumtree_quic.cli.main import COMMANDS

ROOT = Path(__file__).parents[2]
TEXT = (ROOT / "README.md").read_text()


def test_it_is_read_in_five_minutes():
    text = re.sub(r"<!--.*?-->", "", TEXT, flags=re.DOTALL)
    assert 600 <= len(text.split()) <= 800


def test_every_file_that_the_readme_names_exists():
    for name in re.findall(r"\]\(([^)]+)\)", TEXT):
        assert (ROOT / name).exists(), name
    for script in re.findall(r"scripts/\w+", TEXT):
        assert (ROOT / script).exists(), script


def test_every_page_of_the_documentation_is_named():
    for page in sorted((ROOT / "docs").glob("*.md")):
        assert f"(docs/{page.name})" in TEXT, page.name


def test_every_flag_that_is_named_exists():
    pages = [TEXT] + [
        (ROOT / each).read_text()
        for each in ("CHANGELOG.md", "docs/security.md", "docs/configuration.md")
    ]
    commands = [importlib.import_module(module.split(":")[0]) for module, _ in COMMANDS.values()]
    known = {
        flag
        for module in commands
        for command in vars(module).values()
        if isinstance(command, click.Command)
        for parameter in command.params
        for flag in parameter.opts
    }
    # The flags of pip are its own.
    pages = [re.sub(r"`pip [^`]*`", "", page) for page in pages]
    named = {flag for page in pages for flag in re.findall(r"(?<![\w-])--[a-z][a-z-]+", page)}
    assert named - known == set()


def test_the_scripts_can_be_called_in_the_order_in_which_they_stand():
    # mkcerts overwrites nothing, so that a second call with a name of the first one is an error.
    names = [
        name for call in re.findall(r"scripts/mkcerts ([a-z ]+)", TEXT) for name in call.split()
    ]
    assert len(names) == len(set(names))
