"""The variables, fields, methods, links and error messages named in the manual all exist."""

import inspect
import re
import tomllib
from functools import cache
from importlib.util import find_spec
from typing import get_args

import attrs
import pytest

import plumtree_quic
from plumtree_quic import Delegate, Node, PlumtreeConfig, Queue, SharedMap, errors
from plumtree_quic.admin.metrics import render
from plumtree_quic.api.subscribe import WhenFull
from plumtree_quic.config import NODE_ENVIRONMENT
from plumtree_quic.driver.counters import LINK_DOWN_REASONS
from plumtree_quic.net.rejections import REJECTION_REASONS
from tests.rigs import nodes
from tests.rigs.pages import PAGES, ROOT, anchors, blocks, page_id, prose
from tests.rigs.source import PACKAGE, occurs_in, scan

# The pages that refer operators to fields, counters and arguments.
OPERATOR_PAGES = (
    "monitoring.md",
    "deployment.md",
    "upgrading.md",
    "sizing.md",
    "troubleshooting.md",
    "embedding.md",
    "securing.md",
    "production.md",
    "queues.md",
    "groups.md",
    "keepers.md",
    "publisher-queues.md",
    "delivery.md",
)
CODE = re.compile(r"`([^`\n]+)`")

class_source = cache(inspect.getsource)


@pytest.mark.parametrize("page", PAGES, ids=page_id)
def test_named_environment_variables_exist(page):
    fields = {
        f"{field.name}__{part.name}" if attrs.has(field.type) else field.name
        for field in attrs.fields(attrs.resolve_types(PlumtreeConfig))
        for part in (attrs.fields(field.type) if attrs.has(field.type) else (field,))
    }
    known = {f"PLUMTREE_{field.upper()}" for field in fields} | set(NODE_ENVIRONMENT)
    assert set(re.findall(r"PLUMTREE_\w*[A-Z]", page.read_text())) - known == set()


@pytest.mark.parametrize("page", PAGES, ids=page_id)
def test_named_methods_and_attributes_exist(page):
    for owner, name in re.findall(r"`(?:await )?([A-Z]\w+)\.([a-z]\w*)", prose(page)):
        cls = getattr(plumtree_quic, owner, None)
        if cls is not None and not hasattr(cls, name):
            # It may be an instance attribute.
            bases = [base for base in cls.__mro__ if base.__module__.startswith("plumtree_quic")]
            assert any(f"self.{name} = " in class_source(base) for base in bases), (owner, name)


@pytest.mark.parametrize("page", PAGES, ids=page_id)
def test_named_modules_and_scripts_exist(page):
    text = page.read_text()
    for module in re.findall(r"python -m ([\w.]+\w)", text):
        assert find_spec(module), module
    for script in re.findall(r"(?<![\w/])scripts/\w+(?:\.py)?", text):
        assert (ROOT / script).exists(), script


@pytest.mark.parametrize("page", PAGES, ids=page_id)
def test_links_point_to_existing_files_and_sections(page):
    for target, section in re.findall(r"\]\((?!http)([^)#\s]*)#?([^)\s]*)\)", prose(page)):
        path = page.parent / target if target else page
        assert path.exists(), target
        assert not section or section in anchors(path), f"{target}#{section}"


async def test_fields_counters_and_arguments_on_operator_pages_exist(pki):
    async with nodes.node(pki) as a:
        known = {*a.stats(), *get_args(WhenFull), *LINK_DOWN_REASONS, *REJECTION_REASONS}
        known.add(plumtree_quic.__name__)
        known |= set(re.findall(r"^\w+", render(a)[0].decode(), re.MULTILINE))
    known |= set(dir(Queue))
    known |= {name.removeprefix("PLUMTREE_").lower() for name in NODE_ENVIRONMENT}
    for field in attrs.fields(attrs.resolve_types(PlumtreeConfig)):
        known.add(field.name)
        known |= (
            {part.name for part in attrs.fields(field.type)} if attrs.has(field.type) else set()
        )
    for owner in (Node, Delegate, PlumtreeConfig, Queue, SharedMap):
        for name, method in inspect.getmembers(owner, callable):
            known |= {name, *inspect.signature(method).parameters} if name[0] != "_" else set()
    # The keys of `plumtree-quic cluster --json`, metric labels, log fields, policy file keys,
    # pytest fixtures, and the calls and fields of the socket protocol.
    for modules, pattern in (
        ("cli/bench/*", r'"([a-z0-9_]+)":'),
        ("admin/client_sessions", r'"(\w+)":'),
        ("admin/metrics", r'"(\w+)"'),
        ("api/retries", r'"(\w+)":'),
        ("logs", r'"(\w+)"'),
        ("rpc/request_stats", r'"(\w+)"'),
        ("maps/file", r'"event": "(\w+)'),
        ("security/policy_file", r'"(\w+)"'),
        ("store/contract", r"def (\w+)"),
        ("testing/plugin", r"def (plumtree_\w+)"),
    ):
        for path in PACKAGE.glob(f"{modules}.py"):
            known |= set(re.findall(pattern, path.read_text()))
    for name in OPERATOR_PAGES:
        page = ROOT / "docs" / name
        codes = " ".join(code for code in CODE.findall(prose(page)) if " " not in code)
        named = set(re.findall(r"(?<![\w/.])[a-z]+(?:_[a-z0-9]+)+", codes))
        # Names in the page's code blocks are checked when the blocks run.
        own = set(re.findall(r"\w+", " ".join(block.text for block in blocks(page))))
        assert named - known - own == set(), name


def test_quick_start_lists_every_extra():
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    listed = re.findall(r"^\| `(\w+)` \|", prose(ROOT / "docs" / "quickstart.md"), re.MULTILINE)
    assert set(listed) == set(project["optional-dependencies"])


def test_hierarchy_on_the_api_page_explains_every_exception():
    page = ROOT / "docs" / "api.md"
    (tree,) = (block.text for block in blocks(page) if block.text.startswith("PlumtreeError\n"))
    assert sorted(line.split()[0] for line in tree.splitlines()) == sorted(errors.__all__)


def test_messages_quoted_in_troubleshooting_exist_in_the_source():
    page = (ROOT / "docs" / "troubleshooting.md").read_text()
    first_column = re.findall(r"^\| (.*?) \|", page, re.MULTILINE)
    quotes = [code for cell in first_column for code in CODE.findall(cell) if " " in code]
    assert len(quotes) > 25
    assert [quote for quote in quotes if not occurs_in(quote, scan().strings)] == []


def test_outdated_quote_is_detected():
    strings = ["none of \0 seeds answered within \0 s"]
    assert occurs_in("none of ... seeds answered", strings)
    assert not occurs_in("none of ... seeds replied", strings)
