"""What messages, alerts and pages tell an operator to look for is there to be found.

Words of the log, metrics, commands with their flags, pages: wherever one of them is named.
"""

import ast
import re
from functools import cache

import attrs
import pytest

import plumtree_quic
from plumtree_quic.config import PROTOCOL_PATHS, NodeSettings
from plumtree_quic.security.audit import KINDS
from tests.docs.test_monitoring_page import ROOT, first_cells, metrics, section
from tests.docs.test_page_names import commands_of, options_of, printed_texts

SOURCE = ROOT / "plumtree_quic"
PAGES = [*ROOT.glob("*.md"), *(ROOT / "docs").glob("*.md"), *(ROOT / "deploy").rglob("*.*")]
TEXTS = {
    str(path.relative_to(ROOT)): path.read_text()
    for path in PAGES
    if path.suffix in (".md", ".yaml", ".service", ".env")
} | {"what the code prints": "\n".join(printed_texts())}
WORD = re.compile(r"`([a-z_]+\.[a-z_]+)`")
SETTINGS = {
    "settings.node",
    *PROTOCOL_PATHS,
    *(f"node.{field.name}" for field in attrs.fields(NodeSettings)),
}
FILE = re.compile(r"\.(py|md|ya?ml|json|toml|env|crt|key|pem|db|log|service|txt|sock|css|js)$")


@cache
def events():
    """Every event that the source logs."""
    found = set(KINDS)
    for path in SOURCE.rglob("*.py"):
        for node in ast.walk(ast.parse(path.read_text())):
            named = []
            if isinstance(node, ast.Dict):
                pairs = zip(node.keys, node.values, strict=True)
                named = [value for key, value in pairs if getattr(key, "value", None) == "event"]
                if path.name == "events.py":
                    named += [each.elts[0] for each in node.values if isinstance(each, ast.Tuple)]
            elif isinstance(node, ast.Call):
                named = [each.value for each in node.keywords if each.arg == "event"]
                if getattr(node.func, "attr", "") == "_warn":
                    named.append(node.args[0])
            elif isinstance(node, ast.Assign) and ast.unparse(node.targets[0]) == "_LISTENS":
                named = [node.value]
            elif isinstance(node, ast.Return) and path.name == "lost.py":
                named = node.value.elts[:1] if isinstance(node.value, ast.Tuple) else []
            found |= {each.value for each in named if isinstance(each, ast.Constant)}
    # The report of `plumtree-quic cluster-member` only looks like a line of the log.
    return found - {"member"}


def is_event(word):
    """Whether it can only be one: others begin alike, and no module or setting has this name."""
    path = SOURCE.joinpath(*word.split("."))
    owner, _, name = word.partition(".")
    is_attribute = hasattr(getattr(plumtree_quic, owner.capitalize(), None), name)
    is_code = is_attribute or path.is_dir() or path.with_suffix(".py").exists()
    begins = {each.partition(".")[0] for each in events()}
    is_other = is_code or word in SETTINGS or FILE.search(word) is not None
    return word.partition(".")[0] in begins and not is_other


def lacking(text):
    """The words of the log that `text` names and that no log has."""
    return set(filter(is_event, WORD.findall(text))) - events()


@pytest.mark.parametrize("where", TEXTS)
def test_every_word_of_the_log_that_is_named_is_logged(where):
    assert lacking(TEXTS[where]) == set()


def test_a_word_that_no_log_has_is_found():
    assert lacking("see `store.failing` and `store.weeping` in its log") == {"store.weeping"}


def test_the_page_on_monitoring_has_every_event_of_the_log():
    text = section("Log")
    (calm,) = re.findall(r"^These events need no action: (.*?)\. ", text, re.MULTILINE)
    named = [*re.findall(r"`([\w.]+)`", calm), *first_cells(text)]
    assert len(named) == len(set(named))
    assert set(named) == events()


@pytest.mark.parametrize("where", TEXTS)
def test_every_command_that_is_named_exists_with_its_flags(where):
    for name, rest in re.findall(r"`plumtree-quic ([a-z-]+)([^`\n]*)`", TEXTS[where]):
        known = set().union(*map(options_of, commands_of(name)))
        assert set(re.findall(r"(?<!\S)--[a-z-]+", rest)) <= known, (name, rest)


def test_every_metric_and_page_that_an_alert_names_exists():
    for where, text in TEXTS.items():
        if "monitoring/alerts" in where:
            named = {
                re.sub(r"_(bucket|sum|count)$", "", each)
                for each in re.findall(r"plumtree_\w+", text)
            }
            assert named <= {re.sub(r"_(bucket|sum|count)$", "", each) for each in metrics()}
            for page in re.findall(r"\b(?:docs|deploy)/[\w/.]+\w", text):
                assert (ROOT / page).exists(), page
