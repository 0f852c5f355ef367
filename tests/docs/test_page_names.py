"""What README and docs/ name exists: commands, flags, variables, fields, methods, error texts."""

import ast
import inspect
import re
from importlib import import_module
from importlib.util import find_spec
from typing import get_args

import attrs
import click
import pytest

import plumtree_quic
from plumtree_quic import Delegate, Node, PlumtreeConfig, errors
from plumtree_quic.admin.metrics import render
from plumtree_quic.api.subscribe import WhenFull
from plumtree_quic.cli.main import COMMANDS
from plumtree_quic.config import NODE_ENVIRONMENT
from plumtree_quic.driver.counters import LINK_DOWN_REASONS
from plumtree_quic.net.rejections import REJECTION_REASONS
from tests.docs.test_pages import PAGES, ROOT
from tests.rigs import nodes
from tests.rigs.pages import blocks

ALL = [ROOT / "README.md", *PAGES]
# Fields, counters and the like, on the pages that tell an operator to look at them.
FOR_OPERATORS = (
    "monitoring.md",
    "deployment.md",
    "upgrading.md",
    "sizing.md",
    "troubleshooting.md",
    "embedding.md",
)
CODE = re.compile(r"`([^`\n]+)`")


def prose(path):
    """A page without its blocks: those are run."""
    return re.sub(r"^```.*?^```$", "", path.read_text(), flags=re.DOTALL | re.MULTILINE)


def options_of(command):
    return {flag for each in command.params for flag in (*each.opts, *each.secondary_opts)}


def commands_of(name):
    """The command of that name, and those that are called through it."""
    module, _, attribute = COMMANDS[name][0].partition(":")
    main = getattr(import_module(module), attribute)
    within = vars(import_module(module)).values()
    return [main, *(each for each in within if isinstance(each, click.Command))]


@pytest.mark.parametrize("page", ALL, ids=lambda page: page.name)
def test_every_command_in_a_sentence_exists_with_its_flags(page):
    for text in CODE.findall(prose(page)):
        command = re.match(r"plumtree-quic ([a-z]+)(.*)", text)
        if command is None:
            continue
        known = set().union(*map(options_of, commands_of(command[1])))
        assert set(re.findall(r"(?<!\S)--[a-z-]+", command[2])) <= known, text


@pytest.mark.parametrize("page", ALL, ids=lambda page: page.name)
def test_every_variable_that_is_named_exists(page):
    fields = {
        f"{field.name}__{part.name}" if attrs.has(field.type) else field.name
        for field in attrs.fields(attrs.resolve_types(PlumtreeConfig))
        for part in (attrs.fields(field.type) if attrs.has(field.type) else (field,))
    }
    known = {f"PLUMTREE_{field.upper()}" for field in fields} | set(NODE_ENVIRONMENT)
    assert set(re.findall(r"PLUMTREE_\w*[A-Z]", page.read_text())) - known == set()


@pytest.mark.parametrize("page", ALL, ids=lambda page: page.name)
def test_every_method_that_is_named_exists(page):
    named = re.findall(r"`(?:await )?([A-Z]\w+)\.([a-z]\w*)", prose(page))
    for owner, name in named:
        kind = getattr(plumtree_quic, owner, None)
        if kind is not None:
            # Or it is set when one is made.
            ours = [each for each in kind.__mro__ if each.__module__.startswith("plumtree_quic")]
            is_set = any(f"self.{name} = " in inspect.getsource(each) for each in ours)
            assert is_set or hasattr(kind, name), f"{owner}.{name}"


@pytest.mark.parametrize("page", ALL, ids=lambda page: page.name)
def test_every_module_and_script_that_is_to_be_run_exists(page):
    text = page.read_text()
    for module in re.findall(r"python -m ([\w.]+\w)", text):
        assert find_spec(module), module
    for script in re.findall(r"(?<![\w/])scripts/\w+", text):
        assert (ROOT / script).exists(), script


def anchors(path):
    """What GitHub calls the sections of a page."""
    headings = re.findall(r"^#+ (.*)", prose(path), re.MULTILINE)
    return {re.sub(r"[^\w\- ]", "", heading.lower()).replace(" ", "-") for heading in headings}


@pytest.mark.parametrize("page", ALL, ids=lambda page: page.name)
def test_every_link_leads_to_a_file_and_to_a_section_of_it(page):
    for target, section in re.findall(r"\]\((?!http)([^)#\s]*)#?([^)\s]*)\)", prose(page)):
        path = page.parent / target if target else page
        assert path.exists(), target
        assert not section or section in anchors(path), f"{target}#{section}"


async def test_every_field_counter_and_argument_that_operators_are_told_of_exists(pki):
    async with nodes.node(pki) as a:
        known = {*a.stats(), *get_args(WhenFull), *LINK_DOWN_REASONS, *REJECTION_REASONS}
        known |= set(re.findall(r"^\w+", render(a)[0].decode(), re.MULTILINE))
    known |= {name.removeprefix("PLUMTREE_").lower() for name in NODE_ENVIRONMENT}
    for field in attrs.fields(attrs.resolve_types(PlumtreeConfig)):
        known.add(field.name)
        known |= (
            {part.name for part in attrs.fields(field.type)} if attrs.has(field.type) else set()
        )
    for owner in (Node, Delegate, PlumtreeConfig):
        for name, method in inspect.getmembers(owner, callable):
            known |= {name, *inspect.signature(method).parameters} if name[0] != "_" else set()
    # What `plumtree-quic cluster --json` prints, what Prometheus and the log are told, keys of a
    # policy file, and fixtures for pytest.
    for source, words in (
        ("cli/cluster", r'"([a-z0-9_]+)":'),
        ("admin/metrics", r'"(\w+)"'),
        ("logs", r'"(\w+)"'),
        ("security/policy_file", r'"(\w+)"'),
        ("testing/plugin", r"def (plumtree_\w+)"),
    ):
        known |= set(re.findall(words, (ROOT / "plumtree_quic" / f"{source}.py").read_text()))
    for name in FOR_OPERATORS:
        page = ROOT / "docs" / name
        # What another project calls its things stands in a section of its own.
        text = prose(page).partition("## Names in memberlist-plumtree")[0]
        codes = " ".join(code for code in CODE.findall(text) if " " not in code)
        named = set(re.findall(r"(?<![\w/.])[a-z]+(?:_[a-z0-9]+)+", codes))
        # What a page's own blocks call something is run there.
        own = set(re.findall(r"\w+", " ".join(block.text for block in blocks(page))))
        assert named - known - own == set(), name


def test_every_error_of_the_package_is_explained_to_who_embeds_it():
    text = (ROOT / "docs" / "embedding.md").read_text()
    assert [name for name in errors.__all__ if f"`{name}`" not in text] == []


# --- words that the code prints -----------------------------------------------------------------


def text_of(node):
    """The text of a piece of source, with a NUL for each value that is put in; "" if it is none."""
    if isinstance(node, ast.JoinedStr):
        parts = [each.value if isinstance(each, ast.Constant) else "\0" for each in node.values]
        return "".join(map(str, parts))
    is_text = isinstance(node, ast.Constant) and isinstance(node.value, str)
    return node.value if is_text else ""


def printed_texts():
    """Every text in the source."""
    paths = (ROOT / "plumtree_quic").rglob("*.py")
    nodes = (node for path in paths for node in ast.walk(ast.parse(path.read_text())))
    return list(filter(None, map(text_of, nodes)))


def quotes():
    """Texts with a space in the first column of the tables of troubleshooting.md."""
    rows = re.findall(r"^\| (.*?) \|", (ROOT / "docs" / "troubleshooting.md").read_text(), re.M)
    return [text for row in rows for text in CODE.findall(row) if " " in text]


def is_printed(quote, texts):
    parts = [re.escape(part.strip()) for part in quote.split("...") if part.strip()]
    pattern = re.compile(".*".join(parts), re.DOTALL)
    return any(pattern.search(text) for text in texts)


def test_every_text_that_troubleshooting_quotes_is_one_that_the_code_prints():
    texts = printed_texts()
    assert len(quotes()) > 25
    assert [quote for quote in quotes() if not is_printed(quote, texts)] == []


def test_a_quote_that_nothing_prints_is_found():
    texts = ["none of \0 seeds answered within \0 s"]
    assert is_printed("none of ... seeds answered", texts)
    assert not is_printed("none of ... seeds replied", texts)
